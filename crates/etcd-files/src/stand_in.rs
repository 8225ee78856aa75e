//! The placeholder that takes the place of `snap/db` during a rollback window. The real data are in
//! `INDEX.snap.db`, as if etcd had just received a snapshot. A backup job that copies `snap/db`
//! therefore cannot mistake outdated data for current data.
//!
//! A starting etcd reads only the applied index from the placeholder. It finds no index, and so
//! renames the database of its newest snapshot over the placeholder. A restore reads the members
//! and the rows of the placeholder, and fails because their keys are invalid.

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
