//! The names of the drills, and the arguments of `kelson lab drill`.

/// A bad day that can be played.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Drill {
    DeadMember,
    LostQuorum,
    FullDisk,
    DeletedNamespace,
    ExpiredCertificate,
    MovedAddresses,
    Restore,
    ZoneLoss,
    SlowDisk,
}

const ALL: [(Drill, &str, &str); 9] = [
    (Drill::DeadMember, "dead-member", "the disk of a member is gone"),
    (Drill::LostQuorum, "lost-quorum", "two of three machines are gone for good"),
    (Drill::FullDisk, "full-disk", "the volume of a member is full"),
    (
        Drill::DeletedNamespace,
        "deleted-namespace",
        "a namespace of Kubernetes is deleted by mistake",
    ),
    (Drill::ExpiredCertificate, "expired-certificate", "nobody has renewed the certificates"),
    (Drill::MovedAddresses, "moved-addresses", "all machines have new addresses"),
    (Drill::Restore, "restore", "all data have to go back to an earlier backup"),
    (Drill::ZoneLoss, "zone-loss", "a zone with one member cannot be reached for a while"),
    (Drill::SlowDisk, "slow-disk", "each sync of one member takes two seconds"),
];

/// What the words ask for.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DrillOptions {
    /// The drills to play. If there is none, all are listed.
    pub(crate) drills: Vec<Drill>,
    /// Print a line of JSON for each drill, and nothing else.
    pub(crate) json: bool,
    /// Where each drill makes its directory; `None` means the directory for temporary files.
    pub(crate) dir: Option<String>,
    /// `None` means free ports.
    pub(crate) base_port: Option<u16>,
    /// Leave the directory of a drill that has passed, too.
    pub(crate) keep: bool,
}

impl Drill {
    pub(crate) fn name(self) -> &'static str {
        self.texts().0
    }

    /// What happens, in a few words.
    pub(crate) fn story(self) -> &'static str {
        self.texts().1
    }

    fn texts(self) -> (&'static str, &'static str) {
        let found = ALL.iter().find(|(drill, ..)| *drill == self);
        found.map_or(("", ""), |(_, name, story)| (name, story))
    }

    /// The drills that the words name.
    pub(crate) fn named<'a>(words: impl Iterator<Item = &'a String>) -> Result<Vec<Self>, String> {
        let mut drills = Vec::new();
        for word in words {
            let mut named =
                ALL.iter().filter(|(_, name, _)| word == name || word == "all").peekable();
            if named.peek().is_none() {
                let names = ALL.map(|(_, name, _)| name).join(" ");
                return Err(format!("there is no drill '{word}'; there are: all {names}"));
            }
            drills.extend(named.map(|(drill, ..)| *drill));
        }
        Ok(drills)
    }
}

/// A line for each drill.
pub(crate) fn list() -> String {
    let lines = ALL.iter().map(|(_, name, story)| format!("{name:<21}{story}\n"));
    lines.chain(["all                  one after the other\n".to_owned()]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_name_drills() {
        let parse = |word: &str| Drill::named([word.to_owned()].iter());
        assert_eq!(parse("all").expect("all").len(), ALL.len());
        let error = parse("zoneloss").expect_err("misspelled");
        assert!(error.contains("no drill 'zoneloss'") && error.contains(" zone-loss"), "{error}");
        for (_, name, _) in ALL {
            assert!(list().contains(&format!("{name} ")), "{name}");
        }
    }
}
