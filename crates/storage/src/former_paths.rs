//! Items that have moved or have another name now, for programs that use the old one.

use crate::backend::rewrite::DefragmentError;
use crate::base::error::OpenError;
use crate::base::types::Fatal;
use crate::etcd::{Database, ImportPlan, ScratchFile};
use crate::mvcc::maintenance::StoreMaintenance;
use crate::mvcc::reader::Reader;
use crate::transfer::{ReceivedState, StateReceiver, TransferError};

pub use crate::mvcc::maintenance::StoreMaintenance as Upkeep;

#[doc(hidden)]
impl Reader {
    pub fn defragment(&self) -> Result<(), Fatal> {
        self.try_defragment().map(drop)
    }

    pub fn try_defragment(&self) -> Result<bool, Fatal> {
        match StoreMaintenance::of(self).defragment() {
            Ok(is_rewritten) => Ok(is_rewritten),
            Err(DefragmentError::Stopped(fatal)) => Err(fatal),
            // These callers take an error for the end of the store.
            Err(error) => {
                tracing::warn!(%error, "not rewritten");
                Ok(false)
            }
        }
    }

    pub fn receive(&self) -> Result<StateReceiver, TransferError> {
        StoreMaintenance::of(self).receive()
    }

    pub fn scratch_file(&self) -> Result<ScratchFile, TransferError> {
        StoreMaintenance::of(self).scratch_file()
    }

    pub fn receive_database(
        &self,
        database: &Database,
        plan: &ImportPlan,
        own: u64,
    ) -> Result<ReceivedState, TransferError> {
        StoreMaintenance::of(self).receive_database(database, plan, own)
    }

    pub fn keep_etcd_marker(&self, revision: i64) -> Result<(), OpenError> {
        StoreMaintenance::of(self).keep_etcd_marker(revision)
    }

    pub fn use_token(&self, token: &str, now: u64) -> Option<String> {
        StoreMaintenance::of(self).use_token(token, now)
    }

    pub fn expire_tokens(&self, now: u64, ttl: u64) {
        StoreMaintenance::of(self).expire_tokens(now, ttl);
    }

    pub fn forget_tokens(&self) {
        StoreMaintenance::of(self).forget_tokens();
    }
}

impl StateReceiver {
    /// The former name of [`Self::finish_with_progress`].
    ///
    /// # Errors
    /// As there.
    pub fn finish_paced(self, read: impl FnMut(u64)) -> Result<ReceivedState, TransferError> {
        self.finish_with_progress(read)
    }
}
