//! Converts messages and errors to JSON, by protobuf's JSON mapping with the options that etcd sets
//! for its gateway: field names as in the .proto files, fields with default values omitted, no
//! spaces. The descriptors provide the message types. `read` does the reverse.

use bytes::Bytes;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use tonic::{Code, Status};

/// Converts an encoded message to JSON.
///
/// # Errors
/// Internal, if the bytes do not decode as this message.
pub(crate) fn to_json(message: &MessageDescriptor, bytes: Bytes) -> Result<String, Status> {
    let unreadable = |error: &dyn std::error::Error| {
        tracing::error!(%error, message = message.full_name(), "an answer cannot be shown as JSON");
        Status::internal("an answer cannot be shown as JSON")
    };
    let read =
        DynamicMessage::decode(message.clone(), bytes).map_err(|error| unreadable(&error))?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut text = Vec::new();
    let mut writer = serde_json::Serializer::new(&mut text);
    read.serialize_with_options(&mut writer, &options).map_err(|error| unreadable(&error))?;
    String::from_utf8(text).map_err(|error| unreadable(&error))
}

/// An error as JSON: `{"code":5,"message":"..."}`. Fields with default values are omitted.
pub(crate) fn of_status(status: &Status) -> String {
    let mut parts = Vec::new();
    if status.code() != Code::Ok {
        parts.push(format!("\"code\":{}", status.code() as i32));
    }
    if !status.message().is_empty() {
        let text = serde_json::Value::from(status.message());
        parts.push(format!("\"message\":{text}"));
    }
    format!("{{{}}}", parts.join(","))
}

/// Returns the JSON for the error of a unary call. The message is repeated in the field `error`,
/// where clients of etcd 3.4 and 3.5 read it.
pub(crate) fn of_failed_call(status: &Status) -> String {
    let json = of_status(status);
    match status.message() {
        "" => json,
        text => format!("{{\"error\":{},{}", serde_json::Value::from(text), &json[1..]),
    }
}

/// Formats one line of a streaming response: an object with `json` as its field `name`. The
/// characters that Go escapes for HTML are escaped.
pub(crate) fn line(name: &str, json: &str) -> String {
    line_part(Some(name), json, true)
}

/// Formats one part of a [`line()`]. Only the first part has a `name`, and the last part closes the
/// line.
pub(super) fn line_part(name: Option<&str>, json: &str, is_last: bool) -> String {
    let mut line = name.map_or_else(String::new, |name| format!("{{\"{name}\":"));
    for part in json.split_inclusive(['<', '>', '&', '\u{2028}', '\u{2029}']) {
        let mut rest = part.chars();
        match rest.next_back() {
            Some(last @ ('<' | '>' | '&' | '\u{2028}' | '\u{2029}')) => {
                line.push_str(rest.as_str());
                line.push_str(&format!("\\u{:04x}", u32::from(last)));
            }
            _ => line.push_str(part),
        }
    }
    if is_last {
        line.push_str("}\n");
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_and_lines() {
        let status = Status::not_found("no \"x\"");
        assert_eq!(of_status(&status), r#"{"code":5,"message":"no \"x\""}"#);
        assert_eq!(of_status(&Status::unknown("")), r#"{"code":2}"#);
        let shown = "{\"result\":{\"a\":\"\\u003cb\\u003e\\u0026c\"}}\n";
        assert_eq!(line("result", r#"{"a":"<b>&c"}"#), shown);
        assert_eq!(line("error", "{}"), "{\"error\":{}}\n");
    }
}
