//! The Huffman code of header strings (RFC 7541, appendix B).

use std::sync::LazyLock;

use super::Malformed;

const LEN_MAX: usize = 30;

static CODE: LazyLock<Code> = LazyLock::new(Code::new);

/// Appends the decoded text to `out`.
pub(super) fn decode(bytes: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
    CODE.decode(bytes, out)
}

/// The code is canonical: codes of equal length are consecutive numbers in the order of their
/// symbols, so the lengths define it.
struct Code {
    /// For the next eight bits: the symbol and the length of its code; length 0 if the code is
    /// longer than that.
    short: [(u8, u32); 256],
    /// By length: the first code, and the position of its symbol in `symbols`.
    first: [(u32, usize); LEN_MAX + 2],
    symbols: Vec<u8>,
}

impl Code {
    fn new() -> Self {
        let mut made = Self {
            short: [(0, 0); 256],
            first: [(0, 0); LEN_MAX + 2],
            symbols: Vec::with_capacity(256),
        };
        let mut code = 0u32;
        for len in 1..=LEN_MAX {
            code <<= 1;
            made.first[len] = (code, made.symbols.len());
            for symbol in 0..=255u8 {
                if usize::from(LENGTHS[usize::from(symbol)]) != len {
                    continue;
                }
                if len <= 8 {
                    let from = (code as usize) << (8 - len);
                    made.short[from..from + (1 << (8 - len))].fill((symbol, len as u32));
                }
                made.symbols.push(symbol);
                code += 1;
            }
        }
        made.first[LEN_MAX + 1] = (0, made.symbols.len());
        made
    }

    fn decode(&self, bytes: &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
        let mut bytes = bytes.iter();
        // The lowest `count` bits of `bits` are not decoded yet.
        let mut bits = 0u64;
        let mut count = 0u32;
        loop {
            while count <= 48 {
                let Some(byte) = bytes.next() else { break };
                bits = bits << 8 | u64::from(*byte);
                count += 8;
            }
            // The last byte is padded with ones, so ones stand for missing bits.
            let next = match count {
                0..8 => bits << (8 - count) | ((1 << (8 - count)) - 1),
                _ => bits >> (count - 8),
            };
            let (symbol, len) = self.short[(next & 0xff) as usize];
            if len > 0 && len <= count {
                out.push(symbol);
                count -= len;
            } else if count < 8 {
                let padding = (1u64 << count) - 1;
                return if bits & padding == padding { Ok(()) } else { Err(Malformed) };
            } else {
                // The end-of-string code has no symbol, so it is malformed here, as it must be.
                let (symbol, len) = self.long(bits, count).ok_or(Malformed)?;
                out.push(symbol);
                count -= len;
            }
        }
    }

    /// The symbol and the length of a code with more than eight bits.
    fn long(&self, bits: u64, count: u32) -> Option<(u8, u32)> {
        (9..=LEN_MAX.min(count as usize)).find_map(|len| {
            let code = (bits >> (count as usize - len)) as u32 & ((1u32 << len) - 1);
            let (first, at) = self.first[len];
            let index = at + code.checked_sub(first)? as usize;
            (index < self.first[len + 1].1).then(|| (self.symbols[index], len as u32))
        })
    }
}

/// Lengths of the codes of all bytes. Source: RFC 7541, appendix B.
#[rustfmt::skip]
const LENGTHS: [u8; 256] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 28,
    6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10,
    13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6,
    15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28,
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24,
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27,
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_codes_are_decoded() {
        let mut out = Vec::new();
        // `{` is 7ffe in 15 bits, `|` is 7fc in 11 and `~` is 1ffd in 13, then one bit of padding.
        decode(&[0xff, 0xfd, 0xff, 0x3f, 0xfb], &mut out).expect("valid");
        assert_eq!(out, b"{|~");
    }

    #[test]
    fn wrong_padding_and_the_end_code_are_malformed() {
        // `0` is 00000 in 5 bits.
        let decode = |bytes: &[u8]| decode(bytes, &mut Vec::new());
        assert_eq!(decode(&[0b0000_0111]), Ok(()));
        assert_eq!(decode(&[0b0000_0000]), Err(Malformed), "padded with zeros");
        assert_eq!(decode(&[0b0000_0111, 0xff]), Err(Malformed), "padded with more than a byte");
        assert_eq!(decode(&[0xff, 0xff, 0xff, 0xff]), Err(Malformed), "the end-of-string code");
    }
}
