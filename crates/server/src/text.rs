//! Formats keys, other bytes of clients, and sizes for people. Control characters are escaped, so that a
//! key can neither steer a terminal nor look like another key.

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
    shown_up_to(bytes, 256)
}

pub(crate) fn shown_up_to(bytes: &[u8], most: usize) -> String {
    if bytes.len() <= most { shown(bytes) } else { shown(&bytes[..most]) + "…" }
}

/// Writes control characters as JSON does, so a line of JSON keeps its meaning.
pub(crate) fn escape_as_json(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len() + 1);
    for letter in text.chars() {
        if is_hidden(letter) {
            escaped += &format!("\\u{:04x}", u32::from(letter));
        } else {
            escaped.push(letter);
        }
    }
    escaped
}

/// Control characters, and those that have no width or change the direction of writing.
fn is_hidden(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}')
        || matches!(letter, '\u{2060}'..='\u{2069}' | '\u{feff}')
}

/// A size as etcd's tools write it: `20 kB`, `1.5 MB`.
#[must_use]
pub fn human(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let mut unit = 0;
    let mut size = bytes as f64;
    while size >= 1000.0 && unit + 1 < UNITS.len() {
        size /= 1000.0;
        unit += 1;
    }
    let size = (size * 10.0 + 0.5).floor() / 10.0;
    match size < 10.0 {
        true => format!("{size:.1} {}", UNITS[unit]),
        false => format!("{size:.0} {}", UNITS[unit]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_written_like_etcds() {
        let cases = [
            (0, "0 B"),
            (9, "9 B"),
            (10, "10 B"),
            (999, "999 B"),
            (20_480, "20 kB"),
            (1_540_000, "1.5 MB"),
            (9_960_000, "10 MB"),
            (82_854_982, "83 MB"),
        ];
        for (bytes, text) in cases {
            assert_eq!(human(bytes), text);
        }
    }

    #[test]
    fn only_what_cannot_be_printed_is_escaped() {
        assert_eq!(shown("=<b a=\"'\">größe 鍵".as_bytes()), "=<b a=\"'\">größe 鍵");
        assert_eq!(shown(b"\x1b[2J\n\\n\xff"), r"\x1b[2J\n\\n\xff");
        assert_eq!(shown("\u{202e}\u{9b}".as_bytes()), r"\xe2\x80\xae\xc2\x9b");
    }
}
