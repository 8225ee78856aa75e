//! Code that several commands share.
//!
//! - `output` replaces the printing macros, and `print` formats tables and sizes.
//! - `progress` shows the progress of a long command.
//! - `failure` defines the errors and the exit codes.
//! - `interrupt` removes temporary files after a signal, and `signals` lets a command shut down
//!   gracefully.
//! - `member_config` implements `--member-config`, which reads the settings of a command from those
//!   of a member.
//! - `room` checks the free space in a work directory.

#[macro_use]
pub mod output;

pub mod failure;
pub(crate) mod interrupt;
pub(crate) mod member_config;
pub mod print;
pub mod progress;
pub(crate) mod room;
pub mod signals;
