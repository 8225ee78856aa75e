//! Formats keys, other bytes from clients, sizes and times for display. Control characters are
//! escaped, so that a key can neither send escape sequences to a terminal nor look like another
//! key.

use std::borrow::Cow;
use std::time::SystemTime;

use comfy_table::{CellAlignment, Table, presets};
use jiff::Timestamp;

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

/// A size as etcd's tools write it: `20 kB`, `1.5 MB`. The crate bytesize has a fixed number of decimals,
/// which `sizes_are_written_like_etcds` refuses.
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
    format!("{:.6}", Timestamp::try_from(time).unwrap_or(Timestamp::MAX))
}

/// Quotes a word for a shell, if it needs quotes.
#[must_use]
pub fn quoted(word: &str) -> Cow<'_, str> {
    shlex::Quoter::new().allow_nul(true).quote(word).expect("only a NUL could be refused")
}

/// Aligns rows in columns, two spaces apart. The columns with the numbers in `right` are aligned to the right.
#[must_use]
pub fn columns<R: IntoIterator<Item: ToString>>(
    rows: impl IntoIterator<Item = R>,
    right: &[usize],
) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    for row in rows {
        table.add_row(row.into_iter().map(|cell| cell.to_string()));
    }
    for (at, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if right.contains(&at) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt() + "\n"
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
        assert_eq!(quoted("https://a:2380/b-c"), "https://a:2380/b-c");
        for word in ["a b", "", "it's", "https://[::1]:2380", "$a"] {
            assert_ne!(quoted(word), word);
            assert_eq!(shlex::split(&quoted(word)), Some(vec![word.to_owned()]));
        }
    }

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [["KEY", "N", "NOTE"], ["鍵鍵", "100", ""]];
        assert_eq!(columns(rows, &[1]), "KEY     N  NOTE\n鍵鍵  100\n");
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
