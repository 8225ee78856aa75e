//! What events call a member.

use kelson_storage::Reader;

/// Its name or, until it has published one, its id.
#[must_use]
pub fn member_name(reader: &Reader, id: u64) -> String {
    let row = reader.members().into_iter().find(|row| row.id == id && !row.name.is_empty());
    row.map_or_else(|| format!("{id:x}"), |row| row.name)
}
