//! Prints the versions of a key, each with its difference from the one before.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kelson_api::mvccpb::KeyValue;
use kelson_backup::UtcTime;
use kelson_kubernetes::{EMPTY, Value, differs_in_intent};
use kelson_report::text::shown;
use serde::de::IgnoredAny;
use serde_json::json;
use similar::{Algorithm, capture_diff_slices_deadline, group_diff_ops};

use super::print;
use crate::tools::{human, out};

/// After this time, a difference may be longer than it has to be.
const DIFF_TIME: Duration = Duration::from_secs(1);
const CONTEXT_LINES: usize = 2;
/// Deeper levels of JSON get no more indentation, so that the lines grow no faster than the value.
const DEPTH_MAX: usize = 32;
/// An object that is older than this when its key is created was restored. Unit: seconds.
const AGE_MAX: u64 = 10;

/// Prints revisions, and remembers the last one.
pub(super) struct Printer {
    is_json: bool,
    /// The one revision that is printed as it is stored.
    pub(super) wanted: Option<i64>,
    revision: i64,
    lines: Vec<String>,
    value: Bytes,
}

impl Printer {
    pub(super) fn new(is_json: bool, wanted: Option<i64>) -> Self {
        Self { is_json, wanted, revision: 0, lines: Vec::new(), value: Bytes::new() }
    }

    pub(super) fn has_printed(&self) -> bool {
        self.revision != 0
    }

    /// `time` is one that is known not to be after this revision.
    pub(super) fn print(&mut self, kv: &KeyValue, time: Option<UtcTime>) {
        let KeyValue { mod_revision: revision, version, .. } = *kv;
        if self.wanted.is_some_and(|wanted| wanted != revision || version == 0)
            || std::mem::replace(&mut self.revision, revision) == revision
        {
            return;
        }
        if self.wanted.is_some() {
            return crate::output::out(&kv.value);
        }
        let before = std::mem::replace(&mut self.value, kv.value.clone());
        let value = Value::of(&kv.value);
        let stamp = value.object().and_then(|it| UtcTime::from_seconds(it.stamped_at?));
        let is_restored = version == 1
            && time.zip(stamp).is_some_and(|(time, stamp)| time.since(stamp).as_secs() > AGE_MAX);
        let manager = value.object().and_then(|object| match Value::of(&before).object() {
            Some(old) => object.manager_since(old, !differs_in_intent(&before, &kv.value)),
            None => object.latest_manager(),
        });
        let manager = manager.filter(|_| !is_restored).map(|name| shown(name.as_bytes()));
        let time = time.max(stamp);
        let key = shown(&kv.key);
        if self.is_json {
            let value = (version > 0).then(|| shown(&kv.value));
            let mut line =
                json!({"key": key, "revision": revision, "version": version, "value": value});
            time.inspect(|time| line["time"] = time.to_string().into());
            manager.inspect(|manager| line["manager"] = manager.as_str().into());
            return out(&print::json(&line));
        }
        let time = time.map(|time| format!(", {time}")).unwrap_or_default();
        let old = std::mem::replace(&mut self.lines, lines(&kv.value));
        if version == 0 {
            return out(&format!("revision {revision}: {key} deleted{time}\n"));
        }
        let size = human(kv.value.len() as u64);
        let manager = manager.map(|name| format!(", by {name}")).unwrap_or_default();
        out(&format!("revision {revision}: {key}, version {version}, {size}{time}{manager}\n"));
        let steps = capture_diff_slices_deadline(
            Algorithm::Myers,
            &old,
            &self.lines,
            Some(Instant::now() + DIFF_TIME),
        );
        // In a first version, they would hide the fields that are set.
        let is_shown =
            |line: &String| !old.is_empty() || value == Value::Other || !line.ends_with(EMPTY);
        let hunks = group_diff_ops(steps, CONTEXT_LINES).into_iter().map(|steps| {
            let changes = steps.iter().flat_map(|step| step.iter_changes(&old, &self.lines));
            changes
                .filter(|change| is_shown(&change.value()))
                .map(|change| format!("  {} {}\n", change.tag(), change.value()))
                .collect::<String>()
        });
        out(&hunks.collect::<Vec<_>>().join("    ...\n"));
    }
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
