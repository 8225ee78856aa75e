//! `-w json`: messages as Go's `encoding/json` writes them, with the field names of the protobuf
//! files, numbers as numbers, and without fields that are empty. Some responses have a different
//! structure in etcd's Go client, and are printed with that structure.

use std::sync::OnceLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kelson_api::ETCD_DESCRIPTORS;
use kelson_api::etcdserverpb::*;
use prost_reflect::{DescriptorPool, DynamicMessage, ReflectMessage, Value};

use super::{Answer, Done, EncodedMessage, message};
use crate::etcdctl::go::json_string;

pub(super) fn text(is_hex: bool, answer: &Answer<'_>) -> String {
    let text = match answer {
        Answer::LeaseGrant(lease) => {
            let own = [("ID", lease.id.to_string()), ("TTL", lease.ttl.to_string())];
            with_header(&lease.header, &own, &[("Error", json_string(&lease.error))])
        }
        Answer::LeaseKeepAlive(lease) => {
            let own = [("ID", lease.id.to_string()), ("TTL", lease.ttl.to_string())];
            with_header(&lease.header, &own, &[])
        }
        Answer::LeaseTimeToLive(lease, _) => {
            let keys = lease.keys.iter().map(|key| format!("\"{}\"", STANDARD.encode(key)));
            let keys = keys.collect::<Vec<_>>();
            let own = [("id", lease.id.to_string()), ("ttl", lease.ttl.to_string())];
            let keys = if keys.is_empty() { "null".to_owned() } else { list(keys) };
            let more = [("granted-ttl", lease.granted_ttl.to_string()), ("keys", keys)];
            with_header(&lease.header, &own, &more)
        }
        Answer::Leases(response) => {
            let leases = response.leases.iter().map(|lease| format!("{{\"id\":{}}}", lease.id));
            with_header(&response.header, &[("leases", list(leases.collect()))], &[])
        }
        Answer::Watch(response) => watch(response),
        Answer::Health(endpoints) => list(
            endpoints
                .iter()
                .map(|found| {
                    let mut fields = vec![
                        ("endpoint", json_string(&found.endpoint)),
                        ("health", found.is_healthy.to_string()),
                        ("took", json_string(&found.took)),
                    ];
                    if !found.error.is_empty() {
                        fields.push(("error", json_string(&found.error)));
                    }
                    object(&fields)
                })
                .collect(),
        ),
        Answer::Status(endpoints) => of_endpoints("Status", "StatusResponse", endpoints),
        Answer::Hashes(endpoints) => of_endpoints("HashKV", "HashKVResponse", endpoints),
        Answer::Members(response) => {
            encoded(&EncodedMessage::new("MemberListResponse", *response), is_hex)
        }
        Answer::Done(Done { message, has_hex_ids, .. }) => encoded(message, is_hex && *has_hex_ids),
        answer => message(answer).map_or_else(String::new, |message| encoded(&message, false)),
    };
    text + "\n"
}

fn object(fields: &[(&str, String)]) -> String {
    let fields: Vec<String> =
        fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}

fn list(values: Vec<String>) -> String {
    format!("[{}]", values.join(","))
}

/// Formats one object with the fields of the header and of the response.
fn with_header(
    header: &Option<ResponseHeader>,
    own: &[(&str, String)],
    more: &[(&str, String)],
) -> String {
    let header = header.as_ref().map(|header| encode("ResponseHeader", header)).unwrap_or_default();
    let header = header.trim_start_matches('{').trim_end_matches('}').to_owned();
    let own = object(&[own, more].concat());
    match header.as_str() {
        "" => own,
        header => format!("{{{header},{}", &own[1..]),
    }
}

/// etcd's Go client has a type of its own for these, whose fields are never left out.
fn watch(response: &WatchResponse) -> String {
    let events = response.events.iter().map(|event| encode_as("mvccpb.Event", event));
    let events = events.collect::<Vec<_>>();
    let header = response.header.unwrap_or_default();
    object(&[
        ("Header", encode("ResponseHeader", &header)),
        ("Events", if events.is_empty() { "null".to_owned() } else { list(events) }),
        ("CompactRevision", response.compact_revision.to_string()),
        ("Canceled", response.canceled.to_string()),
        ("Created", response.created.to_string()),
        ("CancelReason", json_string(&response.cancel_reason)),
    ])
}

fn of_endpoints<M: kelson_api::Message>(
    title: &str,
    name: &'static str,
    endpoints: &[(String, M)],
) -> String {
    if endpoints.is_empty() {
        return "null".to_owned();
    }
    list(
        endpoints
            .iter()
            .map(|(endpoint, response)| {
                object(&[("Endpoint", json_string(endpoint)), (title, encode(name, response))])
            })
            .collect(),
    )
}

fn encode(name: &'static str, message: &impl kelson_api::Message) -> String {
    encoded(&EncodedMessage::new(name, message), false)
}

fn encode_as(full_name: &str, message: &impl kelson_api::Message) -> String {
    formatted(full_name, &message.encode_to_vec(), false)
}

fn encoded(message: &EncodedMessage, has_hex_ids: bool) -> String {
    formatted(&format!("etcdserverpb.{}", message.name), &message.bytes, has_hex_ids)
}

fn formatted(full_name: &str, bytes: &[u8], has_hex_ids: bool) -> String {
    static POOL: OnceLock<DescriptorPool> = OnceLock::new();
    let pool = POOL.get_or_init(|| {
        DescriptorPool::decode(ETCD_DESCRIPTORS).expect("the build has created the descriptors")
    });
    let kind = pool.get_message_by_name(full_name).expect("the name is one of etcd's messages");
    let message = DynamicMessage::decode(kind, bytes).expect("the bytes were encoded just now");
    format_message(&message, has_hex_ids)
}

fn format_message(message: &DynamicMessage, has_hex_ids: bool) -> String {
    let kind = message.descriptor();
    let is_operation = kind.full_name() == "etcdserverpb.ResponseOp";
    let fields = kind.fields().filter_map(|field| {
        let is_id = ["cluster_id", "member_id", "ID"].contains(&field.name());
        if has_hex_ids && is_id {
            let id = message.get_field(&field).as_u64().unwrap_or_default();
            return Some((field.name().to_owned(), format!("\"{id:x}\"")));
        }
        let is_shown = message.has_field(&field);
        is_shown.then(|| {
            let value = format_value(&message.get_field(&field), has_hex_ids);
            (field.name().to_owned(), value)
        })
    });
    let fields: Vec<(String, String)> = fields.collect();
    let fields: Vec<(&str, String)> =
        fields.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
    let text = object(&fields);
    // In Go, a `oneof` is a field of its own, which contains the chosen alternative.
    if is_operation { format!("{{\"Response\":{text}}}") } else { text }
}

fn format_value(value: &Value, has_hex_ids: bool) -> String {
    match value {
        Value::Bool(value) => value.to_string(),
        Value::I32(value) | Value::EnumNumber(value) => value.to_string(),
        Value::I64(value) => value.to_string(),
        Value::U32(value) => value.to_string(),
        Value::U64(value) => value.to_string(),
        Value::F32(value) => value.to_string(),
        Value::F64(value) => value.to_string(),
        Value::String(value) => json_string(value),
        Value::Bytes(value) => format!("\"{}\"", STANDARD.encode(value)),
        Value::Message(value) => format_message(value, has_hex_ids),
        Value::List(values) => {
            list(values.iter().map(|value| format_value(value, has_hex_ids)).collect())
        }
        // etcd's messages have no maps.
        Value::Map(_) => "{}".to_owned(),
    }
}
