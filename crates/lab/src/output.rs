//! Standard output, standard error, and exit codes.

use std::io::Write;

/// Exit code for an invalid command line, as for the server's own flags.
pub(crate) const USAGE: u8 = 2;

/// Writes a text to standard output. If its reader has exited, that is not an error.
pub(crate) fn print_text(text: &str) {
    let mut out = std::io::stdout().lock();
    let _reader_is_gone = writeln!(out, "{}", text.trim_end_matches('\n'));
}

/// Writes a text to standard error.
pub(crate) fn print_error(text: &str) {
    let _reader_is_gone = writeln!(std::io::stderr().lock(), "{text}");
}
