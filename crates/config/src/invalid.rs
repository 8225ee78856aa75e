//! The error type that all parsers and checks in this crate return.

/// Why a value is refused, in a text for the operator. Most texts do not name the flag: the caller
/// knows it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidValue(String);

impl From<String> for InvalidValue {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl From<&str> for InvalidValue {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}
