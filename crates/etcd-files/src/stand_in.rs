//! The file `snap/db` within a rollback window. The data are in `INDEX.snap.db`, as when etcd has just
//! received a snapshot, so a job that copies `snap/db` cannot take old data for current ones.
//!
//! A starting etcd reads only the applied index here. It finds none, and renames the database of its newest
//! snapshot over this file. A restore reads the members and the rows, and fails on their keys.

use std::collections::BTreeMap;

use super::snapshot::file_of;

/// The bucket by which the file is known, also after etcd has opened it.
pub(super) const BUCKET: &str = "kelson_stand_in";

/// etcd's tools print the key that they fail on.
const NO_ID: &str = "this is no backup: the member runs Kelson; use `etcdctl snapshot save`";
const NO_REVISION: &str = "no backup";

pub(super) fn bytes() -> Vec<u8> {
    let pair = |key: &str, value: &str| BTreeMap::from([(key.into(), value.into())]);
    file_of(&BTreeMap::from([
        (BUCKET, BTreeMap::new()),
        ("key", pair(NO_REVISION, "")),
        ("members", pair(NO_ID, r#"{"id":1}"#)),
        ("meta", BTreeMap::new()),
    ]))
}
