//! The command lines of `kelson recover` and `kelson readdress`.

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::backup;
use crate::common::member_config;
use crate::etcdctl::args::{global_flags, switch, text};

const ABOUT: &str = "\
Inspects stopped members, and recovers a cluster that has lost its quorum.

Without --survivor or --rejoin, the command changes nothing. It shows which member is the most \
advanced, what you would lose by choosing a different survivor, and which of the other members respond.";

const EXAMPLES: &str = "\
Examples:
  $ kelson recover --data-dir /var/lib/etcd                  # inspect each member, and compare their last entries
  $ kelson recover --data-dir /var/lib/etcd --survivor       # on the chosen member; then start it as usual
  $ kelson recover --data-dir /var/lib/etcd --rejoin https://10.0.0.1:2379    # on each other member; then start it
  $ kelson recover --data-dir m1 --data-dir m2 -w json       # compare copies of two members, with JSON output

The TLS and user flags of `kelson ctl` apply to the client URL of --rejoin. The --peer-*-file \
flags apply to the peer URLs.";

const READDRESS_ABOUT: &str = "\
Records the new peer URLs of all members in a stopped member, after the machines' addresses have changed.

Run the command with the same addresses on every member before you start any of them. For a \
running cluster, use `etcdctl member update`.";

const READDRESS_EXAMPLES: &str = "\
Example, on each of three machines:
  $ kelson readdress --data-dir /var/lib/etcd m1=https://10.1.0.1:2380 m2=https://10.1.0.2:2380 \
m3=https://10.1.0.3:2380";

/// The common flags of the client that the help shows.
const SHOWN: [&str; 8] = [
    member_config::FLAG,
    "write-out",
    "user",
    "password",
    "cacert",
    "cert",
    "key",
    "insecure-skip-tls-verify",
];

pub(super) fn recover() -> Command {
    let clients = global_flags().into_iter().map(|flag| {
        let is_shown = SHOWN.contains(&flag.get_id().as_str());
        let flag = flag.hide(!is_shown);
        if flag.get_id() == "write-out" { flag.help("simple or json") } else { flag }
    });
    let data_dir = text("data-dir", "DIR", "data directory of a stopped member; may be repeated")
        .action(ArgAction::Append);
    backup::repository_flags(Command::new("kelson recover"))
        .about(ABOUT)
        .after_help(EXAMPLES)
        .disable_version_flag(true)
        .args_override_self(true)
        .arg_required_else_help(true)
        .arg(match *member_config::VARIABLE {
            Some(_) => data_dir,
            None => data_dir.required_unless_present(member_config::FLAG),
        })
        .arg(switch(
            "survivor",
            "make this member the only member of its cluster; it keeps all its keys",
        ))
        .arg(
            text("rejoin", "URL", "add this member again to the cluster at this client URL")
                .conflicts_with("survivor"),
        )
        .arg(text(
            "peer-urls",
            "URLS",
            "with --rejoin: the member's peer URLs, if they are not found in its data directory",
        ))
        .arg(
            text(
                "bump-revision",
                "N",
                "with --survivor: raise the revision by exactly N, instead of above every \
                 revision that clients may have seen; 0 keeps the revision and the history",
            )
            .value_parser(clap::value_parser!(u64).range(..1 << 60))
            .default_value(None)
            .conflicts_with("rejoin"),
        )
        .arg(
            switch(
                "skip-damaged",
                "with --survivor: continue with the readable parts of damaged files, and list \
                 what is lost",
            )
            .requires("survivor"),
        )
        .arg(
            switch(
                "ignore-backups",
                "with --survivor: continue even if the backups have later writes or cannot be read",
            )
            .requires("survivor"),
        )
        .arg(switch("dry-run", "print what would be done, and change nothing"))
        .arg(switch("yes", "do not ask for confirmation"))
        .arg(text(
            "peer-trusted-ca-file",
            "FILE",
            "CA certificates for verifying the other members",
        ))
        .arg(text("peer-cert-file", "FILE", "certificate of this member"))
        .arg(text("peer-key-file", "FILE", "private key of that certificate"))
        .args(clients)
}

pub(super) fn readdress() -> Command {
    Command::new("kelson readdress")
        .about(READDRESS_ABOUT)
        .after_help(READDRESS_EXAMPLES)
        .disable_version_flag(true)
        .args_override_self(true)
        .arg_required_else_help(true)
        .arg(text("data-dir", "DIR", "data directory of the stopped member").required(true))
        .arg(switch("dry-run", "show the addresses, and change nothing"))
        .arg(
            Arg::new("addresses")
                .value_name("NAME=URL[,URL]")
                .num_args(1..)
                .required(true)
                .help("a member and its new peer URLs; members that are not named keep their URLs"),
        )
}

/// The values of a command line.
#[derive(Clone, Copy)]
pub(super) struct Flags<'a>(pub(super) &'a ArgMatches);

impl Flags<'_> {
    pub(super) fn text(&self, flag: &str) -> String {
        let setting = if flag == "peer-urls" { "initial-advertise-peer-urls" } else { flag };
        let given = || self.0.get_one::<String>(flag).map(String::as_str);
        member_config::instead_of(self.0, flag, setting)
            .or_else(given)
            .unwrap_or_default()
            .to_owned()
    }

    pub(super) fn texts(&self, flag: &str) -> Vec<String> {
        self.0.get_many::<String>(flag).into_iter().flatten().cloned().collect()
    }

    pub(super) fn is_on(&self, flag: &str) -> bool {
        self.0.get_one::<bool>(flag).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_lines_are_consistent() {
        readdress().debug_assert();
        recover().debug_assert();
        let words = ["kelson recover", "--data-dir=a", "--data-dir", "b", "--survivor", "-wjson"];
        let matches = recover().try_get_matches_from(words).expect("it is understood");
        let flags = Flags(&matches);
        assert_eq!(flags.texts("data-dir"), ["a", "b"]);
        assert!(flags.is_on("survivor") && !flags.is_on("yes"));
        assert_eq!(flags.text("write-out"), "json");
    }
}
