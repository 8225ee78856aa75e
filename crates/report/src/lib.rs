//! Diagnostic reports about a cluster: their data model, their analysis and their presentation. The
//! server fills in a report, and the commands combine and print reports. This crate opens no socket
//! and has no access to a running member.
//!
//! Each module uses only those above it in this list:
//!
//! - `text`: formats keys and other client data, sizes and times as text.
//! - `majority`: which members have the wrong data, from their hashes.
//! - `events`: the events of a member, and the file that stores them.
//! - `model`: a report as JSON.
//! - `fill`: which key prefixes fill a store.
//! - `timeline`: the events of all members in one order.
//! - `tables`: formats a report as tables.
//! - `keys`: the findings about members whose keys differ.
//! - `findings`: the problems that are derived from a report.
//! - `views`: merges the reports of several members into one.

pub mod events;
mod fill;
mod findings;
mod keys;
pub mod majority;
pub mod model;
pub mod tables;
pub mod text;
mod timeline;
mod views;

pub use fill::{fill, range_of};
pub use findings::find;
pub use timeline::timeline;
pub use views::combine;
