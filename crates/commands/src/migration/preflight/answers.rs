//! The results of the checks. Each result is printed immediately, because a check may take minutes.

use std::fmt::Display;

use crate::common::print::out;

/// What the checks have found so far.
#[derive(Default)]
pub(super) struct Answers {
    noes: usize,
    /// The directory is that of a Kelson.
    pub(super) is_migrated: bool,
}

/// Proves that a check has said no. As an error, it ends the checks.
pub(super) struct Stop(());

impl Answers {
    pub(super) fn yes(&self, subject: &str, text: impl Display) {
        line("yes", subject, text);
    }

    /// Something to know, which does not prevent the migration.
    pub(super) fn note(&self, subject: &str, text: impl Display) {
        line("note", subject, text);
    }

    pub(super) fn no(&mut self, subject: &str, text: impl Display, fix: impl Display) -> Stop {
        self.noes += 1;
        line("NO", subject, text);
        line("", "", format!("Fix: {fix}"));
        Stop(())
    }

    pub(super) fn is_all_yes(&self) -> bool {
        self.noes == 0
    }
}

fn line(answer: &str, subject: &str, text: impl Display) {
    let text = text.to_string().replace(char::is_control, " ");
    out(&format!("{answer:<5} {subject:<13} {text}\n"));
}
