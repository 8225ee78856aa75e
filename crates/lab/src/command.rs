//! Parses the commands of a running lab, from standard input or the control socket. Keys of the
//! live view create the same commands. Whether a command is possible is checked when it runs.

/// A command for a running lab.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LabCommand {
    /// Show all members.
    Status {
        /// As JSON.
        json: bool,
    },
    /// Print command lines to copy.
    Lines,
    /// Reply when all members serve.
    Wait,
    /// Add a member.
    Add {
        /// Do not promote it to a voter.
        learner: bool,
    },
    /// End the isolation of one member, or of all.
    Heal(Option<MemberSelector>),
    /// Start all members that are not running.
    StartAll,
    /// Apply an action to one member.
    On(MemberAction, MemberSelector),
    /// Stop all members and end the lab.
    Quit,
}

/// An action on one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberAction {
    /// SIGKILL.
    Kill,
    /// SIGTERM.
    Stop,
    /// Start it after it has ended.
    Start,
    /// Stop, then start.
    Restart,
    /// SIGSTOP.
    Pause,
    /// SIGCONT.
    Resume,
    /// Cut its peer traffic.
    Isolate,
    /// Make each sync of its log take so many milliseconds longer.
    SlowDisk(u16),
    /// Make a learner a voter.
    Promote,
    /// Remove it from the cluster.
    Remove,
}

/// Selects a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberSelector {
    /// By number.
    Number(u16),
    /// The current leader.
    Leader,
}

/// Names of all commands, for the error message and the check that the help is complete.
pub(crate) const WORDS: [&str; 16] = [
    "status",
    "lines",
    "wait",
    "kill",
    "stop",
    "start",
    "restart",
    "pause",
    "resume",
    "isolate",
    "slow-disk",
    "heal",
    "add",
    "promote",
    "remove",
    "quit",
];

impl LabCommand {
    /// Parses one line.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn parse(line: &str) -> Result<Self, String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        let (&first, rest) = words.split_first().ok_or("an empty command")?;
        let action = match first {
            "status" => {
                return optional_flag(first, rest, "--json").map(|json| Self::Status { json });
            }
            "add" => {
                return optional_flag(first, rest, "--learner")
                    .map(|learner| Self::Add { learner });
            }
            "lines" => return without_arguments(first, rest, Self::Lines),
            "wait" => return without_arguments(first, rest, Self::Wait),
            "quit" => return without_arguments(first, rest, Self::Quit),
            "heal" if rest.is_empty() => return Ok(Self::Heal(None)),
            "heal" => {
                return member_selector(first, rest).map(|selector| Self::Heal(Some(selector)));
            }
            "start" if rest.is_empty() => return Ok(Self::StartAll),
            "slow-disk" => {
                let [member, millis] = rest else {
                    return Err(
                        "slow-disk needs a member and milliseconds, as in: slow-disk m2 300"
                            .to_owned(),
                    );
                };
                let millis = millis.parse().map_err(|_| {
                    format!("'{millis}' is not a number of milliseconds from 0 to 65535")
                })?;
                return Ok(Self::On(
                    MemberAction::SlowDisk(millis),
                    member_selector(first, &[member])?,
                ));
            }
            "kill" => MemberAction::Kill,
            "stop" => MemberAction::Stop,
            "start" => MemberAction::Start,
            "restart" => MemberAction::Restart,
            "pause" => MemberAction::Pause,
            "resume" => MemberAction::Resume,
            "isolate" => MemberAction::Isolate,
            "promote" => MemberAction::Promote,
            "remove" => MemberAction::Remove,
            _ => {
                let words = WORDS.join(" ");
                return Err(format!("the lab knows no command '{first}'; it knows: {words}"));
            }
        };
        member_selector(first, rest).map(|selector| Self::On(action, selector))
    }
}

fn without_arguments(
    first: &str,
    rest: &[&str],
    command: LabCommand,
) -> Result<LabCommand, String> {
    if rest.is_empty() { Ok(command) } else { Err(format!("{first} takes no arguments")) }
}

fn optional_flag(first: &str, rest: &[&str], known: &str) -> Result<bool, String> {
    match rest {
        [] => Ok(false),
        [word] if *word == known => Ok(true),
        _ => Err(format!("{first} takes only {known} as an argument")),
    }
}

fn member_selector(first: &str, rest: &[&str]) -> Result<MemberSelector, String> {
    let [word] = rest else {
        return Err(format!("{first} needs a member: m2, 2 or leader"));
    };
    if *word == "leader" {
        return Ok(MemberSelector::Leader);
    }
    let number = word.strip_prefix('m').unwrap_or(word).parse();
    number
        .map(MemberSelector::Number)
        .map_err(|_| format!("'{word}' is not a member; use m2, 2 or leader"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_become_commands() {
        for (line, command) in [
            (" kill  m2 ", LabCommand::On(MemberAction::Kill, MemberSelector::Number(2))),
            ("restart 3", LabCommand::On(MemberAction::Restart, MemberSelector::Number(3))),
            ("pause leader", LabCommand::On(MemberAction::Pause, MemberSelector::Leader)),
            ("heal", LabCommand::Heal(None)),
            ("start", LabCommand::StartAll),
            ("start m2", LabCommand::On(MemberAction::Start, MemberSelector::Number(2))),
            ("heal m1", LabCommand::Heal(Some(MemberSelector::Number(1)))),
            ("status --json", LabCommand::Status { json: true }),
            ("add", LabCommand::Add { learner: false }),
        ] {
            assert_eq!(LabCommand::parse(line), Ok(command), "{line}");
        }
    }

    #[test]
    fn nonsense_is_refused() {
        for line in ["", "kill m", "kill -1", "kill m1 m2", "quit now", "add --voter", "halt"] {
            assert!(LabCommand::parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn every_word_is_known() {
        for word in WORDS {
            let known = ["", " m1", " m1 5"]
                .iter()
                .any(|rest| LabCommand::parse(&format!("{word}{rest}")).is_ok());
            assert!(known, "{word}");
        }
    }
}
