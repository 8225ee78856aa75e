//! The settings while they are being parsed. This module sets one flag at a time, by its current
//! name or an old name, and detects a flag that is given twice. It also defines the errors for
//! refused settings, and their exit codes.

use std::collections::BTreeMap;

use super::Config;
use super::flags::{self, FLAGS, OldName};
use super::invalid::InvalidValue;
use super::value::{FlagValue, ValueKind, parse_duration};

/// A log message that is emitted after logging is set up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// Whether it is a warning rather than information.
    pub is_warning: bool,
    /// The message.
    pub message: String,
    /// Name of its only field; empty for none.
    pub field: &'static str,
    /// Value of that field.
    pub value: String,
}

impl Notice {
    pub(super) fn warning(
        message: impl Into<String>,
        field: &'static str,
        value: impl Into<String>,
    ) -> Self {
        Self { is_warning: true, message: message.into(), field, value: value.into() }
    }

    pub(super) fn unknown_key(name: &str) -> Self {
        Self::warning("unknown key in the config file", "key", name)
    }

    pub(super) fn info(
        message: impl Into<String>,
        field: &'static str,
        value: impl Into<String>,
    ) -> Self {
        Self { is_warning: false, message: message.into(), field, value: value.into() }
    }
}

/// Why the settings could not be loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigError {
    /// Unknown flag or a value that does not parse: exit code 2, with a hint to use `--help`.
    Usage(String),
    /// Everything else: exit code 1.
    Invalid(Notice),
}

impl ConfigError {
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid(Notice::warning(message, "", ""))
    }

    /// The exit code etcd uses.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) => 2,
            Self::Invalid(_) => 1,
        }
    }
}

/// How a flag was set.
pub(super) struct Setter {
    /// The current or old name that was used.
    given: String,
    /// [`Settings::origin`] at that time.
    pub(super) origin: String,
}

/// The settings read so far.
#[derive(Default)]
pub(super) struct Settings {
    pub(super) config: Config,
    /// Whether the settings come from a config file.
    pub(super) is_from_file: bool,
    /// Where the next setting comes from, as an operator finds it: `--name`, `ETCD_NAME`, or
    /// `name, line 3 of /etc/etcd.yml`.
    pub(super) origin: String,
    /// Current names of the flags that were set.
    pub(super) set: BTreeMap<&'static str, Setter>,
    /// Feature gates that were set by their old boolean flags: flag, gate, value. `join_gates`
    /// merges them with `--feature-gates` at the end, because either may be read first.
    pub(super) old_gates: Vec<(String, &'static str, bool)>,
    pub(super) notices: Vec<Notice>,
}

/// Why a setting was refused.
pub(super) enum SetError {
    Unknown,
    Value(InvalidValue),
    Conflict(String),
}

impl Settings {
    /// Whether a flag was set. `name` is its current name.
    pub(super) fn is_set(&self, name: &str) -> bool {
        self.set.contains_key(name)
    }

    /// Sets a flag by its current name or an old one. The last value wins, as in Go.
    pub(super) fn set(&mut self, name: &str, text: &str) -> Result<(), SetError> {
        if let Some(flag) = flags::find(name) {
            return self.set_flag(flag.name, name, text);
        }
        match flags::find_old(name).ok_or(SetError::Unknown)? {
            OldName::Flag(new) => {
                self.notices.push(Notice::warning(
                    format!("--{name} is an old name, use --{new}"),
                    "flag",
                    name,
                ));
                self.set_flag(new, name, text)
            }
            OldName::FeatureGate(gate) => self.set_old_gate(name, gate, text),
            OldName::OnlyValue(only) if text.is_empty() || text == only => Ok(()),
            OldName::OnlyValue(_) => Err(SetError::Conflict(format!(
                "--{name}={text} is not supported: this part of etcd 2 no longer exists"
            ))),
            OldName::Gone(_) => {
                self.notices.push(Notice::warning(
                    format!("--{name} is accepted without effect: it no longer exists in etcd"),
                    "flag",
                    name,
                ));
                Ok(())
            }
        }
    }

    fn set_flag(&mut self, name: &'static str, given: &str, text: &str) -> Result<(), SetError> {
        if let Some(before) = self.set.get(name)
            && before.given != given
        {
            return Err(SetError::Conflict(format!(
                "cannot specify both flags: --{} and --{given}",
                before.given
            )));
        }
        let flag = flags::find(name).ok_or(SetError::Unknown)?;
        // As in etcd, these values are not checked in a config file.
        let mut choices = flags::CHOICES.iter().filter(|_| !self.is_from_file);
        let choices = choices.find(|(flag, _)| *flag == name);
        if choices.is_some_and(|(_, choices)| !choices.contains(&text)) {
            return Err(SetError::Value(format!("invalid value \"{text}\"").into()));
        }
        (flag.parse)(&mut self.config, text).map_err(SetError::Value)?;
        let origin = self.origin.clone();
        self.set.insert(name, Setter { given: given.to_owned(), origin });
        Ok(())
    }

    fn set_old_gate(&mut self, name: &str, gate: &'static str, text: &str) -> Result<(), SetError> {
        let enabled = bool::parse(text).map_err(SetError::Value)?;
        self.notices.push(Notice::warning(
            format!("--{name} is an old name, use --feature-gates={gate}={text}"),
            "flag",
            name,
        ));
        self.old_gates.retain(|(old, ..)| old != name);
        self.old_gates.push((name.to_owned(), gate, enabled));
        Ok(())
    }

    /// Merges the old boolean flags into the feature gates.
    pub(super) fn join_gates(&mut self) -> Result<(), ConfigError> {
        for (old, gate, enabled) in std::mem::take(&mut self.old_gates) {
            if self.config.feature_gates.is_set(gate) {
                return Err(ConfigError::invalid(format!(
                    "cannot specify both flags: --{old}={enabled} and --feature-gates={gate}"
                )));
            }
            let set = self.config.feature_gates.set(gate, enabled);
            set.map_err(|error| ConfigError::invalid(error.to_string()))?;
        }
        Ok(())
    }
}

/// Returns the current name of a flag that is given by its current or old name.
pub(super) fn current_name(name: &str) -> Option<&'static str> {
    match flags::find_old(name) {
        Some(OldName::Flag(new)) => Some(new),
        _ => flags::find(name).map(|flag| flag.name),
    }
}

pub(super) fn kind_of(name: &str) -> Option<ValueKind> {
    if let Some(flag) = flags::find(name) {
        return Some(flag.kind);
    }
    Some(match flags::find_old(name)? {
        OldName::Flag(new) => flags::find(new)?.kind,
        OldName::FeatureGate(_) => ValueKind::Bool,
        OldName::Gone(kind) => kind,
        OldName::OnlyValue(_) => ValueKind::Text,
    })
}

/// The current names of all flags.
pub(super) fn known_names() -> impl Iterator<Item = &'static str> {
    FLAGS.iter().map(|flag| flag.name)
}

/// Says which values a flag takes, with an example; `None` if any text is valid.
pub(super) fn expected(name: &str) -> Option<String> {
    let flag = current_name(name).and_then(flags::find)?;
    let default = (flag.show)(&Config::default());
    let values = match flag.kind {
        ValueKind::Bool => "true or false".to_owned(),
        ValueKind::Number if default == "0" => "a whole number, such as 1000".to_owned(),
        ValueKind::Number => format!("a whole number, such as {default}"),
        ValueKind::Duration if flag.name == "backup-interval" => {
            "a time such as 1h, or a cron line such as 30 2 * * *".to_owned()
        }
        ValueKind::Duration if flag.name == "backup-keep-for" => {
            "a time in hours, days or weeks, such as 12h, 30d or 8w".to_owned()
        }
        ValueKind::Duration => "a time with its unit, such as 100ms, 5s or 1h".to_owned(),
        ValueKind::List if flag.name.ends_with("-urls") => {
            "URLs, such as http://10.0.0.1:2379".to_owned()
        }
        _ if flag.name == "feature-gates" => "gates, such as InitialCorruptCheck=true".to_owned(),
        ValueKind::Text | ValueKind::List => return None,
    };
    Some(values)
}

/// Appends the values that a flag takes to the error about a wrong one.
pub(super) fn with_expected(error: &InvalidValue, name: &str) -> String {
    match expected(name) {
        Some(values) => format!("{error} (it takes {values})"),
        None => error.to_string(),
    }
}

/// Whether a flag has this name, current or old.
pub(super) fn is_known(name: &str) -> bool {
    kind_of(name).is_some()
}

/// Converts a scalar of the config file to flag text. For a duration, a whole number means
/// nanoseconds.
pub(super) fn file_text(name: &str, text: String) -> String {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if kind_of(name) == Some(ValueKind::Duration) && is_number && parse_duration(&text).is_none() {
        return format!("{text}ns");
    }
    text
}
