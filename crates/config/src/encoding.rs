//! Decodes a config file: UTF-8, with or without a byte-order mark, or UTF-16, as some editors on
//! Windows save it. The error for another encoding names the line.

/// Decodes a file as etcd does: UTF-8, or UTF-16 if it begins with that byte-order mark.
///
/// # Errors
/// The line that is not in this encoding, and what to do.
pub(super) fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => from_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => from_utf16(rest, u16::from_be_bytes)?,
        [0, _, ..] | [_, 0, ..] => {
            return Err("it is UTF-16 without a byte-order mark; save it as UTF-8".to_owned());
        }
        [0xef, 0xbb, 0xbf, rest @ ..] => from_utf8(rest)?,
        bytes => from_utf8(bytes)?,
    };
    let is_strange = |c: char| c.is_control() && !matches!(c, '\t' | '\n' | '\r' | '\u{85}');
    match text.find(is_strange) {
        None => Ok(text),
        Some(at) => Err(format!("line {} contains a control character", line_of(&text[..at]))),
    }
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text = String::from_utf16(&pairs.iter().map(|pair| unit(*pair)).collect::<Vec<_>>());
    match text {
        Ok(text) if rest.is_empty() => Ok(text),
        _ => Err("it is damaged UTF-16; save it as UTF-8".to_owned()),
    }
}

fn from_utf8(bytes: &[u8]) -> Result<String, String> {
    String::from_utf8(bytes.to_vec()).map_err(|error| {
        let (valid, rest) = bytes.split_at(error.utf8_error().valid_up_to());
        let line = line_of(&String::from_utf8_lossy(valid));
        format!("line {line} is not UTF-8 (byte {:#04x}); save the file as UTF-8", rest[0])
    })
}

/// The line that follows a text.
fn line_of(before: &str) -> usize {
    before.matches('\n').count() + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_all_editors_are_the_same_text() {
        let text = "name: m\u{fc}\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            let marked = format!("\u{feff}{text}");
            marked.encode_utf16().flat_map(unit).collect()
        };
        let files = [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ];
        for file in files {
            assert_eq!(decode(&file), Ok(text.to_owned()), "{file:?}");
        }
        assert_eq!(decode(b""), Ok(String::new()));
    }

    #[test]
    fn other_files_are_refused_with_their_line() {
        let cases: [(&[u8], &str); 5] = [
            (b"name: a\n# f\xfcr\n", "line 2 is not UTF-8 (byte 0xfc); save the file as UTF-8"),
            (b"n\0a\0", "it is UTF-16 without a byte-order mark; save it as UTF-8"),
            (b"\xff\xfen\0a", "it is damaged UTF-16; save it as UTF-8"),
            (b"\xff\xfe\0\xd8", "it is damaged UTF-16; save it as UTF-8"),
            (b"name: a\n\n\x1b[0m", "line 3 contains a control character"),
        ];
        for (bytes, error) in cases {
            assert_eq!(decode(bytes), Err(error.to_owned()));
        }
    }
}
