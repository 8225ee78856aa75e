//! Parses the command line of `kelson lab`: either flags that start a lab, or a command for a
//! running one. It does not access the disk.

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgAction, Command};

use super::command::LabCommand;
use super::drill_names::{Drill, DrillOptions};

/// Default directory of a lab.
const DIR: &str = "kelson-lab";

/// Default first port.
pub(crate) const BASE_PORT: u16 = 23790;

/// Most members at a time, because the keys 1 to 9 select them. Larger clusters have no advantage.
pub(crate) const MEMBERS_MAX: usize = 9;

/// Default number of members.
pub(crate) const MEMBERS: usize = 3;

/// Highest allowed first port. It leaves enough ports for every possible member number.
const BASE_PORT_MAX: u16 = 64_000;

/// The flags without a value, and those with one.
const SWITCHES: [&str; 3] = ["tls", "reset", "plain"];
const VALUES: [&str; 4] = ["dir", "members", "base-port", "server-bin"];
const DRILL_VALUES: [&str; 2] = ["dir", "base-port"];

/// The text of `kelson lab --help`.
pub(crate) const HELP: &str = "\
Runs a test cluster on this machine. Each member is a process, and all data is in one directory.

Usage:

  kelson lab [flags] [-- server flags]   start a new lab, or restart the lab in the directory
  kelson lab [--dir DIR] COMMAND         control the running lab from another shell
  kelson lab drill [NAME|all] [--json]   simulate an emergency; without NAME, list the drills

Flags:

  --members 3         members of a new lab, 1 to 9; use an odd number
  --dir 'kelson-lab'  the directory with data, logs, certificates and the control socket
  --tls               create a CA and certificates, and require them from clients and members
  --base-port 23790   member n uses four ports of 127.0.0.1, starting at this port + 10 * (n - 1):
                      clients, advertised peer port, peer port behind the lab's proxy, metrics
  --server-bin PATH   run this server instead, Kelson or etcd
  --reset             delete the data and settings of the lab in the directory, and start over
  --plain             print plain lines instead of the live view, even in a terminal
  -h, --help          this text

Flags after -- are passed to every member unchanged, e.g. -- --heartbeat-interval=50.
The settings are saved in the directory, so restarting a lab needs only --dir.

Commands (MEMBER is m2, 2, or the word leader):

  status [--json]     one line per member
  lines               the status page, and lines to copy for the client and kube-apiserver
  wait                return once all members serve and follow one leader
  kill MEMBER         end its process at once (SIGKILL)
  stop MEMBER         stop it gracefully (SIGTERM)
  start [MEMBER]      start it after kill or stop; without MEMBER, start all stopped members
  restart MEMBER      stop it gracefully, then start it
  pause MEMBER        freeze its process (SIGSTOP)
  resume MEMBER       resume its process
  isolate MEMBER      cut it off from all other members; clients still reach it
  heal [MEMBER]       end its isolation; without MEMBER, end all isolations
  slow-disk MEMBER MS delay each sync of its log by MS milliseconds, until you set 0 or it restarts
  add [--learner]     add a member: a learner first, promoted once it has caught up;
                      with --learner, it stays a learner
  promote MEMBER      make a learner a voting member
  remove MEMBER       take it out of the cluster and delete its data
  quit                stop all members gracefully and end the lab; the data is kept

Without a terminal, or with --plain, the same commands are read from standard input.
A drill creates its own directory in DIR or in the temporary directory. It deletes the directory
afterwards, unless the drill fails or you pass --keep. It uses free ports, or ports from --base-port on.
When the lab itself is killed, its members are killed with it.
";

/// What the command line requests.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LabInvocation {
    /// Print `HELP`.
    Help,
    /// Start a lab.
    Start(LabOptions),
    /// Send a command to the lab that runs in `dir`.
    Tell {
        /// Directory of the lab.
        dir: String,
        /// The command with its arguments.
        line: String,
    },
    /// Play drills, or list them.
    Drill(DrillOptions),
}

/// Settings of a lab. `None` means the value stored in the directory, or the default for a new lab.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct LabOptions {
    /// The directory.
    pub(crate) dir: String,
    /// Number of members.
    pub(crate) members: Option<usize>,
    /// Use TLS for clients and members.
    pub(crate) tls: bool,
    /// First port.
    pub(crate) base_port: Option<u16>,
    /// Path of the server binary.
    pub(crate) server_bin: Option<String>,
    /// Delete the lab in the directory and create a new one.
    pub(crate) reset: bool,
    /// Print lines instead of the live view.
    pub(crate) plain: bool,
    /// Flags for every member; `None` if there was no `--`.
    pub(crate) server_flags: Option<Vec<String>>,
}

/// Parses the arguments after `kelson lab`.
///
/// # Errors
/// A message for the user that names the wrong argument.
pub(crate) fn parse(words: &[String]) -> Result<LabInvocation, String> {
    let (own, server_flags) = match words.iter().position(|word| word == "--") {
        Some(at) => (&words[..at], Some(&words[at + 1..])),
        None => (words, None),
    };
    let found = match command().try_get_matches_from(own) {
        Ok(found) => found,
        Err(error) if error.kind() == ErrorKind::DisplayHelp => return Ok(LabInvocation::Help),
        Err(error) => return Err(refusal(&error, own)),
    };
    let mut options = LabOptions { dir: DIR.to_owned(), ..LabOptions::default() };
    let mut starting = server_flags.map(|_| "--".to_owned());
    for flag in SWITCHES.into_iter().chain(VALUES) {
        let Some(values) = found.get_many::<String>(flag) else { continue };
        let name = format!("--{flag}");
        for value in values {
            set_value(&mut options, &name, value)?;
        }
        let fits_drill = flag == "base-port" && found.subcommand_name() == Some("drill");
        starting = starting.or((flag != "dir" && !fits_drill).then_some(name));
    }
    let Some((word, rest)) = found.subcommand() else {
        options.server_flags = server_flags.map(checked_server_flags).transpose()?;
        return Ok(LabInvocation::Start(options));
    };
    if word == "drill" {
        for flag in DRILL_VALUES {
            let mut values = rest.get_many::<String>(flag).into_iter().flatten();
            values.try_for_each(|value| set_value(&mut options, &format!("--{flag}"), value))?;
        }
        let drills = DrillOptions {
            drills: Drill::named(rest.get_many::<String>("names").into_iter().flatten())?,
            json: rest.get_flag("json"),
            keep: rest.get_flag("keep"),
            dir: (found.contains_id("dir") || rest.contains_id("dir")).then_some(options.dir),
            base_port: options.base_port,
        };
        return match starting {
            Some(flag) => {
                Err(format!("{flag} applies to starting a lab; a drill starts its own lab"))
            }
            None => Ok(LabInvocation::Drill(drills)),
        };
    }
    let rest: Vec<String> = rest.get_many("").into_iter().flatten().cloned().collect();
    let line = [vec![word.to_owned()], rest].concat().join(" ");
    LabCommand::parse(&line)?;
    match starting {
        Some(flag) => {
            Err(format!("{flag} applies to starting a lab; it cannot be combined with '{line}'"))
        }
        None => Ok(LabInvocation::Tell { dir: options.dir, line }),
    }
}

/// The commands other than `drill` are not known to clap, because a running lab reads the same ones from its input.
fn command() -> Command {
    let flag = |name| Arg::new(name).long(name).action(ArgAction::Append);
    let switch =
        |name| flag(name).num_args(0..=1).require_equals(true).default_missing_value("true");
    let drill = Command::new("drill")
        .args_override_self(true)
        .arg(Arg::new("names").action(ArgAction::Append))
        .args(["json", "keep"].map(|name| flag(name).action(ArgAction::SetTrue)))
        .args(DRILL_VALUES.map(|name| flag(name).allow_hyphen_values(true)));
    Command::new("kelson lab")
        .subcommand(drill)
        .no_binary_name(true)
        .disable_help_subcommand(true)
        .external_subcommand_value_parser(clap::value_parser!(String))
        .args(SWITCHES.map(switch))
        .args(VALUES.map(|name| flag(name).allow_hyphen_values(true)))
}

fn refusal(error: &clap::Error, words: &[String]) -> String {
    let flag = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    // Of `-tls`, clap names only `-t`.
    let is_short = !flag.starts_with("--");
    let word = words.iter().find(|word| is_short && word.starts_with(&flag)).unwrap_or(&flag);
    let flag = word.split([' ', '=']).next().unwrap_or_default();
    match error.kind() {
        ErrorKind::UnknownArgument => format!("kelson lab knows no flag {flag}"),
        ErrorKind::InvalidValue => format!("{flag} needs a value"),
        _ => error.to_string(),
    }
}

fn set_value(options: &mut LabOptions, name: &str, value: &str) -> Result<(), String> {
    let is_on =
        || value.parse().map_err(|_| format!("{name} is on or off; it cannot be '{value}'"));
    match name {
        "--tls" => options.tls = is_on()?,
        "--reset" => options.reset = is_on()?,
        "--plain" => options.plain = is_on()?,
        _ if value.is_empty() => return Err(format!("{name} needs a value")),
        "--dir" => options.dir = value.to_owned(),
        "--server-bin" => options.server_bin = Some(value.to_owned()),
        "--members" => {
            let members = value.parse().ok().filter(|members| (1..=MEMBERS_MAX).contains(members));
            let text = || format!("--members must be a number from 1 to {MEMBERS_MAX}: '{value}'");
            options.members = Some(members.ok_or_else(text)?);
        }
        _ => {
            let port = value.parse().ok().filter(|port| (1..=BASE_PORT_MAX).contains(port));
            let text = || format!("--base-port must be from 1 to {BASE_PORT_MAX}: '{value}'");
            options.base_port = Some(port.ok_or_else(text)?);
        }
    }
    Ok(())
}

/// Flags that the lab sets itself, so the user cannot set them.
const RESERVED_FLAGS: [&str; 10] = [
    "name",
    "data-dir",
    "listen-client-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "initial-advertise-peer-urls",
    "listen-metrics-urls",
    "initial-cluster",
    "initial-cluster-state",
    "initial-cluster-token",
];

fn checked_server_flags(flags: &[String]) -> Result<Vec<String>, String> {
    for flag in flags {
        let name = flag.trim_start_matches('-').split('=').next().unwrap_or_default();
        if RESERVED_FLAGS.contains(&name) {
            return Err(format!("the lab sets --{name} itself; remove that flag"));
        }
    }
    Ok(flags.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_of(line: &str) -> Result<LabInvocation, String> {
        parse(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn flags_start_a_lab_and_words_command_one() {
        let Ok(LabInvocation::Start(options)) =
            parse_of("--members=5 --dir d --tls --base-port 4000 -- --heartbeat-interval=50")
        else {
            panic!("a start");
        };
        assert_eq!((options.members, options.dir.as_str(), options.tls), (Some(5), "d", true));
        assert_eq!(options.base_port, Some(4000));
        assert_eq!(options.server_flags, Some(vec!["--heartbeat-interval=50".to_owned()]));
        assert_eq!(
            parse_of("--dir x kill leader"),
            Ok(LabInvocation::Tell { dir: "x".into(), line: "kill leader".into() })
        );
        let Ok(LabInvocation::Drill(drills)) = parse_of("--dir x drill zone-loss --json restore")
        else {
            panic!("a drill");
        };
        assert_eq!((drills.dir.as_deref(), drills.json), (Some("x"), true));
        assert_eq!(drills.drills, [Drill::ZoneLoss, Drill::Restore]);
        assert_eq!(parse_of("drill"), Ok(LabInvocation::Drill(DrillOptions::default())));
        assert_eq!(parse_of("drill --help"), Ok(LabInvocation::Help));
        assert_eq!(parse_of("--members 3 --help"), Ok(LabInvocation::Help));
        let last = Ok(LabInvocation::Tell { dir: "y".into(), line: "status".into() });
        assert_eq!(parse_of("--dir x --dir y status"), last);
    }

    #[test]
    fn wrong_words_are_named() {
        for (line, part) in [
            ("--member 3", "no flag --member"),
            ("-tls", "no flag -tls"),
            ("--members 0 --members 3", "from 1 to 9"),
            ("--tls=maybe --tls", "on or off"),
            ("--members", "--members needs a value"),
            ("--members 0", "from 1 to 9"),
            ("--members ten", "from 1 to 9"),
            ("--base-port 65000", "--base-port"),
            ("--tls=maybe", "on or off"),
            ("--reset kill m1", "--reset applies to starting a lab"),
            ("--tls drill restore", "--tls applies to starting a lab"),
            ("drill restart", "no drill 'restart'"),
            ("kil m1", "no command 'kil'"),
            ("kill", "kill needs a member"),
            ("-- --name=x", "the lab sets --name itself"),
        ] {
            let error = parse_of(line).expect_err(line);
            assert!(error.contains(part), "{line}: {error}");
        }
    }

    #[test]
    fn help_names_every_command() {
        for word in super::super::command::WORDS {
            assert!(HELP.contains(&format!("\n  {word} ")), "{word}");
        }
    }
}
