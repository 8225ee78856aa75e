//! Local maintenance of a member's store, which does not go through the log: defragmentation,
//! receiving a state, keeping local metadata, and expiring tokens. None of these operations changes
//! the contents of a revision.

use std::sync::Arc;

use super::reader::Reader;
use super::state::State;
use crate::backend::rewrite::DefragmentError;

/// sled's leaves count as sparse when their memory overhead exceeds the memory limit for keys
/// divided by this number. Full leaves take less than a fiftieth of the memory of their keys.
const SPARSE_PART: i64 = 16;

/// A handle for the maintenance of a member's store. The handle is cheap to clone. In the methods
/// for tokens, `now` is a time in milliseconds from any monotonic clock of the caller.
#[derive(Clone)]
pub struct StoreMaintenance {
    pub(crate) state: Arc<State>,
}

impl StoreMaintenance {
    /// Returns the maintenance handle of the store that `reader` reads.
    pub fn of(reader: &Reader) -> Self {
        Self { state: Arc::clone(&reader.state) }
    }

    pub(crate) fn reader(&self) -> Reader {
        Reader::new(Arc::clone(&self.state))
    }

    /// Rewrites the files of the state if that makes them smaller, and returns whether they were
    /// rewritten. Blocking. Writes continue in the meantime.
    ///
    /// # Errors
    /// See [`DefragmentError`]. After an error the files are unchanged.
    pub fn defragment(&self) -> Result<bool, DefragmentError> {
        self.state.persister().defragment(self.data_bytes())
    }

    /// Returns the total length of all rows on disk. Returns `u64::MAX` while a compaction is still
    /// removing rows, because the index no longer counts those rows.
    fn data_bytes(&self) -> u64 {
        // `in_use` is read first, so that the check below notices any compaction that has already
        // lowered it.
        let in_use = self.state.loaded_index().in_use();
        let is_removing = self.finished_compaction() < self.reader().compacted();
        u64::try_from(in_use).ok().filter(|_| !is_removing).unwrap_or(u64::MAX)
    }

    /// Whether compactions have left so many nearly empty leaves that a defragmentation would free
    /// much of the memory for keys.
    pub fn has_sparse_leaves(&self) -> bool {
        self.state.persister().leaves_memory() > self.state.memory.keys_max / SPARSE_PART
    }

    /// Returns the revision of the last compaction whose rows have been removed from disk, or -1 if
    /// there is none.
    pub fn finished_compaction(&self) -> i64 {
        *self.state.persister().finished_compaction().borrow()
    }

    /// Sets the memory limit of the journal of leases, users and roles to `bytes`. See
    /// [`Reader::table_changes`].
    pub fn keep_table_changes(&self, bytes: usize) {
        self.state.journal.lock().limit = bytes;
    }

    /// Returns the user of a token, and restarts the lifetime of the token.
    pub fn use_token(&self, token: &str, now: u64) -> Option<String> {
        self.state.tokens.use_token(token, now)
    }

    /// Like [`StoreMaintenance::use_token`], but on behalf of another member that does not have the
    /// token. Also returns the auth revision at which the token is valid.
    pub fn vouch_for_token(&self, token: &str, now: u64) -> Option<(String, u64)> {
        let auth = self.state.auth.read();
        Some((self.state.tokens.use_token(token, now)?, auth.revision))
    }

    /// Adds a token that another member has validated at `auth_revision`. Returns false without
    /// adding the token if users or roles have changed on this member since then, because the
    /// change may have invalidated the token.
    pub fn adopt_token(&self, token: &str, user: &str, auth_revision: u64) -> bool {
        let auth = self.state.auth.read();
        let is_current = auth.revision <= auth_revision;
        if is_current {
            self.state.tokens.add(token.to_owned(), user.to_owned());
        }
        is_current
    }

    /// Removes the tokens that have not been used for `ttl` milliseconds.
    pub fn expire_tokens(&self, now: u64, ttl: u64) {
        self.state.tokens.expire(now, ttl);
    }

    /// Removes all tokens.
    pub fn forget_tokens(&self) {
        self.state.tokens.clear();
    }
}
