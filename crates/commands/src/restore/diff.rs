//! The difference between two values, as lines for people.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kelson_kubernetes::{EMPTY, Value};
use kelson_report::text::shown;
use serde::de::IgnoredAny;
use similar::{Algorithm, capture_diff_slices_deadline, group_diff_ops};

/// After this time, a difference may be longer than it has to be.
const DIFF_TIME: Duration = Duration::from_secs(1);
const CONTEXT_LINES: usize = 2;
/// Deeper levels of JSON get no more indentation, so that the lines grow no faster than the value.
const DEPTH_MAX: usize = 32;

/// The changed lines with their context, each indented and with its sign. With `hides_values`, the lines of an object
/// have only the names of their fields.
pub(crate) fn diff(old: &Bytes, new: &Bytes, hides_values: bool) -> String {
    // In a first version, the empty fields would hide the fields that are set.
    let skips_empty = old.is_empty() && Value::of(new) != Value::Other;
    let (old, new) = (lines(old), lines(new));
    let steps = capture_diff_slices_deadline(
        Algorithm::Myers,
        &old,
        &new,
        Some(Instant::now() + DIFF_TIME),
    );
    let hunks = group_diff_ops(steps, CONTEXT_LINES).into_iter().map(|steps| {
        let changes = steps.iter().flat_map(|step| step.iter_changes(&old, &new));
        let shown = changes.filter(|change| !skips_empty || !change.value().ends_with(EMPTY));
        shown
            .map(|change| match change.value().split_once(": ").filter(|_| hides_values) {
                Some((field, _)) => format!("  {} {field}: (hidden)\n", change.tag()),
                None => format!("  {} {}\n", change.tag(), change.value()),
            })
            .collect::<String>()
    });
    hunks.collect::<Vec<_>>().join("    ...\n")
}

/// Cuts a value into lines that make small differences. JSON and the objects of Kubernetes get a line per field, and
/// other binary values one per piece of text.
fn lines(value: &Bytes) -> Vec<String> {
    if let Some(fields) = kelson_kubernetes::fields(value) {
        return fields
            .iter()
            .map(|(path, it)| format!("{}: {}", shown(path.as_bytes()), shown(it)))
            .collect();
    }
    if Value::of(value) == Value::Opaque {
        return vec!["(encrypted, or in a format that cannot be read)".to_owned()];
    }
    if matches!(value.trim_ascii().first(), Some(b'{' | b'['))
        && serde_json::from_slice::<IgnoredAny>(value).is_ok()
    {
        return indented(value).split(|byte| *byte == b'\n').map(shown).collect();
    }
    let is_binary = |byte: &u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    if value.iter().any(is_binary) {
        return value
            .chunk_by(|one, next| one.is_ascii_control() || !next.is_ascii_control())
            .map(shown)
            .collect();
    }
    value.split(|byte| *byte == b'\n').filter(|_| !value.is_empty()).map(shown).collect()
}

/// Changes only the white space of valid JSON. A parser would round long numbers, and drop repeated names.
fn indented(json: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    let mut depth = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut last = b' ';
    for &byte in json {
        if is_in_string {
            is_in_string = is_escaped || byte != b'"';
            is_escaped = !is_escaped && byte == b'\\';
            text.push(byte);
            continue;
        }
        if byte.is_ascii_whitespace() {
            continue;
        }
        let has_opened = matches!(last, b'{' | b'[');
        let closes = matches!(byte, b'}' | b']');
        depth = depth + usize::from(has_opened) - usize::from(closes);
        if has_opened != closes || last == b',' {
            text.push(b'\n');
            text.resize(text.len() + 2 * depth.min(DEPTH_MAX), b' ');
        } else if last == b':' {
            text.push(b' ');
        }
        text.push(byte);
        is_in_string = byte == b'"';
        last = byte;
    }
    text
}
