//! The command line of `kelson bench`. Commands and flags that also exist in etcd's `benchmark`
//! have the same names, meanings and defaults.

use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use kelson_commands::etcdctl::args::{duration, global_flags, number, switch, text};

const ABOUT: &str = "\
Benchmarks an etcd or Kelson cluster.

The commands and flags are those of etcd's tool `benchmark`, plus the command `kube`. The client \
uses only 1 to 3 us of CPU time per request, so the server is the bottleneck even if both share a \
machine. The benchmark does not delete the keys that it writes, so do not run it against a production cluster.";

const EXAMPLES: &str = "\
Examples:
  $ kelson bench put --clients=1000 --conns=100 --total=100000 --val-size=256 --key-space-size=100000
  $ kelson bench range foo --consistency=s --duration=10s
  $ kelson bench kube --clients=100 --conns=10 --duration=30s -w json >> results
  $ kelson bench kube --nodes=5000 --duration=2m --cycle=1m
  $ kelson bench plot results > latency.svg";

/// The common flags of the client that the help shows.
const SHOWN: [&str; 8] = [
    "endpoints",
    "write-out",
    "user",
    "password",
    "cacert",
    "cert",
    "key",
    "insecure-skip-tls-verify",
];

/// Common flags of the client that change nothing here.
const WITHOUT_EFFECT: [&str; 6] = [
    "hex",
    "command-timeout",
    "keepalive-time",
    "keepalive-timeout",
    "max-request-bytes",
    "max-recv-bytes",
];

/// Flags of `kube` in whose place a replay has its model.
const NOT_OF_REPLAY: [&str; 13] = [
    "clients",
    "conns",
    "threads",
    "target-leader",
    "settle",
    "total",
    "rate",
    "objects",
    "val-size",
    "watchers",
    "list-rate",
    "list-limit",
    "event-rate",
];

/// The whole command line.
pub(super) fn root() -> Command {
    let clients = global_flags().into_iter().map(|flag| {
        let is_shown = SHOWN.contains(&flag.get_id().as_str());
        let flag = flag.hide(!is_shown);
        if flag.get_id() == "write-out" { flag.help("simple or json") } else { flag }
    });
    let own = [
        number("clients", "number of concurrent requests").default_value("1"),
        number("conns", "connections").default_value("1"),
        number("threads", "threads of this client").default_value("1"),
        switch("target-leader", "connect only to the leader"),
        text("pids", "LIST", "process ids of local servers, to measure their CPU time"),
        duration("settle", "0s", "keep measuring CPU time for this long after the last request"),
        text("label", "TEXT", "name of the result in JSON output and plots"),
    ];
    Command::new("kelson bench")
        .about(ABOUT)
        .after_help(EXAMPLES)
        .disable_version_flag(true)
        .args_override_self(true)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .args(own.map(|flag| flag.global(true)))
        .args(clients)
        .subcommand(put())
        .subcommand(range())
        .subcommand(txn_put())
        .subcommand(txn_mixed())
        .subcommand(watch())
        .subcommand(watch_latency())
        .subcommand(watch_get())
        .subcommand(lease_keepalive())
        .subcommand(kube())
        .subcommand(plot())
}

/// Flags for the number of calls. Their names differ with `watch`.
fn amount(command: Command, total: (&'static str, &'static str), rate: &'static str) -> Command {
    command
        .arg(number(total.0, "total number of requests").default_value(total.1))
        .arg(number(rate, "maximum requests per second; 0 means no limit").default_value("0"))
        .arg(duration(
            "duration",
            "0s",
            "stop after this time, regardless of the number of requests",
        ))
}

fn sizes(command: Command, key: &'static str, value: &'static str) -> Command {
    command
        .arg(number("key-size", "key size in bytes").default_value(key))
        .arg(number("val-size", "value size in bytes").default_value(value))
}

fn key_space(command: Command) -> Command {
    command.arg(number("key-space-size", "number of keys").default_value("1"))
}

fn put() -> Command {
    let command = Command::new("put").about("Puts keys.");
    key_space(sizes(amount(command, ("total", "10000"), "rate"), "8", "8"))
        .arg(switch("sequential-keys", "use the keys in sequence instead of at random"))
        .arg(duration("compact-interval", "0s", "compact the history at this interval"))
        .arg(
            number("compact-index-delta", "number of revisions that each compaction keeps")
                .default_value("1000"),
        )
}

fn consistency() -> Arg {
    text("consistency", "l|s", "linearizable or serializable reads")
        .value_parser(["l", "s"])
        .default_value("l")
}

fn range() -> Command {
    let command = Command::new("range")
        .about("Reads a key, a range, or random keys that `put` has written.")
        .arg(Arg::new("from").value_name("KEY").required_unless_present("key-space-size"))
        .arg(Arg::new("end").value_name("END"))
        .arg(number("key-space-size", "read one of this many keys that `put` has written"))
        .arg(number("key-size", "size of those keys in bytes").default_value("8"))
        .arg(consistency())
        .arg(number("limit", "maximum keys per request; 0 means no limit").default_value("0"))
        .arg(switch("count-only", "return only the number of keys"));
    amount(command, ("total", "10000"), "rate")
}

fn txn_put() -> Command {
    let command = Command::new("txn-put").about("Puts keys in transactions.");
    key_space(sizes(amount(command, ("total", "10000"), "rate"), "8", "8"))
        .arg(number("txn-ops", "puts per transaction").default_value("1"))
}

fn txn_mixed() -> Command {
    // etcd's tool accepts keys here, and ignores them.
    let ignored = Arg::new("ignored").num_args(0..=2).hide(true);
    let command = Command::new("txn-mixed").about("Reads and puts in transactions.").arg(ignored);
    key_space(sizes(amount(command, ("total", "10000"), "rate"), "8", "8"))
        .arg(text("rw-ratio", "NUMBER", "reads per put").default_value("1"))
        .arg(consistency())
        .arg(text("end-key", "KEY", "read only the keys before this one").default_value(""))
        .arg(number("limit", "maximum keys per read").default_value("1000"))
}

fn watch() -> Command {
    let command = Command::new("watch").about("Puts watched keys, and waits for all events.");
    key_space(sizes(amount(command, ("put-total", "1000"), "put-rate"), "32", "8"))
        .arg(switch("sequential-keys", "use the keys in sequence instead of at random"))
        .arg(number("streams", "watch streams").default_value("10"))
        .arg(number("watch-per-stream", "watchers per stream").default_value("100"))
        .arg(number("watched-key-total", "number of watched keys").default_value("1"))
}

fn watch_latency() -> Command {
    let command = Command::new("watch-latency")
        .about("Measures the time from a put to the events of its watchers. One client puts.");
    let command = amount(command, ("put-total", "1000"), "put-rate");
    sizes(command, "32", "32")
        .mut_arg("put-rate", |flag| flag.default_value("100"))
        .arg(number("streams", "watch streams").default_value("10"))
        .arg(number("watchers-per-stream", "watchers per stream").default_value("10"))
        .arg(switch("prevkv", "include the previous value in each event"))
}

fn watch_get() -> Command {
    Command::new("watch-get")
        .about("Reads a key while watchers receive past events. One client reads.")
        .arg(number("watchers", "number of watchers").default_value("10000"))
        .arg(number("streams", "watch streams").default_value("1"))
        .arg(number("events", "events per watcher").default_value("8"))
}

fn lease_keepalive() -> Command {
    let command = Command::new("lease-keepalive").about("Renews a lease for each client.");
    let help = "keep one stream per client, as etcd's client does, not one per request";
    amount(command, ("total", "10000"), "rate").arg(switch("open-stream", help))
}

fn kube() -> Command {
    let command = Command::new("kube").about(
        "Simulates the load of kube-apiservers: conditional updates of objects, watchers of all \
         objects, lists, and events with a lease. With --nodes, replays the load of a whole \
         cluster of that size on a fixed schedule, for 11 minutes or --duration, and checks all \
         events and a sample of the values.",
    );
    let replay = [
        text(
            "values",
            "KIND",
            "random values do not compress, like values that are encrypted at rest",
        )
        .value_parser(["real", "random"])
        .default_value("real"),
        duration("cycle", "5m", "interval of the compactions, and of the cache consistency checks"),
        text("plot", "FILE", "file for the plot; empty means no plot").default_value("replay.svg"),
    ];
    amount(command, ("total", "10000"), "rate")
        .arg(number("objects", "number of objects").default_value("10000"))
        .arg(number("val-size", "object size in bytes").default_value("1024"))
        .arg(number("watchers", "watchers of all objects").default_value("3"))
        .arg(number("list-rate", "lists per second").default_value("1"))
        .arg(number("list-limit", "maximum objects per list").default_value("500"))
        .arg(number("event-rate", "events per second").default_value("10"))
        .arg(text("prefix", "PREFIX", "key prefix to write under").default_value("/kelson-bench/"))
        .arg(number("nodes", "replay a cluster with this many nodes"))
        .args(replay.map(|flag| flag.requires("nodes")))
}

fn plot() -> Command {
    Command::new("plot")
        .about(
            "Plots results of `-w json` as SVG: the latency distribution, or one field against \
             another.",
        )
        .arg(Arg::new("files").value_name("FILE").num_args(1..).required(true))
        .arg(text("title", "TEXT", "title of the plot").default_value(""))
        .arg(
            text("x", "FIELD", "field for the logarithmic x axis, such as per_second")
                .requires("y"),
        )
        .arg(
            text("y", "FIELD", "field for the y axis, such as server_cpu_us or kinds.put.p99_ms")
                .requires("x"),
        )
        .arg(
            Arg::new("timeline")
                .long("timeline")
                .action(clap::ArgAction::SetTrue)
                .requires("x")
                .help("use a linear x axis and a logarithmic y axis"),
        )
}

/// The flags of one command.
#[derive(Clone, Copy)]
pub(super) struct Flags<'a> {
    pub(super) matches: &'a ArgMatches,
}

impl Flags<'_> {
    pub(super) fn text(&self, flag: &str) -> String {
        self.matches.get_one::<String>(flag).cloned().unwrap_or_default()
    }

    pub(super) fn is_on(&self, flag: &str) -> bool {
        self.matches.get_one::<bool>(flag).copied().unwrap_or_default()
    }

    /// A number that must not be less than `least`.
    pub(super) fn number(&self, flag: &str, least: u64) -> Result<u64, String> {
        let given = self.matches.get_one::<i64>(flag).copied().unwrap_or_default();
        let number = u64::try_from(given).ok().filter(|number| *number >= least);
        number.ok_or_else(|| format!("--{flag} must be at least {least}, not {given}"))
    }

    pub(super) fn size(&self, flag: &str, least: u64) -> Result<usize, String> {
        self.number(flag, least).and_then(|number| {
            usize::try_from(number).map_err(|_| format!("--{flag} is too large"))
        })
    }

    pub(super) fn time(&self, flag: &str) -> Option<Duration> {
        self.matches.get_one::<Duration>(flag).copied().filter(|time| !time.is_zero())
    }

    pub(super) fn rate(&self, flag: &str) -> Result<Option<f64>, String> {
        self.number(flag, 0).map(|rate| Some(rate as f64).filter(|rate| *rate > 0.0))
    }

    /// The number of calls. With `--duration`, only a number that was given counts.
    pub(super) fn total(&self, flag: &str) -> Result<Option<u64>, String> {
        let is_given = self.is_given(flag) || self.time("duration").is_none();
        self.number(flag, 1).map(|total| is_given.then_some(total))
    }

    pub(super) fn is_given(&self, flag: &str) -> bool {
        self.matches.value_source(flag) == Some(ValueSource::CommandLine)
    }

    /// # Errors
    /// A flag was given that changes nothing.
    pub(super) fn check(&self) -> Result<(), String> {
        match WITHOUT_EFFECT.into_iter().find(|flag| self.is_given(flag)) {
            Some(flag) => Err(format!("--{flag} has no effect on `kelson bench`")),
            None => Ok(()),
        }
    }

    /// As [`Self::check`], for `kube --nodes`.
    pub(super) fn check_replay(&self) -> Result<(), String> {
        let given = NOT_OF_REPLAY.into_iter().find(|flag| self.is_given(flag));
        given.map_or(Ok(()), |flag| Err(format!("--{flag} has no effect with --nodes")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<ArgMatches, String> {
        let words = std::iter::once("kelson bench").chain(line.split_whitespace());
        root().try_get_matches_from(words).map_err(|error| error.to_string())
    }

    #[test]
    fn the_definitions_are_consistent() {
        root().debug_assert();
    }

    #[test]
    fn a_command_line_of_etcds_benchmark_is_understood() {
        let line = "--endpoints=a:1,b:1 --conns=100 --clients=1000 put --key-size=8 \
                    --sequential-keys --total=100000 --val-size=256";
        let matches = parse(line).expect("valid");
        let (name, matches) = matches.subcommand().expect("a command");
        let flags = Flags { matches };
        assert_eq!((name, flags.number("conns", 1)), ("put", Ok(100)));
        assert_eq!(flags.total("total"), Ok(Some(100_000)));
        assert!(flags.is_on("sequential-keys") && flags.check().is_ok());
    }

    #[test]
    fn a_duration_replaces_the_default_number() {
        for (line, total) in [("put", Some(10_000)), ("put --duration=5s", None)] {
            let matches = parse(line).expect("valid");
            let flags = Flags { matches: matches.subcommand().expect("a command").1 };
            assert_eq!(flags.total("total"), Ok(total), "{line}");
        }
    }

    #[test]
    fn wrong_flags_are_refused() {
        for line in ["range", "range a --consistency=x", "put --total=x", "plot a --x=b", "mvcc"] {
            assert!(parse(line).is_err(), "{line}");
        }
        let matches = parse("put --conns=0 --hex").expect("valid");
        let flags = Flags { matches: matches.subcommand().expect("a command").1 };
        assert_eq!(flags.number("conns", 1), Err("--conns must be at least 1, not 0".to_owned()));
        assert!(flags.check().is_err_and(|why| why.contains("--hex")));
    }
}
