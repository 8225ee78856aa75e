//! The findings about members whose backup flags differ from those of the rest of their cluster.

use std::collections::{BTreeMap, BTreeSet};

use super::Findings;
use crate::model::Report;

impl Findings {
    pub(super) fn backup_flags(&mut self, report: &Report) {
        let backups = || report.states().filter_map(|(_, state)| state.backups.as_ref());
        if backups().next().is_none() && report.states().any(|(_, state)| state.expects_backups) {
            let title = "The cluster has stopped making backups".to_owned();
            let evidence =
                "The cluster has made backups before, but no member that answers has --backup-to."
                    .to_owned();
            let fix = "Give all members --backup-to again; `kubeadm upgrade` drops settings that are not in its \
                       configuration. If no backups are wanted, run `kelson backup off`.";
            self.add("backups-ended", true, title, evidence, fix);
        }
        if let keys @ 2.. = report.backup_keys() {
            let title = format!("{keys} keys can decrypt new backups");
            let evidence = "Backups are encrypted for the first key in --backup-key-file, and for each public key in it.".to_owned();
            let fix = "If one of these keys is no longer in use, remove its line from that file \
                       on all members.";
            self.add("backup-keys", false, title, evidence, fix);
        }
        // By flag and value, the members that have it.
        let mut flags: BTreeMap<&str, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
        for (name, state) in report.states() {
            let own = state.backups.iter().flat_map(|backups| &backups.flags);
            let to = ("--backup-to", if state.backups.is_some() { "set" } else { "none" });
            for (flag, value) in own.map(|(flag, value)| (&flag[..], &value[..])).chain([to]) {
                flags.entry(flag).or_default().entry(value).or_default().push(name);
            }
        }
        flags.retain(|_, values| values.len() > 1);
        if !flags.is_empty() {
            let describe = |(flag, values): (&&str, &BTreeMap<&str, Vec<&str>>)| {
                let each =
                    values.iter().map(|(value, names)| format!("{value} on {}", names.join(", ")));
                format!("{flag}: {}.", Vec::from_iter(each).join("; "))
            };
            let title = "The members have different flags for backups".to_owned();
            let evidence = Vec::from_iter(flags.iter().map(describe)).join(" ");
            let fix =
                "Give all members the same backup flags, and restart the members one at a time.";
            return self.add("backup-flags", false, title, evidence, fix);
        }
        let on_duty = backups().filter(|it| it.on_duty);
        for held in BTreeSet::from_iter(on_duty.filter_map(|it| it.held_retention.as_ref())) {
            let title = "More backups are kept than the flags ask for".to_owned();
            let evidence = format!("The repository records a longer retention: {held}.");
            let fix = "If you want the shorter retention of the flags, run `kelson backup now \
                       --lower-protection`.";
            self.add("backup-retention", false, title, evidence, fix);
        }
    }
}
