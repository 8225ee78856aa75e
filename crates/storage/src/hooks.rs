//! Internals exported for the crate that reads and writes etcd's files. That crate needs more than
//! the API of a store: a view of the whole state, a way to build a state, the encodings and memory
//! costs of rows, and the rules and file operations of a data directory. No other crate uses this
//! module.

use std::path::Path;

use kelson_api::Error;
use kelson_api::command::AuthInfo;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::AuthRoleGrantPermissionRequest;

pub use crate::backend::dir::{
    KELSON_LOG_DIR, NOTE_FILE, PLACEHOLDER, RECORD_FILE, has_etcd_log, has_etcd_snap,
    has_placeholder, is_there, make_dir, names, refuse_etcd, replace_file, storage_uuid_in,
    sync_dir,
};
pub use crate::backend::disk_space::has_room_to_copy;
pub use crate::backend::exchange::{exchange, is_fixed};
pub use crate::backend::keys::{
    Tables, decode_lease, encode_lease, parse_revision, revision_bytes,
};
pub use crate::backend::measured::{MeasuredRow, append_row};
pub use crate::base::crc::join_checksums;
pub use crate::base::row::{key_value_of, parse as parse_row};
pub use crate::base::timeout::Timeout;
pub use crate::base::types::{BACKUPS_MARK, RESTORE_MARK, REVISION_MAX, WINDOW_END, etcd_mark};
use crate::base::types::{Fatal, WINDOW_END_MARK};
pub use crate::build::{BuildError, RowBatch, RowBatcher, RowReceiver, StateBuilder};
pub use crate::mvcc::apply::TTL_MAX;
use crate::mvcc::auth::check::{check_command, check_keys};
pub use crate::mvcc::hash::is_hashed;
pub use crate::mvcc::index::history_memory;
pub use crate::mvcc::lease::{KEY_SET_BYTES, LEASE_BYTES, key_memory};
use crate::mvcc::marker;
use crate::mvcc::reader::Reader;
pub use crate::mvcc::view::{StateView, ViewRows, next_revision_key};

impl Reader {
    /// Returns a view of everything applied so far. The view omits the rows that an unfinished
    /// compaction has yet to remove. This call blocks.
    ///
    /// # Errors
    /// The store was shut down, or cannot be read.
    pub fn view(&self) -> Result<StateView, Fatal> {
        StateView::for_etcd(&self.state)
    }

    /// Like [`Self::view`], but the view also contains the marker row (a row without a key that a
    /// restore by etcd leaves behind), at the revision that [`Self::etcd_marker`] returns.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::view`].
    pub fn view_with_marker(&self) -> Result<StateView, Fatal> {
        let mut view = self.view()?;
        view.rows.marker = marker::load(self.state_dir())?;
        Ok(view)
    }

    /// Returns only the tables (leases, members, users and so on) of the view that [`Self::view`]
    /// returns.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::view`].
    pub fn tables(&self) -> Result<Tables, Fatal> {
        Ok(StateView::of(&self.state)?.tables)
    }

    /// The directory `member/state`.
    pub fn state_dir(&self) -> &Path {
        &self.state.storage.state_dir.path
    }

    /// Checks the client's permissions for a command against the current users and roles. Applying
    /// the command performs the same checks.
    ///
    /// # Errors
    /// The client lacks a permission.
    pub fn check_permissions(&self, client: &AuthInfo, op: &Op) -> Result<(), Error> {
        check_command(&self.state, client, op)?;
        check_keys(&self.state, client, op)
    }

    /// Returns true if this request narrows a permission of a role, but etcd might keep the wider
    /// permission when it applies the same request.
    pub fn etcd_may_not_narrow(&self, request: &AuthRoleGrantPermissionRequest) -> bool {
        self.state.auth.read().etcd_may_not_narrow(request)
    }

    /// Returns the index of the most recent log entry that ended the rollback windows (the periods
    /// in which a member can return to etcd), or 0 if there is no such entry.
    pub fn rollback_windows_ended_at(&self) -> u64 {
        let row = self.storage_uuid(WINDOW_END_MARK);
        row.and_then(|row| row[..].try_into().ok()).map_or(0, u64::from_be_bytes)
    }
}
