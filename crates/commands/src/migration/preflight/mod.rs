//! `kelson preflight`: runs beside a running etcd member, and checks whether Kelson can replace it.
//! The command only reads files, and HTTP endpoints of the members that need no login.
//!
//! `settings` finds etcd's settings, and `local` checks the files and addresses that they name.
//! `cluster` queries the members through `pages`, `inbound` checks that they can reach this member,
//! and `keys` compares their hashes. `network` and `memory` check Kelson's additional requirements.
//! `outlook` estimates the cost of the migration. Each module adds its results to `answers`.

mod answers;
mod cluster;
mod inbound;
mod keys;
mod local;
mod memory;
mod network;
mod outlook;
mod pages;
mod settings;

use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command, value_parser};

use crate::common::interrupt::end_on_signals;
use crate::common::print::out;
use answers::{Answers, Stop};

const ABOUT: &str = "\
Checks whether Kelson can replace the etcd that runs on this machine. The command changes nothing.

Pass the same settings as to etcd: flags, ETCD_* variables or --config-file. The command uses the \
certificates in those settings, and needs no password. The exit code is 0 only if the migration will work.";

const EXAMPLES: &str = "\
Examples:
  $ kelson preflight --pid $(pidof -s etcd)
  $ kelson preflight --config-file /etc/etcd/etcd.yml
  $ kelson preflight --name m1 --data-dir /var/lib/etcd --listen-peer-urls ...";

/// Runs `kelson preflight`. The first argument is that word.
pub fn run(arguments: &[String]) -> ExitCode {
    let option =
        |name: &'static str, value: &'static str| Arg::new(name).long(name).value_name(value);
    let command = Command::new("kelson preflight")
        .bin_name("kelson preflight")
        .about(ABOUT)
        .after_help(EXAMPLES)
        .arg(
            option("pid", "PID")
                .value_parser(value_parser!(i32).range(1..))
                .conflicts_with("flags")
                .help("read the command line and the environment of this etcd process"),
        )
        .arg(option("cert", "FILE").requires("key").help(
            "client certificate, if etcd accepts none of its own certificates; must precede \
             etcd's flags",
        ))
        .arg(option("key", "FILE").requires("cert").help("the key of --cert"))
        .arg(
            Arg::new("flags")
                .value_name("FLAGS OF ETCD")
                .num_args(1..)
                .allow_hyphen_values(true)
                .trailing_var_arg(true)
                .help("etcd's command line, with or without the name of the binary"),
        );
    let matches = command.get_matches_from(arguments);
    let runtime = match end_on_signals().and_then(|()| tokio::runtime::Runtime::new()) {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("Error: {error}");
            return ExitCode::FAILURE;
        }
    };
    let mut answers = Answers::default();
    let is_complete = runtime.block_on(check(&matches, &mut answers)).is_ok();
    if answers.is_all_yes() {
        out(
            "\nThe migration will work. Save a snapshot, stop etcd, and start Kelson with the same settings.\n",
        );
        return ExitCode::SUCCESS;
    }
    if answers.is_migrated {
        out("\nAlready migrated.\n");
        return ExitCode::FAILURE;
    }
    let rest = if is_complete { "" } else { " The remaining checks can run only after that." };
    out(&format!("\nDo not migrate yet: fix each NO, and run this command again.{rest}\n"));
    ExitCode::FAILURE
}

async fn check(matches: &ArgMatches, answers: &mut Answers) -> Result<(), Stop> {
    // Before `settings` changes to the working directory of etcd.
    let file = |name| std::path::absolute(matches.get_one::<String>(name)?).ok();
    let given = file("cert").zip(file("key"));
    let given = given.map(|(cert, key)| (cert.display().to_string(), key.display().to_string()));
    let config = settings::read(matches, answers)?;
    let location = local::files(&config, answers)?;
    let dialer = local::certificates(&config, answers)?;
    local::listen_addresses(&config, answers);
    let callers = inbound::callers(&config);
    let cluster = cluster::check(&config, &dialer, answers).await?;
    if let Some(callers) = &callers {
        inbound::check(&config, &cluster, callers, answers).await;
    }
    network::check(&config, &dialer, &cluster, answers).await;
    let metrics = cluster::health(&config, given, answers).await?;
    keys::check(&cluster, &dialer, &metrics, answers).await;
    memory::check(&config, matches.get_one("pid").copied(), &metrics, answers);
    outlook::check(&config, &location, &cluster, &metrics, answers);
    Ok(())
}
