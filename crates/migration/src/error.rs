//! The errors with which the takeover of etcd's files can fail.

use kelson_etcd_files::{EtcdFileError, ImportError};
use kelson_raft::StartError;
use kelson_storage::OpenError;
use kelson_storage::log::LogError;

const DAMAGE_ADVICE: &str = "; nothing was changed: if etcd cannot start on these files either, remove this \
                             member and add it again, or restore a snapshot if it is the only one";

/// Why a data directory of etcd was not taken over. The directory is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// A file of etcd cannot be read.
    #[error("{0}{advice}", advice = if .0.is_damage() { DAMAGE_ADVICE } else { "" })]
    File(#[from] EtcdFileError),
    /// The directory is in a state that cannot be taken over.
    #[error("{0}")]
    Refused(String),
    /// The state cannot be written.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The new directory cannot be created.
    #[error(transparent)]
    Dir(#[from] OpenError),
    /// The identity or the log cannot be written.
    #[error(transparent)]
    Seed(#[from] SeedError),
}

impl From<TakeoverError> for StartError {
    fn from(error: TakeoverError) -> Self {
        Self::Adopt(Box::new(error))
    }
}

/// Why the identity or the log could not be written.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    /// The directory cannot be written.
    #[error(transparent)]
    Dir(#[from] OpenError),
    /// The log cannot be written.
    #[error("write the log: {0}")]
    Log(#[from] LogError),
    /// The members cannot form a cluster.
    #[error("impossible membership: {0}")]
    Membership(#[source] Box<dyn std::error::Error + Send + Sync>),
}
