//! The command lines of the diagnostic commands.

use clap::{Arg, Command, value_parser};

use crate::backup;
use crate::etcdctl::args::{connection_flags, switch, text};
use crate::undo::sources;

/// The commands with their flags.
pub fn tree() -> Command {
    let command = |name, about, example| {
        Command::new(name).about(about).after_help(format!("Example:\n  $ kelson {name} {example}"))
    };
    let rows = text("rows", "NUMBER", "maximum rows per table")
        .value_parser(value_parser!(usize))
        .default_value("10");
    let data_dir = text(
        "data-dir",
        "DIR",
        "check the files of a stopped member; with --endpoints, also check the cluster",
    );
    let top = command(
        "top",
        "Shows the members, the space usage and the load of a cluster.",
        "fill --rows 50 --once",
    )
    .arg(
        Arg::new("view")
            .value_parser(["overview", "fill", "load", "events", "writes"])
            .help("show only this view"),
    )
    .arg(switch("once", "print once and exit, even on a terminal"))
    .arg(&rows);
    let doctor = command(
        "doctor",
        "Reports each problem with its evidence and its fix. Exits with 1 if a problem harms the \
         cluster.",
        "--endpoints 10.0.0.1:2379",
    )
    .arg(&data_dir);
    let diagnose = command(
        "diagnose",
        "Archives the report, the events, and the flags, metrics and last log lines of all members.",
        "support.tar.gz",
    )
    .arg(Arg::new("file").value_name("FILE").default_value("kelson-diagnosis.tar.gz"))
    .arg(data_dir);
    let events = command(
        "events",
        "Lists recent events: elections, starts, membership changes, alarms and backups.",
        "--rows 20",
    )
    .arg(
        text("rows", "NUMBER", "show only this many of the newest events")
            .value_parser(value_parser!(usize)),
    )
    .arg(text(
        "data-dir",
        "DIR",
        "read the events from this data directory instead of the cluster",
    ));
    let inspect = command(
        "inspect",
        "Shows the space usage of a snapshot, a backup or a data directory, from etcd or Kelson.",
        "backup.db",
    )
    .arg(rows);
    let inspect = backup::origin_flags(inspect).mut_arg("from", |from| {
        from.long(None)
            .index(1)
            .value_name("PATH")
            .required(true)
            .help("a file, a data directory or a repository")
    });
    let history = command(
        "history",
        "Shows the versions of a key or of a Kubernetes object, and their differences.",
        "-n shop deployment/web",
    )
    .arg(
        Arg::new("name")
            .value_name("KEY")
            .num_args(1..=2)
            .required(true)
            .help("a key, or TYPE/NAME as for kubectl"),
    )
    .arg(
        text("print-revision", "N", "print only the value of this revision, as it is stored")
            .value_parser(value_parser!(i64))
            .conflicts_with("write-out"),
    );
    let history = sources::flags(
        history,
        "a snapshot file or a repository [default: the store's own history]",
    );
    let clients = [top, doctor, events, diagnose, history].map(|command| {
        command.args(connection_flags()).mut_arg("write-out", |flag| format(flag).hide(false))
    });
    let inspect =
        inspect.arg(format(text("write-out", "FORMAT", "").short('w').default_value("simple")));
    Command::new("kelson").args_override_self(true).subcommands(clients).subcommand(inspect)
}

fn format(flag: Arg) -> Arg {
    flag.value_parser(["simple", "json"]).help("output format")
}
