//! Reads the config file: YAML (and therefore JSON) whose keys are flag names, in any case, with
//! some nested blocks. Every value is passed to the flag table as text, so the file and the command
//! line accept the same settings. Unknown keys are reported and ignored, as in etcd.

use std::fs::File;
use std::io::Read;

use super::encoding::decode;
use super::nearest::nearest;
use super::settings::{
    ConfigError, Notice, SetError, Settings, file_text, is_known, kind_of, known_names,
    with_expected,
};
use super::value::ValueKind;
use super::yaml::{self, Node, Value};

/// Longest config file. Unit: bytes.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// A duration below this is a number whose unit was forgotten. Unit: nanoseconds.
const DURATION_MIN: u64 = 1_000_000;

/// Nested blocks: their path, and the prefix that turns an inner key into a flag name.
const BLOCKS: [(&str, &str); 7] = [
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
    ("socket-options", "socket-"),
    ("discovery-config", "discovery-"),
    ("discovery-config.client", "discovery-"),
    ("discovery-config.client.secure", "discovery-"),
    ("discovery-config.client.auth", "discovery-"),
];

/// Quotes that word processors put in the place of plain ones.
const TYPOGRAPHIC_QUOTES: [char; 7] =
    ['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}', '\u{201a}', '\u{ab}'];

/// Reads the file at `path` into `settings`.
///
/// # Errors
/// The file cannot be read, is not a YAML mapping, or holds a value that its flag refuses.
pub(super) fn read(path: &str, settings: &mut Settings) -> Result<(), ConfigError> {
    read_text(&text_of_file(path)?, path, settings)
        .map_err(|error| ConfigError::invalid(format!("error in config file {path}: {error}")))
}

/// The content of a short text file.
///
/// # Errors
/// The file cannot be read, is too long, or is no text.
pub(super) fn text_of_file(path: &str) -> Result<String, ConfigError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| {
            ConfigError::invalid(format!("cannot read config file {path}: {error}"))
        })?;
    let text = if bytes.len() as u64 > FILE_BYTES_MAX {
        Err(format!("it has more than {FILE_BYTES_MAX} bytes"))
    } else {
        decode(&bytes)
    };
    text.map_err(|error| ConfigError::invalid(format!("error in config file {path}: {error}")))
}

fn read_text(text: &str, path: &str, settings: &mut Settings) -> Result<(), String> {
    let document = yaml::parse(text)?;
    for (key, line) in document.repeated {
        let message =
            format!("a key is repeated in the config file; the value in line {line} is used");
        settings.notices.push(Notice::warning(message, "key", key));
    }
    match document.root.value {
        Value::Null => Ok(()),
        Value::Map(entries) => {
            let mut file = ConfigFile { path, settings };
            file.read_block("", entries)
        }
        _ => {
            let line = document.root.line;
            Err(format!("line {line} is not a setting; write settings as \"name: value\""))
        }
    }
}

struct ConfigFile<'a> {
    path: &'a str,
    settings: &'a mut Settings,
}

impl ConfigFile<'_> {
    /// Reads the settings of a block; the whole file is the block without a name.
    fn read_block(&mut self, block: &str, mut entries: Vec<(String, Node)>) -> Result<(), String> {
        // If a key is also given in another case, etcd takes the last one in this order.
        entries.sort_by(|(left, _), (right, _)| left.cmp(right));
        for (written, node) in entries {
            let key = written.to_ascii_lowercase();
            let path = if block.is_empty() { key.clone() } else { format!("{block}.{key}") };
            let is_block = BLOCKS.iter().any(|(known, _)| *known == path);
            match node.value {
                Value::Null => {}
                Value::Map(inner) if is_block => self.read_block(&path, inner)?,
                _ if is_block => {
                    return Err(format!("line {}: {path} is not a mapping", node.line));
                }
                _ => self.take(&flag_name(block, &key), &path, &node)?,
            }
        }
        Ok(())
    }

    /// Sets the flag `name` from the value of the key at `path`.
    fn take(&mut self, name: &str, path: &str, node: &Node) -> Result<(), String> {
        let line = node.line;
        if !is_known(name) {
            return self.report_unknown(name, line);
        }
        let text =
            self.text_of(name, node).map_err(|error| format!("line {line}: {path}: {error}"))?;
        let text = file_text(name, text);
        self.settings.origin = format!("{path}, line {line} of {}", self.path);
        match self.settings.set(name, &text) {
            Ok(()) => Ok(()),
            Err(SetError::Unknown) => Err(format!("line {line}: unknown key {path}")),
            Err(SetError::Value(error)) => Err(format!(
                "line {line}: invalid value \"{text}\" for {path}: {}",
                with_expected(&error, name)
            )),
            Err(SetError::Conflict(error)) => Err(format!("line {line}: {error}")),
        }
    }

    /// etcd ignores keys that it does not know. A known key with an additional invisible or
    /// typographic character is an error, because users cannot see the difference.
    fn report_unknown(&mut self, name: &str, line: usize) -> Result<(), String> {
        if let Some(strange) = name.chars().find(|c| !c.is_ascii()) {
            let plain: String = name.chars().filter(char::is_ascii).collect();
            if is_known(plain.trim()) {
                let code = u32::from(strange);
                return Err(format!(
                    "line {line}: the key {} contains the invisible or typographic character \
                     U+{code:04X}; type the line again",
                    plain.trim()
                ));
            }
        }
        self.settings.notices.push(match nearest(name, known_names()) {
            Some(near) => Notice::warning(
                format!("unknown key in line {line} of the config file; did you mean {near}?"),
                "key",
                name,
            ),
            None => Notice::unknown_key(name),
        });
        Ok(())
    }

    /// Converts a value to flag text. The items of a list are joined by commas.
    fn text_of(&mut self, name: &str, node: &Node) -> Result<String, String> {
        let scalar = match &node.value {
            Value::Null => return Ok(String::new()),
            Value::Map(_) => return Err("not a plain value".to_owned()),
            Value::List(items) => {
                let items = items.iter().filter(|item| item.value != Value::Null);
                let items = items.map(|item| self.text_of(name, item));
                return Ok(items.collect::<Result<Vec<_>, _>>()?.join(","));
            }
            Value::Scalar(scalar) => scalar,
        };
        if scalar.written.starts_with(TYPOGRAPHIC_QUOTES) {
            return Err(format!("{} has typographic quotes; use \" or '", scalar.written));
        }
        if !matches!(kind_of(name), Some(ValueKind::Text | ValueKind::List)) {
            let text = scalar.as_value();
            let is_short = text.parse::<u64>().is_ok_and(|n| (1..DURATION_MIN).contains(&n));
            if kind_of(name) == Some(ValueKind::Duration) && is_short {
                let message =
                    format!("a number without a unit means nanoseconds; write {text}s for seconds");
                self.settings.notices.push(Notice::warning(message, "key", name));
            }
            return Ok(text);
        }
        let text = scalar.as_text();
        if text != scalar.written {
            let written = &scalar.written;
            let message = format!(
                "{written} without quotes means \"{text}\" in YAML; write \"{written}\" if that is \
                 the value"
            );
            self.settings.notices.push(Notice::warning(message, "key", name));
        }
        Ok(text)
    }
}

/// Returns the name of the flag that a key of a block sets.
fn flag_name(block: &str, key: &str) -> String {
    let prefix = BLOCKS.iter().find(|(known, _)| *known == block).map_or("", |(_, prefix)| *prefix);
    match (block, key) {
        ("client-transport-security", "allowed-cn" | "allowed-hostname") => {
            format!("client-cert-{key}")
        }
        ("peer-transport-security", "allowed-cn" | "allowed-hostname") => {
            format!("peer-cert-{key}")
        }
        ("discovery-config.client.auth", "username") => "discovery-user".to_owned(),
        _ if key.starts_with(prefix) => key.to_owned(),
        _ => format!("{prefix}{key}"),
    }
}
