//! Formats an object as lines of the form `path: value`, without `managedFields`. For a protobuf
//! object, only the metadata and a few top-level fields are shown by name. The other fields are
//! shown by number.

use bytes::Bytes;

use crate::document::{Document, Wire, json_members, wire_fields};
use crate::object::Object;
use crate::stored::Stored;

/// What lies deeper is one value.
const DEPTH_MAX: usize = 32;
/// Longer names are cut, because each line below them repeats them. Those of Kubernetes have up to 317 bytes.
const PATH_MAX: usize = 1024;
/// The value of an empty text or message in protobuf. Most of them stand for fields that are not set.
pub const EMPTY: &str = "(empty)";
/// Stands between two items of a list that have fields of their own.
const NEXT_ITEM: &str = "(next item)";
const MANAGED_FIELDS: &str = "metadata.managedFields";
const METADATA: [(u32, &str); 13] = [
    (1, "name"),
    (2, "generateName"),
    (3, "namespace"),
    (5, "uid"),
    (7, "generation"),
    (8, "creationTimestamp"),
    (9, "deletionTimestamp"),
    (10, "deletionGracePeriodSeconds"),
    (11, "labels"),
    (12, "annotations"),
    (13, "ownerReferences"),
    (14, "finalizers"),
    (17, "managedFields"),
];

/// The path and the value of each field, in their order. A text has an entry for each of its lines. `None`: it is no
/// object that can be read.
#[must_use]
pub fn fields(value: &Bytes) -> Option<Vec<(String, Bytes)>> {
    let stored = Stored::read(value).ok()?;
    let object = Object::of(&stored)?;
    let top: &[_] = match object.kind.as_str() {
        "ConfigMap" | "Secret" => &[(1, "metadata"), (2, "data")],
        _ if object.has_status(&stored.object) => &[(1, "metadata"), (2, "spec"), (3, "status")],
        _ => &[(1, "metadata")],
    };
    let mut lines = Lines { top, all: Vec::new() };
    match &stored.object {
        Document::Protobuf(message) => lines.message("", message, 0)?,
        Document::Json(text) => lines.json("", text, 0),
    }
    Some(lines.all)
}

struct Lines {
    /// The names of the fields at the top of a message.
    top: &'static [(u32, &'static str)],
    all: Vec<(String, Bytes)>,
}

fn is_map(path: &str) -> bool {
    matches!(path, "data" | "metadata.labels" | "metadata.annotations")
}

fn below(path: &str, name: &str) -> String {
    let mut path = if path.is_empty() || name.is_empty() {
        [path, name].concat()
    } else {
        [path, name].join(".")
    };
    while path.len() > PATH_MAX {
        path.pop();
    }
    path
}

impl Lines {
    fn text(&mut self, path: &str, text: &Bytes) {
        let lines = text.split(|byte| *byte == b'\n');
        self.all.extend(lines.map(|line| (path.to_owned(), text.slice_ref(line))));
    }

    fn json(&mut self, path: &str, text: &Bytes, depth: usize) {
        if path == MANAGED_FIELDS {
            return;
        }
        match json_members(text).filter(|members| !members.is_empty() && depth < DEPTH_MAX) {
            Some(members) => {
                for (at, (name, member)) in members.iter().enumerate() {
                    if at > 0 && name.is_empty() && matches!(member.first(), Some(b'{' | b'[')) {
                        self.text(path, &NEXT_ITEM.into());
                    }
                    self.json(&below(path, name), member, depth + 1);
                }
            }
            // Quotes tell a text from a number, so only one of several lines loses them.
            None => match serde_json::from_slice::<String>(text) {
                Ok(lines) if lines.contains('\n') => self.text(path, &lines.into()),
                _ => self.all.push((path.to_owned(), text.clone())),
            },
        }
    }

    /// Adds nothing if it is no message.
    fn message(&mut self, path: &str, message: &Bytes, depth: usize) -> Option<()> {
        let fields = wire_fields(message).filter(|_| depth < DEPTH_MAX)?;
        if is_map(path)
            && let [name, value] = &fields[..]
            && let (Wire::Bytes(name), Wire::Bytes(value)) = (&name.value, &value.value)
        {
            self.text(&below(path, &String::from_utf8_lossy(name)), value);
            return Some(());
        }
        if matches!(path, "metadata.creationTimestamp" | "metadata.deletionTimestamp")
            && let Wire::Number(seconds) = fields.first()?.value
            && let Ok(seconds) = u32::try_from(seconds)
            && let Ok(time) = jiff::Timestamp::from_second(seconds.into())
        {
            self.text(path, &time.to_string().into());
            return Some(());
        }
        let names: &[(u32, &str)] = match path {
            "" => self.top,
            "metadata" => &METADATA,
            _ => &[],
        };
        let mut last = 0;
        for field in fields {
            let is_next_item = std::mem::replace(&mut last, field.number) == field.number;
            let name = names.iter().find(|it| it.0 == field.number);
            let path = below(path, &name.map_or(field.number.to_string(), |it| it.1.to_owned()));
            match field.value {
                Wire::Number(number) => self.text(&path, &number.cast_signed().to_string().into()),
                Wire::Bytes(_) if path == MANAGED_FIELDS => {}
                Wire::Bytes(bytes) if bytes.is_empty() => self.text(&path, &EMPTY.into()),
                Wire::Bytes(bytes) => {
                    let is_text =
                        str::from_utf8(&bytes).is_ok_and(|it| !it.contains(char::is_control));
                    if is_next_item && !is_text && !is_map(&path) {
                        self.text(&path, &NEXT_ITEM.into());
                    }
                    if is_text || self.message(&path, &bytes, depth + 1).is_none() {
                        self.text(&path, &bytes);
                    }
                }
            }
        }
        Some(())
    }
}
