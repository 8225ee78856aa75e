//! Encodes and decodes the keys and values of the state on disk.
//!
//! All tables share one sled tree, and the first byte of a key selects the table. Each value ends
//! with a CRC-32C of its key and payload, which detects both changed bytes and values stored under
//! the wrong key. Invalid bytes from a file never cause a panic. docs/internals/STORAGE_FORMAT.md
//! describes the layout. Table prefixes and names are assigned explicitly and are never reused, so
//! all of them are defined in this one file.

mod tables;
mod tally;

use std::ops::Range;

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::etcdserverpb::AlarmMember;

use super::engine::Pair;
use super::pointer::{self, Pointer};
use crate::base::types::{HashChain, LeaseRow, LogId, MetaChange, RevisionKey, Row};
pub use tables::Tables;
pub(crate) use tables::encode_tables;
pub(crate) use tally::Tally;

/// Key prefix of the history table, which has one row for each change of a key.
const ROW: u8 = b'k';
/// Key prefix of the table of leases, which is keyed by lease ID.
const LEASE: u8 = b'l';
/// Key prefix of the table of single metadata values, which is keyed by name.
const META: u8 = b'm';
/// Key prefix of the table of users, which is keyed by name.
const USER: u8 = b'n';
/// Key prefix of the table of roles, which is keyed by name.
const ROLE: u8 = b'o';
/// Key prefix of the table of members (peers), which is keyed by member ID.
const MEMBER: u8 = b'p';
/// Key prefix of the table that lists the IDs of removed members.
const REMOVED: u8 = b'r';
/// Key prefix of the table of the members' storage UUIDs, which is keyed by member ID.
const UUID: u8 = b'u';
/// Key prefix of the table of active alarms.
const ALARM: u8 = b'x';
/// Key prefix of the table of value files, which is keyed by file number. The `values` module hides
/// these pairs from its callers.
const FILE: u8 = b'z';

pub(super) const APPLIED: &[u8] = b"mapplied";
const MEMBERSHIP: &[u8] = b"mmembership";
const CLUSTER_VERSION: &[u8] = b"mcluster_version";
const SCHEDULED: &[u8] = b"mcompact_scheduled";
const FINISHED: &[u8] = b"mcompact_finished";
pub(crate) const SCHEMA: &[u8] = b"mschema";
pub(super) const TALLY: &[u8] = b"mtally";
const CHAIN: &[u8] = b"mchain";
pub(super) const INSTALLED: &[u8] = b"minstalled";
const AUTH_ENABLED: &[u8] = b"mauth_enabled";
const AUTH_REVISION: &[u8] = b"mauth_revision";

/// Version of the format that this module defines. A state with a higher version is not opened.
/// Version 1 had no hash chain, version 2 no users and roles, version 3 no value files.
pub(crate) const SCHEMA_VERSION: u32 = 4;
/// The format version of a checkpoint that is made while a log entry is only partly written. Such a
/// checkpoint needs its own version, because earlier releases would mistake it for damage. The next
/// regular checkpoint has `SCHEMA_VERSION` again.
pub(crate) const SCHEMA_WITHIN_ENTRY: u32 = 5;

/// Length of the checksum after each payload.
const CHECKSUM_LEN: usize = 4;
/// Length of etcd's revision key without the tombstone mark.
const REVISION_LEN: usize = 17;

/// Why a pair from disk is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Malformed {
    /// The checksum does not match the key and the payload.
    #[error("checksum mismatch")]
    Checksum,
    /// The key belongs to no known table or has the wrong length.
    #[error("unknown key")]
    Key,
    /// The payload cannot be decoded.
    #[error("undecodable value")]
    Value,
}

/// etcd's encoding of a revision: main, an underscore, sub, and a final `t` for a tombstone.
pub fn revision_bytes(key: RevisionKey, tombstone: bool) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(REVISION_LEN + 1);
    push_revision(&mut bytes, key, tombstone);
    bytes
}

fn push_revision(out: &mut Vec<u8>, key: RevisionKey, tombstone: bool) {
    out.extend_from_slice(&key.main.to_be_bytes());
    out.push(b'_');
    out.extend_from_slice(&key.sub.to_be_bytes());
    if tombstone {
        out.push(b't');
    }
}

/// Decodes the result of `revision_bytes`.
pub fn parse_revision(bytes: &[u8]) -> Option<(RevisionKey, bool)> {
    let tombstone = match bytes.len() {
        REVISION_LEN => false,
        len if len == REVISION_LEN + 1 && bytes[REVISION_LEN] == b't' => true,
        _ => return None,
    };
    if bytes[8] != b'_' {
        return None;
    }
    let main = i64::from_be_bytes(bytes[..8].try_into().ok()?);
    let sub = i64::from_be_bytes(bytes[9..REVISION_LEN].try_into().ok()?);
    (main >= 0 && sub >= 0).then_some((RevisionKey { main, sub }, tombstone))
}

/// The key of a row on disk.
pub(crate) fn row_key(key: RevisionKey, tombstone: bool) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(REVISION_LEN + 2);
    bytes.push(ROW);
    push_revision(&mut bytes, key, tombstone);
    bytes
}

/// The key range of all rows from a revision on.
pub(crate) fn rows_from(from: RevisionKey) -> Range<Vec<u8>> {
    row_key(from, false)..vec![ROW + 1]
}

/// Returns the key range of the rows of a partly written log entry. These rows must be ignored.
/// `tally` is the stored value of the `TALLY` pair. The range is empty if there is no such entry.
/// See [`Tables::unfinished_after`].
pub(super) fn unfinished_rows(tally: Option<Bytes>) -> Range<Vec<u8>> {
    let mut tables = Tables::default();
    // A damaged tally is ignored here, because the scan of the tables reports it.
    let _ = tally.map(|value| tables.add_pair(TALLY, &value));
    let after = |main: i64| rows_from(RevisionKey { main: main.saturating_add(1), sub: 0 });
    tables.unfinished_after.map(after).unwrap_or_default()
}

/// The key range of all tables except the rows.
pub(crate) fn tables_range() -> Range<Vec<u8>> {
    vec![ROW + 1]..vec![ALARM + 1]
}

/// Encodes a row for the disk.
pub(crate) fn encode_row(row: &Row) -> Pair {
    let key = row_key(row.key, row.tombstone);
    let value = with_checksum(&key, &row.kv);
    (key, value)
}

/// A decoded row that borrows its bytes from the database's memory.
pub(crate) struct RowRef<'a> {
    pub(crate) key: RevisionKey,
    pub(crate) tombstone: bool,
    /// An encoded `KeyValue`.
    pub(crate) kv: &'a [u8],
    /// The length of the complete `KeyValue` if `kv` was read without its value, and `None` if `kv`
    /// is complete.
    pub(crate) whole_len: Option<usize>,
}

/// Checks and decodes a pair of the row table.
pub(crate) fn check_row<'a>(key: &[u8], value: &'a [u8]) -> Result<RowRef<'a>, Malformed> {
    let (revision, tombstone) = parse_row_key(key)?;
    Ok(RowRef { key: revision, tombstone, kv: verified_payload(key, value)?, whole_len: None })
}

/// Like `check_row`, but also accepts a pointer into a value file. A scan returns such a pointer if
/// it skips a row's value.
pub(crate) fn check_scanned<'a>(key: &[u8], value: &'a [u8]) -> Result<RowRef<'a>, Malformed> {
    if !pointer::is_pointer(value) {
        return check_row(key, value);
    }
    let (revision, tombstone) = parse_row_key(key)?;
    let pointer = Pointer::decode(key, value).ok_or(Malformed::Checksum)?;
    Ok(RowRef { key: revision, tombstone, kv: pointer.kept, whole_len: Some(pointer.row_len()) })
}

pub(super) fn parse_row_key(key: &[u8]) -> Result<(RevisionKey, bool), Malformed> {
    key.strip_prefix(&[ROW]).and_then(parse_revision).ok_or(Malformed::Key)
}

/// Like `check_row`, but returns an owned `Row` that shares the memory of `value`.
pub(crate) fn decode_row(key: &[u8], value: Bytes) -> Result<Row, Malformed> {
    let RowRef { key, tombstone, kv, .. } = check_row(key, &value)?;
    let payload_len = kv.len();
    Ok(Row { key, tombstone, kv: value.slice(..payload_len) })
}

/// Whether a key belongs to the row table.
pub(crate) fn is_row(key: &[u8]) -> bool {
    key.first() == Some(&ROW)
}

/// Appends the checksum to a payload.
pub(crate) fn with_checksum(key: &[u8], payload: &[u8]) -> Vec<u8> {
    let mut value = Vec::with_capacity(payload.len() + CHECKSUM_LEN);
    value.extend_from_slice(payload);
    value.extend_from_slice(&checksum(key, payload).to_le_bytes());
    value
}

fn checksum(key: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), payload)
}

/// Returns the payload if the checksum matches.
pub(super) fn verified_payload<'a>(key: &[u8], value: &'a [u8]) -> Result<&'a [u8], Malformed> {
    let payload_len = value.len().checked_sub(CHECKSUM_LEN).ok_or(Malformed::Checksum)?;
    let (payload, sum) = value.split_at(payload_len);
    let is_intact = sum == checksum(key, payload).to_le_bytes();
    is_intact.then_some(payload).ok_or(Malformed::Checksum)
}

/// The record that the tree stores for each value file. All fields are in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct FileRecord {
    pub(super) len: u64,
    /// The total length of the live entries in the file: those that a row still points to.
    pub(super) used: u64,
    /// The total uncompressed length of the values that rows still point to.
    pub(super) uncompressed: u64,
}

/// The key range of the records of all value files. This range sorts after all other pairs.
pub(super) fn files_range() -> Range<Vec<u8>> {
    vec![FILE]..vec![FILE + 1]
}

pub(super) fn is_file(key: &[u8]) -> bool {
    key.first() == Some(&FILE)
}

pub(super) fn encode_file(number: u64, FileRecord { len, used, uncompressed }: FileRecord) -> Pair {
    let key = id_key(FILE, number);
    let value = with_checksum(&key, [len, used, uncompressed].map(u64::to_be_bytes).as_flattened());
    (key, value)
}

pub(super) fn decode_file(key: &[u8], value: &[u8]) -> Result<(u64, FileRecord), Malformed> {
    let (len, rest) = verified_payload(key, value)?.split_first_chunk().ok_or(Malformed::Value)?;
    let [used, uncompressed] = decode_two(rest)?;
    let number = id_of(key.strip_prefix(&[FILE]).ok_or(Malformed::Key)?)?;
    Ok((number, FileRecord { len: u64::from_be_bytes(*len), used, uncompressed }))
}

/// The puts and removals that one `MetaChange` causes.
#[derive(Default, PartialEq, Debug)]
pub(crate) struct MetaWrites {
    pub(crate) puts: Vec<Pair>,
    pub(crate) removes: Vec<Vec<u8>>,
}

/// Encodes a `MetaChange` as puts and removals.
pub(crate) fn encode_meta(change: &MetaChange) -> MetaWrites {
    let mut writes = MetaWrites::default();
    let mut put = |key: Vec<u8>, payload: &[u8]| {
        let value = with_checksum(&key, payload);
        writes.puts.push((key, value));
    };
    match change {
        MetaChange::LeasePut(row) => put(id_key(LEASE, row.id.cast_unsigned()), &encode_lease(row)),
        MetaChange::LeaseRemove(id) => writes.removes.push(id_key(LEASE, id.cast_unsigned())),
        MetaChange::AlarmPut(alarm) => put(alarm_key(alarm), &[]),
        MetaChange::AlarmRemove(alarm) => writes.removes.push(alarm_key(alarm)),
        MetaChange::MemberPut(member) => put(id_key(MEMBER, member.id), &member.encode_to_vec()),
        MetaChange::MemberRemove(id) => {
            put(id_key(REMOVED, *id), &[]);
            writes.removes.extend([id_key(MEMBER, *id), id_key(UUID, *id)]);
        }
        MetaChange::MemberUuid(id, uuid) if uuid.is_empty() => {
            writes.removes.push(id_key(UUID, *id));
        }
        MetaChange::MemberUuid(id, uuid) => put(id_key(UUID, *id), uuid),
        MetaChange::Membership(at, bytes) => {
            put(MEMBERSHIP.to_vec(), &[&encode_log_id(*at), bytes.as_ref()].concat());
        }
        MetaChange::ClusterVersion(version) => put(CLUSTER_VERSION.to_vec(), version.as_bytes()),
        MetaChange::ScheduledCompaction(at) => put(SCHEDULED.to_vec(), &at.to_be_bytes()),
        MetaChange::FinishedCompaction(at) => put(FINISHED.to_vec(), &at.to_be_bytes()),
        MetaChange::AuthEnabled(enabled) => put(AUTH_ENABLED.to_vec(), &[u8::from(*enabled)]),
        MetaChange::AuthRevision(revision) => put(AUTH_REVISION.to_vec(), &revision.to_be_bytes()),
        MetaChange::UserPut(user) => put(name_key(USER, &user.name), &user.encode_to_vec()),
        MetaChange::UserRemove(name) => writes.removes.push(name_key(USER, name.as_bytes())),
        MetaChange::RolePut(role) => put(name_key(ROLE, &role.name), &role.encode_to_vec()),
        MetaChange::RoleRemove(name) => writes.removes.push(name_key(ROLE, name.as_bytes())),
    }
    writes
}

/// The pairs that complete every checkpoint: the applied position, the hash chain at that position,
/// the format version, and the tally (count and checksum) of all rows.
pub(crate) fn encode_checkpoint(applied: LogId, chain: HashChain, tally: Tally) -> [Pair; 4] {
    let tally_bytes = encode_two(tally.rows, tally.sum);
    [
        (APPLIED.to_vec(), with_checksum(APPLIED, &encode_log_id(applied))),
        (CHAIN.to_vec(), with_checksum(CHAIN, &encode_chain(chain))),
        encode_schema(SCHEMA_VERSION),
        (TALLY.to_vec(), with_checksum(TALLY, &tally_bytes)),
    ]
}

/// Like `encode_checkpoint`, but for a checkpoint made while the entry after `applied` is only
/// partly written. The rows after `revision` belong to that entry, and `tally` does not include
/// them.
pub(crate) fn encode_checkpoint_within_entry(
    applied: LogId,
    chain: HashChain,
    (revision, tally): (i64, Tally),
) -> [Pair; 4] {
    let [applied, chain, ..] = encode_checkpoint(applied, chain, tally);
    let payload = [&encode_two(tally.rows, tally.sum)[..], &revision.to_be_bytes()].concat();
    let tally = (TALLY.to_vec(), with_checksum(TALLY, &payload));
    [applied, chain, encode_schema(SCHEMA_WITHIN_ENTRY), tally]
}

/// Encodes the pair that records the format version.
pub(crate) fn encode_schema(version: u32) -> Pair {
    (SCHEMA.to_vec(), with_checksum(SCHEMA, &version.to_be_bytes()))
}

/// Encodes the pair that marks the state as received from another member. `at` is the log position
/// of the received state.
pub(crate) fn encode_installed(at: LogId) -> Pair {
    (INSTALLED.to_vec(), with_checksum(INSTALLED, &encode_log_id(at)))
}

/// Whether each member writes this pair for itself, so that it is not copied from another member.
pub(crate) fn is_member_specific(key: &[u8]) -> bool {
    matches!(key, APPLIED | CHAIN | INSTALLED | SCHEMA | TALLY)
}

fn id_key(table: u8, id: u64) -> Vec<u8> {
    let mut key = vec![table];
    key.extend_from_slice(&id.to_be_bytes());
    key
}

fn name_key(table: u8, name: &[u8]) -> Vec<u8> {
    [&[table], name].concat()
}

fn id_of(name: &[u8]) -> Result<u64, Malformed> {
    Ok(u64::from_be_bytes(name.try_into().map_err(|_| Malformed::Key)?))
}

fn alarm_key(alarm: &AlarmMember) -> Vec<u8> {
    let mut key = vec![ALARM];
    key.extend_from_slice(&alarm.encode_to_vec());
    key
}

/// Encodes a log ID for the disk and for transfers.
pub(crate) fn encode_log_id(id: LogId) -> [u8; 16] {
    encode_two(id.term, id.index)
}

pub(crate) fn decode_log_id(bytes: &[u8]) -> Result<LogId, Malformed> {
    let [term, index] = decode_two(bytes)?;
    Ok(LogId { term, index })
}

/// Encodes a hash chain for the disk and for transfers.
pub(crate) fn encode_chain(chain: HashChain) -> [u8; 16] {
    encode_two(chain.hash, chain.since)
}

pub(crate) fn decode_chain(bytes: &[u8]) -> Result<HashChain, Malformed> {
    let [hash, since] = decode_two(bytes)?;
    Ok(HashChain { hash, since })
}

fn encode_two(first: u64, second: u64) -> [u8; 16] {
    (u128::from(first) << 64 | u128::from(second)).to_be_bytes()
}

fn decode_two(bytes: &[u8]) -> Result<[u64; 2], Malformed> {
    let both = u128::from_be_bytes(array(bytes)?);
    Ok([(both >> 64) as u64, both as u64])
}

fn array<const N: usize>(bytes: &[u8]) -> Result<[u8; N], Malformed> {
    bytes.try_into().map_err(|_| Malformed::Value)
}

/// etcd's `leasepb.Lease`: the value of a lease on disk and in a snapshot file.
#[derive(Clone, PartialEq, kelson_api::Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
    #[prost(int64, tag = "3")]
    remaining_ttl: i64,
}

/// Encodes a lease in etcd's format.
pub fn encode_lease(row: &LeaseRow) -> Vec<u8> {
    let LeaseRow { id, ttl, remaining_ttl } = *row;
    StoredLease { id, ttl, remaining_ttl }.encode_to_vec()
}

/// Decodes the result of [`encode_lease`]. Returns `None` if the bytes are not a lease with this
/// id.
pub fn decode_lease(id: i64, payload: &[u8]) -> Option<LeaseRow> {
    let stored = StoredLease::decode(payload).ok().filter(|stored| stored.id == id)?;
    Some(LeaseRow { id, ttl: stored.ttl, remaining_ttl: stored.remaining_ttl })
}

/// Body of the fuzz target. It splits arbitrary bytes into a key and a value and decodes them. If
/// they are accepted, encoding must return the same bytes.
pub(crate) fn fuzz(data: &[u8]) {
    let Some((&key_len, rest)) = data.split_first() else { return };
    let (key, value) = rest.split_at(rest.len().min(usize::from(key_len)));
    // The second value has a valid checksum, so that the input also reaches the decoders.
    for value in [value.to_vec(), with_checksum(key, value)] {
        if let Ok(row) = decode_row(key, Bytes::from(value.clone())) {
            assert_eq!(encode_row(&row), (key.to_vec(), value.clone()));
        }
        let _ = (Tables::default().add_pair(key, &value), decode_file(key, &value));
    }
}

#[cfg(test)]
mod tests;
