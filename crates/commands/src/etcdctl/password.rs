//! Asks for a password without showing it.

use std::io::{self, BufRead, IsTerminal, Write};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::common::failure::Failure;

/// Prints a prompt and reads a line. As in etcdctl, white space around the password does not count.
///
/// # Errors
/// There is nothing to read.
pub(super) fn ask(prompt: &str) -> Result<String, Failure> {
    let mut stdout = io::stdout();
    // If the prompt cannot be printed, the user can still type the password.
    let _ = stdout.write_all(prompt.as_bytes()).and_then(|()| stdout.flush());
    let stdin = io::stdin();
    let shown = if stdin.is_terminal() { tcgetattr(&stdin).ok() } else { None };
    if let Some(modes) = &shown {
        let mut hidden = modes.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&stdin, OptionalActions::Flush, &hidden).map_err(failed)?;
    }
    let mut line = String::new();
    let read = stdin.lock().read_line(&mut line);
    if let Some(modes) = &shown {
        tcsetattr(&stdin, OptionalActions::Flush, modes).map_err(failed)?;
        println!();
    }
    match read.map_err(failed)? {
        0 => Err(failed("EOF")),
        _ => Ok(line.trim().to_owned()),
    }
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(crate::common::failure::BAD_ARGUMENTS, format!("failed to ask password: {error}"))
}
