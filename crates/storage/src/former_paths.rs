//! Methods that have moved from `Reader` to `Upkeep`, for programs that call them at their old place.

use crate::backend::rewrite::DefragmentError;
use crate::base::error::OpenError;
use crate::base::types::Fatal;
use crate::etcd::{Database, ImportPlan, ScratchFile};
use crate::mvcc::reader::Reader;
use crate::mvcc::upkeep::Upkeep;
use crate::transfer::{ReceivedState, StateReceiver, TransferError};

#[doc(hidden)]
impl Reader {
    pub fn defragment(&self) -> Result<(), Fatal> {
        self.try_defragment().map(drop)
    }

    pub fn try_defragment(&self) -> Result<bool, Fatal> {
        match Upkeep::of(self).defragment() {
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
        Upkeep::of(self).receive()
    }

    pub fn scratch_file(&self) -> Result<ScratchFile, TransferError> {
        Upkeep::of(self).scratch_file()
    }

    pub fn receive_database(
        &self,
        database: &Database,
        plan: &ImportPlan,
        own: u64,
    ) -> Result<ReceivedState, TransferError> {
        Upkeep::of(self).receive_database(database, plan, own)
    }

    pub fn keep_etcd_marker(&self, revision: i64) -> Result<(), OpenError> {
        Upkeep::of(self).keep_etcd_marker(revision)
    }

    pub fn use_token(&self, token: &str, now: u64) -> Option<String> {
        Upkeep::of(self).use_token(token, now)
    }

    pub fn expire_tokens(&self, now: u64, ttl: u64) {
        Upkeep::of(self).expire_tokens(now, ttl);
    }

    pub fn forget_tokens(&self) {
        Upkeep::of(self).forget_tokens();
    }
}
