//! The command line of `kelson undo`.

use clap::{Arg, ArgAction, Command, value_parser};

use crate::backup;
use crate::ctl::args::connection_flags;
use crate::sources;

/// For the list of all commands.
pub const ABOUT: &str = "Brings back objects of Kubernetes that were deleted or changed.";

const EXAMPLES: &str = "\
Without an object, it lists the recent deletions. An object comes back with all that was deleted with it, and a
namespace with its missing contents. kube-controller-manager is paused meanwhile. The store may be Kelson or etcd.

Examples:
  $ kelson undo
  $ kelson undo namespace/shop --dry-run
  $ kelson undo namespace/shop --from nightly.db
  $ kelson undo -n shop deployment/web --to-time 2m";

pub(super) fn command() -> Command {
    let switch = |name: &'static str, help: &'static str| {
        Arg::new(name).long(name).action(ArgAction::SetTrue).requires("object").help(help)
    };
    let object = Arg::new("object").value_name("TYPE/NAME").num_args(1..=2);
    let time =
        Arg::new("to-time").long("to-time").value_name("TIME").value_parser(backup::parse_time);
    let revision =
        Arg::new("to-revision").long("to-revision").value_name("N").conflicts_with("to-time");
    let rows = Arg::new("rows").long("rows").value_name("NUMBER").conflicts_with("object");
    let command = Command::new("kelson undo")
        .about(ABOUT)
        .after_help(EXAMPLES)
        .arg(object.help("the object, as kubectl names it, or its key"))
        .arg(time.help("the state at this time in UTC, or so long ago, such as 10m [default: before its deletion]"))
        .arg(revision.value_parser(value_parser!(i64).range(1..)).help("the state at exactly this revision"))
        .arg(switch("dry-run", "print the plan, and change nothing"))
        .arg(switch("overwrite", "also replace objects that somebody has recreated"))
        .arg(backup::controllers_stopped().requires("object"))
        .arg(rows.value_parser(value_parser!(usize)).default_value("20").help("most deletions in the list"));
    let from = "a snapshot file or a repository [default: $ETCD_BACKUP_TO, or else the store's own history]";
    sources::flags(command, from).args(connection_flags()).mut_arg("write-out", |flag| {
        flag.value_parser(["simple", "json"])
            .help("format of the list")
            .conflicts_with("object")
            .hide(false)
    })
}
