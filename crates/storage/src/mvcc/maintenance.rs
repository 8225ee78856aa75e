//! What a member does to its own store outside the log: it rewrites files, receives a state, keeps notes
//! and ages tokens. None of it changes what a revision holds.

use std::sync::Arc;

use super::reader::Reader;
use super::state::State;
use crate::backend::rewrite::DefragmentError;

/// Full leaves take less than a fiftieth of the memory of their keys.
const SPARSE_PART: i64 = 16;

/// Maintains the store of a member. Cheap to clone. For tokens, `now` is in milliseconds, by any clock
/// of the caller that never goes back.
#[derive(Clone)]
pub struct StoreMaintenance {
    pub(crate) state: Arc<State>,
}

impl StoreMaintenance {
    /// The maintenance of the store that `reader` reads.
    pub fn of(reader: &Reader) -> Self {
        Self { state: Arc::clone(&reader.state) }
    }

    pub(crate) fn reader(&self) -> Reader {
        Reader::new(Arc::clone(&self.state))
    }

    /// Rewrites the files of the state if that makes them smaller, and returns whether it
    /// did. Blocking. Writes go on meanwhile.
    ///
    /// # Errors
    /// The files stay as they are. See [`DefragmentError`].
    pub fn defragment(&self) -> Result<bool, DefragmentError> {
        self.state.persister().defragment(self.data_bytes())
    }

    /// The length of all rows on disk, or `u64::MAX` while compacted rows are among them, which nobody counts.
    fn data_bytes(&self) -> u64 {
        // Read first, so that a compaction that lowers it is seen below.
        let in_use = self.state.loaded_index().in_use();
        let is_removing = self.finished_compaction() < self.reader().compacted();
        u64::try_from(in_use).ok().filter(|_| !is_removing).unwrap_or(u64::MAX)
    }

    /// Whether compactions have left so many nearly empty leaves that a defragmentation would free much of the
    /// memory for keys.
    pub fn has_sparse_leaves(&self) -> bool {
        self.state.persister().leaves_memory() > self.state.memory.keys_max / SPARSE_PART
    }

    /// The revision of the last compaction whose rows have left the disk; -1 = none.
    pub fn finished_compaction(&self) -> i64 {
        *self.state.persister().finished_compaction().borrow()
    }

    /// Lets the journal of leases, users and roles take so many bytes. See [`Reader::table_changes`].
    pub fn keep_table_changes(&self, bytes: usize) {
        self.state.journal.lock().limit = bytes;
    }

    /// Returns the user of a token, and restarts the lifetime of the token.
    pub fn use_token(&self, token: &str, now: u64) -> Option<String> {
        self.state.tokens.use_token(token, now)
    }

    /// As [`StoreMaintenance::use_token`], for another member. Also returns the revision of users and roles at which
    /// the token is valid.
    pub fn vouch_for_token(&self, token: &str, now: u64) -> Option<(String, u64)> {
        let auth = self.state.auth.read();
        Some((self.state.tokens.use_token(token, now)?, auth.revision))
    }

    /// Adds a token that another member has vouched for. Returns false if users or roles have changed
    /// here since `auth_revision`, which may have ended it.
    pub fn adopt_token(&self, token: &str, user: &str, auth_revision: u64) -> bool {
        let auth = self.state.auth.read();
        let is_current = auth.revision <= auth_revision;
        if is_current {
            self.state.tokens.add(token.to_owned(), user.to_owned());
        }
        is_current
    }

    /// Forgets tokens that were not used for `ttl` milliseconds.
    pub fn expire_tokens(&self, now: u64, ttl: u64) {
        self.state.tokens.expire(now, ttl);
    }

    /// Forgets all tokens.
    pub fn forget_tokens(&self) {
        self.state.tokens.clear();
    }
}
