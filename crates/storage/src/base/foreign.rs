//! Recognizes files in a data directory that do not belong to the member.

/// Returns true for file names that file systems and file servers create, such as `lost+found`. A
/// member never creates a file with such a name.
#[must_use]
pub fn is_foreign(name: &str) -> bool {
    name.starts_with(['.', '@', '#', '~']) || name == "lost+found"
}
