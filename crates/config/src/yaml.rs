//! Reads YAML by the rules of YAML 1.1, as etcd's library does: `yes` and `off` are booleans, `010`
//! is 8, `<<` merges a mapping, and of two equal keys the last one counts. Every node keeps its
//! line, so that an error can name it.

use std::collections::{HashMap, HashSet};

use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, StrInput, Tag};

use super::value::parse_integer;

/// Most nodes of a document after its aliases are replaced, and its deepest level. A config file
/// needs about 200 nodes and 4 levels.
const NODES_MAX: usize = 10_000;
const DEPTH_MAX: usize = 16;
/// Most continuation lines that lack their indentation. Each costs a pass of the parser.
const CONTINUATIONS_MAX: usize = 100;
/// Most text that the aliases of a document stand for. Unit: bytes.
const ALIASED_MAX: usize = 4 << 20;

/// A document, and the keys that it contains twice.
#[derive(Debug)]
pub(super) struct Document {
    pub(super) root: Node,
    /// Each repeated key, with the line that counts.
    pub(super) repeated: Vec<(String, usize)>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Node {
    /// Counted from 1.
    pub(super) line: usize,
    pub(super) value: Value,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Null,
    Scalar(Scalar),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Scalar {
    /// The text in the file, without quotes.
    pub(super) written: String,
    meaning: Meaning,
}

#[derive(Clone, Debug, PartialEq)]
enum Meaning {
    Text,
    Bool(bool),
    Integer(i128),
    Float(f64),
}

impl Scalar {
    /// Returns the text that a text setting gets, which differs from the written one for a boolean
    /// or number without quotes.
    pub(super) fn as_text(&self) -> String {
        match self.meaning {
            Meaning::Float(number) => short_float(number),
            _ => self.as_value(),
        }
    }

    /// Returns the text that a boolean, a number or a duration is parsed from.
    pub(super) fn as_value(&self) -> String {
        match self.meaning {
            Meaning::Text => self.written.clone(),
            Meaning::Bool(value) => value.to_string(),
            Meaning::Integer(number) => number.to_string(),
            Meaning::Float(number) => number.to_string(),
        }
    }
}

/// Parses the first document of a text. An empty text is [`Value::Null`].
///
/// # Errors
/// The problem and its line.
pub(super) fn parse(text: &str) -> Result<Document, String> {
    let text = &indent_continuations(text);
    let mut reader = Reader {
        lines: text.lines().collect(),
        events: Parser::new_from_str(text),
        column: 0,
        anchors: HashMap::new(),
        nodes: 0,
        aliased: 0,
        repeated: Vec::new(),
    };
    loop {
        let (event, line) = reader.next()?;
        let root = match event {
            Event::StreamStart | Event::DocumentStart(_) | Event::Nothing => continue,
            Event::StreamEnd | Event::DocumentEnd => Node { line, value: Value::Null },
            event => reader.node(event, line, 0)?,
        };
        return Ok(Document { root, repeated: reader.repeated });
    }
}

/// etcd's library lets a value in quotes or brackets continue in any column, but the parser demands that such a
/// line is indented. Leading spaces mean nothing there, so this adds them to each line that the parser rejects.
fn indent_continuations(text: &str) -> String {
    let indent_of = |line: &str| line.len() - line.trim_start_matches([' ', '-']).len();
    let mut lines = Vec::from_iter(text.split_inclusive('\n').map(str::to_owned));
    let indent =
        " ".repeat(lines.iter().map(|line| indent_of(line)).max().unwrap_or(0).min(80) + 2);
    let mut text = text.to_owned();
    for _ in 0..CONTINUATIONS_MAX {
        let Some(error) = Parser::new_from_str(&text).take(NODES_MAX).find_map(Result::err) else {
            break;
        };
        // The error names the first line of a quoted value, and otherwise the rejected line.
        let first = match error.info() {
            "invalid indentation in quoted scalar" => error.marker().line(),
            "invalid indentation"
            | "invalid indentation in flow construct"
            | "tab cannot be used as indentation" => error.marker().line().saturating_sub(1),
            _ => break,
        };
        let Some(line) = lines.iter_mut().skip(first).find(|line| !line.starts_with(&indent))
        else {
            break;
        };
        line.insert_str(0, &indent);
        text = lines.concat();
    }
    text
}

struct Reader<'a> {
    lines: Vec<&'a str>,
    events: Parser<'a, StrInput<'a>>,
    /// Where the last event begins in its line, counted from 0.
    column: usize,
    anchors: HashMap<usize, Node>,
    nodes: usize,
    /// Unit: bytes.
    aliased: usize,
    repeated: Vec<(String, usize)>,
}

impl<'a> Reader<'a> {
    fn next(&mut self) -> Result<(Event<'a>, usize), String> {
        match self.events.next_event() {
            Some(Ok((event, span))) => {
                self.column = span.start.col();
                Ok((event, span.start.line()))
            }
            Some(Err(error)) => Err(self.explain(&error)),
            None => Err("the file ends too early".to_owned()),
        }
    }

    /// The text of a line, counted from 1.
    fn line(&self, line: usize) -> &'a str {
        self.lines.get(line.saturating_sub(1)).copied().unwrap_or_default()
    }

    /// Names the line of a syntax error. The parser's own words for a tab are hard to understand,
    /// and it may notice the tab one line later.
    fn explain(&self, error: &ScanError) -> String {
        let line = error.marker().line();
        let near = || {
            let lines = self.lines.iter().enumerate().take(line).skip(line.saturating_sub(2));
            lines.map(|(index, text)| (index + 1, *text))
        };
        if let Some((line, _)) = near().find(|(_, text)| begins_with_tab(text)) {
            return tab_error(line);
        }
        if let Some((line, _)) = near().find(|(_, text)| text.trim_end().ends_with(" *")) {
            return format!("line {line}: write \"*\" with quotes");
        }
        format!("line {line}: {}", error.info())
    }

    /// Reads the node that begins with `event`.
    fn node(&mut self, event: Event<'a>, line: usize, depth: usize) -> Result<Node, String> {
        self.count(1, line)?;
        if depth > DEPTH_MAX {
            return Err(format!("line {line}: more than {DEPTH_MAX} levels"));
        }
        let (value, anchor) = match event {
            Event::Alias(anchor) => {
                let node = self.anchors.get(&anchor).cloned();
                let node = node.ok_or(format!("line {line}: an alias inside its own anchor"))?;
                self.count(size(&node), line)?;
                self.aliased += text_bytes(&node);
                if self.aliased > ALIASED_MAX {
                    return Err(format!(
                        "line {line}: the aliases stand for more than {} MiB",
                        ALIASED_MAX >> 20
                    ));
                }
                return Ok(Node { line, ..node });
            }
            Event::Scalar(text, style, anchor, tag) => {
                (scalar(&text, style, tag.as_deref(), line)?, anchor)
            }
            Event::SequenceStart(anchor, _) => {
                let mut items = Vec::new();
                loop {
                    match self.next()? {
                        (Event::SequenceEnd, _) => break,
                        (event, line) => items.push(self.node(event, line, depth + 1)?),
                    }
                }
                (Value::List(items), anchor)
            }
            Event::MappingStart(anchor, _) => {
                let first = self.line(line).chars().nth(self.column);
                (self.mapping(depth, first == Some('{'))?, anchor)
            }
            _ => return Err(format!("line {line}: a value is missing")),
        };
        let node = Node { line, value };
        if anchor > 0 {
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    /// Reads a mapping, which may stand in braces, as in JSON.
    fn mapping(&mut self, depth: usize, has_braces: bool) -> Result<Value, String> {
        let mut entries: Vec<(String, Node)> = Vec::new();
        // A key may replace one that was merged.
        let mut own_keys = HashSet::new();
        loop {
            let (event, line) = self.next()?;
            let is_merge = match &event {
                Event::MappingEnd => return Ok(Value::Map(entries)),
                Event::Scalar(text, ScalarStyle::Plain, _, None) => text == "<<",
                _ => false,
            };
            // The parser counts a tab as one space, but editors show it wider.
            if !has_braces && begins_with_tab(self.line(line)) {
                return Err(tab_error(line));
            }
            let key = match self.node(event, line, depth + 1)?.value {
                Value::Scalar(key) => key.as_text(),
                _ => return Err(format!("line {line}: a key must be a plain word")),
            };
            let (event, value_line) = self.next()?;
            let value = self.node(event, value_line, depth + 1)?;
            if is_merge {
                merge(&mut entries, value)?;
                continue;
            }
            set(&mut entries, key.clone(), Node { line, ..value });
            if !own_keys.insert(key.clone()) {
                self.repeated.push((key, line));
            }
        }
    }

    fn count(&mut self, nodes: usize, line: usize) -> Result<(), String> {
        self.nodes = self.nodes.saturating_add(nodes);
        let is_within = self.nodes <= NODES_MAX;
        is_within.then_some(()).ok_or(format!("line {line}: more than {NODES_MAX} values"))
    }
}

/// Whether there is a tab in the indentation of a line.
fn begins_with_tab(line: &str) -> bool {
    line[..line.len() - line.trim_start().len()].contains('\t')
}

fn tab_error(line: usize) -> String {
    format!("line {line} begins with a tab; YAML takes only spaces there")
}

fn size(node: &Node) -> usize {
    1 + match &node.value {
        Value::Null | Value::Scalar(_) => 0,
        Value::List(items) => items.iter().map(size).sum(),
        Value::Map(entries) => entries.iter().map(|(_, node)| size(node)).sum(),
    }
}

fn text_bytes(node: &Node) -> usize {
    match &node.value {
        Value::Null => 0,
        Value::Scalar(scalar) => scalar.written.len(),
        Value::List(items) => items.iter().map(text_bytes).sum(),
        Value::Map(entries) => entries.iter().map(|(key, node)| key.len() + text_bytes(node)).sum(),
    }
}

/// Sets a key, which replaces an equal one.
fn set(entries: &mut Vec<(String, Node)>, key: String, value: Node) {
    entries.retain(|(known, _)| *known != key);
    entries.push((key, value));
}

/// Adds the entries of one mapping, or of a list of mappings. If several have the same key, the
/// first one takes precedence.
fn merge(entries: &mut Vec<(String, Node)>, value: Node) -> Result<(), String> {
    let line = value.line;
    let sources = match value.value {
        Value::List(sources) => sources,
        _ => vec![value],
    };
    for source in sources.into_iter().rev() {
        let Value::Map(merged) = source.value else {
            return Err(format!("line {line}: << takes a mapping"));
        };
        for (key, node) in merged {
            set(entries, key, node);
        }
    }
    Ok(())
}

fn scalar(text: &str, style: ScalarStyle, tag: Option<&Tag>, line: usize) -> Result<Value, String> {
    let tag = tag.filter(|tag| tag.is_yaml_core_schema()).map(|tag| tag.suffix.as_str());
    let is_plain = match tag {
        None => style == ScalarStyle::Plain,
        Some("str") => false,
        Some("bool" | "int" | "float" | "null") => true,
        Some(tag) => return Err(format!("line {line}: !!{tag} is not supported")),
    };
    if is_plain && matches!(text, "" | "~" | "null" | "Null" | "NULL") {
        return Ok(Value::Null);
    }
    let meaning = if is_plain { meaning(text) } else { Meaning::Text };
    Ok(Value::Scalar(Scalar { written: text.to_owned(), meaning }))
}

/// What a word without quotes means in YAML 1.1.
fn meaning(text: &str) -> Meaning {
    match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            return Meaning::Bool(true);
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            return Meaning::Bool(false);
        }
        _ => {}
    }
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return Meaning::Text;
    }
    let digits = text.replace('_', "");
    let is_decimal = digits.bytes().all(|byte| byte.is_ascii_digit() || b"+-.eE".contains(&byte));
    match (parse_integer(&digits), digits.parse()) {
        (Some(number), _) if i64::try_from(number).is_ok() || u64::try_from(number).is_ok() => {
            Meaning::Integer(number)
        }
        (_, Ok(number)) if is_decimal => Meaning::Float(number),
        _ => Meaning::Text,
    }
}

/// Formats a number as etcd's library does for a text: with the digits that a 32-bit float needs,
/// and with an exponent from 1e+06 on and below 0.0001.
fn short_float(number: f64) -> String {
    let number = number as f32;
    let text = format!("{number:e}");
    let parts = text.split_once('e').and_then(|(digits, e)| Some((digits, e.parse::<i32>().ok()?)));
    match parts {
        Some((digits, exponent)) if !(-4..6).contains(&exponent) => {
            let sign = if exponent < 0 { '-' } else { '+' };
            format!("{digits}e{sign}{:02}", exponent.abs())
        }
        _ => number.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(text: &str) -> Vec<(String, Node)> {
        match parse(text).expect(text).root.value {
            Value::Map(entries) => entries,
            other => panic!("expected a mapping, got {other:?}"),
        }
    }

    fn value_of(text: &str) -> Value {
        entries(&format!("key: {text}\n")).remove(0).1.value
    }

    #[test]
    fn words_and_numbers_mean_what_they_mean_to_etcd() {
        let cases = [
            ("yes", "true"),
            ("Off", "false"),
            ("'yes'", "yes"),
            ("!!str yes", "yes"),
            ("010", "8"),
            ("08", "8"),
            ("1_000", "1000"),
            ("0x10", "16"),
            ("1.10", "1.1"),
            ("1e3", "1000"),
            ("8e9", "8e+09"),
            ("18446744073709551615", "18446744073709551615"),
            ("1:30", "1:30"),
            ("2026-12-22", "2026-12-22"),
            ("5s", "5s"),
            ("'-'", "-"),
        ];
        for (written, text) in cases {
            let Value::Scalar(scalar) = value_of(written) else { panic!("{written} is no scalar") };
            assert_eq!(scalar.as_text(), text, "{written}");
        }
        for null in ["", "~", "null", "NULL"] {
            assert_eq!(value_of(null), Value::Null, "{null:?}");
        }
        let Value::Scalar(large) = value_of("8e9") else { panic!("a number") };
        assert_eq!(large.as_value(), "8000000000");
    }

    #[test]
    fn the_last_of_two_keys_counts_and_anchors_are_merged() {
        let text = "a: 1\nb: &x {c: 2, d: 3}\na: 4\ne: {<<: *x, d: 5}\nf: *x\n";
        let document = parse(text).expect("valid");
        assert_eq!(document.repeated, [("a".to_owned(), 3)]);
        let entries = entries(text);
        let find = |entries: &[(String, Node)], key: &str| {
            entries.iter().find(|(known, _)| known == key).expect("a key").1.value.clone()
        };
        let text_of = |value: Value| match value {
            Value::Scalar(scalar) => scalar.as_text(),
            other => panic!("{other:?}"),
        };
        assert_eq!(text_of(find(&entries, "a")), "4");
        let Value::Map(merged) = find(&entries, "e") else { panic!("a mapping") };
        assert_eq!(
            (text_of(find(&merged, "c")), text_of(find(&merged, "d"))),
            ("2".into(), "5".into())
        );
        assert!(matches!(find(&entries, "f"), Value::Map(_)));
    }

    #[test]
    fn a_value_in_quotes_or_brackets_may_continue_in_any_column() {
        for text in [
            "a: \"x,\\\n@y,\\\n@z\"\nb: 1\n",
            "a: 'x\n@\ty'\n",
            "a: 'x\r\n\r\n@y'\r\nb: 1\r\n",
            "a: [\n@x,\n@\"y\"\n@]\nb: {\n@c: [d\n@e]\n@}\n",
            "a:\n  b: [x,\n@y]\n  c: \"x\n @y\"\nd: 1\n",
        ] {
            assert_eq!(
                entries(&text.replace('@', "")),
                entries(&text.replace('@', "    ")),
                "{text}"
            );
        }
    }

    #[test]
    fn json_may_be_indented_with_tabs() {
        assert_eq!(entries("{\n\t\"a\": {\n\t\t\"b\": 1\n\t}\n}\n").len(), 1);
    }

    #[test]
    fn errors_name_the_line_and_huge_documents_end() {
        let cases = [
            ("a: 1\nb:\n\tc: 2\n", "line 3 begins with a tab"),
            ("a: 1\nb: [1,\n", "line "),
            ("a: *nobody\n", "line 1"),
            ("a: 1\ncors: *\n", "write \"*\" with quotes"),
            ("a: 1\n? [b]\n: 2\n", "line 2: a key must be a plain word"),
            ("a: 1\nb: !!binary aGk=\n", "line 2: !!binary is not supported"),
            ("<<: 3\n", "line 1: << takes a mapping"),
        ];
        for (text, expected) in cases {
            let error = parse(text).expect_err(text);
            assert!(error.contains(expected), "{text:?}: {error}");
        }
        let mut laughs = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..9 {
            let inner = vec![format!("*a{}", level - 1); 10].join(", ");
            laughs.push_str(&format!("a{level}: &a{level} [{inner}]\n"));
        }
        assert!(parse(&laughs).expect_err("too large").contains("more than 10000 values"));
        let deep = format!("a: {}{}", "[".repeat(100), "]".repeat(100));
        assert!(parse(&deep).is_err());
    }

    #[test]
    fn aliases_of_long_texts_are_refused_before_they_fill_the_memory() {
        let long = "x".repeat(900_000);
        for anchor in [long.clone(), format!("[{long}]"), format!("\n  ? {long}\n  : 1")] {
            let refused = parse(&format!("a: &a {anchor}\nb: [{}]", "*a,".repeat(3000)));
            assert!(
                refused.is_err_and(|error| error.contains("aliases stand for more than 4 MiB"))
            );
        }
    }
}
