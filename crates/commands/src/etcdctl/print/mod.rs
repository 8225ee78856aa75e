//! Prints responses in the formats of etcdctl, byte for byte. Each format has a module; a response
//! that a format does not support ends the command with an error, after the request was made.

mod fields;
mod json;
mod simple;
mod table;

use kelson_api::Message;
use kelson_api::etcdserverpb::*;

use crate::common::failure::{BAD_FEATURE, Failure};
pub(super) use crate::common::output::out;

/// `--write-out`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
    Table,
}

impl Format {
    pub(super) fn parse(name: &str) -> Option<Format> {
        Some(match name {
            "simple" => Format::Simple,
            "fields" => Format::Fields,
            "json" => Format::Json,
            "protobuf" => Format::Protobuf,
            "table" => Format::Table,
            _ => return None,
        })
    }

    fn name(self) -> &'static str {
        match self {
            Format::Simple => "simple",
            Format::Fields => "fields",
            Format::Json => "json",
            Format::Protobuf => "protobuf",
            Format::Table => "table",
        }
    }
}

/// What `endpoint health` finds out.
pub(super) struct EndpointHealth {
    pub(super) endpoint: String,
    pub(super) is_healthy: bool,
    pub(super) took: String,
    pub(super) error: String,
}

/// A response to print.
pub(super) enum Answer<'a> {
    Put(&'a PutResponse),
    Range(&'a RangeResponse),
    Delete(&'a DeleteRangeResponse),
    Txn(&'a TxnResponse),
    Watch(&'a WatchResponse),
    LeaseGrant(&'a LeaseGrantResponse),
    LeaseKeepAlive(&'a LeaseKeepAliveResponse),
    /// With the keys of the lease, if they were asked for.
    LeaseTimeToLive(&'a LeaseTimeToLiveResponse, bool),
    Leases(&'a LeaseLeasesResponse),
    Members(&'a MemberListResponse),
    Alarms(&'a AlarmResponse),
    Health(&'a [EndpointHealth]),
    Status(&'a [(String, StatusResponse)]),
    Hashes(&'a [(String, HashKvResponse)]),
    /// A role by its name.
    Role(&'a str, &'a AuthRoleGetResponse),
    Roles(&'a AuthRoleListResponse),
    /// A response that the simple format prints as a message.
    Done(Done<'a>),
}

/// A response, with the message that the simple format prints for it.
pub(super) struct Done<'a> {
    text: String,
    message: EncodedMessage,
    /// `None` if the format `fields` does not know the response.
    header: Option<&'a ResponseHeader>,
    has_hex_ids: bool,
}

impl<'a> Done<'a> {
    /// `name` is the type of the response in etcd's protobuf files.
    pub(super) fn new(text: String, name: &'static str, response: &impl Message) -> Done<'a> {
        Done {
            text,
            message: EncodedMessage::new(name, response),
            header: None,
            has_hex_ids: false,
        }
    }

    /// With `-w fields`, the header is printed.
    pub(super) fn with_fields(self, header: Option<&'a ResponseHeader>) -> Done<'a> {
        static EMPTY: ResponseHeader =
            ResponseHeader { cluster_id: 0, member_id: 0, revision: 0, raft_term: 0 };
        Done { header: Some(header.unwrap_or(&EMPTY)), ..self }
    }

    /// With `-w json --hex`, the ids of members are hexadecimal.
    pub(super) fn with_hex_ids(self) -> Done<'a> {
        Done { has_hex_ids: true, ..self }
    }
}

/// A message of the package `etcdserverpb`.
struct EncodedMessage {
    name: &'static str,
    bytes: Vec<u8>,
}

impl EncodedMessage {
    fn new(name: &'static str, message: &impl Message) -> EncodedMessage {
        EncodedMessage { name, bytes: message.encode_to_vec() }
    }
}

/// Prints the responses of one command.
#[derive(Clone, Copy, Debug)]
pub(super) struct Printer {
    format: Format,
    is_hex: bool,
    is_value_only: bool,
}

impl Printer {
    pub(super) fn new(format: Format, is_hex: bool) -> Printer {
        Printer { format, is_hex, is_value_only: false }
    }

    pub(super) fn format(&self) -> Format {
        self.format
    }

    /// Leaves out the keys, in the simple format.
    pub(super) fn with_values_only(self) -> Printer {
        Printer { is_value_only: true, ..self }
    }

    /// # Errors
    /// The format does not know this response.
    pub(super) fn print(&self, answer: &Answer<'_>) -> Result<(), Failure> {
        let text = match self.format {
            Format::Simple => Some(simple::text(self, answer)),
            Format::Fields => fields::text(self.is_hex, answer).map(String::into_bytes),
            Format::Json => Some(json::text(self.is_hex, answer).into_bytes()),
            Format::Protobuf => protobuf(answer),
            Format::Table => table::text(answer).map(String::into_bytes),
        };
        let unsupported = || {
            Failure::new(
                BAD_FEATURE,
                format!("{} not supported as output format", self.format.name()),
            )
        };
        out(&text.ok_or_else(unsupported)?);
        Ok(())
    }
}

/// The response as the server has sent it. `None` if etcdctl does not print it.
fn protobuf(answer: &Answer<'_>) -> Option<Vec<u8>> {
    // Of these, etcdctl prints only the header.
    let header = match answer {
        Answer::LeaseGrant(response) => response.header,
        Answer::LeaseKeepAlive(response) => response.header,
        Answer::LeaseTimeToLive(response, _) => response.header,
        Answer::Leases(response) => response.header,
        answer => return message(answer).map(|message| message.bytes),
    };
    Some(header.unwrap_or_default().encode_to_vec())
}

/// Encodes an answer that is one message.
fn message(answer: &Answer<'_>) -> Option<EncodedMessage> {
    Some(match answer {
        Answer::Put(response) => EncodedMessage::new("PutResponse", *response),
        Answer::Range(response) => EncodedMessage::new("RangeResponse", *response),
        Answer::Delete(response) => EncodedMessage::new("DeleteRangeResponse", *response),
        Answer::Txn(response) => EncodedMessage::new("TxnResponse", *response),
        Answer::Members(response) => EncodedMessage::new("MemberListResponse", *response),
        Answer::Alarms(response) => EncodedMessage::new("AlarmResponse", *response),
        Answer::Role(_, response) => EncodedMessage::new("AuthRoleGetResponse", *response),
        Answer::Roles(response) => EncodedMessage::new("AuthRoleListResponse", *response),
        Answer::Done(Done { message: EncodedMessage { name, bytes }, .. }) => {
            EncodedMessage { name, bytes: bytes.clone() }
        }
        // etcdctl leaves out the id of the watch and the reason of its end.
        Answer::Watch(response) => EncodedMessage::new(
            "WatchResponse",
            &WatchResponse { watch_id: 0, cancel_reason: String::new(), ..(*response).clone() },
        ),
        Answer::LeaseGrant(_)
        | Answer::LeaseKeepAlive(_)
        | Answer::LeaseTimeToLive(..)
        | Answer::Leases(_)
        | Answer::Health(_)
        | Answer::Status(_)
        | Answer::Hashes(_) => return None,
    })
}
