//! Formats keys, other bytes of clients, sizes and times for people. Control characters are escaped, so
//! that a key can neither steer a terminal nor look like another key.

use std::borrow::Cow;
use std::time::SystemTime;

use time::OffsetDateTime;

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

/// As [`shown`], for at most so many bytes. `…` stands for the rest.
#[must_use]
pub fn shown_up_to(bytes: &[u8], most: usize) -> String {
    if bytes.len() <= most { shown(bytes) } else { shown(&bytes[..most]) + "…" }
}

/// Writes control characters as JSON does, so a line of JSON keeps its meaning.
#[must_use]
pub fn escape_as_json(text: &str) -> String {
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

/// Formats a time as `2006-01-02T15:04:05.000000Z`.
#[must_use]
pub fn timestamp(time: SystemTime) -> String {
    let time = OffsetDateTime::from(time);
    let (year, month, day) = time.to_calendar_date();
    let (hour, minute, second, micros) = time.to_hms_micro();
    let month = u8::from(month);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micros:06}Z")
}

/// Quotes a word for a shell, if it needs quotes.
#[must_use]
pub fn quoted(word: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@%+[]".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => Cow::Borrowed(word),
        false => Cow::Owned(format!("'{}'", word.replace('\'', r"'\''"))),
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn timestamps_have_all_their_digits() {
        let time = |seconds, micros: u32| UNIX_EPOCH + Duration::new(seconds, micros * 1_000);
        assert_eq!(timestamp(time(1, 42)), "1970-01-01T00:00:01.000042Z");
        assert_eq!(timestamp(time(1_709_164_800, 0)), "2024-02-29T00:00:00.000000Z");
    }

    #[test]
    fn words_are_quoted_only_where_a_shell_needs_it() {
        for (word, expected) in
            [("https://[::1]:2380", "https://[::1]:2380"), ("a b", "'a b'"), ("", "''")]
        {
            assert_eq!(quoted(word), expected);
        }
        assert_eq!(quoted("it's"), r"'it'\''s'");
    }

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
