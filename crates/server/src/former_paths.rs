//! Items that have moved, for programs that use them under their old paths.

pub use kelson_config as config;
pub use kelson_config::{limits, version};
pub use kelson_net::{dns, tls};
pub use kelson_report::text;

pub use crate::activity::audit;

/// Identifies the user who makes a request.
pub mod authenticator {
    pub use crate::auth::authenticator::*;
    pub use crate::services::caller::Caller;
}

/// Backups, and their schedule.
pub mod backup {
    pub use kelson_backup::*;

    pub use crate::backups::Schedule;
}
