//! Files in a data directory that are not the member's.

/// Whether a name is one that file systems and file servers add, and that no member makes.
#[must_use]
pub fn is_foreign(name: &str) -> bool {
    name.starts_with(['.', '@', '#', '~']) || name == "lost+found"
}
