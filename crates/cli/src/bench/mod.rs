//! `kelson bench`: measures a cluster of etcd or Kelson, with the commands and flags of etcd's
//! `benchmark`. The client is so cheap that the server is the bottleneck even when both run on one
//! machine: the client uses no HTTP library, and sends all pending requests in a single write.
//!
//! `args` defines the flags, and `plans` turns a command into the RPCs and watchers of a `run`.
//! `engine` runs them on `connection`s, which send `message`s over `http2`. `refusal` describes a
//! failed RPC. `work` builds the requests and validates their responses. `report`, `plot` and
//! `chart` show the result. `replay` implements `kube --nodes`, which has its own schedule.

mod args;
mod chart;
mod connection;
mod engine;
mod histogram;
mod http2;
mod message;
mod output;
mod plans;
mod plot;
mod refusal;
mod replay;
mod report;
mod run;
mod work;

use std::io::Write;
use std::process::ExitCode;

use kelson_commands::common::failure::Failure;
use kelson_commands::common::signals::StopSignals;
use kelson_commands::eprint;
use kelson_commands::etcdctl::settings::Settings;
use serde_json::{Map, Value};

use args::Flags;
use connection::Endpoints;
use engine::{Engine, Outcome};
use plans::Bench;

/// Exit code for an invalid command line, as for the server's own flags.
const USAGE: u8 = 2;

/// Longest token that leaves room for the other headers in the server's table.
const TOKEN_MAX: usize = 2048;

/// Runs `kelson bench` with the arguments after `bench`. The exit code is 0 if any call succeeded.
pub(crate) fn run(arguments: &[String]) -> ExitCode {
    let words = std::iter::once("kelson bench").chain(arguments.iter().map(String::as_str));
    let matches = match args::root().try_get_matches_from(words) {
        Ok(matches) => matches,
        Err(error) if error.use_stderr() => {
            eprint!("{error}");
            return ExitCode::from(USAGE);
        }
        Err(help) => return print(&help.to_string()),
    };
    // The parser accepts no line without a command.
    let Some((command, matches)) = matches.subcommand() else { return ExitCode::from(USAGE) };
    let flags = Flags { matches };
    let result = match command {
        "plot" => plot(flags).map_err(Failure::error),
        _ => measure(command, flags),
    };
    match result {
        Ok(text) => print(&text),
        Err(failure) => {
            failure.report();
            ExitCode::FAILURE
        }
    }
}

/// Writes to standard output. If its reader has exited, that is not an error.
fn print(text: &str) -> ExitCode {
    let _reader_is_gone = std::io::stdout().write_all(text.as_bytes());
    ExitCode::SUCCESS
}

fn plot(flags: Flags<'_>) -> Result<String, String> {
    let mut results = String::new();
    for file in flags.matches.get_many::<String>("files").into_iter().flatten() {
        results += &std::fs::read_to_string(file).map_err(|error| format!("{file}: {error}"))?;
    }
    let title = flags.text("title");
    let x = flags.text("x");
    let y = flags.text("y");
    match x.is_empty() {
        true => plot::latencies(&title, &results),
        false => plot::fields(&title, &results, &x, &y, flags.matches.get_flag("timeline")),
    }
}

fn measure(command: &str, flags: Flags<'_>) -> Result<String, Failure> {
    flags.check().map_err(Failure::error)?;
    let is_json = match flags.text("write-out").as_str() {
        "json" => true,
        "simple" => false,
        other => {
            return Err(Failure::error(format!("--write-out={other}: expected simple or json")));
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(Failure::error)?;
    if command == "kube" && flags.is_given("nodes") {
        let played = runtime.block_on(replay::run(flags, &pids(flags)?))?;
        let text = if is_json { format!("{}\n", played.json) } else { played.text };
        if !played.has_failed {
            return Ok(text);
        }
        let _fails_anyway = print(&text);
        return Err(Failure::error("calls have failed, or answers were wrong"));
    }
    let outcome = runtime.block_on(async {
        let mut bench = open(flags).await?;
        bench.run(command).await.map_err(Failure::error)
    })?;
    let text = match is_json {
        true => format!("{}\n", report::json(head(command, flags), &outcome)),
        false => report::text(&outcome),
    };
    if has_success(&outcome) {
        return Ok(text);
    }
    let _fails_anyway = print(&text);
    Err(Failure::error("no request succeeded"))
}

fn has_success(outcome: &Outcome) -> bool {
    outcome.tally.groups.iter().flatten().any(|calls| calls.count() > 0)
}

/// What the JSON says about the command line.
fn head(command: &str, flags: Flags<'_>) -> Map<String, Value> {
    let number = |flag| flags.number(flag, 0).unwrap_or_default().into();
    let fields = [
        ("command", command.into()),
        ("label", flags.text("label").into()),
        ("clients", number("clients")),
        ("conns", number("conns")),
    ];
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

fn pids(flags: Flags<'_>) -> Result<Vec<i32>, Failure> {
    let pids = flags.text("pids");
    let pids = pids.split(',').filter(|pid| !pid.is_empty()).map(|pid| {
        pid.trim().parse().map_err(|_| Failure::error(format!("--pids: {pid:?} is not a number")))
    });
    pids.collect()
}

async fn open(flags: Flags<'_>) -> Result<Bench<'_>, Failure> {
    let settings = Settings::read(flags.matches).await?;
    let connections = flags.size("conns", 1).map_err(Failure::error)?;
    let threads = flags.size("threads", 1).map_err(Failure::error)?;
    let client = settings.client(None).await?;
    let mut endpoints = settings.options.endpoints.clone();
    if flags.is_on("target-leader") {
        endpoints = plans::leader(&client).await.map_err(Failure::error)?;
    }
    // If the cluster has no users, a login brings no token.
    let token = client.token();
    if token.as_ref().is_some_and(|token| token.len() > TOKEN_MAX) {
        return Err(Failure::error(format!("an auth token of more than {TOKEN_MAX} bytes")));
    }
    let engine = Engine {
        endpoints: Endpoints::new(&settings.connector, &endpoints, token.as_deref()),
        connections,
        threads: threads.min(connections),
        pids: pids(flags)?,
        settle: flags.time("settle").unwrap_or_default(),
        signals: StopSignals::listen()?,
    };
    Ok(Bench { flags, engine, client })
}
