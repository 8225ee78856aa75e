//! The findings about the behavior of clients.

use std::collections::BTreeSet;

use super::{DAY, Findings};
use crate::model::{Limited, Load, Prefix, Report, Writer};
use crate::tables::{duration, size};

/// Lists are a loop if they have lately returned their keys this many times, and this many bytes.
const LOOP_TIMES: i64 = 5;
const LOOP_BYTES: u64 = 8 << 20;
/// Writes to one group are a flood from this rate on, if they are events or soon fill the quota.
const FLOOD_PER_SECOND: f64 = 50.0;
const FILLS_WITHIN_SECONDS: f64 = 3600.0;
/// A client is reported for this long after its last delayed or refused call.
const LIMITED_SECONDS: u64 = 30;

/// A sentence that names the client that has lately written the most. It is empty if no member reports a writer.
pub(super) fn largest_writer(report: &Report) -> String {
    let writers = report.states().flat_map(|(_, state)| &state.load.writers);
    writers.max_by_key(|writer| writer.bytes).map_or_else(String::new, |writer| {
        let Writer { client, prefix, bytes } = writer;
        let bytes = size(*bytes as f64);
        let keys = match prefix.is_empty() {
            true => "keys without a prefix".to_owned(),
            false => format!("\"{prefix}\""),
        };
        format!(" In the last five minutes, {client} has written the most: {bytes} to {keys}.")
    })
}

impl Findings {
    pub(super) fn limited(&mut self, name: &str, load: &Load) {
        // A lack of space hits every writer, and the finding about the alarm names the largest one.
        let rows = load.limited.iter().filter(|row| row.resource != "space");
        for row in rows.filter(|row| row.seconds_ago < LIMITED_SECONDS) {
            let Limited { client, prefix, outcome, resource, calls, .. } = row;
            let evidence = format!(
                "The client uses more than its share, so {name} has {outcome} {calls} of its \
                 calls on \"{prefix}\" for lack of {resource}."
            );
            let fix = match resource.as_str() {
                "memory" => {
                    "Restart that program if it leaks watches or requests. Otherwise raise --memory-limit."
                }
                _ => {
                    "Make that program send fewer requests at a time. `kelson top load` shows its \
                     requests."
                }
            };
            let title = format!("Calls of {client} are {outcome}");
            self.add(&format!("client-{outcome}"), false, title, evidence, fix);
        }
    }

    pub(super) fn lists(&mut self, report: &Report, name: &str, load: &Load) {
        let fix = "Change that program to list once and then watch, or stop it. `kelson top load` \
                   shows its requests.";
        for lists in load
            .requests
            .iter()
            .filter(|row| row.method == "List" && row.recent_bytes >= LOOP_BYTES)
        {
            let kinds =
                report.fill.kinds.iter().filter(|kind| kind.prefix.starts_with(&lists.prefix));
            let stored: i64 = kinds.map(|kind| kind.bytes).sum();
            if lists.recent_calls as i64 >= LOOP_TIMES
                && lists.recent_bytes as i64 >= LOOP_TIMES * stored
            {
                let got = size(lists.recent_bytes as f64);
                let stored = size(stored as f64);
                let evidence = format!(
                    "In {} s, {name} has sent this client {} lists of \"{}\", with {got} in \
                     total. The prefix holds {stored}.",
                    lists.recent_seconds, lists.recent_calls, lists.prefix
                );
                self.add(
                    "list-loop",
                    false,
                    format!("{} lists in a loop", lists.client),
                    evidence,
                    fix,
                );
            }
        }
        for client in load.clients.iter().filter(|client| client.is_slowed) {
            let evidence = format!(
                "The client reads more than twice the size of the store per minute. {name} \
                 throttles its lists to protect the writes of other clients."
            );
            self.add("list-loop", false, format!("{} lists in a loop", client.name), evidence, fix);
        }
    }

    pub(super) fn streams(&mut self, name: &str, load: &Load) {
        for stall in load.stalls.iter().filter(|stall| stall.watchers > 0) {
            let evidence = format!(
                "The client's watch of \"{}\" on {name} has been blocked for {} s, is {} \
                 revisions behind and holds {} of memory.",
                stall.key,
                stall.seconds,
                stall.revisions_behind,
                size(stall.bytes as f64)
            );
            let fix = "Restart that program, or give it more CPU.";
            self.add(
                "stalled-watcher",
                false,
                format!("{} does not read its events", stall.client),
                evidence,
                fix,
            );
        }
        let cuts = load.cuts.iter().filter(|cut| cut.seconds_ago < DAY as u64);
        for cut in cuts.clone() {
            let alike = cuts.clone().filter(|other| {
                other.client == cut.client && other.idle_seconds.abs_diff(cut.idle_seconds) <= 1
            });
            // A program that ends closes all its connections at one moment.
            let times = alike.map(|cut| cut.seconds_ago).collect::<BTreeSet<_>>().len();
            if times >= 3 {
                let idle = cut.idle_seconds;
                let evidence = format!(
                    "{times} connections to {name} were closed after {idle} s without traffic."
                );
                let fix = format!(
                    "Raise the idle timeout of the proxy, or start the members with \
                     `--grpc-keepalive-interval={}s`.",
                    idle / 2
                );
                self.add(
                    "idle-cut",
                    false,
                    format!("Something cuts the idle streams of {}", cut.client),
                    evidence,
                    &fix,
                );
            }
        }
    }

    pub(super) fn flood(&mut self, report: &Report) {
        let all: f64 = report.fill.kinds.iter().map(puts_per_second).sum();
        let limited = report.states().filter(|(_, state)| state.quota_bytes > 0);
        let room = limited.map(|(_, state)| state.quota_bytes - state.database_bytes).min();
        for group in &report.fill.busiest {
            let prefix = &group.prefix;
            let new = group.new_keys_per_second.max(0.0);
            let writes = puts_per_second(group);
            // Many updates of the same keys are normal, as with the leases of nodes.
            let is_events = prefix.contains("/events/") && writes >= all / 2.0;
            let seconds_left = room.map(|room| room.max(0) as f64 / group.new_bytes_per_second);
            let seconds_left = seconds_left
                .filter(|left| new >= all / 2.0 && (0.0..FILLS_WITHIN_SECONDS).contains(left));
            if writes >= FLOOD_PER_SECOND && (is_events || seconds_left.is_some()) {
                let mut evidence = format!(
                    "This prefix receives {writes:.0} of all {all:.0} writes per second, and \
                     {new:.0} of them create keys."
                );
                if let Some(left) = seconds_left {
                    evidence += &format!(
                        " Without compression, the new keys would fill the quota in {}.",
                        duration(left * 1e3)
                    );
                }
                let fix = match is_events {
                    true => {
                        "Find the source of the Events with `kubectl get events --namespace NAME`."
                    }
                    false => "Find the writer with `kelson top load`.",
                };
                self.add("write-flood", false, format!("Writes flood \"{prefix}\""), evidence, fix);
            }
        }
    }
}

/// The writes without the deletions that shrink a prefix. The end of a lease makes thousands at once.
fn puts_per_second(keys: &Prefix) -> f64 {
    keys.writes_per_second + keys.new_keys_per_second.min(0.0)
}
