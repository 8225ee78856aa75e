//! The command line of `kelson undo`.

use clap::{Arg, ArgAction, ArgGroup, Command, value_parser};
use kelson_backup::UtcTime;

use super::sources;
use crate::backup;
use crate::etcdctl::args::connection_flags;

/// For the list of all commands.
pub const ABOUT: &str = "Restores Kubernetes objects that were deleted or changed.";

const EXAMPLES: &str = "\
Without an object or an interval, the command lists the recent deletions. Each object is restored as it was just
before its deletion, together with the dependents that the deletion removed. kube-controller-manager is paused during
the restore. The store may be Kelson or etcd.

Examples:
  $ kelson undo
  $ kelson undo namespace/shop --dry-run
  $ kelson undo -n shop deployment/web secret/db
  $ kelson undo --since 10:02:00Z --until 10:02:30Z
  $ kelson undo namespace/shop --from nightly.db
  $ kelson undo -n shop deployment/web --to-time 2m";

/// One end of an interval.
#[derive(Clone, Copy, Debug)]
pub(super) enum Bound {
    Revision(i64),
    Time(UtcTime),
}

/// A time without a date is of the present day in UTC.
fn bound(text: &str) -> Result<Bound, String> {
    if let Ok(revision) = text.parse::<i64>() {
        return (revision > 0)
            .then_some(Bound::Revision(revision))
            .ok_or("revisions begin at 1".into());
    }
    let now = UtcTime::now().to_string();
    let today = now.split_inclusive('T').next().filter(|_| text.get(2..3) == Some(":"));
    let time = backup::parse_time(&format!("{}{text}", today.unwrap_or_default()));
    Ok(Bound::Time(time?))
}

pub(super) fn command() -> Command {
    let switch = |name: &'static str, help: &'static str| {
        Arg::new(name).long(name).action(ArgAction::SetTrue).requires("selection").help(help)
    };
    let end = |name: &'static str, help: &'static str| {
        let flag = Arg::new(name).long(name).value_name("TIME|REVISION").value_parser(bound);
        flag.conflicts_with_all(["to-time", "to-revision"]).help(help)
    };
    let object = Arg::new("object").value_name("TYPE/NAME").num_args(1..);
    let time =
        Arg::new("to-time").long("to-time").value_name("TIME").value_parser(backup::parse_time);
    let revision =
        Arg::new("to-revision").long("to-revision").value_name("N").conflicts_with("to-time");
    let rows = Arg::new("rows").long("rows").value_name("NUMBER").conflicts_with("selection");
    let command = Command::new("kelson undo")
        .about(ABOUT)
        .after_help(EXAMPLES)
        .arg(object.help("the objects, as kubectl names them, or their keys"))
        .arg(end(
            "since",
            "undo the deletions from this time or revision on; if objects are named, undo only \
             their deletions",
        ))
        .arg(
            end(
                "until",
                "the end of the interval that --since begins [default: the end of the \
            source]",
            )
            .requires("since"),
        )
        .group(ArgGroup::new("selection").args(["object", "since"]).multiple(true))
        .arg(time.help(
            "restore the state at this time, or this long ago, such as 10m [default: the state \
             before the deletion]",
        ))
        .arg(
            revision
                .value_parser(value_parser!(i64).range(1..))
                .help("restore the state at this revision"),
        )
        .arg(switch("dry-run", "print the plan, and change nothing"))
        .arg(backup::yes().requires("selection"))
        .arg(switch("overwrite", "also overwrite objects that exist with different content"))
        .arg(backup::controllers_stopped().requires("selection"))
        .arg(
            rows.value_parser(value_parser!(usize))
                .default_value("20")
                .help("maximum number of deletions in the list"),
        );
    let from = "a snapshot file or a repository [default: $ETCD_BACKUP_TO, or else the store's own history]";
    sources::flags(command, from)
        .mut_arg("namespace", |flag| {
            flag.help(
                "the namespace of the named objects; limits a list or an interval to this \
                namespace",
            )
        })
        .args(connection_flags())
        .mut_arg("write-out", |flag| {
            flag.value_parser(["simple", "json"])
                .help("format of the list")
                .conflicts_with("selection")
                .hide(false)
        })
}
