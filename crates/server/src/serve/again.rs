//! Restarts the process with `exec`, which keeps its id, name and arguments and leaves no file
//! open. An environment variable marks the new process as restarted by itself rather than by an
//! operator. This module also chooses the exit code, which determines whether systemd restarts the
//! member.

use std::ffi::{CString, OsStr, OsString, c_char, c_int};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::sync::LazyLock;

/// The environment variable that holds the process id, the reason and the process name, separated
/// by spaces. A child process inherits the variable, but ignores it because its id differs.
const VARIABLE: &str = "KELSON_RESTARTED";

/// Why a process starts again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    Damage,
    Other,
}

/// The reason and the former name, if this process has replaced itself.
static RESTART: LazyLock<Option<(Reason, CString)>> = LazyLock::new(|| {
    let value = std::env::var_os(VARIABLE)?;
    let rest = value.as_bytes().strip_prefix(format!("{} ", std::process::id()).as_bytes())?;
    [Reason::Damage, Reason::Other].into_iter().find_map(|reason| {
        let name = rest.strip_prefix(format!("{reason:?} ").as_bytes())?;
        Some((reason, CString::new(name).ok()?))
    })
});

/// Why this process has replaced itself, if it has.
pub(super) fn restarted() -> Option<Reason> {
    RESTART.as_ref().map(|(reason, _)| *reason)
}

/// Restores the process name from before the restart. Linux names a process after the executed
/// file, but init scripts look for the name of the link that they started.
pub(super) fn restore_name() {
    if let Some((_, name)) = &*RESTART
        && let Err(error) = std::fs::write("/proc/self/comm", name.as_bytes())
    {
        tracing::warn!(%error, "cannot keep the name of this process");
    }
}

/// The exit code after an error. It is etcd's 1, or the code after which the packaged systemd unit
/// does not restart the member.
#[must_use]
pub fn failure_code(needs_operator: bool) -> u8 {
    const NEEDS_OPERATOR: u8 = 78;
    if needs_operator && std::env::var_os("NOTIFY_SOCKET").is_some() { NEEDS_OPERATOR } else { 1 }
}

pub(super) fn restart_process(reason: Reason, text: &str) -> ! {
    tracing::info!("{text}");
    let name = std::fs::read("/proc/self/comm").unwrap_or_default();
    let mut note = OsString::from(format!("{} {reason:?} ", std::process::id()));
    note.push(OsStr::from_bytes(name.trim_ascii_end()));
    let inherited = std::env::vars_os().filter(|(name, _)| name != VARIABLE);
    let environment = inherited.chain([(VARIABLE.into(), note)]);
    // Execute /proc/self/exe, because the original path may now name another program, such as etcd
    // after a rollback. The first argument is kept, because the binary may be installed as `etcd`
    // and detects that from this argument.
    let Err(error) = exec("/proc/self/exe".into(), std::env::args_os(), environment);
    tracing::error!(%error, "cannot restart this process; the next start resumes from this point");
    std::process::abort()
}

/// Replaces the process image with `execve`. `Command::exec` is not used because it restores the
/// default action of SIGPIPE while the other threads still run. If one of them then wrote to a
/// closed connection, the member would be killed without a log message.
#[allow(unsafe_code, reason = "the safe form of this call changes what SIGPIPE does")]
fn exec(
    binary: PathBuf,
    arguments: impl Iterator<Item = OsString>,
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> io::Result<std::convert::Infallible> {
    type List = *const *const c_char;
    unsafe extern "C" {
        fn execve(binary: *const c_char, arguments: List, environment: List) -> c_int;
    }
    let text = |word: OsString| CString::new(word.into_vec());
    let binary = text(binary.into())?;
    let arguments = arguments.map(text).collect::<Result<Vec<_>, _>>()?;
    let environment = environment.map(|(name, value)| text([name, value].join(OsStr::new("="))));
    let environment = environment.collect::<Result<Vec<_>, _>>()?;
    let [argument_list, environment_list] = [&arguments, &environment]
        .map(|all| Vec::from_iter(all.iter().map(|it| it.as_ptr()).chain([std::ptr::null()])));
    // SAFETY: each string is NUL-terminated, each list ends with a null pointer, and all of them
    // outlive the call.
    unsafe { execve(binary.as_ptr(), argument_list.as_ptr(), environment_list.as_ptr()) };
    Err(io::Error::last_os_error())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_broken_pipe_does_not_end_a_process_that_replaces_itself() {
        const IS_CHILD: &str = "KELSON_TEST_REPLACES_ITSELF";
        if std::env::var_os(IS_CHILD).is_some() {
            let words = ["etcd", "-c", "kill -PIPE $$; echo $0 lives"].map(OsString::from);
            let Err(error) = exec("/bin/sh".into(), words.into_iter(), std::env::vars_os());
            panic!("{error}");
        }
        let mut child = Command::new(std::env::current_exe().expect("this test"));
        let output = child.arg("serve::again::tests").env(IS_CHILD, "1").output().expect("runs");
        assert!(output.stdout.ends_with(b"etcd lives\n"), "{output:?}");
    }
}
