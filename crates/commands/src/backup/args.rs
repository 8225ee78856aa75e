//! The command line of `kelson backup`.

use clap::{Arg, ArgAction, ArgGroup, Command, value_parser};
use kelson_backup::{BackupName, UtcTime};
use kelson_config::parse_long_duration;

use crate::common::member_config;
use crate::etcdctl::args::connection_flags;
use crate::etcdutl::args::restore_flags;

const ABOUT: &str = "\
Manages the backups that a cluster makes with --backup-to. The repository is a directory or an S3 bucket.
Each full backup is a snapshot in etcd's format, which etcdutl can read after `zstd -d` has decompressed it.";

const SHORT: &str = "Creates the data directory of one member of a new cluster.";

const RESTORE: &str = "\
Creates the data directory of one member of a new cluster from the last saved change, or from an earlier
recovery point.

Restore every member to the same recovery point. Before the new cluster serves clients, it raises its
revision, so that no client sees one revision with two different contents.

Example, on each machine:
  $ kelson backup restore --member-config /etc/default/etcd --replace --before-delete shop/ --prefix";

const KEYS_EXAMPLES: &str = "\
Kubernetes objects are restored in the same way as by `kelson undo`, which also accepts object names.

Examples:
  $ kelson backup restore-keys --from /backups --before-delete shop/ --prefix
  $ kelson backup restore-keys --from /backups --before-delete /registry/namespaces/shop";

pub(super) fn command() -> Command {
    let verify = Command::new("verify")
        .about(
            "Verifies a backup and the change log of its timeline against the hashes that the \
             cluster recorded.",
        )
        .args([work_dir().help("has no effect, because this command writes no file"), write_out()]);
    let restore = Command::new("restore").about(SHORT).long_about(RESTORE).arg(
        Arg::new("keep-revisions")
            .long("keep-revisions")
            .action(ArgAction::SetTrue)
            .conflicts_with("bump-revision")
            .help("do not raise the revision; safe only if no client remembers a revision"),
    );
    let restore = restore_flags(recovery_point(choice(restore)))
        .arg(switch(
            "successor",
            "the new cluster replaces the old one, even though they share no member",
        ))
        .arg(
            Arg::new("prefix")
                .long("prefix")
                .action(ArgAction::SetTrue)
                .requires("before-delete")
                .help("apply --before-delete to all keys that begin with KEY"),
        )
        .arg(switch("dry-run", "test the restore in $TMPDIR, and change nothing"))
        .arg(
            Arg::new("replace")
                .long("replace")
                .value_name("NAME")
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("")
                .overrides_with("replace")
                .value_parser(|name: &str| {
                    if name.contains('/') {
                        Err("expected a name without a slash")
                    } else {
                        Ok(name.to_owned())
                    }
                })
                .help(
                    "move the existing data to before-restore-NAME in the data directory \
                     [default: the current time]",
                ),
        )
        .mut_arg("bump-revision", |arg| {
            arg.hide_default_value(true).help(
                "raise the revision by exactly this amount, instead of deriving the new revision \
                 from the clock",
            )
        })
        .mut_arg("mark-compacted", |arg| arg.hide(true));
    Command::new("kelson backup")
        .about(ABOUT)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .arg(member_config::flag().global(true))
        .subcommand(
            from(Command::new("list").about("Lists the backups, oldest first.")).arg(write_out()),
        )
        .subcommand(choice(verify))
        .subcommand(restore)
        .subcommand(restore_keys())
        .subcommand(
            Command::new("now")
                .about("Asks the cluster to make and verify a backup, and waits until it is done.")
                .arg(switch(
                    "lower-protection",
                    "allow the members' flags to weaken the encryption, retention or change log \
                     recorded in the repository",
                ))
                .args(connection_flags()),
        )
        .subcommand(
            Command::new("off")
                .about(
                    "Confirms that backups are off on purpose, after you have removed --backup-to \
                     from all members.",
                )
                .args(connection_flags()),
        )
        .subcommand(prune())
}

/// The flags of `prune` that count backups. The server has them with `backup-` in front.
const KEEP_FLAGS: [(&str, &str); 4] = [
    ("keep", "keep the N newest verified backups [default: 1]"),
    ("keep-hourly", "also keep the last backup of each of N hours"),
    ("keep-daily", "also keep the last backup of each of N days (UTC)"),
    ("keep-weekly", "also keep the last backup of each of N weeks"),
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
            "Removes old backups and their change logs. Keeps the newest verified backup of each \
             timeline.",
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
                .help("also keep all recovery points that are younger than TIME"),
        )
        .arg(
            switch(
                "all",
                "remove all backups and change logs of --timeline, for example after a rehearsal",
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
        .arg(switch("dry-run", "print what would be removed, and change nothing"));
    origin(command)
}

fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

fn restore_keys() -> Command {
    let command = Command::new("restore-keys")
        .about(
            "Writes keys from a backup into a running cluster. By default, existing keys are not \
             changed.",
        )
        .after_help(KEYS_EXAMPLES)
        .arg(
            Arg::new("name")
                .value_name("KEY")
                .required_unless_present("before-delete")
                .help("the key to restore [default: the key of --before-delete]"),
        )
        .arg(switch(
            "prefix",
            "restore all keys that begin with KEY; also applies to --before-delete",
        ))
        .arg(switch("history", "also write the earlier values of each key, before its last value"))
        .arg(switch("overwrite", "overwrite existing keys that have a different value"))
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
    switch("yes", "do not ask for confirmation; without a terminal, the command never asks")
}

/// For objects of Kubernetes.
pub(crate) fn controllers_stopped() -> Arg {
    switch(
        "controllers-stopped",
        "confirm that you have stopped kube-controller-manager; needed if it cannot be paused \
         through its Lease",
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
        "directory for the temporary, decompressed backup [default: the repository if it is an \
         unencrypted directory, otherwise $TMPDIR]",
    )
}

/// Flags for a bucket and for encrypted backups, as the server has them.
const REPOSITORY_FLAGS: [(&str, &str, &str); 4] = [
    ("backup-s3-endpoint", "URL", "URL of the S3 service, if it is not AWS"),
    ("backup-s3-region", "REGION", "the region of the bucket"),
    ("backup-s3-ca-file", "FILE", "CA certificates for verifying the S3 service"),
    ("backup-key-file", "FILE", "age key file with the secret key of encrypted backups"),
];

/// Asks the cloud that runs this machine for credentials.
pub(super) const CLOUD_CREDENTIALS: &str = "backup-s3-cloud-credentials";

/// Adds the flags that say where the backups are.
pub(crate) fn from(command: Command) -> Command {
    let from = Arg::new("from").long("from").value_name("REPOSITORY");
    let command = command.arg(from.help(
        "the repository: a directory, or s3://BUCKET/PREFIX [default: the repository of \
         --member-config, or $ETCD_BACKUP_TO]",
    ));
    let command = REPOSITORY_FLAGS.into_iter().fold(command, |command, (name, value, help)| {
        command.arg(Arg::new(name).long(name).value_name(value).help(help))
    });
    let help = "get S3 credentials from the cloud provider that runs this machine";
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
                .help("restore the state at this time, or this long ago, such as 10m"),
        )
        .arg(
            Arg::new("to-revision")
                .long("to-revision")
                .value_name("N")
                .value_parser(value_parser!(i64))
                .help(
                    "restore the state at this revision, including changes to users and leases \
                     before the next revision",
                ),
        )
        .arg(Arg::new("before-delete").long("before-delete").value_name("KEY").help(
            "restore the state before KEY was deleted; if there are several deletions, list them \
             and fail",
        ))
        .arg(
            switch("latest", "restore the last saved change; this is the default of `restore`")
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
        Arg::new("backup").long("backup").value_name("NAME").value_parser(name).help(
            "use this full backup without later changes; `kelson backup list` shows the names",
        ),
    )
}

/// Adds the flags that say whose backups are meant.
pub(crate) fn origin(command: Command) -> Command {
    from(command)
        .arg(
            Arg::new("timeline")
                .long("timeline")
                .value_name("ID")
                .help("use only backups of this timeline; `kelson backup list` shows the ids"),
        )
        .arg(
            // The client has a switch with the id `cluster`.
            Arg::new("cluster-id").long("cluster").value_name("ID").help(
                "use only backups of this cluster; a restore also uses the backups of its \
                 successors",
            ),
        )
}
