//! Reads the members from a Raft snapshot of etcd, which stores them in the JSON of the v2 store.
//! Up to etcd 3.5, the v2 store is the only authoritative member list: the database may lack
//! promotions, URLs and whole members.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use kelson_api::Message;
use kelson_api::etcdserverpb::Member;
use kelson_storage::LogId;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::EtcdFileError;
use super::metadata::parse_member;
use super::record::{RaftSnapshot, SnapFile};

/// What the old store says about the cluster.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct V2Cluster {
    /// The members.
    pub members: Vec<Member>,
    /// Ids of removed members.
    pub removed: Vec<u64>,
    /// Empty if the members never agreed on one.
    pub cluster_version: String,
}

#[derive(Deserialize)]
struct Store {
    #[serde(rename = "Root")]
    root: Root,
}

#[derive(Deserialize)]
struct Root {
    #[serde(rename = "Children")]
    children: Top,
}

/// The keys of clients, below `/1`, are skipped.
#[derive(Deserialize)]
struct Top {
    #[serde(rename = "0")]
    cluster: Node,
}

#[derive(Deserialize)]
struct Node {
    #[serde(rename = "Value", default)]
    value: String,
    #[serde(rename = "Children", default)]
    children: Option<BTreeMap<String, Node>>,
}

impl Node {
    fn child(&self, name: &str) -> Option<&Node> {
        self.children.as_ref()?.get(name)
    }

    /// The children of a folder, whose names are ids; `None` for one whose name is not.
    fn by_id(&self, folder: &str) -> impl Iterator<Item = Option<(u64, &Node)>> {
        let children = self.child(folder).and_then(|folder| folder.children.as_ref());
        let children = children.into_iter().flatten();
        children.map(|(name, node)| Some((u64::from_str_radix(name, 16).ok()?, node)))
    }

    fn member(&self, id: u64) -> Option<Member> {
        let mut fields = Map::from_iter([("id".to_owned(), id.into())]);
        for part in [self.child("raftAttributes")?].into_iter().chain(self.child("attributes")) {
            fields.append(&mut serde_json::from_str(&part.value).ok()?);
        }
        parse_member(Value::Object(fields).to_string().as_bytes())
    }
}

impl RaftSnapshot {
    /// What its old store says about the cluster; `None` if it has none that can be read.
    #[must_use]
    pub fn cluster(&self) -> Option<V2Cluster> {
        let cluster = serde_json::from_slice::<Store>(&self.data).ok()?.root.children.cluster;
        let members = cluster.by_id("members").map(|row| row.and_then(|(id, row)| row.member(id)));
        let removed = cluster.by_id("removed_members").map(|row| Some(row?.0));
        let version = cluster.child("version").map(|version| version.value.clone());
        Some(V2Cluster {
            members: members.collect::<Option<_>>()?,
            removed: removed.collect::<Option<_>>()?,
            cluster_version: version.unwrap_or_default(),
        })
    }

    /// Reads the snapshot at a position from etcd's directory `snap`. `None` if its file is missing or
    /// damaged, in which case etcd takes an older one.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read(snap_dir: &Path, at: LogId) -> Result<Option<Self>, EtcdFileError> {
        let path = snap_dir.join(format!("{:016x}-{:016x}.snap", at.term, at.index));
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| EtcdFileError::io("read", &path, error))?,
        };
        Ok(Self::of_file(&bytes).filter(|snapshot| snapshot.metadata.index == at.index))
    }

    fn of_file(bytes: &[u8]) -> Option<Self> {
        let file = SnapFile::decode(bytes).ok()?;
        let is_whole = crc32c::crc32c(&file.data) == file.crc;
        Self::decode(file.data.as_slice()).ok().filter(|_| is_whole)
    }
}

/// Fuzz target: reads arbitrary bytes as a file of the directory `snap`, as the snapshot in it, and as
/// the old store in that.
pub fn fuzz(data: &[u8]) {
    let bare = RaftSnapshot { data: data.to_vec(), ..RaftSnapshot::default() };
    let snapshots = [RaftSnapshot::of_file(data), RaftSnapshot::decode(data).ok(), Some(bare)];
    for snapshot in snapshots.into_iter().flatten() {
        let _ = snapshot.cluster();
    }
}
