//! Reads the settings from a Go-style command line and `ETCD_*` environment variables, or from a
//! config file that replaces both, and checks them. It reads no file but the config file.

use std::collections::{BTreeMap, BTreeSet};

use super::flags::{self, Effect, FLAGS, OldName};
use super::limits::PROGRESS_NOTIFY_MIN;
use super::nearest::nearest;
use super::settings::{
    ConfigError, Notice, SetError, Settings, current_name, expected, kind_of, known_names,
    with_expected,
};
use super::value::{FlagValue, ValueKind};
use super::{Config, check, file};

/// What the command line asks the binary to do.
#[derive(Debug)]
pub enum Invocation {
    /// `--help`.
    Help,
    /// `--version`.
    Version,
    /// Start a member with these settings.
    Run(Box<LoadedConfig>),
}

/// Checked settings, and messages about them for the log.
#[derive(Debug)]
pub struct LoadedConfig {
    /// The settings.
    pub config: Config,
    /// Messages to log once logging is set up.
    pub notices: Vec<Notice>,
}

/// Loads the settings as etcd does: the command line first, then the environment for what the
/// command line does not set; or a config file instead of both. `arguments` does not include the
/// binary's name.
///
/// # Errors
/// [`ConfigError::Usage`] for a command line that does not parse, [`ConfigError::Invalid`] for any
/// error in the environment, the file or the combination of settings.
pub fn load(
    arguments: &[String],
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Invocation, ConfigError> {
    match read(arguments, environment)? {
        Err(other) => Ok(other),
        Ok(settings) => finish(settings).map(|loaded| Invocation::Run(Box::new(loaded))),
    }
}

/// The settings as they were given, or what the command line asks for instead of a member.
pub(super) fn read(
    arguments: &[String],
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<Result<Settings, Invocation>, ConfigError> {
    let environment: BTreeMap<String, String> = environment
        .into_iter()
        .filter(|(name, value)| name.starts_with("ETCD_") && !value.is_empty())
        .collect();
    let mut settings = Settings::default();
    let stray = match parse_arguments(arguments, &mut settings)? {
        ParsedArguments::Help => return Ok(Err(Invocation::Help)),
        ParsedArguments::Version => return Ok(Err(Invocation::Version)),
        ParsedArguments::Flags { stray } => stray,
    };
    if let Some(stray) = stray {
        return Err(ConfigError::invalid(format!("\"{stray}\" is not a valid flag")));
    }
    let file_from_flag = settings.config.config_file.clone();
    let file_from_env = environment.get("ETCD_CONFIG_FILE").cloned().unwrap_or_default();
    let path = if file_from_flag.is_empty() { file_from_env } else { file_from_flag };
    if path.is_empty() {
        read_environment(&mut settings, &environment)?;
    } else {
        settings = Settings { is_from_file: true, ..Settings::default() };
        settings.notices.push(Notice::info(
            "loading server configuration from file; flags and environment variables are ignored",
            "path",
            path.clone(),
        ));
        file::read(&path, &mut settings)?;
        settings.config.config_file = path;
    }
    Ok(Ok(settings))
}

/// Reads the environment. A variable for a flag that the command line sets is an error.
fn read_environment(
    settings: &mut Settings,
    environment: &BTreeMap<String, String>,
) -> Result<(), ConfigError> {
    let from_command_line: BTreeSet<&'static str> = settings.set.keys().copied().collect();
    let gates_from_command_line: Vec<&'static str> =
        settings.old_gates.iter().map(|(_, gate, _)| *gate).collect();
    for (variable, text) in environment {
        if matches!(variable.as_str(), "ETCD_VERSION" | "ETCD_UNSUPPORTED_ARCH") {
            continue;
        }
        let name = variable["ETCD_".len()..].to_ascii_lowercase().replace('_', "-");
        let current_name = current_name(&name);
        let shadowed = current_name.is_some_and(|name| from_command_line.contains(name))
            || matches!(flags::find_old(&name), Some(OldName::FeatureGate(gate))
                if gates_from_command_line.contains(&gate));
        if shadowed {
            return Err(ConfigError::Invalid(Notice::warning(
                "conflicting environment variable is shadowed by corresponding command-line \
                 flag (either unset environment variable or disable flag))",
                "environment-variable",
                variable,
            )));
        }
        settings.origin.clone_from(variable);
        match settings.set(&name, text) {
            Ok(()) => settings.notices.push(Notice::info(
                "recognized and used environment variable",
                "environment-variable",
                variable,
            )),
            Err(SetError::Unknown) => settings.notices.push(Notice::warning(
                "unrecognized environment variable",
                "environment-variable",
                variable,
            )),
            Err(SetError::Value(error)) => {
                return Err(ConfigError::invalid(format!(
                    "invalid value \"{text}\" for {variable}: {}",
                    with_expected(&error, &name)
                )));
            }
            Err(SetError::Conflict(error)) => return Err(ConfigError::invalid(error)),
        }
    }
    Ok(())
}

/// Collects the notices, fills in settings that depend on others, and checks them all.
fn finish(mut settings: Settings) -> Result<LoadedConfig, ConfigError> {
    settings.join_gates()?;
    for flag in FLAGS.iter() {
        if !settings.is_set(flag.name) {
            continue;
        }
        if let Some((_, text)) = flags::DEPRECATED.iter().find(|(name, _)| *name == flag.name) {
            settings.notices.push(Notice::warning(*text, "flag", flag.name));
        }
        let changed = (flag.show)(&settings.config) != (flag.show)(&Config::default());
        let reason = match flag.effect {
            Effect::Full => None,
            Effect::None(reason) | Effect::Later(reason) => changed.then_some(reason),
        };
        if let Some(reason) = reason {
            settings.notices.push(Notice::warning(
                format!("--{} is accepted without effect: {reason}", flag.name),
                "flag",
                flag.name,
            ));
        }
    }
    for (gate, reason) in settings.config.feature_gates.without_effect() {
        settings.notices.push(Notice::warning(
            format!("feature gate {gate} is accepted without effect: {reason}"),
            "feature-gate",
            gate,
        ));
    }
    let notify = settings.config.watch_progress_notify_interval;
    if !notify.is_zero() && notify < PROGRESS_NOTIFY_MIN {
        settings.notices.push(Notice::warning(
            format!("--watch-progress-notify-interval is raised to {PROGRESS_NOTIFY_MIN:?}"),
            "flag",
            "watch-progress-notify-interval",
        ));
    }
    check::fill_defaults(&mut settings);
    check::check(&settings)?;
    Ok(LoadedConfig { config: settings.config, notices: settings.notices })
}

enum ParsedArguments {
    Help,
    Version,
    Flags { stray: Option<String> },
}

/// Parses Go's flag syntax: one or two dashes; the value follows `=` or is the next argument, for
/// booleans only `=`. Parsing stops at the first argument that is not a flag.
fn parse_arguments(
    arguments: &[String],
    settings: &mut Settings,
) -> Result<ParsedArguments, ConfigError> {
    let mut wants_version = false;
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let Some(body) = argument.strip_prefix('-').filter(|body| !body.is_empty()) else {
            return Ok(ParsedArguments::Flags { stray: Some(argument.clone()) });
        };
        let body = body.strip_prefix('-').unwrap_or(body);
        if body.is_empty() {
            let stray = rest.next().cloned();
            return Ok(if wants_version {
                ParsedArguments::Version
            } else {
                ParsedArguments::Flags { stray }
            });
        }
        if body.starts_with(['-', '=']) {
            return Err(ConfigError::Usage(format!("bad flag syntax: {argument}")));
        }
        let (name, value) = match body.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (body, None),
        };
        match name {
            "h" | "help" => return Ok(ParsedArguments::Help),
            "version" => {
                let text = value.unwrap_or("true");
                wants_version = bool::parse(text).map_err(|error| {
                    let text = format!("invalid boolean value \"{text}\" for -version: {error}");
                    ConfigError::Usage(text)
                })?;
                continue;
            }
            _ => {}
        }
        let kind = kind_of(name).ok_or_else(|| unknown_flag(name))?;
        let text = match (value, kind) {
            (Some(value), _) => value,
            (None, ValueKind::Bool) => "true",
            (None, _) => rest
                .next()
                .ok_or_else(|| ConfigError::Usage(format!("flag needs an argument: -{name}")))?,
        };
        settings.origin = format!("--{name}");
        settings.set(name, text).map_err(|error| refused(name, kind, text, error))?;
    }
    Ok(if wants_version {
        ParsedArguments::Version
    } else {
        ParsedArguments::Flags { stray: None }
    })
}

fn unknown_flag(name: &str) -> ConfigError {
    let text = format!("flag provided but not defined: -{name}");
    ConfigError::Usage(match nearest(name, known_names()) {
        Some(near) => format!("{text} (did you mean --{near}?)"),
        None => text,
    })
}

/// Returns a line of help for a refused command line: the values that the flag takes, or where all
/// flags are listed.
#[must_use]
pub fn usage_hint(refusal: &str) -> String {
    // This parses the texts of `refused`. They are stable, because scripts compare them.
    let named = refusal.split_once(" for flag -").or_else(|| refusal.split_once(" for -"));
    let name = named.and_then(|(_, rest)| rest.split_once(':')).map_or("", |(name, _)| name);
    match expected(name) {
        Some(values) => format!("--{name} takes {values}."),
        None => "Run 'etcd --help' for the list of flags.".to_owned(),
    }
}

/// Formats a refused value as Go's flag package does.
fn refused(name: &str, kind: ValueKind, text: &str, error: SetError) -> ConfigError {
    match error {
        SetError::Unknown => unknown_flag(name),
        SetError::Value(error) if kind == ValueKind::Bool => {
            ConfigError::Usage(format!("invalid boolean value \"{text}\" for -{name}: {error}"))
        }
        SetError::Value(error) => {
            ConfigError::Usage(format!("invalid value \"{text}\" for flag -{name}: {error}"))
        }
        SetError::Conflict(error) => ConfigError::invalid(error),
    }
}
