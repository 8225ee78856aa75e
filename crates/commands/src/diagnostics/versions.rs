//! Prints the versions of a key, each with its difference from the previous version.

use bytes::Bytes;
use kelson_api::mvccpb::KeyValue;
use kelson_backup::UtcTime;
use kelson_kubernetes::{Value, differs_in_intent};
use kelson_report::text::shown;
use serde_json::json;

use super::print;
use crate::common::print::{human, out};
use crate::restore::diff;

/// An object that is older than this when its key is created was restored. Unit: seconds.
const AGE_MAX: u64 = 10;

/// Prints revisions, and remembers the last one.
pub(super) struct Printer {
    is_json: bool,
    /// The one revision that is printed as it is stored.
    pub(super) wanted: Option<i64>,
    revision: i64,
    value: Bytes,
}

impl Printer {
    pub(super) fn new(is_json: bool, wanted: Option<i64>) -> Self {
        Self { is_json, wanted, revision: 0, value: Bytes::new() }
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
            return crate::common::output::out(&kv.value);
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
        if version == 0 {
            return out(&format!("revision {revision}: {key} deleted{time}\n"));
        }
        let size = human(kv.value.len() as u64);
        let manager = manager.map(|name| format!(", by {name}")).unwrap_or_default();
        out(&format!("revision {revision}: {key}, version {version}, {size}{time}{manager}\n"));
        out(&diff(&before, &kv.value, false));
    }
}
