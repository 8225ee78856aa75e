//! `txn`: reads conditions and requests from standard input and sends them as one transaction.

use std::io::BufRead;

use clap::Command;
use kelson_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{Compare, RequestOp, TxnRequest};

use super::args::{command, switch};
use super::print::Answer;
use super::{Invocation, go, kv};
use crate::common::failure::{BAD_ARGUMENTS, Failure, INVALID_INPUT};

pub(super) fn commands() -> [Command; 1] {
    let txn = command(
        "txn [options]",
        "Reads a transaction from standard input and applies it atomically.",
        &[
            "txn <<< $'mod(\"greeting\") > \"0\"\\n\\nput greeting again\\n\\nput greeting first\\n\\n'",
        ],
    );
    let text = "Reads a transaction from standard input and applies it atomically.\n\nA \
        transaction has three parts, each ended by an empty line: the conditions, the requests \
        to run if all conditions are true, and the requests to run otherwise. Requests are put, \
        get and del with their flags. A condition is FIELD(\"KEY\") OPERATOR \"VALUE\", where \
        FIELD is value, version, create, mod or lease, and OPERATOR is =, !=, < or >.";
    [txn.long_about(text).arg(switch("interactive", "prompt for each part").short('i'))]
}

pub(super) async fn txn(invocation: Invocation<'_>) -> Result<(), Failure> {
    if !invocation.words().is_empty() {
        return Err(Failure::new(BAD_ARGUMENTS, "txn command does not accept argument"));
    }
    let (client, printer) = invocation.client().await?;
    let say = |text: &str| {
        if invocation.is_set("interactive") {
            println!("{text}");
        }
    };
    say("compares:");
    let compare = read_part(parse_compare)?;
    say("success requests (get, put, del):");
    let success = read_part(parse_request)?;
    say("failure requests (get, put, del):");
    let failure = read_part(parse_request)?;
    let request = TxnRequest { compare, success, failure };
    printer.print(&Answer::Txn(&client.call(request).await?))
}

/// Reads lines up to an empty one.
fn read_part<T>(parse: fn(&str) -> Result<T, Failure>) -> Result<Vec<T>, Failure> {
    let mut parsed = Vec::new();
    loop {
        let mut line = String::new();
        let read = std::io::stdin().lock().read_line(&mut line);
        read.map_err(|error| Failure::new(INVALID_INPUT, error))?;
        if !line.ends_with('\n') {
            return Err(Failure::new(INVALID_INPUT, "EOF"));
        }
        match line.trim() {
            "" => return Ok(parsed),
            line => parsed.push(parse(line)?),
        }
    }
}

/// Parses a condition such as `mod("key") > "0"`.
fn parse_compare(line: &str) -> Result<Compare, Failure> {
    let malformed =
        |detail: &str| Failure::new(INVALID_INPUT, format!("malformed comparison: {line}{detail}"));
    let (field, rest) = line.split_once('(').ok_or_else(|| malformed(""))?;
    let mut key = Vec::new();
    let mut operator = "";
    let mut value = Vec::new();
    let mut parse = || {
        let (found, rest) = go::unquote(rest.trim_start())?;
        key = found;
        let rest = rest.strip_prefix(')')?.trim_start();
        operator = rest.split_whitespace().next()?;
        value = go::unquote(rest[operator.len()..].trim_start())?.0;
        Some(())
    };
    if parse().is_none() {
        let key = go::quote(&key);
        let value = go::quote(&value);
        return Err(malformed(&format!(
            "; got {field}({key}) {operator} {value}\nExample: mod(\"key\") > \"0\""
        )));
    }
    let result = match operator {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        other => {
            return Err(malformed(&format!(
                " (unknown operator {other})\nExample: mod(\"key\") > \"0\""
            )));
        }
    };
    let number = |radix| {
        let text = String::from_utf8_lossy(&value);
        let wrong = |_| Failure::new(INVALID_INPUT, format!("invalid txn compare request: {line}"));
        go::parse_int(&text, radix).map_err(wrong)
    };
    let (target, union) = match field {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.clone().into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        other => return Err(malformed(&format!(" (unknown target {other})"))),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        ..Compare::default()
    })
}

/// Parses a request such as `put key "a value"`, with the flags of the command.
fn parse_request(line: &str) -> Result<RequestOp, Failure> {
    let words = split(line).ok_or_else(|| Failure::new(INVALID_INPUT, "bad quoted string"))?;
    if words.len() < 2 {
        let text = format!("invalid txn compare request: {line}");
        return Err(Failure::new(INVALID_INPUT, text));
    }
    let wrong = |_| Failure::new(INVALID_INPUT, format!("invalid txn request: {line}"));
    let parser = Command::new("txn")
        .no_binary_name(true)
        .args_override_self(true)
        .infer_subcommands(true)
        .subcommand_required(true)
        .subcommands(kv::commands());
    let matches = parser.try_get_matches_from(words).map_err(wrong)?;
    let (name, invocation) = Invocation::new(&matches).subcommand();
    let request = match name {
        "put" => Request::RequestPut(kv::put_request(&invocation)?),
        "get" => Request::RequestRange(kv::range_request(&invocation)?),
        _ => Request::RequestDeleteRange(kv::delete_request(&invocation)?),
    };
    Ok(RequestOp { request: Some(request) })
}

/// Splits a line into words, as etcdctl does: at spaces, except inside quotes. Inside double
/// quotes, it decodes Go's escapes. Returns `None` for an invalid escape.
pub(super) fn split(line: &str) -> Option<Vec<std::ffi::OsString>> {
    use std::os::unix::ffi::OsStringExt;
    let mut words = Vec::new();
    let mut rest = line.trim_ascii_start();
    while let Some(first) = rest.chars().next() {
        let quoted = match first {
            '"' if has_end(&rest[1..]) => Some(go::unquote(rest)?),
            '\'' => rest[1..].split_once('\'').map(|(word, rest)| (word.as_bytes().to_vec(), rest)),
            _ => None,
        };
        let (word, after) = match quoted {
            Some(found) => found,
            // An opening quote without a closing one is skipped.
            None if first == '"' || first == '\'' => {
                rest = rest[1..].trim_ascii_start();
                continue;
            }
            None => {
                let end = rest.find(|it: char| it.is_ascii_whitespace()).unwrap_or(rest.len());
                (rest.as_bytes()[..end].to_vec(), &rest[end..])
            }
        };
        words.push(std::ffi::OsString::from_vec(word));
        rest = after.trim_ascii_start();
    }
    Some(words)
}

/// Whether the text contains a closing double quote that no backslash escapes.
fn has_end(text: &str) -> bool {
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '"' => return true,
            '\\' => drop(chars.next()),
            _ => {}
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_split_as_by_etcdctl() {
        let cases: [(&str, &[&str]); 6] = [
            ("put \u{3000}a\t10\u{a0}kg", &["put", "\u{3000}a", "10\u{a0}kg"]),
            (
                r#"put key "four words and \"quotes\"""#,
                &["put", "key", "four words and \"quotes\""],
            ),
            ("get 'a b'  c", &["get", "a b", "c"]),
            (r#"put a b"c d"#, &["put", "a", "b\"c", "d"]),
            (r#"put "a"#, &["put", "a"]),
            ("", &[]),
        ];
        for (line, words) in cases {
            assert_eq!(split(line).expect("valid"), words, "{line}");
        }
        assert_eq!(split(r#"put "\q""#), None);
    }

    #[test]
    fn conditions_name_their_mistakes() {
        let compare = parse_compare(r#"lease("a") != "1f""#).expect("valid");
        assert_eq!(compare.target_union, Some(TargetUnion::Lease(31)));
        assert_eq!(compare.result(), CompareResult::NotEqual);
        for (line, expected) in [
            ("mod", "malformed comparison: mod"),
            (r#"mod("a") >= "1""#, "unknown operator >="),
            (r#"size("a") > "1""#, "unknown target size"),
            (r#"mod("a") > "x""#, "invalid txn compare request"),
            (r#"mod("a") > 1"#, "got mod(\"a\") > \"\""),
        ] {
            let failure = parse_compare(line).expect_err(line);
            assert!(failure.text.contains(expected), "{}", failure.text);
        }
    }
}
