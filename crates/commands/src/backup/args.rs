//! The command line of `kelson backup`.

use clap::{Arg, ArgAction, ArgGroup, Command, value_parser};
use kelson_backup::{BackupName, UtcTime};
use kelson_config::parse_long_duration;

use crate::common::member_config;
use crate::etcdctl::args::connection_flags;
use crate::etcdutl::args::restore_flags;

const ABOUT: &str = "\
Backups that a cluster has made by itself (--backup-to). They are in a directory or a bucket, each with a
snapshot in the format of etcd: `zstd -d` decompresses it, for etcdutl too.";

const SHORT: &str = "Makes the data directory of one member of a new cluster.";

const RESTORE: &str = "\
Makes the data directory of one member of a new cluster from the last saved change, or from an earlier
recovery point.

Restore each member to the same recovery point. Before the new cluster serves, it raises its revision so
much that no client sees one twice.

Example, on each machine:
  $ kelson backup restore --member-config /etc/default/etcd --replace --before-delete shop/ --prefix";

const KEYS_EXAMPLES: &str = "\
An object of Kubernetes comes back as with `kelson undo`, which also takes its name.

Examples:
  $ kelson backup restore-keys --from /backups --before-delete shop/ --prefix
  $ kelson backup restore-keys --from /backups --before-delete /registry/namespaces/shop";

pub(super) fn command() -> Command {
    let verify = Command::new("verify")
        .about(
            "Reads a backup and the changes of its timeline, and compares it with what the cluster had.",
        )
        .args([work_dir().help("has no effect, because this command writes no file"), write_out()]);
    let restore = Command::new("restore").about(SHORT).long_about(RESTORE).arg(
        Arg::new("keep-revisions")
            .long("keep-revisions")
            .action(ArgAction::SetTrue)
            .conflicts_with("bump-revision")
            .help("do not raise the revisions: only if no client remembers any"),
    );
    let restore = restore_flags(recovery_point(choice(restore)))
        .arg(switch(
            "successor",
            "the new cluster replaces the old one, although all its members are others",
        ))
        .arg(
            Arg::new("prefix")
                .long("prefix")
                .action(ArgAction::SetTrue)
                .requires("before-delete")
                .help("--before-delete is about all keys that begin with KEY"),
        )
        .arg(switch("dry-run", "check that the recovery point can be restored, in $TMPDIR, and change nothing"))
        .arg(
            Arg::new("replace")
                .long("replace")
                .value_name("NAME")
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("")
                .overrides_with("replace")
                .value_parser(|name: &str| if name.contains('/') { Err("expected a name without a slash") } else { Ok(name.to_owned()) })
                .help("move the member that is in the data directory to before-restore-NAME there [default: the time]"),
        )
        .mut_arg("bump-revision", |arg| {
            arg.hide_default_value(true).help("raise the revision by exactly this much, instead of by the clock")
        })
        .mut_arg("mark-compacted", |arg| arg.hide(true));
    Command::new("kelson backup")
        .about(ABOUT)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .arg(member_config::flag().global(true))
        .subcommand(
            from(Command::new("list").about("Lists the backups, the oldest first."))
                .arg(write_out()),
        )
        .subcommand(choice(verify))
        .subcommand(restore)
        .subcommand(restore_keys())
        .subcommand(
            Command::new("now")
                .about("Lets the cluster make and verify a backup, and waits for it.")
                .arg(switch(
                    "lower-protection",
                    "let the members' flags weaken the encryption, retention or change log that the repository has noted",
                ))
                .args(connection_flags()),
        )
        .subcommand(
            Command::new("off")
                .about("Confirms that a cluster whose members have no --backup-to any more wants no backups.")
                .args(connection_flags()),
        )
        .subcommand(prune())
}

/// The flags of `prune` that count backups. The server has them with `backup-` in front.
const KEEP_FLAGS: [(&str, &str); 4] = [
    ("keep", "keep so many of the newest verified backups [default: 1]"),
    ("keep-hourly", "also keep the last backup of so many hours"),
    ("keep-daily", "also keep the last backup of so many days in UTC"),
    ("keep-weekly", "also keep the last backup of so many weeks"),
];

fn prune() -> Command {
    let count = |(name, help)| {
        Arg::new(name).long(name).value_name("N").value_parser(value_parser!(usize)).help(help)
    };
    let duration = |text: &str| {
        parse_long_duration(text).map_err(|_| "expected a time such as 12h, 30d or 8w")
    };
    let rules = KEEP_FLAGS.map(|(name, _)| name);
    let command = Command::new("prune")
        .about(
            "Removes old backups and their changes. The newest good backup of each timeline stays.",
        )
        .after_help(
            "Example:\n  $ kelson backup prune --from /backups --keep 3 --keep-daily 7 --dry-run",
        )
        .args(KEEP_FLAGS.map(count))
        .arg(
            Arg::new("keep-for")
                .long("keep-for")
                .value_name("TIME")
                .value_parser(duration)
                .help("also keep each recovery point that is younger than this"),
        )
        .arg(
            switch(
                "all",
                "remove all backups and changes of the timeline, such as that of a rehearsal",
            )
            .requires("timeline")
            .conflicts_with_all(rules)
            .conflicts_with("keep-for"),
        )
        .group(
            ArgGroup::new("rule")
                .args(rules)
                .args(["keep-for", "all"])
                .multiple(true)
                .required(true),
        )
        .arg(switch("dry-run", "print what would go, and change nothing"));
    origin(command)
}

fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

fn restore_keys() -> Command {
    let command = Command::new("restore-keys")
        .about("Writes keys of a backup into a running cluster. Keys that exist there stay.")
        .after_help(KEYS_EXAMPLES)
        .arg(
            Arg::new("name")
                .value_name("KEY")
                .required_unless_present("before-delete")
                .help("the key to bring back [default: that of --before-delete]"),
        )
        .arg(switch("prefix", "all keys that begin with KEY, also for --before-delete"))
        .arg(switch("history", "first write the earlier values that the backup has"))
        .arg(switch("overwrite", "also write keys that exist with another value"))
        .arg(switch("dry-run", "print the plan, and change nothing"))
        .arg(yes())
        .arg(controllers_stopped())
        .arg(work_dir());
    let point = ["to-time", "to-revision", "before-delete", "latest", "backup"];
    let point = ArgGroup::new("point").args(point).multiple(true).required(true);
    recovery_point(choice(command)).group(point).args(connection_flags())
}

/// For the commands that show a plan.
pub(crate) fn yes() -> Arg {
    switch("yes", "do not ask before the plan is carried out; without a terminal, nothing is asked")
}

/// For objects of Kubernetes.
pub(crate) fn controllers_stopped() -> Arg {
    switch(
        "controllers-stopped",
        "confirm that kube-controller-manager is stopped, where no Lease can pause it",
    )
}

fn write_out() -> Arg {
    Arg::new("write-out")
        .long("write-out")
        .short('w')
        .value_name("FORMAT")
        .value_parser(["simple", "json"])
        .default_value("simple")
        .help("output format")
}

fn work_dir() -> Arg {
    Arg::new("work-dir").long("work-dir").value_name("DIR").help(
        "where to decompress it for that time [default: with unencrypted backups, or $TMPDIR]",
    )
}

/// Flags for a bucket and for encrypted backups, as the server has them.
const REPOSITORY_FLAGS: [(&str, &str, &str); 4] = [
    ("backup-s3-endpoint", "URL", "the store with the bucket, if it is not AWS"),
    ("backup-s3-region", "REGION", "the region of the bucket"),
    ("backup-s3-ca-file", "FILE", "CAs that may sign the store's certificate"),
    ("backup-key-file", "FILE", "the keys of encrypted backups"),
];

/// Asks the cloud that runs this machine for credentials.
pub(super) const CLOUD_CREDENTIALS: &str = "backup-s3-cloud-credentials";

/// Adds the flags that say where the backups are.
pub(crate) fn from(command: Command) -> Command {
    let from = Arg::new("from").long("from").value_name("REPOSITORY");
    let command = command.arg(from.help(
        "the repository: a directory, or s3://BUCKET/PREFIX [default: $ETCD_BACKUP_TO, with the members' other variables]",
    ));
    let command = REPOSITORY_FLAGS.into_iter().fold(command, |command, (name, value, help)| {
        command.arg(Arg::new(name).long(name).value_name(value).help(help))
    });
    let help = "ask the cloud that runs this machine for credentials";
    let cloud =
        Arg::new(CLOUD_CREDENTIALS).long(CLOUD_CREDENTIALS).value_name("true|false").help(help);
    // The server takes the flag with and without a value, too.
    let cloud = cloud
        .num_args(0..=1)
        .require_equals(true)
        .hide_possible_values(true)
        .hide_default_value(true);
    command.arg(
        cloud
            .value_parser(value_parser!(bool))
            .default_value("false")
            .default_missing_value("true"),
    )
}

/// Reads a time, or an age such as `10m`.
pub(crate) fn time(text: &str) -> Result<UtcTime, String> {
    let by_age = || {
        let age = parse_long_duration(text).ok()?;
        UtcTime::from_seconds(UtcTime::now().seconds().checked_sub(age.as_secs())?)
    };
    let expected = "expected a time such as 2026-12-24T18:30:05Z or 2026-12-24T19:30:05+01:00, or an age such as 10m";
    UtcTime::parse_given(text).unwrap_or_else(|| by_age().ok_or(expected.to_owned()))
}

/// Adds the flags that choose a recovery point between two backups.
fn recovery_point(command: Command) -> Command {
    command
        .arg(
            Arg::new("to-time")
                .long("to-time")
                .value_name("TIME")
                .value_parser(time)
                .help("the state at this time, or so long ago, such as 10m"),
        )
        .arg(
            Arg::new("to-revision")
                .long("to-revision")
                .value_name("N")
                .value_parser(value_parser!(i64))
                .help("the state at this revision, with the changes of users and leases up to the next one"),
        )
        .arg(
            Arg::new("before-delete")
                .long("before-delete")
                .value_name("KEY")
                .help("the state before this key was deleted; fails with a list if there are several deletions"),
        )
        .arg(
            switch("latest", "the last saved change, which `restore` takes by default")
                .conflicts_with("backup"),
        )
        .group(ArgGroup::new("moment").args(["to-time", "to-revision", "before-delete", "latest"]))
}

/// Adds the flags that choose a backup.
fn choice(command: Command) -> Command {
    let name = |text: &str| {
        BackupName::of_path(text)
            .ok_or("expected a name such as 2026-12-24T18-30-05Z-revision-1234")
    };
    origin(command).arg(
        Arg::new("backup")
            .long("backup")
            .value_name("NAME")
            .value_parser(name)
            .help("this full backup, as `kelson backup list` names it, without later changes"),
    )
}

/// Adds the flags that say whose backups are meant.
pub(crate) fn origin(command: Command) -> Command {
    from(command)
        .arg(
            Arg::new("timeline")
                .long("timeline")
                .value_name("ID")
                .help("only backups of this timeline, as `kelson backup list` names it"),
        )
        .arg(
            // The client has a switch with the id `cluster`.
            Arg::new("cluster-id")
                .long("cluster")
                .value_name("ID")
                .help("only backups of this cluster; a restore also takes those of its successors"),
        )
}
