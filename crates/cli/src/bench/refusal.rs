//! The error of a failed RPC, parsed from the headers of its response.

use kelson_http2::hpack::Field;
use tonic::Code;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) code: Code,
    pub(super) text: String,
}

impl Refusal {
    /// The call has ended without a status.
    pub(super) fn broken(text: impl ToString) -> Refusal {
        Refusal { code: Code::Unavailable, text: text.to_string() }
    }
}

/// What the headers of a response say about its call.
#[derive(Default)]
pub(super) struct Trailers {
    code: Option<Code>,
    text: String,
}

impl Trailers {
    pub(super) fn take(&mut self, field: &Field) {
        match &field.name[..] {
            b"grpc-status" => self.code = Some(Code::from_bytes(&field.value)),
            b"grpc-message" if !field.value.is_empty() => {
                self.text =
                    percent_encoding::percent_decode(&field.value).decode_utf8_lossy().into_owned()
            }
            b":status" if field.value != "200" => {
                self.text = format!("HTTP status {}", String::from_utf8_lossy(&field.value));
            }
            _ => {}
        }
    }

    pub(super) fn result(self) -> Result<(), Refusal> {
        match self.code.unwrap_or(Code::Unknown) {
            Code::Ok => Ok(()),
            code if self.text.is_empty() => {
                Err(Refusal { code, text: format!("gRPC status {}", code as i32) })
            }
            code => Err(Refusal { code, text: self.text }),
        }
    }
}
