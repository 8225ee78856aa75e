//! What a cluster says about itself, and how that is shown. The server fills a report in, and the commands
//! combine and print reports. This crate opens no socket and knows no running member.
//!
//! Each module uses only those above it in this list:
//!
//! - `text`: shows the bytes of clients, sizes and times as text.
//! - `majority`: which members have the wrong data, from their hashes.
//! - `events`: what has happened to a member, and the file that keeps it.
//! - `model`: a report as JSON.
//! - `fill`: what fills a store.
//! - `timeline`: the events of all members in one order.
//! - `tables`: lays a report out.
//! - `keys`: the findings about members whose keys differ.
//! - `findings`: what is wrong, derived from a report.
//! - `views`: makes one report of those of several members.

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
