//! Writes header blocks.

use super::TABLE_SIZE;

/// Encodes the header blocks of one direction of a connection. Only the fields that were named as
/// frequent enter the peer's table; all others are spelled out.
#[derive(Debug)]
pub struct Encoder {
    frequent: &'static [(&'static str, &'static str)],
    /// The frequent fields in the peer's table, oldest first.
    sent: Vec<usize>,
    /// Whether the peer's table is large enough.
    has_table: bool,
    /// Whether the next block must tell the peer that its table stays empty.
    must_tell: bool,
}

/// First index of the peer's table, after the static fields.
const TABLE_START: usize = 62;

impl Encoder {
    /// Creates an encoder. All `frequent` fields together must fit into a table of 4096 bytes.
    #[must_use]
    pub fn new(frequent: &'static [(&'static str, &'static str)]) -> Self {
        Self { frequent, sent: Vec::new(), has_table: true, must_tell: false }
    }

    /// Follows the peer's setting for the size of its table.
    pub fn set_table_size(&mut self, size: u32) {
        if (size as usize) < TABLE_SIZE && self.has_table {
            self.has_table = false;
            self.must_tell = true;
            self.sent.clear();
        }
    }

    /// Begins a block. Call it before the first field.
    pub fn begin(&mut self, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.must_tell) {
            put_integer(out, 0x20, 5, 0);
        }
    }

    /// Appends the status of a response.
    pub(crate) fn status(&mut self, out: &mut Vec<u8>, status: u16) {
        let known = [200, 204, 206, 304, 400, 404, 500];
        match known.iter().position(|other| *other == status) {
            Some(index) => put_integer(out, 0x80, 7, 8 + index),
            None => {
                put_integer(out, 0x00, 4, 8);
                put_string(out, status.to_string().as_bytes());
            }
        }
    }

    /// Appends a field. The name must be in lower case.
    pub fn field(&mut self, out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
        let is_frequent = |(known_name, known_value): &(&str, &str)| {
            known_value.as_bytes() == value && known_name.as_bytes() == name
        };
        let frequent = self.frequent.iter().position(is_frequent).filter(|_| self.has_table);
        let Some(frequent) = frequent else {
            out.push(0x00);
            put_string(out, name);
            return put_string(out, value);
        };
        match self.sent.iter().rev().position(|sent| *sent == frequent) {
            Some(age) => put_integer(out, 0x80, 7, TABLE_START + age),
            None => {
                out.push(0x40);
                put_string(out, name);
                put_string(out, value);
                self.sent.push(frequent);
            }
        }
    }
}

fn put_string(out: &mut Vec<u8>, bytes: &[u8]) {
    put_integer(out, 0x00, 7, bytes.len());
    out.extend_from_slice(bytes);
}

/// Appends an integer that begins in the lowest `prefix` bits of a byte with the bits of `first`.
fn put_integer(out: &mut Vec<u8>, first: u8, prefix: u32, value: usize) {
    let mask = (1usize << prefix) - 1;
    if value < mask {
        return out.push(first | value as u8);
    }
    out.push(first | mask as u8);
    let mut rest = value - mask;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

#[cfg(test)]
mod tests {
    use super::super::{Decoder, Field};
    use super::*;

    const FREQUENT: &[(&str, &str)] = &[("content-type", "text/x"), ("result", "0")];

    fn written(encoder: &mut Encoder, status: u16, fields: &[(&str, &str)]) -> Vec<u8> {
        let mut out = Vec::new();
        encoder.begin(&mut out);
        encoder.status(&mut out, status);
        for (name, value) in fields {
            encoder.field(&mut out, name.as_bytes(), value.as_bytes());
        }
        out
    }

    #[test]
    fn what_is_written_is_read_again() {
        let mut encoder = Encoder::new(FREQUENT);
        let mut decoder = Decoder::default();
        let long = "x".repeat(5000);
        let fields = [("result", "0"), ("content-type", "text/x"), ("result", "1"), ("a", &long)];
        for (round, status) in [200, 404, 431].into_iter().enumerate() {
            if round == 2 {
                encoder.set_table_size(100);
            }
            let block = written(&mut encoder, status, &fields);
            let mut read = Vec::new();
            let each = |field: &Field| {
                let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
                read.push((text(&field.name), text(&field.value)));
            };
            decoder.decode(&block, each).expect("valid");
            assert_eq!(read[0], (":status".to_owned(), status.to_string()));
            for (read, sent) in read[1..].iter().zip(fields) {
                assert_eq!((read.0.as_str(), read.1.as_str()), sent);
            }
        }
    }

    #[test]
    fn frequent_fields_take_a_byte_from_their_second_use_on() {
        let mut encoder = Encoder::new(FREQUENT);
        assert_eq!(written(&mut encoder, 200, &[("result", "0")]).len(), 1 + 1 + 7 + 2);
        assert_eq!(written(&mut encoder, 200, &[("content-type", "text/x")]).len(), 1 + 1 + 13 + 7);
        assert_eq!(written(&mut encoder, 200, FREQUENT), [0x88, 0x80 | 62, 0x80 | 63]);
    }
}
