//! What the user has asked for.

use std::path::Path;

/// The objects, the recovery point and the flags.
pub(crate) struct Request<'a> {
    pub(crate) key: &'a [u8],
    /// All keys that begin with it are meant.
    pub(crate) is_prefix: bool,
    /// The recovery point.
    pub(crate) revision: i64,
    /// The command has found that point by a deletion. What the user may have meant besides is an error then.
    pub(crate) is_point_found: bool,
    /// A named object that has changed goes back.
    pub(crate) reverts: bool,
    /// Objects that were recreated are replaced.
    pub(crate) overwrites: bool,
    pub(crate) are_controllers_stopped: bool,
    pub(crate) is_dry: bool,
    /// The user speaks of keys, and so does the output.
    pub(crate) speaks_of_keys: bool,
    pub(crate) work_dir: &'a Path,
    /// The flags for the source and the connection, each after a space, for commands that are printed.
    pub(crate) flags: &'a str,
}

impl Request<'_> {
    pub(crate) fn names(&self, key: &[u8]) -> bool {
        key == self.key || self.is_prefix && key.starts_with(self.key)
    }
}
