//! Replaces the process by a new one with the same id and arguments, so that no file stays open.

use std::ffi::{CString, OsString, c_char, c_int};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

pub(super) fn start_again(reason: &str) -> ! {
    tracing::info!("{reason}");
    let binary = std::env::current_exe().ok().filter(|path| path.exists());
    let binary = binary.unwrap_or_else(|| "/proc/self/exe".into());
    // The first argument stays too: the binary may be installed as `etcd`, and recognizes that by this
    // name.
    let Err(error) = exec(binary, std::env::args_os());
    tracing::error!(%error, "cannot start again; the next start goes on from here");
    std::process::abort()
}

/// `Command::exec` stops ignoring SIGPIPE while the other threads still run. If one of them then wrote to a
/// closed connection, the member would die without a word.
#[allow(unsafe_code, reason = "the safe form of this call changes what SIGPIPE does")]
fn exec(
    binary: PathBuf,
    arguments: impl Iterator<Item = OsString>,
) -> io::Result<std::convert::Infallible> {
    unsafe extern "C" {
        fn execv(binary: *const c_char, arguments: *const *const c_char) -> c_int;
    }
    let text = |word: OsString| CString::new(word.into_vec());
    let binary = text(binary.into())?;
    let arguments = arguments.map(text).collect::<Result<Vec<_>, _>>()?;
    let list: Vec<_> = arguments.iter().map(|it| it.as_ptr()).chain([std::ptr::null()]).collect();
    // SAFETY: each text ends with a zero, the list ends with a null pointer, and all outlive the call.
    unsafe { execv(binary.as_ptr(), list.as_ptr()) };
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
            let Err(error) = exec("/bin/sh".into(), words.into_iter());
            panic!("{error}");
        }
        let mut child = Command::new(std::env::current_exe().expect("this test"));
        let output = child.arg("serve::again::tests").env(IS_CHILD, "1").output().expect("runs");
        assert!(output.stdout.ends_with(b"etcd lives\n"), "{output:?}");
    }
}
