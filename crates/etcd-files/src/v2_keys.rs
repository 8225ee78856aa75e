//! Finds the keys that clients have written to etcd's v2 store. Kelson has no v2 store, so a
//! takeover would lose these keys. They are stored in the newest Raft snapshot and in the log after
//! that snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::Deserialize;

use super::EtcdFileError;
use super::record::RaftSnapshot;
use super::requests::V2Write;
use super::wal::{EtcdLog, read_alone};

/// The way on for an etcd that has such keys.
pub const V2_KEYS_ADVICE: &str = "move them to the v3 API, and delete them through an etcd with --enable-v2; \
                                  one that has expired counts until etcd's next Raft snapshot";

#[derive(Deserialize)]
struct Store {
    #[serde(rename = "Root")]
    root: Node,
}

#[derive(Deserialize)]
struct Node {
    #[serde(rename = "Path", default)]
    path: String,
    /// `None` for a key.
    #[serde(rename = "Children", default)]
    children: Option<BTreeMap<String, Node>>,
}

/// The keys, in order. A write counts unless a later one has certainly deleted it.
///
/// # Errors
/// The snapshot cannot be read.
pub fn v2_keys(snap_dir: &Path, log: &EtcdLog) -> Result<Vec<String>, EtcdFileError> {
    let mut keys = BTreeSet::new();
    let mut since = 0;
    for at in log.snapshots.iter().rev() {
        let Some(snapshot) = RaftSnapshot::read(snap_dir, *at)? else { continue };
        let store = serde_json::from_slice::<Store>(&snapshot.data);
        let store =
            store.map_err(|error| EtcdFileError::damaged(snap_dir, 0, error.to_string()))?;
        let mut nodes = Vec::from_iter(store.root.children.and_then(|mut top| top.remove("1")));
        while let Some(Node { path, children }) = nodes.pop() {
            match children {
                Some(children) => nodes.extend(children.into_values()),
                None => keys.extend([path]),
            }
        }
        since = at.index;
        break;
    }
    let later = log.v2_writes.iter().filter(|(index, _)| *index > since);
    later.for_each(|(index, write)| apply(&mut keys, *index, write));
    Ok(keys.iter().filter_map(|key| key.strip_prefix("/1")).map(str::to_owned).collect())
}

/// The same from the files of an etcd that may run.
///
/// # Errors
/// They cannot be read, perhaps only because etcd is writing to them.
pub fn v2_keys_in(snap_dir: &Path, log_dir: &Path) -> Result<Vec<String>, EtcdFileError> {
    v2_keys(snap_dir, &read_alone(log_dir)?)
}

fn apply(keys: &mut BTreeSet<String>, index: u64, write: &V2Write) {
    let path = String::from_utf8_lossy(&write.path);
    let path = path.trim_end_matches('/');
    let is_conditional = !write.previous_value.is_empty() || write.previous_index != 0;
    match write.method.as_str() {
        "DELETE" if is_conditional => {}
        "DELETE" => {
            keys.remove(path);
            if write.is_recursive {
                // `0` follows the slash.
                let below =
                    Vec::from_iter(keys.range(format!("{path}/")..format!("{path}0")).cloned());
                for key in below {
                    keys.remove(&key);
                }
            }
        }
        _ if write.is_dir => {}
        // etcd numbers such a key by a counter that the log does not have.
        "POST" => keys.extend([format!("{path}/(entry {index})")]),
        _ => keys.extend([path.to_owned()]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_counts_unless_it_was_certainly_deleted() {
        let write = |method: &str, path: &str| V2Write {
            method: method.to_owned(),
            path: path.into(),
            ..V2Write::default()
        };
        let writes = [
            write("PUT", "/1/gone"),
            write("DELETE", "/1/gone"),
            write("PUT", "/1/dir/a"),
            write("POST", "/1/dir/queue"),
            write("PUT", "/1/dir2"),
            V2Write { is_recursive: true, ..write("DELETE", "/1/dir") },
            V2Write { is_dir: true, ..write("PUT", "/1/empty") },
            write("PUT", "/1/full/kept"),
            write("DELETE", "/1/full"),
            V2Write { previous_index: 9, ..write("DELETE", "/1/full/kept") },
        ];
        let log = EtcdLog { v2_writes: (1..).zip(writes).collect(), ..EtcdLog::default() };
        assert_eq!(v2_keys(Path::new("unused"), &log).expect("no file"), ["/dir2", "/full/kept"]);
    }
}
