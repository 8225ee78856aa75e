//! The records of etcd's write-ahead log. Members of etcd send entries and snapshots to each other
//! in the same format.

use kelson_api::Message;

pub(super) const METADATA: i64 = 1;
pub(super) const ENTRY: i64 = 2;
pub(super) const STATE: i64 = 3;
pub(super) const CRC: i64 = 4;
pub(super) const SNAPSHOT: i64 = 5;

pub(super) const NORMAL: i32 = 0;
/// The kind of an entry that changes the members.
pub const CONF_CHANGE: i32 = 1;

#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct EtcdRecord {
    #[prost(int64, tag = "1")]
    pub(super) kind: i64,
    #[prost(uint32, tag = "2")]
    pub(super) crc: u32,
    #[prost(bytes = "vec", tag = "3")]
    pub(super) data: Vec<u8>,
}

impl EtcdRecord {
    /// Appends the record in the format of a log file.
    pub(super) fn frame_into(&self, file: &mut Vec<u8>) {
        self.frame_after(&[], file);
    }

    /// The same, with these encoded fields before its own.
    pub(super) fn frame_after(&self, fields: &[u8], file: &mut Vec<u8>) {
        let len = fields.len() + self.encoded_len();
        let padding = (8 - len % 8) % 8;
        let mut frame = len as u64;
        if padding != 0 {
            frame |= (0x80 | padding as u64) << 56;
        }
        file.extend_from_slice(&frame.to_le_bytes());
        file.extend_from_slice(fields);
        self.encode(file).expect("a vector has room");
        file.resize(file.len() + padding, 0);
    }
}

/// An entry of etcd's log.
#[derive(Clone, PartialEq, kelson_api::Message)]
pub struct RaftEntry {
    /// A request, or [`CONF_CHANGE`].
    #[prost(int32, tag = "1")]
    pub kind: i32,
    /// Its term.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// Its index.
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// Empty in the first entry of a term.
    #[prost(bytes = "vec", tag = "4")]
    pub data: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, kelson_api::Message)]
pub(super) struct HardState {
    #[prost(uint64, tag = "1")]
    pub(super) term: u64,
    #[prost(uint64, tag = "2")]
    pub(super) vote: u64,
    #[prost(uint64, tag = "3")]
    pub(super) commit: u64,
}

#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct Metadata {
    #[prost(uint64, tag = "1")]
    pub(super) member_id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) cluster_id: u64,
    /// Kelson's own field: the uuid of the directory that this log was exported from. etcd ignores it,
    /// and copies the record into each new file of the log.
    #[prost(bytes = "vec", tag = "1000")]
    pub(super) storage_uuid: Vec<u8>,
}

#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct SnapshotMark {
    #[prost(uint64, tag = "1")]
    pub(super) index: u64,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    #[prost(message, optional, tag = "3")]
    pub(super) conf_state: Option<ConfState>,
}

/// The members that Raft counts.
#[derive(Clone, PartialEq, kelson_api::Message)]
pub struct ConfState {
    /// Their ids.
    #[prost(uint64, repeated, packed = "false", tag = "1")]
    pub voters: Vec<u64>,
    /// Their ids.
    #[prost(uint64, repeated, packed = "false", tag = "2")]
    pub learners: Vec<u64>,
}

/// The position of a snapshot in the log.
#[derive(Clone, PartialEq, kelson_api::Message)]
pub struct SnapshotMetadata {
    /// The members there.
    #[prost(message, required, tag = "1")]
    pub conf_state: ConfState,
    /// Of the last entry that it includes.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// Of that entry.
    #[prost(uint64, tag = "3")]
    pub term: u64,
}

/// The description of a snapshot. The keys are in a database that comes with it.
#[derive(Clone, PartialEq, kelson_api::Message)]
pub struct RaftSnapshot {
    /// etcd's old store, as JSON.
    #[prost(bytes = "vec", tag = "1")]
    pub data: Vec<u8>,
    /// Its position.
    #[prost(message, required, tag = "2")]
    pub metadata: SnapshotMetadata,
}

impl RaftSnapshot {
    /// The name and the content of its file.
    pub(super) fn file(&self) -> (String, Vec<u8>) {
        let SnapshotMetadata { term, index, .. } = self.metadata;
        let data = self.encode_to_vec();
        let file = SnapFile { crc: crc32c::crc32c(&data), data };
        (format!("{term:016x}-{index:016x}.snap"), file.encode_to_vec())
    }

    /// Its record in the log.
    pub(super) fn mark(&self) -> (i64, Vec<u8>) {
        let SnapshotMetadata { conf_state, index, term } = self.metadata.clone();
        (SNAPSHOT, SnapshotMark { index, term, conf_state: Some(conf_state) }.encode_to_vec())
    }
}

/// A snapshot file of etcd.
#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct SnapFile {
    #[prost(uint32, required, tag = "1")]
    pub(super) crc: u32,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) data: Vec<u8>,
}

#[derive(Clone, PartialEq, kelson_api::Message)]
pub(super) struct ConfChangeRecord {
    #[prost(int32, tag = "2")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "3")]
    pub(super) member_id: u64,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) context: Vec<u8>,
}

/// Encodes records with their running checksum.
pub(super) fn file_of(records: impl IntoIterator<Item = (i64, Vec<u8>)>) -> Vec<u8> {
    let mut file = Vec::new();
    let mut crc = 0;
    for (kind, data) in records {
        crc = crc32c::crc32c_append(crc, &data);
        EtcdRecord { kind, crc, data }.frame_into(&mut file);
    }
    file
}
