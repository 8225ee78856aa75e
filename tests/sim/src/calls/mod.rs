//! Failed calls: tests whether a member loses data when a single file system call fails, in any
//! phase of its life. A phase of a member runs under `ptrace`, and one of its calls returns an
//! error instead of being carried out. Then the member starts without failures, and the checks of
//! the crash points are applied to what it finds.
//!
//! - `names`: the calls and their possible errors
//! - `inject`: makes one call fail
//! - `course`: what the member does in each phase
//! - `check`: the checks afterwards
//! - `trial`: runs one failure from beginning to end
//! - `choice`: which failures to try
//! - `command`: the command line

mod check;
mod choice;
pub mod command;
mod course;
mod inject;
mod names;
mod trial;

pub use choice::{Choice, Extent, failures};
pub use course::{PHASES, Phase};
pub use inject::{Aim, Site};
pub use trial::{Bench, Failure, Outcome, Task, Tried, Verdict, Wrong, failed_call};
