//! The control socket for other shells. Each connection sends one command line and receives one
//! reply. Only the owner of the directory has access.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream as BlockingStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::command::LabCommand;

/// Name of the socket in the directory.
pub(crate) const SOCKET: &str = "control.sock";
/// Longest command line. Unit: bytes.
const LINE_BYTES_MAX: u64 = 1024;
/// Longest wait for the command line.
const LINE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait at the end of the lab for replies that are still being sent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Most `wait` commands at the same time.
pub(crate) const WAITING_MAX: usize = 64;
/// Most connections at a time; further ones wait in the kernel's queue. However many shells `wait`,
/// another one can still give a command.
const SHELLS_MAX: usize = WAITING_MAX + 32;

/// The reply to a command: what was done, or why it failed.
pub(crate) type CommandResult = Result<String, String>;

/// A command from another shell.
#[derive(Debug)]
pub(crate) struct ShellRequest {
    /// The command.
    pub(crate) command: LabCommand,
    /// Receives the reply; dropped without one if the lab ends.
    pub(crate) reply: oneshot::Sender<CommandResult>,
}

/// Returns a short path to the socket, because a socket's path is limited to 107 bytes. It is valid
/// as long as `dir` is open.
fn short_path(dir: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()))
}

/// The open socket.
pub(crate) struct ControlSocket(Arc<Semaphore>);

impl ControlSocket {
    /// Waits briefly for replies that are still being sent.
    pub(crate) async fn drain(&self) {
        let shells = u32::try_from(SHELLS_MAX).expect("a small constant");
        // Do not wait longer for a shell that does not read its reply.
        let _left = tokio::time::timeout(DRAIN_TIMEOUT, self.0.acquire_many(shells)).await;
    }
}

/// Opens the socket and forwards commands to `requests`. The caller holds the directory's lock, so an
/// existing socket file belongs to a lab that has ended.
///
/// # Errors
/// A message for the user.
pub(crate) fn listen(
    lab_dir: &Path,
    requests: mpsc::Sender<ShellRequest>,
) -> Result<ControlSocket, String> {
    let open = || {
        match fs::remove_file(lab_dir.join(SOCKET)) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let dir = File::open(lab_dir)?;
        UnixListener::bind(short_path(&dir))
    };
    let listener = open()
        .map_err(|error| format!("cannot open the socket {SOCKET} in the directory: {error}"))?;
    let shells = Arc::new(Semaphore::new(SHELLS_MAX));
    tokio::spawn(accept(listener, requests, Arc::clone(&shells)));
    Ok(ControlSocket(shells))
}

async fn accept(
    listener: UnixListener,
    requests: mpsc::Sender<ShellRequest>,
    permits: Arc<Semaphore>,
) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // The process has no free file descriptors.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let requests = requests.clone();
        tokio::spawn(async move {
            // A shell that has disconnected is not an error.
            let _gone = serve(stream, requests).await;
            drop(permit);
        });
    }
}

async fn serve(
    mut stream: UnixStream,
    requests: mpsc::Sender<ShellRequest>,
) -> std::io::Result<()> {
    let mut line = String::new();
    let (read, mut write) = stream.split();
    let mut bounded = read.take(LINE_BYTES_MAX);
    tokio::time::timeout(LINE_TIMEOUT, bounded.read_to_string(&mut line)).await??;
    let answer = match LabCommand::parse(&line) {
        Ok(command) => {
            let (reply, answer) = oneshot::channel();
            let sent = requests.send(ShellRequest { command, reply }).await;
            let answer = if sent.is_ok() { answer.await.ok() } else { None };
            answer.unwrap_or_else(|| Err("the lab is ending".to_owned()))
        }
        Err(text) => Err(text),
    };
    let (word, text) = match &answer {
        Ok(text) => ("ok", text),
        Err(text) => ("error", text),
    };
    write.write_all(format!("{word}\n{text}").as_bytes()).await?;
    write.shutdown().await
}

/// Sends a command to the lab that runs in `dir` and prints the reply.
///
/// # Errors
/// A message for the user: no lab runs there, or the error of the lab.
pub(crate) fn send_command(dir: &str, line: &str) -> Result<(), String> {
    let connected = File::open(dir).and_then(|dir| BlockingStream::connect(short_path(&dir)));
    let mut stream = connected.map_err(|error| match error.kind() {
        ErrorKind::NotFound | ErrorKind::ConnectionRefused | ErrorKind::NotADirectory => {
            format!("no lab runs in {dir}; 'kelson lab --dir {dir}' starts it")
        }
        _ => format!("cannot reach the lab in {dir}: {error}"),
    })?;
    let mut answer = String::new();
    stream
        .write_all(line.as_bytes())
        .and_then(|()| stream.shutdown(Shutdown::Write))
        .and_then(|()| stream.read_to_string(&mut answer))
        .map_err(|error| format!("cannot talk to the lab in {dir}: {error}"))?;
    match answer.split_once('\n') {
        Some(("ok", text)) => {
            crate::output::print_text(text);
            Ok(())
        }
        Some((_, text)) => Err(text.to_owned()),
        None => Err(format!("the lab in {dir} ended without an answer")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_command_gets_past_all_that_wait() {
        let temp = tempfile::tempdir().expect("temp dir");
        let (requests, mut received) = mpsc::channel(1);
        let _control = listen(temp.path(), requests).expect("listen");
        let dir = File::open(temp.path()).expect("open");
        let mut shells = Vec::new();
        for line in [&["wait"; WAITING_MAX][..], &["quit"]].concat() {
            let mut shell = UnixStream::connect(short_path(&dir)).await.expect("connect");
            shell.write_all(line.as_bytes()).await.expect("write");
            shell.shutdown().await.expect("end the line");
            let request = tokio::time::timeout(Duration::from_secs(20), received.recv()).await;
            let request = request.expect("the shell is served").expect("the socket is open");
            assert_eq!(request.command, LabCommand::parse(line).expect("a command"));
            shells.push((shell, request));
        }
    }
}
