//! The table of all flags: name, field, effect and help line. The command line, the environment and
//! the config file are parsed with it, and `--help` is printed from it. A flag without effect
//! states the reason.

use std::sync::LazyLock;

use super::Config;
use super::invalid::InvalidValue;
use super::value::{FlagValue, ValueKind};

/// What setting a flag does in this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The flag works as its help line says.
    Full,
    /// The flag has no effect and never will, for this reason. Logged once if the value is not the
    /// default.
    None(&'static str),
    /// The flag has no effect yet, for this reason. Logged once if the value is not the default.
    Later(&'static str),
}

/// One flag.
pub struct Flag {
    /// Name without dashes.
    pub name: &'static str,
    /// Type of its value.
    pub kind: ValueKind,
    /// Effect of setting it.
    pub effect: Effect,
    /// One line for `--help`.
    pub help: &'static str,
    /// Parses text and stores the value in the flag's field.
    pub parse: fn(&mut Config, &str) -> Result<(), InvalidValue>,
    /// Formats the field as text.
    pub show: fn(&Config) -> String,
}

fn kind_of<T: FlagValue>(_field: fn(&Config) -> &T) -> ValueKind {
    T::KIND
}

macro_rules! flag {
    ($name:literal, $($field:ident).+, $effect:expr, $help:literal) => {
        Flag {
            name: $name,
            kind: kind_of(|config| &config.$($field).+),
            effect: $effect,
            help: $help,
            parse: |config, text| {
                config.$($field).+ = FlagValue::parse(text)?;
                Ok(())
            },
            show: |config| FlagValue::show(&config.$($field).+),
        }
    };
}

// These modules use the macro, so they must come after it.
mod cluster;
mod member;
mod observability;
mod old_names;
mod security;

pub use old_names::{OLD_NAMES, OldName};

/// Flags that a later release of etcd will remove, with the warning that is logged for each.
pub(super) const DEPRECATED: [(&str, &str); 2] = [
    ("max-snapshots", "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8."),
    (
        "v2-deprecation",
        "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is \
         enforced, ignoring user input.",
    ),
];

/// Flags that accept only certain words, although they have no effect.
pub(super) const CHOICES: [(&str, &[&str]); 1] = [(
    "v2-deprecation",
    &["not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"],
)];

/// All flags, in the order of `--help`.
pub static FLAGS: LazyLock<Vec<Flag>> = LazyLock::new(|| {
    let groups = [
        member::member_flags(),
        cluster::cluster_flags(),
        security::security_flags(),
        observability::observability_flags(),
    ];
    groups.into_iter().flatten().collect()
});

/// Finds a flag by its current name.
#[must_use]
pub(super) fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| flag.name == name)
}

/// Finds the meaning of an old name.
#[must_use]
pub(super) fn find_old(name: &str) -> Option<OldName> {
    OLD_NAMES.iter().find(|(old, _)| *old == name).map(|(_, meaning)| *meaning)
}

/// The text of `--help`.
#[must_use]
pub fn help_text() -> String {
    use std::fmt::Write;
    let defaults = Config::default();
    let mut text = String::from(
        "Usage:\n\n  etcd [flags]\n    Start an etcd server.\n\n  etcd --version\n    Show the \
         version.\n\n  etcd -h | --help\n    Show the help information about etcd.\n\n  \
         etcd --config-file\n    Path to the server configuration file. Note that if a \
         configuration file is provided,\n    other command line flags and environment variables \
         will be ignored.\n\nFlags:\n\n",
    );
    for flag in FLAGS.iter() {
        let default = (flag.show)(&defaults);
        let quoted = if default.is_empty() { "''" } else { &default };
        writeln!(text, "  --{} {quoted}\n    {}", flag.name, flag.help)
            .expect("writing to memory cannot fail");
        let reason = match flag.effect {
            Effect::Full => None,
            Effect::None(reason) | Effect::Later(reason) => Some(reason),
        };
        if let Some(reason) = reason {
            writeln!(text, "    Accepted without effect: {reason}.")
                .expect("writing to memory cannot fail");
        }
    }
    text
}
