//! Shows keys and other bytes of clients as text that can neither steer a terminal nor pass for
//! another key.

/// Printable UTF-8 stays as it is. A backslash is doubled, and other bytes are written as a shell's
/// `$'...'` reads them: `\n`, `\x1b`.
#[must_use]
pub fn shown(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    let escaped = |bytes: &[u8]| bytes.escape_ascii().to_string();
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter == '\\' || is_hidden(letter) {
                text += &escaped(letter.encode_utf8(&mut [0; 4]).as_bytes());
            } else {
                text.push(letter);
            }
        }
        text += &escaped(chunk.invalid());
    }
    text
}

/// As [`shown`], for at most 256 bytes. `…` stands for the rest.
#[must_use]
pub fn shortened(bytes: &[u8]) -> String {
    const BYTES_MAX: usize = 256;
    if bytes.len() <= BYTES_MAX { shown(bytes) } else { shown(&bytes[..BYTES_MAX]) + "…" }
}

/// Control characters, and those that have no width or change the direction of writing.
fn is_hidden(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}')
        || matches!(letter, '\u{2060}'..='\u{2069}' | '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_cannot_be_printed_is_escaped() {
        assert_eq!(shown("=<b a=\"'\">größe 鍵".as_bytes()), "=<b a=\"'\">größe 鍵");
        assert_eq!(shown(b"\x1b[2J\n\\n\xff"), r"\x1b[2J\n\\n\xff");
        assert_eq!(shown("\u{202e}\u{9b}".as_bytes()), r"\xe2\x80\xae\xc2\x9b");
    }
}
