//! Text as Go's libraries write and read it, because scripts parse what etcdctl prints: quoted
//! strings (`%q`), JSON strings, and numbers in flags and arguments.

use std::fmt::Write as _;

use icu_properties::CodePointMapData;
use icu_properties::props::{GeneralCategory, GeneralCategoryGroup};

/// Formats bytes as Go's `%q`.
pub(super) fn quote(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len() + 2);
    text.push('"');
    for chunk in bytes.utf8_chunks() {
        chunk.valid().chars().for_each(|c| quote_char(&mut text, c));
        for byte in chunk.invalid() {
            // Writing to a string cannot fail; the same holds below.
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text.push('"');
    text
}

fn quote_char(text: &mut String, c: char) {
    let code = u32::from(c);
    let _ = match c {
        '"' | '\\' => write!(text, "\\{c}"),
        '\x07' => write!(text, "\\a"),
        '\x08' => write!(text, "\\b"),
        '\x0c' => write!(text, "\\f"),
        '\n' => write!(text, "\\n"),
        '\r' => write!(text, "\\r"),
        '\t' => write!(text, "\\t"),
        '\x0b' => write!(text, "\\v"),
        c if is_printable(c) => write!(text, "{c}"),
        _ if code < 0x80 => write!(text, "\\x{code:02x}"),
        _ if code < 0x1_0000 => write!(text, "\\u{code:04x}"),
        _ => write!(text, "\\U{code:08x}"),
    };
}

fn is_printable(c: char) -> bool {
    let hidden = GeneralCategoryGroup::Other.union(GeneralCategoryGroup::Separator);
    c == ' ' || !hidden.contains(CodePointMapData::<GeneralCategory>::new().get(c))
}

/// Reads a string in double quotes or backquotes at the start of a text, as Go's `%q` does. Returns
/// its bytes and the rest of the text.
pub(super) fn unquote(text: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        let (inside, rest) = raw.split_once('`')?;
        return Some((inside.as_bytes().to_vec(), rest));
    }
    let inside = text.strip_prefix('"')?;
    let mut bytes = Vec::new();
    let mut chars = inside.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return Some((bytes, &inside[at + 1..])),
            '\n' => return None,
            '\\' => {
                let (_, kind) = chars.next()?;
                let mut digits = |count: usize, radix: u32| {
                    let mut code = 0;
                    for _ in 0..count {
                        code = code * radix + chars.next()?.1.to_digit(radix)?;
                    }
                    Some(code)
                };
                let code = match kind {
                    'a' => 0x07,
                    'b' => 0x08,
                    'f' => 0x0c,
                    'n' => 0x0a,
                    'r' => 0x0d,
                    't' => 0x09,
                    'v' => 0x0b,
                    '"' | '\\' => u32::from(kind),
                    'x' => {
                        bytes.push(u8::try_from(digits(2, 16)?).ok()?);
                        continue;
                    }
                    '0'..='7' => {
                        let high = kind.to_digit(8)? * 64;
                        bytes.push(u8::try_from(high + digits(2, 8)?).ok()?);
                        continue;
                    }
                    'u' => digits(4, 16)?,
                    'U' => digits(8, 16)?,
                    _ => return None,
                };
                push_char(&mut bytes, char::from_u32(code)?);
            }
            other => push_char(&mut bytes, other),
        }
    }
    None
}

fn push_char(bytes: &mut Vec<u8>, c: char) {
    bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
}

/// Formats a string as Go's `encoding/json`, which also escapes what HTML gives a meaning.
pub(super) fn json_string(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');
    for c in text.chars() {
        let _ = match c {
            '"' | '\\' => write!(quoted, "\\{c}"),
            '\x08' => write!(quoted, "\\b"),
            '\x0c' => write!(quoted, "\\f"),
            '\n' => write!(quoted, "\\n"),
            '\r' => write!(quoted, "\\r"),
            '\t' => write!(quoted, "\\t"),
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' | '\0'..' ' => {
                write!(quoted, "\\u{:04x}", u32::from(c))
            }
            other => write!(quoted, "{other}"),
        };
    }
    quoted.push('"');
    quoted
}

/// Parses a number as Go's `strconv.ParseInt`, with its error text.
pub(super) fn parse_int(text: &str, radix: u32) -> Result<i64, String> {
    // Go takes one sign and no spaces, as Rust does.
    i64::from_str_radix(text, radix).map_err(|error| number_error("ParseInt", text, &error))
}

/// Parses a number as Go's `strconv.ParseUint`, with its error text.
pub(super) fn parse_uint(text: &str, radix: u32) -> Result<u64, String> {
    let parsed = u64::from_str_radix(text, radix);
    match parsed {
        // Go takes no sign here.
        Ok(_) if text.starts_with('+') => Err(syntax_error("ParseUint", text)),
        parsed => parsed.map_err(|error| number_error("ParseUint", text, &error)),
    }
}

fn number_error(function: &str, text: &str, error: &std::num::ParseIntError) -> String {
    use std::num::IntErrorKind::{NegOverflow, PosOverflow};
    match error.kind() {
        PosOverflow | NegOverflow => {
            format!("strconv.{function}: parsing {}: value out of range", quote(text.as_bytes()))
        }
        _ => syntax_error(function, text),
    }
}

fn syntax_error(function: &str, text: &str) -> String {
    format!("strconv.{function}: parsing {}: invalid syntax", quote(text.as_bytes()))
}

/// Formats an error of the system as Go does: `no such file or directory`.
pub(super) fn system_error(error: &std::io::Error) -> String {
    let text = error.to_string();
    // Unlike Go, Rust appends the number of the error.
    let text = text.split(" (os error").next().unwrap_or_default();
    let mut chars = text.chars();
    chars
        .next()
        .map_or_else(String::new, |first| format!("{}{}", first.to_lowercase(), chars.as_str()))
}

/// Says what is wrong with a length of time, as Go does.
pub(super) fn duration_error(text: &str) -> String {
    let quoted = quote(text.as_bytes());
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let unit = text.trim_start_matches(['+', '-']).trim_start_matches(is_number);
    match unit.split(is_number).next().unwrap_or_default() {
        "" if text.contains(is_number) => format!("time: missing unit in duration {quoted}"),
        unit if text.starts_with(is_number)
            && !["ns", "us", "ms", "s", "m", "h"].contains(&unit) =>
        {
            format!("time: unknown unit {} in duration {quoted}", quote(unit.as_bytes()))
        }
        _ => format!("time: invalid duration {quoted}"),
    }
}

/// Splits the value of a list flag, which Go reads as a line of CSV.
pub(super) fn csv_fields(line: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut is_quoted = false;
    let mut chars = line.chars().peekable();
    while let Some(char) = chars.next() {
        match char {
            '"' if is_quoted && chars.next_if_eq(&'"').is_some() => field.push('"'),
            '"' if is_quoted || field.is_empty() => is_quoted = !is_quoted,
            ',' if !is_quoted => fields.push(std::mem::take(&mut field)),
            char => field.push(char),
        }
    }
    fields.push(field);
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_as_csv() {
        assert_eq!(csv_fields(r#""a:1",b,"c,""d""",,"""#), ["a:1", "b", "c,\"d\"", "", ""]);
    }

    #[test]
    fn quoted_strings_are_those_of_go() {
        let cases: [(&[u8], &str); 6] = [
            (b"plain", r#""plain""#),
            (b"a\"b\\\n\x00\x7f", r#""a\"b\\\n\x00\x7f""#),
            ("ä\u{a0}\u{200b}".as_bytes(), r#""ä\u00a0\u200b""#),
            (b"\xff\xc3", r#""\xff\xc3""#),
            ("e\u{301}".as_bytes(), "\"e\u{301}\""),
            ("\u{10ffff}".as_bytes(), r#""\U0010ffff""#),
        ];
        for (bytes, quoted) in cases {
            assert_eq!(quote(bytes), quoted);
            assert_eq!(unquote(quoted), Some((bytes.to_vec(), "")), "{quoted}");
        }
    }

    #[test]
    fn a_quoted_string_ends_where_it_should() {
        assert_eq!(unquote(r#""a") > "0""#), Some((b"a".to_vec(), r#") > "0""#)));
        assert_eq!(unquote("`a\\n` b"), Some((b"a\\n".to_vec(), " b")));
        for bad in ["a", "\"a", r#""\q""#, r#""\x4""#, "\"a\nb\""] {
            assert_eq!(unquote(bad), None, "{bad}");
        }
    }

    #[test]
    fn json_strings_are_safe_in_html() {
        assert_eq!(json_string("<a & \"b\">\n\x01"), r#""\u003ca \u0026 \"b\"\u003e\n\u0001""#);
    }

    #[test]
    fn numbers_are_refused_in_gos_words() {
        assert_eq!(parse_int("-1f", 16), Ok(-31));
        let error = parse_int("none", 10).expect_err("no number");
        assert_eq!(error, "strconv.ParseInt: parsing \"none\": invalid syntax");
        let error = parse_uint("ffffffffffffffffff", 16).expect_err("too large");
        assert!(error.ends_with("value out of range"), "{error}");
    }

    #[test]
    fn errors_of_the_system_and_of_durations_read_as_in_go() {
        let error = std::io::Error::from_raw_os_error(2);
        assert_eq!(system_error(&error), "no such file or directory");
        assert_eq!(duration_error("5"), "time: missing unit in duration \"5\"");
        assert_eq!(duration_error("5x"), "time: unknown unit \"x\" in duration \"5x\"");
        assert_eq!(duration_error("x"), "time: invalid duration \"x\"");
    }
}
