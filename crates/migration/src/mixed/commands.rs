//! Encodes commands as log entries that etcd members can also apply, with one command per entry.

use kelson_api::command::command::Op;
use kelson_api::command::{Batch, Command};
use kelson_api::{Error, Message};
use kelson_etcd_files::{EtcdPayload, RaftEntry, RequestTranslator};
use kelson_raft::internals::Commands;
use kelson_storage::Reader;

use crate::entry::with_original;

/// The content of the entry for a command.
///
/// # Errors
/// As [`RaftEntry::of`].
pub(crate) fn entry_of(reader: &Reader, command: &Command) -> Result<Commands, Error> {
    // After a restore, a member that has not started counts as an etcd. If it is one, it gets a snapshot instead.
    if matches!(command.op, Some(Op::RaiseRevision(_))) {
        return Ok(Commands(Batch { commands: vec![command.clone()] }.encode_to_vec().into()));
    }
    let original = RaftEntry::of(reader, command)?;
    translated(RequestTranslator::default(), original).ok_or(Error::NotCapable)
}

/// The content of the entry for a request of etcd; `None` if it is unknown, or changes the members.
pub(crate) fn translated(
    mut translator: RequestTranslator,
    original: RaftEntry,
) -> Option<Commands> {
    // The id of the cluster only salts passwords in plain text, which no etcd since 3.5 writes.
    let batch = match translator.translate(0, &original).ok()? {
        EtcdPayload::Commands(batch) => batch,
        EtcdPayload::Blank => Default::default(),
        EtcdPayload::Members(_) => return None,
    };
    Some(with_original(&batch, Some(original)))
}
