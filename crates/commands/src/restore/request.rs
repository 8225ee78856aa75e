//! How the selected objects are to be restored.

use std::path::Path;

/// What may be done to keys that exist.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Policy {
    /// A named object that has changed since its saved version gets its saved content.
    pub(crate) reverts: bool,
    /// The user has chosen a recovery point, so even a namespace or a definition must have its content of that time.
    pub(crate) compares: bool,
    /// Conflicts are overwritten.
    pub(crate) overwrites: bool,
}

/// The flags of the command.
pub(crate) struct Request<'a> {
    pub(crate) policy: Policy,
    pub(crate) are_controllers_stopped: bool,
    pub(crate) is_dry: bool,
    /// No question is asked.
    pub(crate) is_confirmed: bool,
    /// The earlier values of plain keys are written first.
    pub(crate) has_history: bool,
    /// The user speaks of keys, and so does the output.
    pub(crate) speaks_of_keys: bool,
    pub(crate) work_dir: &'a Path,
    /// The flags for the source and the connection, each after a space, for commands that are printed.
    pub(crate) flags: &'a str,
    /// The flag that names the recovery point, after a space. Empty if deletions are selected.
    pub(crate) point: &'a str,
    /// A command that makes the same selection.
    pub(crate) command: &'a str,
}
