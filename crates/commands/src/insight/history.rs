//! `kelson history`: the revisions of a key and their differences. It uses only etcd's API: a watch,
//! because reads cannot find the values before a deletion.

use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::ArgMatches;
use kelson_api::etcdserverpb::{RangeRequest, WatchCreateRequest};
use kelson_api::mvccpb::KeyValue;
use kelson_client::{Watch, WatchEnd};
use kelson_report::text::shown;
use serde::de::IgnoredAny;
use serde_json::json;
use similar::{Algorithm, capture_diff_slices_deadline, group_diff_ops};

use super::{print, text, wants_json};
use crate::ctl::Failure;
use crate::ctl::settings::Settings;
use crate::tools::{human, out};

/// A server ignores the question for progress while it reads history, so it is repeated.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// After this time, a difference may be longer than it has to be.
const DIFF_TIME: Duration = Duration::from_secs(1);
const CONTEXT_LINES: usize = 2;
/// Deeper levels of JSON get no more indentation, so that the lines grow no faster than the value.
const DEPTH_MAX: usize = 32;

pub(super) async fn history(matches: &ArgMatches) -> Result<(), Failure> {
    let settings = Settings::read(matches).await?;
    let client = settings.client(None).await?;
    let key = Bytes::from(text(matches, "name").to_owned());
    let read = async |revision| {
        client
            .until(settings.deadline())
            .call(RangeRequest { key: key.clone(), revision, ..Default::default() })
            .await
    };
    let watch_from = |start_revision| {
        Watch::new(
            client.clone(),
            WatchCreateRequest { key: key.clone(), start_revision, ..Default::default() },
        )
    };
    let now = read(0).await?;
    let last = now
        .kvs
        .first()
        .map(|kv| kv.mod_revision)
        .or(now.header.map(|header| header.revision))
        .unwrap_or(0);
    let mut printer = Printer { is_json: wants_json(matches), revision: 0, lines: Vec::new() };
    let mut watch = watch_from(1);
    let mut reached = 1;
    let mut timeout = ASK_EVERY;
    while reached < last {
        match tokio::time::timeout(timeout, watch.next()).await {
            Err(_) => {
                watch.request_progress();
                // A distant server may need longer to open the stream.
                timeout += ASK_EVERY;
            }
            Ok(Ok(response)) if response.events.is_empty() => {
                reached = response.header.map_or(reached, |header| header.revision)
            }
            Ok(Ok(response)) => {
                response.events.iter().flat_map(|event| &event.kv).for_each(|kv| printer.print(kv));
                reached = printer.revision;
            }
            Ok(Err(WatchEnd::Canceled(end))) if end.compact_revision > 0 => {
                reached = end.compact_revision;
                eprintln!("the history before revision {reached} is compacted");
                read(reached).await?.kvs.iter().for_each(|kv| printer.print(kv));
                watch = watch_from(reached + 1);
            }
            Ok(Err(WatchEnd::Canceled(end))) => return Err(Failure::error(end.cancel_reason)),
            Ok(Err(WatchEnd::Refused(error))) => return Err(error.into()),
        }
    }
    if printer.revision == 0 {
        return Err(Failure::error(format!("there is no revision of {}", shown(&key))));
    }
    Ok(())
}

/// Prints revisions, and remembers the last one.
struct Printer {
    is_json: bool,
    revision: i64,
    lines: Vec<String>,
}

impl Printer {
    fn print(&mut self, kv: &KeyValue) {
        let KeyValue { mod_revision: revision, version, .. } = *kv;
        if std::mem::replace(&mut self.revision, revision) == revision {
            return;
        }
        let key = shown(&kv.key);
        let size = human(kv.value.len() as u64);
        if self.is_json {
            let value = (version > 0).then(|| shown(&kv.value));
            return out(&print::json(
                &json!({"key": key, "revision": revision, "version": version, "value": value}),
            ));
        }
        let old = std::mem::replace(&mut self.lines, lines(&kv.value));
        if version == 0 {
            return out(&format!("revision {revision}: {key} deleted\n"));
        }
        out(&format!("revision {revision}: {key}, version {version}, {size}\n"));
        let steps = capture_diff_slices_deadline(
            Algorithm::Myers,
            &old,
            &self.lines,
            Some(Instant::now() + DIFF_TIME),
        );
        let hunks = group_diff_ops(steps, CONTEXT_LINES).into_iter().map(|steps| {
            let changes = steps.iter().flat_map(|step| step.iter_changes(&old, &self.lines));
            changes
                .map(|change| format!("  {} {}\n", change.tag(), change.value()))
                .collect::<String>()
        });
        out(&hunks.collect::<Vec<_>>().join("    ...\n"));
    }
}

/// Cuts a value into lines that make small differences. JSON gets a line per field. Binary values,
/// such as the objects of Kubernetes, get one per piece of text.
fn lines(value: &[u8]) -> Vec<String> {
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
