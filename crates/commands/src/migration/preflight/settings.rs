//! Reads etcd's settings with the parser of the Kelson server.

use std::io;
use std::path::Path;

use clap::ArgMatches;
use kelson_config::{Config, ConfigError, Invocation, Notice};
use kelson_net::token::TokenProvider;

use super::answers::{Answers, Stop};

const SUBJECT: &str = "flags";

/// A command line and the variables of its environment.
type Start = (Vec<String>, Vec<(String, String)>);

pub(super) fn read(matches: &ArgMatches, answers: &mut Answers) -> Result<Config, Stop> {
    let (mut words, environment) = match matches.get_one::<i32>("pid") {
        Some(pid) => of_process(*pid).map_err(|error| {
            let fix = "Name the process of etcd, and run this command as its user or as root.";
            answers.no(SUBJECT, format!("cannot read process {pid}: {error}"), fix)
        })?,
        None => {
            let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
            let words = matches.get_many::<String>("flags").into_iter().flatten().cloned();
            (
                words.collect(),
                std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect(),
            )
        }
    };
    let is_binary = |word: &String| {
        let is_etcd = Path::new(word)
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"etcd"));
        is_etcd && !word.starts_with('-')
    };
    if words.first().is_some_and(is_binary) {
        words.remove(0);
    }
    let fix = "Correct or remove this setting before the migration. `kelson help flags` lists all \
         settings that Kelson accepts.";
    let loaded = match kelson_config::load(&words, environment) {
        Ok(Invocation::Run(loaded)) => *loaded,
        Ok(Invocation::Help | Invocation::Version) => {
            return Err(answers.no(SUBJECT, "with --help or --version, no member starts", fix));
        }
        Err(ConfigError::Usage(text)) => {
            let hint = kelson_config::usage_hint(&text);
            return Err(answers.no(SUBJECT, format!("{text}. {hint}"), fix));
        }
        Err(ConfigError::Invalid(notice)) => return Err(answers.no(SUBJECT, shown(&notice), fix)),
    };
    let config = loaded.config;
    if let Err(error) = TokenProvider::from_flag(&config.auth_token) {
        answers.no(SUBJECT, error, fix);
    } else if config.force_new_cluster {
        let text =
            "with --force-new-cluster, every restart removes all other members from the cluster";
        answers.no(SUBJECT, text, "Remove this flag.");
    } else {
        answers.yes(SUBJECT, "Kelson accepts all settings");
    }
    for notice in loaded.notices.iter().filter(|notice| notice.is_warning) {
        answers.note(SUBJECT, shown(notice));
    }
    Ok(config)
}

fn shown(Notice { message, value, .. }: &Notice) -> String {
    if message.contains(value.as_str()) { message.clone() } else { format!("{message}: {value}") }
}

/// Also changes to the directory of the process, where its relative paths begin.
fn of_process(pid: i32) -> io::Result<Start> {
    let list = |name: &str| -> io::Result<Vec<String>> {
        let bytes = std::fs::read(format!("/proc/{pid}/{name}"))?;
        Ok(String::from_utf8_lossy(&bytes).split_terminator('\0').map(str::to_owned).collect())
    };
    let pair =
        |text: &String| text.split_once('=').map(|(name, value)| (name.into(), value.into()));
    let environment = list("environ")?.iter().filter_map(pair).collect();
    std::env::set_current_dir(format!("/proc/{pid}/cwd"))?;
    Ok((list("cmdline")?.into_iter().skip(1).collect(), environment))
}
