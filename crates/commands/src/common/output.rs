//! Printing macros for standard output and standard error. The standard library's macros panic if
//! the reader has closed the pipe, as `| head` does. All other modules of this crate use these
//! replacements.

use std::io::Write;

/// Writes to standard output. As in etcdctl, the process ends if the reader has exited.
pub(crate) fn out(bytes: &[u8]) {
    let mut stdout = std::io::stdout().lock();
    if stdout.write_all(bytes).and_then(|()| stdout.flush()).is_err() {
        std::process::exit(1);
    }
}

/// Writes to standard error. Without a reader the work goes on, so that the exit code is its own.
pub fn err(text: &str) {
    let _reader_is_gone = std::io::stderr().write_all(text.as_bytes());
}

macro_rules! print {
    ($($text:tt)+) => { $crate::common::output::out(format!($($text)+).as_bytes()) };
}

macro_rules! println {
    () => { $crate::common::output::out(b"\n") };
    ($($text:tt)+) => { print!("{}\n", format_args!($($text)+)) };
}

/// As in the standard library, but without a panic.
#[macro_export]
macro_rules! eprint {
    ($($text:tt)+) => { $crate::common::output::err(&format!($($text)+)) };
}

/// As in the standard library, but without a panic.
#[macro_export]
macro_rules! eprintln {
    () => { $crate::common::output::err("\n") };
    ($($text:tt)+) => { $crate::common::output::err(&format!("{}\n", format_args!($($text)+))) };
}
