//! Splits a stream of bytes into JSON values and checks their grammar. The error texts are those of
//! Go's JSON decoder, because etcd's clients see them: with serde_json, the golden script
//! `gateway/errors` fails. `read` parses the values. A value above the size limit is refused.

use bytes::{Bytes, BytesMut};

/// Most levels of nested arrays and objects. Source: Go's JSON decoder.
const DEPTH_MAX: usize = 10_000;

/// The reason why the next JSON value cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum JsonError {
    /// The input has a byte that the grammar does not allow at its position.
    #[error("invalid character {} {}", quoted(*.byte), .context)]
    Byte {
        /// The unexpected byte.
        byte: u8,
        /// The position in the grammar, as Go's error message describes it.
        context: &'static str,
    },
    /// The stream ends within a value.
    #[error("unexpected EOF")]
    Truncated,
    /// The value is nested more than [`DEPTH_MAX`] levels deep.
    #[error("exceeded max depth")]
    TooDeep,
    /// The value is longer than the limit. The fields are the buffered length and the limit.
    #[error("grpc: received message larger than max ({0} vs. {1})")]
    TooLarge(usize, usize),
}

/// A byte as Go's error messages show it.
fn quoted(byte: u8) -> String {
    match byte {
        b'\'' => r"'\''".to_owned(),
        b'"' => "'\"'".to_owned(),
        b'\\' => r"'\\'".to_owned(),
        0x07 => r"'\a'".to_owned(),
        0x08 => r"'\b'".to_owned(),
        b'\t' => r"'\t'".to_owned(),
        b'\n' => r"'\n'".to_owned(),
        0x0b => r"'\v'".to_owned(),
        0x0c => r"'\f'".to_owned(),
        b'\r' => r"'\r'".to_owned(),
        0..0x20 | 0x7f => format!("'\\x{byte:02x}'"),
        // Go interprets the byte as a Latin-1 character, and shows unprintable characters by their
        // number.
        0x80..=0xa0 | 0xad => format!("'\\u{byte:04x}'"),
        _ => format!("'{}'", char::from(byte)),
    }
}

/// The number of bytes at the start of `bytes` that have no special meaning within a string.
pub(super) fn plain_len(bytes: &[u8]) -> usize {
    let is_plain = |byte: &u8| (*byte >= 0x20) & (*byte != b'"') & (*byte != b'\\');
    // The test of a whole block has no early exit, so the compiler uses vector instructions.
    let is_plain_block = |block: &&[u8; 32]| block.iter().fold(true, |all, it| all & is_plain(it));
    let in_blocks = 32 * bytes.as_chunks().0.iter().take_while(is_plain_block).count();
    in_blocks + bytes[in_blocks..].iter().take_while(|byte| is_plain(byte)).count()
}

const BEGIN_VALUE: &str = "looking for beginning of value";
const BEGIN_KEY: &str = "looking for beginning of object key string";

/// What the grammar allows next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Value,
    ValueOrEnd,
    Key,
    KeyOrEnd,
    Colon,
    CommaOrEnd,
    InString,
    Escape,
    /// This many more hexadecimal digits of a `\u` escape must follow.
    Hex(u8),
    /// The rest of `true`, `false` or `null`, and how many bytes of the word were read.
    Literal(&'static [u8], usize),
    /// A digit must follow, because the previous byte was a minus sign.
    Minus,
    /// No digit may follow, because the previous byte was a leading zero.
    Zero,
    Digits,
    Point,
    Fraction,
    Exponent,
    ExponentSign,
    ExponentDigits,
}

/// An open array or object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Container {
    Array,
    /// An object, before the colon of a member.
    Key,
    /// An object, after the colon of a member.
    Member,
}

/// Splits a stream into JSON values.
pub(crate) struct JsonSplitter {
    bytes: BytesMut,
    /// How many of `bytes` have been checked.
    checked: usize,
    next: Next,
    open: Vec<Container>,
    is_started: bool,
    bytes_max: usize,
}

impl JsonSplitter {
    /// Accepts values of at most `bytes_max` bytes.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            bytes: BytesMut::new(),
            checked: 0,
            next: Next::Value,
            open: Vec::new(),
            is_started: false,
            bytes_max,
        }
    }

    /// Returns the memory that the input buffer occupies, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.bytes.capacity()
    }

    /// The number of buffered bytes that [`Self::next`] has yet to check.
    pub(super) fn unchecked(&self) -> usize {
        self.bytes.len() - self.checked
    }

    /// Appends the next bytes of the stream.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Returns the next complete value, or `None` if more bytes must arrive first.
    ///
    /// # Errors
    /// The next bytes are not a JSON value. Nothing further can be read from the stream.
    pub(crate) fn next(&mut self) -> Result<Option<Bytes>, JsonError> {
        while let Some(&byte) = self.bytes.get(self.checked) {
            if !self.is_started {
                if is_space(byte) {
                    self.bytes = self.bytes.split_off(1);
                    continue;
                }
                self.is_started = true;
            }
            if self.open.is_empty() && self.is_number_over(byte) {
                // Only the next byte shows that a number is complete, and that byte must be
                // whitespace.
                if is_space(byte) {
                    return Ok(Some(self.take_value()));
                }
                return Err(JsonError::Byte { byte, context: self.context_after_value() });
            }
            self.checked += 1;
            if self.checked > self.bytes_max {
                return Err(JsonError::TooLarge(self.bytes.len(), self.bytes_max));
            }
            if self.step(byte)? {
                return Ok(Some(self.take_value()));
            }
            if self.next == Next::InString {
                let plain = plain_len(&self.bytes[self.checked..]);
                self.checked += plain.min(self.bytes_max - self.checked);
            }
        }
        Ok(None)
    }

    /// The last value, if the end of the stream completes one.
    ///
    /// # Errors
    /// The stream ends with an incomplete or malformed value.
    pub(crate) fn end(&mut self) -> Result<Option<Bytes>, JsonError> {
        if let Some(value) = self.next()? {
            return Ok(Some(value));
        }
        if !self.is_started {
            return Ok(None);
        }
        if self.open.is_empty() && self.is_number_over(b' ') {
            return Ok(Some(self.take_value()));
        }
        Err(JsonError::Truncated)
    }

    fn take_value(&mut self) -> Bytes {
        let value = self.bytes.split_to(self.checked).freeze();
        if self.bytes.len() < value.len() {
            // The remaining bytes are copied, so that the stream does not keep the buffer of its
            // longest value.
            self.bytes = BytesMut::from(&self.bytes[..]);
        }
        self.checked = 0;
        self.next = Next::Value;
        self.is_started = false;
        value
    }

    /// Whether a number is complete because `byte` cannot be part of it.
    fn is_number_over(&self, byte: u8) -> bool {
        match self.next {
            Next::Zero => !matches!(byte, b'.' | b'e' | b'E'),
            Next::Digits => !matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E'),
            Next::Fraction => !matches!(byte, b'0'..=b'9' | b'e' | b'E'),
            Next::ExponentDigits => !byte.is_ascii_digit(),
            _ => false,
        }
    }

    fn context_after_value(&self) -> &'static str {
        match self.open.last() {
            None => "after top-level value",
            Some(Container::Array) => "after array element",
            Some(Container::Key) => "after object key",
            Some(Container::Member) => "after object key:value pair",
        }
    }

    /// Checks one byte of a value. Returns whether that byte completes the outermost value.
    fn step(&mut self, byte: u8) -> Result<bool, JsonError> {
        if self.is_number_over(byte) {
            self.next = Next::CommaOrEnd;
        }
        let bad = |context| Err(JsonError::Byte { byte, context });
        match self.next {
            Next::Value | Next::ValueOrEnd if is_space(byte) => {}
            Next::ValueOrEnd if byte == b']' => return Ok(self.close_container()),
            Next::Value | Next::ValueOrEnd => return self.begin_value(byte).map(|()| false),
            Next::Key | Next::KeyOrEnd | Next::Colon | Next::CommaOrEnd if is_space(byte) => {}
            Next::KeyOrEnd if byte == b'}' => return Ok(self.close_container()),
            Next::Key | Next::KeyOrEnd if byte == b'"' => self.next = Next::InString,
            Next::Key | Next::KeyOrEnd => return bad(BEGIN_KEY),
            Next::Colon if byte == b':' => {
                if let Some(last) = self.open.last_mut() {
                    *last = Container::Member;
                }
                self.next = Next::Value;
            }
            Next::Colon => return bad("after object key"),
            Next::CommaOrEnd => match (self.open.last_mut(), byte) {
                (Some(Container::Array), b',') => self.next = Next::Value,
                (Some(Container::Array), b']') | (Some(Container::Member), b'}') => {
                    return Ok(self.close_container());
                }
                (Some(open @ Container::Member), b',') => {
                    *open = Container::Key;
                    self.next = Next::Key;
                }
                _ => return bad(self.context_after_value()),
            },
            Next::InString => match byte {
                b'"' => return Ok(self.end_scalar()),
                b'\\' => self.next = Next::Escape,
                0..0x20 => return bad("in string literal"),
                _ => {}
            },
            Next::Escape => match byte {
                b'b' | b'f' | b'n' | b'r' | b't' | b'\\' | b'/' | b'"' => {
                    self.next = Next::InString
                }
                b'u' => self.next = Next::Hex(4),
                _ => return bad("in string escape code"),
            },
            Next::Hex(left) if byte.is_ascii_hexdigit() => {
                self.next = if left == 1 { Next::InString } else { Next::Hex(left - 1) };
            }
            Next::Hex(_) => return bad(r"in \u hexadecimal character escape"),
            Next::Literal(word, read) => {
                if byte != word[read] {
                    return bad(literal_context(word, read));
                }
                if read + 1 == word.len() {
                    return Ok(self.end_scalar());
                }
                self.next = Next::Literal(word, read + 1);
            }
            _ => self.number(byte)?,
        }
        Ok(false)
    }

    fn begin_value(&mut self, byte: u8) -> Result<(), JsonError> {
        self.next = match byte {
            b'{' => self.open_container(Container::Key, Next::KeyOrEnd)?,
            b'[' => self.open_container(Container::Array, Next::ValueOrEnd)?,
            b'"' => Next::InString,
            b'-' => Next::Minus,
            b'0' => Next::Zero,
            b'1'..=b'9' => Next::Digits,
            b't' => Next::Literal(b"true", 1),
            b'f' => Next::Literal(b"false", 1),
            b'n' => Next::Literal(b"null", 1),
            _ => return Err(JsonError::Byte { byte, context: BEGIN_VALUE }),
        };
        Ok(())
    }

    fn open_container(&mut self, open: Container, next: Next) -> Result<Next, JsonError> {
        if self.open.len() >= DEPTH_MAX {
            return Err(JsonError::TooDeep);
        }
        self.open.push(open);
        Ok(next)
    }

    fn number(&mut self, byte: u8) -> Result<(), JsonError> {
        let bad = |context| Err(JsonError::Byte { byte, context });
        self.next = match (self.next, byte) {
            (Next::Minus, b'0') => Next::Zero,
            (Next::Minus, b'1'..=b'9') => Next::Digits,
            (Next::Minus, _) => return bad("in numeric literal"),
            (Next::Digits, b'0'..=b'9') => Next::Digits,
            (Next::Zero | Next::Digits, b'.') => Next::Point,
            (Next::Point | Next::Fraction, b'0'..=b'9') => Next::Fraction,
            (Next::Point, _) => return bad("after decimal point in numeric literal"),
            (Next::Zero | Next::Digits | Next::Fraction, _) => Next::Exponent,
            (Next::Exponent, b'+' | b'-') => Next::ExponentSign,
            (_, b'0'..=b'9') => Next::ExponentDigits,
            _ => return bad("in exponent of numeric literal"),
        };
        Ok(())
    }

    /// Ends a string or literal. Returns whether that completes the outermost value.
    fn end_scalar(&mut self) -> bool {
        self.next = match self.open.last() {
            None => return true,
            Some(Container::Key) => Next::Colon,
            Some(_) => Next::CommaOrEnd,
        };
        false
    }

    /// Ends an array or object. Returns whether that completes the outermost value.
    fn close_container(&mut self) -> bool {
        self.open.pop();
        self.next = Next::CommaOrEnd;
        self.open.is_empty()
    }
}

fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n')
}

fn literal_context(word: &[u8], read: usize) -> &'static str {
    match (word, read) {
        (b"true", 1) => "in literal true (expecting 'r')",
        (b"true", 2) => "in literal true (expecting 'u')",
        (b"true", _) => "in literal true (expecting 'e')",
        (b"false", 1) => "in literal false (expecting 'a')",
        (b"false", 2) => "in literal false (expecting 'l')",
        (b"false", 3) => "in literal false (expecting 's')",
        (b"false", _) => "in literal false (expecting 'e')",
        (_, 1) => "in literal null (expecting 'u')",
        _ => "in literal null (expecting 'l')",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plain_part_of_a_string_ends_at_each_special_byte() {
        for at in 0..100 {
            for special in [b'"', b'\\', 0, 0x1f] {
                let mut bytes = Vec::from_iter(b" ~\x7f\xff".iter().copied().cycle().take(100));
                assert_eq!(plain_len(&bytes[..at]), at);
                bytes[at] = special;
                assert_eq!(plain_len(&bytes), at);
            }
        }
    }

    /// All values of a text that arrives in chunks of this size, and the error at its end, if any.
    fn cut(text: &[u8], size: usize) -> (Vec<String>, Option<String>) {
        let mut values = JsonSplitter::new(1 << 20);
        let mut found = Vec::new();
        let mut take = |values: &mut JsonSplitter, is_end: bool| loop {
            let next = if is_end { values.end() } else { values.next() };
            match next {
                Ok(Some(value)) => found.push(String::from_utf8_lossy(&value).into_owned()),
                Ok(None) => return None,
                Err(error) => return Some(error.to_string()),
            }
        };
        for chunk in text.chunks(size) {
            values.push(chunk);
            if let Some(error) = take(&mut values, false) {
                return (found, Some(error));
            }
        }
        let error = take(&mut values, true);
        (found, error)
    }

    #[test]
    fn values_are_found_however_the_stream_is_cut() {
        let text = b" {\"a\": [1, -2.5e+3, \"x\\\"\\u00e9{\", {}]}{}\n[]true null 12 0.5 \"s\"7";
        let whole = [
            "{\"a\": [1, -2.5e+3, \"x\\\"\\u00e9{\", {}]}",
            "{}",
            "[]",
            "true",
            "null",
            "12",
            "0.5",
            "\"s\"",
            "7",
        ];
        for size in [1, 2, 3, 7, text.len()] {
            assert_eq!(cut(text, size), (whole.map(str::to_owned).to_vec(), None), "{size}");
        }
        assert_eq!(cut(b" \n", 1), (vec![], None));
    }

    /// The expected error texts were recorded from etcd 3.7.3.
    #[test]
    fn faults_read_as_in_go() {
        for (text, expected) in [
            ("{", "unexpected EOF"),
            ("{\"a", "unexpected EOF"),
            ("tru", "unexpected EOF"),
            ("-", "unexpected EOF"),
            ("key=1", "invalid character 'k' looking for beginning of value"),
            ("{a:1}", "invalid character 'a' looking for beginning of object key string"),
            ("{\"a\" 1}", "invalid character '1' after object key"),
            ("{\"a\":1 \"b\"}", "invalid character '\"' after object key:value pair"),
            ("{\"a\":1,}", "invalid character '}' looking for beginning of object key string"),
            ("[1 2]", "invalid character '2' after array element"),
            ("[01]", "invalid character '1' after array element"),
            ("1x", "invalid character 'x' after top-level value"),
            ("'a'", "invalid character '\\'' looking for beginning of value"),
            ("{\"a\":nul}", "invalid character '}' in literal null (expecting 'l')"),
            ("\"\\q\"", "invalid character 'q' in string escape code"),
            ("\"\\u12g4\"", "invalid character 'g' in \\u hexadecimal character escape"),
            ("\"a\nb\"", "invalid character '\\n' in string literal"),
            ("[1.x]", "invalid character 'x' after decimal point in numeric literal"),
            ("[1e]", "invalid character ']' in exponent of numeric literal"),
            ("[-x]", "invalid character 'x' in numeric literal"),
            ("\u{e4}", "invalid character '\u{c3}' looking for beginning of value"),
        ] {
            assert_eq!(cut(text.as_bytes(), 1), (vec![], Some(expected.to_owned())), "{text}");
        }
    }

    #[test]
    fn a_value_is_limited_in_size_and_depth() {
        let mut values = JsonSplitter::new(10);
        values.push(b"[1,2,3,4,5,6,7]");
        assert!(matches!(values.next(), Err(JsonError::TooLarge(..))));
        let deep = vec![b'['; DEPTH_MAX + 1];
        assert_eq!(cut(&deep, deep.len()).1.as_deref(), Some("exceeded max depth"));
    }
}
