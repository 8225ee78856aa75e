//! `-w simple`: short texts for people. Keys and values are printed as they are.

use std::io::Write as _;

use kelson_api::authpb::{Permission, permission};
use kelson_api::etcdserverpb::response_op::Response as OpResponse;
use kelson_api::etcdserverpb::*;
use kelson_api::mvccpb::{Event, KeyValue};

use super::{Answer, Printer, table};
use crate::etcdctl::keys::prefix_end;

/// Name of the role that may do everything.
const ROOT: &str = "root";

/// Writes a line to a buffer in memory, which cannot fail.
macro_rules! line {
    ($out:expr, $($text:tt)*) => {{
        let _ = writeln!($out, $($text)*);
    }};
}

pub(super) fn text(printer: &Printer, answer: &Answer<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out, printer, answer);
    out
}

fn write(out: &mut Vec<u8>, printer: &Printer, answer: &Answer<'_>) {
    match answer {
        Answer::Put(response) => {
            line!(out, "OK");
            pairs(out, printer, &response.prev_kv);
        }
        Answer::Range(response) => pairs(out, printer, &response.kvs),
        Answer::Delete(response) => {
            line!(out, "{}", response.deleted);
            pairs(out, printer, &response.prev_kvs);
        }
        Answer::Txn(response) => txn(out, printer, response),
        Answer::Watch(response) => {
            for event in &response.events {
                line!(out, "{}", event_type(event));
                pairs(out, printer, &event.prev_kv);
                pairs(out, printer, &event.kv);
            }
        }
        Answer::LeaseGrant(lease) => {
            line!(out, "lease {:016x} granted with TTL({}s)", lease.id, lease.ttl);
        }
        Answer::LeaseKeepAlive(lease) => {
            line!(out, "lease {:016x} keepalived with TTL({})", lease.id, lease.ttl);
        }
        Answer::LeaseTimeToLive(lease, has_keys) => time_to_live(out, lease, *has_keys),
        Answer::Leases(response) => {
            line!(out, "found {} leases", response.leases.len());
            response.leases.iter().for_each(|lease| line!(out, "{:016x}", lease.id));
        }
        Answer::Alarms(response) => {
            for alarm in &response.alarms {
                let parts = [
                    (alarm.member_id != 0).then(|| format!("memberID:{}", alarm.member_id)),
                    (alarm.alarm != 0).then(|| format!("alarm:{}", alarm.alarm().as_str_name())),
                ];
                line!(out, "{}", parts.into_iter().flatten().collect::<Vec<_>>().join(" "));
            }
        }
        Answer::Health(endpoints) => {
            for found in *endpoints {
                let endpoint = &found.endpoint;
                let took = &found.took;
                match found.error.as_str() {
                    "" => line!(
                        out,
                        "{endpoint} is healthy: successfully committed proposal: took = {took}"
                    ),
                    error => {
                        eprintln!("{endpoint} is unhealthy: failed to commit proposal: {error}");
                    }
                }
            }
        }
        Answer::Members(_) | Answer::Status(_) | Answer::Hashes(_) => {
            let (_, rows) = table::rows(answer).unwrap_or_default();
            rows.iter().for_each(|row| line!(out, "{}", row.join(", ")));
        }
        Answer::Role(name, response) => role(out, name, response),
        Answer::Roles(response) => response.roles.iter().for_each(|role| line!(out, "{role}")),
        Answer::Done(done) => out.extend_from_slice(done.text.as_bytes()),
    }
}

/// Name of an event as etcd prints it.
pub(super) fn event_type(event: &Event) -> &'static str {
    event.r#type().as_str_name()
}

fn pairs<'a>(out: &mut Vec<u8>, printer: &Printer, kvs: impl IntoIterator<Item = &'a KeyValue>) {
    for kv in kvs {
        if !printer.is_value_only {
            bytes(out, printer, &kv.key);
        }
        bytes(out, printer, &kv.value);
    }
}

fn bytes(out: &mut Vec<u8>, printer: &Printer, bytes: &[u8]) {
    if printer.is_hex {
        bytes.iter().for_each(|byte| {
            let _ = write!(out, "\\x{byte:02x}");
        });
    } else {
        out.extend_from_slice(bytes);
    }
    out.push(b'\n');
}

fn txn(out: &mut Vec<u8>, printer: &Printer, response: &TxnResponse) {
    line!(out, "{}", if response.succeeded { "SUCCESS" } else { "FAILURE" });
    for operation in &response.responses {
        line!(out, "");
        match &operation.response {
            Some(OpResponse::ResponseRange(response)) => {
                write(out, printer, &Answer::Range(response))
            }
            Some(OpResponse::ResponsePut(response)) => write(out, printer, &Answer::Put(response)),
            Some(OpResponse::ResponseDeleteRange(response)) => {
                write(out, printer, &Answer::Delete(response));
            }
            Some(OpResponse::ResponseTxn(response)) => txn(out, printer, response),
            None => line!(out, "unexpected response"),
        }
    }
}

fn time_to_live(out: &mut Vec<u8>, lease: &LeaseTimeToLiveResponse, has_keys: bool) {
    let id = lease.id;
    if lease.granted_ttl == 0 && lease.ttl == -1 {
        return line!(out, "lease {id:016x} already expired");
    }
    let granted = lease.granted_ttl;
    let left = lease.ttl;
    let _ = write!(out, "lease {id:016x} granted with TTL({granted}s), remaining({left}s)");
    if has_keys {
        let _ = write!(out, ", attached keys([");
        out.extend_from_slice(&lease.keys.join(&b' '));
        let _ = write!(out, "])");
    }
    out.push(b'\n');
}

fn role(out: &mut Vec<u8>, name: &str, response: &AuthRoleGetResponse) {
    line!(out, "Role {name}");
    if name == ROOT && response.perm.is_empty() {
        return line!(out, "KV Read:\n\t[, <open ended>\nKV Write:\n\t[, <open ended>");
    }
    for (title, kind) in [("Read", permission::Type::Read), ("Write", permission::Type::Write)] {
        line!(out, "KV {title}:");
        let both = permission::Type::Readwrite;
        for permission in &response.perm {
            if permission.perm_type() == kind || permission.perm_type() == both {
                range(out, permission);
            }
        }
    }
}

fn range(out: &mut Vec<u8>, Permission { key, range_end, .. }: &Permission) {
    out.push(b'\t');
    if range_end.is_empty() {
        out.extend_from_slice(key);
        return out.push(b'\n');
    }
    out.push(b'[');
    out.extend_from_slice(key);
    out.extend_from_slice(b", ");
    match &range_end[..] {
        b"\0" => out.extend_from_slice(b"<open ended>"),
        end => {
            out.extend_from_slice(end);
            out.push(b')');
        }
    }
    if !key.is_empty() && prefix_end(key) == range_end[..] {
        out.extend_from_slice(b" (prefix ");
        out.extend_from_slice(key);
        out.push(b')');
    }
    out.push(b'\n');
}
