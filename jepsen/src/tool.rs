//! Runs the commands of an operator.

use std::io;
use std::process::{Command, Stdio};

use crate::dial::client_url;
use crate::feature::Feature;
use crate::run::Run;

/// Of all users.
pub(crate) const PASSWORD: &str = "jepsen";

/// The client of Kelson with these words, as root at one member.
pub(crate) fn client(run: &Run, member: usize, words: &[&str]) -> Command {
    let mut command = Command::new(&run.plan.bin);
    command.args(words).args(["--command-timeout=30s", "--endpoints", &client_url(member)]);
    if run.plan.tls {
        command.arg("--cacert").arg(run.dir.join("ca.crt"));
    }
    if run.plan.has(Feature::Users) {
        command.arg(format!("--user=root:{PASSWORD}"));
    }
    command
}

/// What a command prints, if it succeeds.
pub(crate) async fn output(mut command: Command) -> io::Result<String> {
    let shown = format!("{command:?}");
    let done = tokio::task::spawn_blocking(move || command.stdin(Stdio::null()).output()).await??;
    if !done.status.success() {
        let said = String::from_utf8_lossy(&done.stderr);
        return Err(io::Error::other(format!("{shown}: {}: {said}", done.status)));
    }
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}
