//! The name under which a member appears in events.

use kelson_storage::Reader;

/// Returns the member's name, or its id in hex if it has not published a name yet.
#[must_use]
pub fn member_name(reader: &Reader, id: u64) -> String {
    let row = reader.members().into_iter().find(|row| row.id == id && !row.name.is_empty());
    row.map_or_else(|| format!("{id:x}"), |row| row.name)
}
