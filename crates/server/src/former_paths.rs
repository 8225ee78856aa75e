//! Items that have moved to other crates, for programs that use them under their old paths.

pub use kelson_config as config;
pub use kelson_config::limits;
pub use kelson_net::{dns, tls};

/// Backups, and their schedule.
pub mod backup {
    pub use kelson_backup::*;

    pub use crate::backups::Schedule;
}
