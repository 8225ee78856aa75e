//! The hours that `jepsen soak` has recorded, and whether they are enough for a release.

use std::collections::BTreeMap;
use std::fmt::Write;

use serde::Deserialize;

use crate::binaries::{VERSION, root};

const FILE: &str = "jepsen/ledger.jsonl";
/// What a version needs: members and minutes.
const NEEDED: [(u64, u64); 2] = [(3, 180), (5, 60)];

/// One line. Older ones lack the fields that have a default.
#[derive(Deserialize)]
struct Hour {
    /// Unit: seconds since 1970.
    ended: u64,
    target: String,
    #[serde(default)]
    kelson_version: String,
    /// Only the binary of the packages names it.
    #[serde(default)]
    commit: String,
    checkout: String,
    members: u64,
    minutes: u64,
    #[serde(default)]
    static_minutes: u64,
    #[serde(default)]
    features: BTreeMap<String, u64>,
    episodes: u64,
    faults: u64,
    operations: u64,
    events: u64,
    inconclusive: u64,
    verdict: String,
    /// Added by hand to a violation that was an error of the soak: the commit that mends the soak.
    soak_mended_in: Option<String>,
}

impl Hour {
    fn is_of_packages(&self) -> bool {
        !self.commit.is_empty() && self.commit.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

pub(crate) struct Ledger(Vec<Hour>);

impl Ledger {
    pub(crate) fn read() -> Result<Self, String> {
        let text = std::fs::read_to_string(root().join(FILE));
        Self::parse(&text.map_err(|error| format!("{FILE}: {error}"))?)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let hours = serde_json::Deserializer::from_str(text).into_iter::<Hour>();
        let mut hours: Vec<Hour> =
            hours.collect::<Result<_, _>>().map_err(|error| format!("{FILE}: {error}"))?;
        hours.retain(|hour| hour.target == "kelson");
        Ok(Self(hours))
    }

    /// The hours of this version's packages.
    fn current(&self) -> impl Iterator<Item = &Hour> {
        self.0.iter().filter(|hour| hour.kelson_version == VERSION && hour.is_of_packages())
    }

    /// The commits of all versions that had a violation.
    pub(crate) fn violated(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|hour| hour.verdict != "valid").map(|hour| {
            let commit = if hour.is_of_packages() { &hour.commit } else { &hour.checkout };
            commit.get(..7).unwrap_or(commit)
        })
    }

    /// What a release lacks of the hours of its version.
    fn lacks(&self) -> Vec<String> {
        let lacking = NEEDED.into_iter().filter_map(|(members, needed)| {
            let hours = self.current().filter(|hour| hour.members == members);
            let has: u64 = hours.map(|hour| hour.minutes).sum();
            (has < needed).then(|| format!("{} minutes on {members} members", needed - has))
        });
        lacking.collect()
    }

    /// Refuses a release that lacks hours. `is_same` tells whether a commit has today's product, and
    /// `time_of` when the soak's code last changed, as of a commit.
    pub(crate) fn allows_release(
        &self,
        is_same: impl Fn(&str) -> bool,
        time_of: impl Fn(&str) -> Option<u64>,
    ) -> Result<(), String> {
        for hour in self.current().filter(|hour| hour.verdict != "valid" && is_same(&hour.commit)) {
            let fixed = hour.soak_mended_in.as_deref().and_then(&time_of);
            if fixed.is_none_or(|fixed| fixed < hour.ended) {
                return Err(format!(
                    "the product is that of {}, which had a violation",
                    hour.commit
                ));
            }
        }
        let lacks = self.lacks();
        match lacks.is_empty() {
            true => Ok(()),
            false => Err(format!("{FILE} lacks {}: run `cargo xtask faults`", lacks.join(", "))),
        }
    }

    /// The section for docs/GUARANTEES.md.
    pub(crate) fn summary(&self) -> String {
        let sum = |field: fn(&Hour) -> u64| self.current().map(field).sum::<u64>();
        format!(
            "\n## Long runs under faults\n\n\
             Commits of version {VERSION} have [run](../jepsen/runs.md) for {} minutes under {} faults, with {} operations and {}\n\
             watch events checked. {} runs reported a violation; [each fault of Kelson has a test](../jepsen/violations.md). What remains\n\
             open is among the [known issues](COMPATIBILITY.md#known-issues).\n",
            sum(|hour| hour.minutes),
            sum(|hour| hour.faults),
            sum(|hour| hour.operations),
            sum(|hour| hour.events),
            sum(|hour| (hour.verdict != "valid").into()),
        )
    }

    /// The page jepsen/runs.md.
    pub(crate) fn page(&self) -> String {
        let mut out = format!(
            "# Long runs under faults\n\n\
             `cargo xtask faults --hours H --members N` runs [the soak](../jepsen/README.md#the-soak) on the static binary of the\n\
             packages. Only the runs of version {VERSION} count here. A release needs three hours on three members and one on five.\n\
             A later change needs only [the nightly steps for its paths](../CONTRIBUTING.md#a-release).\n\n"
        );
        let lacks = self.lacks();
        if !lacks.is_empty() {
            writeln!(out, "**This version still lacks {}.**\n", lacks.join(" and "))
                .expect("text grows");
        }
        let mut rows: Vec<((&str, u64), [u64; 8])> = Vec::new();
        for hour in self.current() {
            let key = (hour.commit.as_str(), hour.members);
            let at = rows.iter().position(|(known, _)| *known == key).unwrap_or_else(|| {
                rows.push((key, [0; 8]));
                rows.len() - 1
            });
            let Hour {
                minutes,
                static_minutes,
                episodes,
                inconclusive,
                faults,
                operations,
                events,
                ..
            } = *hour;
            let violations = u64::from(hour.verdict != "valid");
            let cells = [
                minutes,
                static_minutes,
                episodes,
                inconclusive,
                faults,
                operations,
                events,
                violations,
            ];
            rows[at].1.iter_mut().zip(cells).for_each(|(sum, cell)| *sum += cell);
        }
        let Some(Hour { commit: last, .. }) = self.current().last() else {
            return out + "It has no recorded run.\n";
        };
        out += "| Commit | Members | Minutes | Of them static | Episodes | Tries not counted | Faults | Operations | \
                Watch events | Violations |\n|---|---|---|---|---|---|---|---|---|---|\n";
        for ((commit, members), cells) in rows {
            let cells = cells.map(|cell| cell.to_string()).join(" | ");
            writeln!(out, "| {commit} | {members} | {cells} |").expect("text grows");
        }
        out + &format!(
            "\nOnly the minutes that are not static have faults of clocks and syncs. They run on a build of the same commit that can\n\
             load the library for these.\n\n\
             Episodes with each feature, and in brackets those of {last}, the latest commit:\n{}.\n",
            self.features(last)
        )
    }

    /// How many episodes had each feature, in all and on one commit.
    fn features(&self, commit: &str) -> String {
        let mut sums: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
        for hour in self.current() {
            for (name, count) in &hour.features {
                let (all, own) = sums.entry(name).or_default();
                *all += count;
                *own += if hour.commit == commit { *count } else { 0 };
            }
        }
        let sums = sums.iter().map(|(name, (all, own))| format!("{name} {all} ({own})"));
        Vec::from_iter(sums).join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of version, commit, members, minutes and verdict. Each run begins when the one before ends.
    fn ledger(hours: &[(&str, &str, u64, u64, &str)]) -> Ledger {
        let mut ended = 0;
        let lines = hours.iter().map(|(version, commit, members, minutes, verdict)| {
            ended += minutes * 60;
            let hour = serde_json::json!({
                "target": "kelson", "kelson_version": version, "commit": commit, "checkout": "",
                "members": members, "minutes": minutes, "static_minutes": 9, "features": {"tls": 2},
                "episodes": 6, "faults": 40, "operations": 5, "events": 7, "inconclusive": 1,
                "verdict": verdict, "ended": ended,
            });
            format!("{hour}\n")
        });
        Ledger::parse(&lines.collect::<String>()).expect("a ledger")
    }

    #[test]
    fn the_page_adds_up_only_this_version() {
        let hours = [
            ("0.0.1", "old", 3, 600, "valid"),
            (VERSION, "a", 3, 30, "valid"),
            (VERSION, "a", 3, 20, "VIOLATED"),
        ];
        let page = ledger(&hours).page();
        assert!(
            page.contains("| a | 3 | 50 | 18 | 12 | 2 | 80 | 10 | 14 | 1 |")
                && !page.contains("old"),
            "{page}"
        );
        assert!(
            page.contains("lacks 130 minutes on 3 members and 60 minutes on 5")
                && page.contains("tls 4")
        );
        assert!(Ledger::parse(r#"{"target":"kelson","members":3}"#).is_err());
    }

    #[test]
    fn the_page_shows_a_feature_that_the_latest_commit_lacks() {
        let mut ledger = ledger(&[(VERSION, "a", 3, 30, "valid"), (VERSION, "b", 3, 20, "valid")]);
        ledger.0[0].features.insert("swaps".to_owned(), 3);
        let page = ledger.page();
        assert!(page.ends_with("of b, the latest commit:\nswaps 3 (0), tls 4 (2).\n"), "{page}");
    }

    #[test]
    fn a_release_needs_its_hours_and_a_fix_for_each_violation() {
        let hours = [
            (VERSION, "a", 3, 170, "VIOLATED"),
            (VERSION, "b", 3, 10, "valid"),
            (VERSION, "c", 5, 60, "valid"),
        ];
        let refusal =
            |hours, today| ledger(hours).allows_release(|commit| commit == today, |_| None).err();
        assert_eq!(refusal(&hours, "a later fix"), None);
        for (hours, today, words) in [
            (&hours[..], "a", "had a violation"),
            (&hours[1..], "c", "lacks 170 minutes on 3 members"),
        ] {
            assert!(refusal(hours, today).is_some_and(|error| error.contains(words)), "{words}");
        }
    }

    #[test]
    fn only_a_later_fix_of_the_soak_excuses_a_violation() {
        let mut ledger = ledger(&[
            (VERSION, "a", 3, 180, "valid"),
            (VERSION, "a", 3, 4, "VIOLATED"),
            (VERSION, "a", 5, 40, "valid"),
            (VERSION, "a", 5, 20, "valid"),
        ]);
        let violated = ledger.0[1].ended;
        for (commit, mend, refusal) in [
            (None, Some(violated), "had a violation"),
            (Some("unknown"), None, "had a violation"),
            (Some("earlier"), Some(violated - 1), "had a violation"),
        ] {
            ledger.0[1].soak_mended_in = commit.map(str::to_owned);
            let error = ledger.allows_release(|_| true, |_| mend).expect_err(refusal);
            assert!(error.contains(refusal), "{error}");
        }
        assert_eq!(ledger.allows_release(|_| true, |_| Some(violated)), Ok(()));
    }

    /// The first episode may run on the binary with the shim, or end within a minute.
    #[test]
    fn a_violation_counts_also_without_a_minute_on_the_static_binary() {
        let mut ledger = ledger(&[
            (VERSION, "a", 3, 180, "valid"),
            (VERSION, "a", 5, 60, "valid"),
            (VERSION, "a", 3, 4, "VIOLATED"),
        ]);
        ledger.0[2].static_minutes = 0;
        assert!(
            ledger
                .allows_release(|_| true, |_| None)
                .is_err_and(|error| error.contains("violation"))
        );
        assert_eq!(Vec::from_iter(ledger.violated()), ["a"]);
    }
}
