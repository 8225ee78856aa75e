//! Reads header blocks.

use std::collections::VecDeque;

use bytes::Bytes;

use super::table::STATIC_TABLE;
use super::{Field, Malformed, TABLE_SIZE, huffman};

/// Decodes the header blocks of one direction of a connection.
#[derive(Debug)]
pub struct Decoder {
    /// Newest first.
    recent: VecDeque<Field>,
    size: usize,
    size_max: usize,
    changes: u64,
    decoded: Vec<u8>,
}

impl Default for Decoder {
    fn default() -> Self {
        Self {
            recent: VecDeque::new(),
            size: 0,
            size_max: TABLE_SIZE,
            changes: 0,
            decoded: Vec::new(),
        }
    }
}

impl Decoder {
    /// Decodes a complete header block and passes each field to `each`.
    ///
    /// # Errors
    /// The block breaks the format.
    pub fn decode(
        &mut self,
        mut block: &[u8],
        mut each: impl FnMut(&Field),
    ) -> Result<(), Malformed> {
        let mut has_fields = false;
        while let Some(&first) = block.first() {
            match first {
                0x80.. => each(self.entry(integer(&mut block, 7)?)?),
                0x40.. => {
                    let field = self.literal(&mut block, 6)?;
                    each(&field);
                    self.insert(field);
                }
                // A new size of the table comes before all fields.
                0x20.. if has_fields => return Err(Malformed),
                0x20.. => {
                    self.resize(integer(&mut block, 5)?)?;
                    continue;
                }
                _ => each(&self.literal(&mut block, 4)?),
            }
            has_fields = true;
        }
        Ok(())
    }

    /// Counts the changes of the table. While it stays the same, equal blocks mean equal fields.
    #[must_use]
    pub(crate) fn changes(&self) -> u64 {
        self.changes
    }

    fn entry(&self, index: usize) -> Result<&Field, Malformed> {
        let index = index.checked_sub(1).ok_or(Malformed)?;
        match index.checked_sub(STATIC_TABLE.len()) {
            None => STATIC_TABLE.get(index),
            Some(index) => self.recent.get(index),
        }
        .ok_or(Malformed)
    }

    /// Reads a field whose value, and perhaps name, is spelled out.
    fn literal(&mut self, block: &mut &[u8], prefix: u32) -> Result<Field, Malformed> {
        let name = match integer(block, prefix)? {
            0 => self.string(block)?,
            index => self.entry(index)?.name.clone(),
        };
        Ok(Field { name, value: self.string(block)? })
    }

    fn string(&mut self, block: &mut &[u8]) -> Result<Bytes, Malformed> {
        let is_huffman = block.first().ok_or(Malformed)? & 0x80 != 0;
        let len = integer(block, 7)?;
        let (bytes, rest) = block.split_at_checked(len).ok_or(Malformed)?;
        *block = rest;
        if !is_huffman {
            return Ok(Bytes::copy_from_slice(bytes));
        }
        self.decoded.clear();
        huffman::decode(bytes, &mut self.decoded)?;
        Ok(Bytes::copy_from_slice(&self.decoded))
    }

    fn resize(&mut self, size: usize) -> Result<(), Malformed> {
        if size > TABLE_SIZE {
            return Err(Malformed);
        }
        self.size_max = size;
        self.changes += 1;
        self.evict(0);
        Ok(())
    }

    fn insert(&mut self, field: Field) {
        self.changes += 1;
        self.evict(field.size());
        if field.size() <= self.size_max {
            self.size += field.size();
            self.recent.push_front(field);
        }
    }

    /// Removes the oldest entries until `size` more bytes fit.
    fn evict(&mut self, size: usize) {
        while self.size + size > self.size_max {
            let Some(oldest) = self.recent.pop_back() else { return };
            self.size -= oldest.size();
        }
    }
}

/// Reads an integer that begins in the lowest `prefix` bits of the first byte.
fn integer(block: &mut &[u8], prefix: u32) -> Result<usize, Malformed> {
    let (&first, mut rest) = block.split_first().ok_or(Malformed)?;
    let mask = (1usize << prefix) - 1;
    let mut value = usize::from(first) & mask;
    if value == mask {
        // No valid number here needs more than four further bytes.
        for shift in (0..=21).step_by(7) {
            let (&byte, after) = rest.split_first().ok_or(Malformed)?;
            rest = after;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                *block = rest;
                return Ok(value);
            }
        }
        return Err(Malformed);
    }
    *block = rest;
    Ok(value)
}

/// Most blocks that a [`Memo`] remembers.
const MEMO_LEN: usize = 4;

/// Longest block that a [`Memo`] remembers.
const MEMO_BLOCK_MAX: usize = 256;

/// Remembers what the latest blocks meant. Once the table knows all their fields, the calls of a
/// client begin with equal blocks.
#[derive(Debug)]
pub(crate) struct Memo<T> {
    entries: Vec<(Vec<u8>, T)>,
    /// The state of the table for which the entries are valid.
    changes: u64,
    next: usize,
}

impl<T> Default for Memo<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), changes: 0, next: 0 }
    }
}

impl<T> Memo<T> {
    /// What this block means, if it is known.
    #[must_use]
    pub(crate) fn find(&self, decoder: &Decoder, block: &[u8]) -> Option<&T> {
        if self.changes != decoder.changes {
            return None;
        }
        self.entries.iter().find(|(known, _)| known == block).map(|(_, meaning)| meaning)
    }

    /// Remembers a block that the decoder has just read. `before` is [`Decoder::changes`] from
    /// before: a block that changed the table means something else the next time.
    pub(crate) fn keep(&mut self, decoder: &Decoder, before: u64, block: &[u8], meaning: T) {
        if before != decoder.changes || block.len() > MEMO_BLOCK_MAX {
            return;
        }
        if self.changes != decoder.changes {
            self.entries.clear();
            self.changes = decoder.changes;
        }
        let entry = (block.to_vec(), meaning);
        if self.entries.len() < MEMO_LEN {
            self.entries.push(entry);
        } else {
            self.entries[self.next % MEMO_LEN] = entry;
            self.next += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(decoder: &mut Decoder, hex: &str) -> Vec<String> {
        let digits: Vec<u8> = hex.bytes().filter(u8::is_ascii_hexdigit).collect();
        let byte = |pair: &[u8]| {
            u8::from_str_radix(std::str::from_utf8(pair).expect("ASCII"), 16).expect("digits")
        };
        let block: Vec<u8> = digits.chunks(2).map(byte).collect();
        let mut fields = Vec::new();
        let each = |field: &Field| {
            let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
            fields.push(format!("{}: {}", text(&field.name), text(&field.value)));
        };
        decoder.decode(&block, each).expect("a valid block");
        fields
    }

    /// The blocks of RFC 7541, C.4.
    #[test]
    fn the_examples_of_the_rfc_are_read() {
        let mut decoder = Decoder::default();
        let first = read(&mut decoder, "8286 8441 8cf1 e3c2 e5f2 3a6b a0ab 90f4 ff");
        let base = [":method: GET", ":scheme: http", ":path: /", ":authority: www.example.com"];
        assert_eq!(first, base);
        let second = read(&mut decoder, "8286 84be 5886 a8eb 1064 9cbf");
        assert_eq!(second[..4], base);
        assert_eq!(second[4], "cache-control: no-cache");
        let third =
            read(&mut decoder, "8287 85bf 4088 25a8 49e9 5ba9 7d7f 8925 a849 e95b b8e8 b4bf");
        assert_eq!(third[4], "custom-key: custom-value");
        assert_eq!(decoder.size, 164);
    }

    #[test]
    fn malformed_blocks_are_refused() {
        let blocks: [(&[u8], &str); 7] = [
            (&[0xbe], "an entry that is not there"),
            (&[0x80], "the index 0"),
            (&[0x40, 0x05, b'a'], "a string that is cut"),
            (&[0x41], "a value that is missing"),
            (&[0xff, 0xff, 0xff, 0xff, 0xff, 0xff], "an integer without end"),
            (&[0x3f, 0xe2, 0x1f], "a table of 4097 bytes"),
            (&[0x82, 0x20], "a new size after a field"),
        ];
        for (block, what) in blocks {
            assert_eq!(Decoder::default().decode(block, |_| {}), Err(Malformed), "{what}");
        }
    }

    #[test]
    fn old_entries_leave_a_full_table() {
        let mut decoder = Decoder::default();
        for number in 0..100u8 {
            let mut block = vec![0x40, 1, b'a' + number % 26, 127, 0];
            block.extend([number; 127]);
            decoder.decode(&block, |_| {}).expect("valid");
        }
        // Each counts 1 + 127 + 32 bytes.
        assert_eq!(decoder.recent.len(), 4096 / 160);
        assert_eq!(decoder.recent[0].value[0], 99);
        assert_eq!(read(&mut decoder, "20"), [""; 0]);
        assert_eq!((decoder.recent.len(), decoder.size), (0, 0));
    }

    #[test]
    fn a_block_is_remembered_until_the_table_changes() {
        let mut decoder = Decoder::default();
        let mut memo = Memo::default();
        let learn = |decoder: &mut Decoder, memo: &mut Memo<u32>, block: &[u8], meaning| {
            let before = decoder.changes();
            decoder.decode(block, |_| {}).expect("valid");
            memo.keep(decoder, before, block, meaning);
        };
        let adds = [0x40, 1, b'a', 1, b'b'];
        learn(&mut decoder, &mut memo, &adds, 1);
        assert_eq!(memo.find(&decoder, &adds), None, "it has changed the table");
        learn(&mut decoder, &mut memo, &[0xbe], 2);
        assert_eq!(memo.find(&decoder, &[0xbe]), Some(&2));
        learn(&mut decoder, &mut memo, &adds, 3);
        assert_eq!(memo.find(&decoder, &[0xbe]), None);
        for number in 0..10 {
            learn(&mut decoder, &mut memo, &[0x82, 0x80 | (number + 2)], u32::from(number));
        }
        assert_eq!(memo.entries.len(), MEMO_LEN);
        assert_eq!(memo.find(&decoder, &[0x82, 0x8b]), Some(&9));
    }
}
