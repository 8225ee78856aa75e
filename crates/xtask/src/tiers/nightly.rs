//! `cargo xtask nightly [STEP...]`: the tests that are too slow for CI. Without names, it runs the steps
//! that are due, or all if none is.

use std::time::{Duration, SystemTime};

use super::budget::Budget;
use super::due;
use super::nightly_steps::{self, NightlyStep, STEPS};
use super::record::{self, Coverage, Record};
use super::steps::{self, Step};
use crate::binaries::{self, root};
use crate::dist;

#[derive(clap::Args)]
pub(crate) struct Args {
    steps: Vec<String>,
    /// Run all steps, due or not
    #[arg(long, conflicts_with = "steps")]
    all: bool,
    /// Ignore the time budgets: all targets, due or not, and many more seeds, for about ten hours
    #[arg(long)]
    full: bool,
    /// Take the seeds and targets of the run that printed this day
    #[arg(long)]
    day: Option<u16>,
    /// Only print the steps with their budgets, and which are due
    #[arg(long, exclusive = true)]
    list: bool,
}

pub(crate) fn run(Args { steps: mut names, all, full, day, list }: Args) -> Result<(), String> {
    let due = due_steps()?;
    if list {
        for (name, minutes, _) in STEPS {
            println!("{name:12} {minutes:3} min {}", if due.contains(&name) { "due" } else { "" });
        }
        return Ok(());
    }
    if names.is_empty() && !all && tested_product().is_ok() {
        names.extend(due.iter().map(|name| (*name).to_owned()));
    }
    let today = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / (24 * 3600);
    let day = day.map_or(today, u64::from);
    println!("seeds and targets of --day={day}");
    let runs = STEPS.map(|step| {
        let is_due = due.contains(&step.0);
        (step.0, move || record().run(step.0, || timed(step, day, full, is_due), tested_product))
    });
    let runs = runs.each_ref().map(|(name, run)| -> Step { (name, run) });
    steps::run(&steps::chosen(&runs, &names)?, |_, _| true)
}

fn timed(step: NightlyStep, day: u64, is_full: bool, is_due: bool) -> Result<Coverage, String> {
    let (name, minutes, test) = step;
    let time = (!is_full).then_some(Duration::from_secs(60 * minutes));
    let budget = Budget::new(time, day, is_due);
    test(&budget)?;
    let used = budget.used();
    if time.is_some_and(|time| used > time) {
        println!("warning: {name} took {} s, and its budget is {minutes} minutes", used.as_secs());
    }
    Ok(if budget.is_complete() { Coverage::Complete(used) } else { Coverage::Partial })
}

/// `cargo xtask soak`: the test `ageing`, on this binary or on an optimized build.
pub(crate) fn ageing(binary: Option<&str>) -> Result<(), String> {
    let server =
        if binary.is_some() { binaries::server(binary) } else { binaries::build_fast(&[]) };
    nightly_steps::ageing(&Budget::new(None, 0, true), &server?)
}

/// Refuses a release while a step is due.
pub(crate) fn demand_passed() -> Result<(), String> {
    match due_steps()?.join(", ") {
        steps if steps.is_empty() => Ok(()),
        steps => Err(format!("these steps are due: {steps}. Run `cargo xtask nightly`")),
    }
}

fn due_steps() -> Result<Vec<&'static str>, String> {
    record()
        .lacking(&STEPS.map(|(name, ..)| name), |step, commit| due::is_due(&root(), step, commit))
}

fn record() -> Record {
    Record(root().join(record::FILE))
}

/// The commit of the product, if a step that runs now tests it in full.
fn tested_product() -> Result<String, String> {
    let mut names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    let changes_tests = |name: &String| {
        name.starts_with("KELSON_") && name != "KELSON_SCREENSHOTS" || name == "WATCH_SEED"
    };
    if let Some(name) = names.find(changes_tests) {
        return Err(format!("{name} can change what is tested"));
    }
    dist::demand_commit().and_then(|()| dist::product_commit())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;
    use crate::peers::capture;

    const SOURCE: &str = "//! Module.\n/// Item.\nfn limit() -> &'static str {\n    // Why.\n    \"// 1\"\n}\n\
        #[cfg(test)]\nmod tests { fn check() {} }\nconst LAST: u8 = 7;\n";

    /// The steps that are due after a commit that replaces a word of [`SOURCE`] in this file.
    fn due_after(path: &str, old: &str, new: &str) -> Vec<&'static str> {
        let dir = tempfile::tempdir().expect("a directory");
        let git = |line: &str| {
            let mut git = Command::new("git");
            git.args(["-c", "user.name=test", "-c", "user.email=", "-c", "commit.gpgsign=false"]);
            capture(git.args(line.split(' ')).current_dir(&dir)).expect(line);
        };
        git("init");
        let file = dir.path().join(path);
        fs::create_dir_all(file.parent().expect("a parent")).expect("made");
        for text in [SOURCE.to_owned(), SOURCE.replace(old, new)] {
            fs::write(&file, text).expect("written");
            git("add .");
            git("commit -m change");
        }
        assert!(due::is_due(dir.path(), "soak", "0123abc"), "an unknown commit proves nothing");
        let names = STEPS.iter().map(|(name, ..)| *name);
        names.filter(|name| due::is_due(dir.path(), name, "HEAD~")).collect()
    }

    #[test]
    fn a_change_makes_only_its_own_steps_due() {
        let raft = "crates/raft/src/node/mod.rs";
        let nothing = [""; 0];
        for comment_or_test in ["Module", "Item", "Why", "check"] {
            assert_eq!(due_after(raft, comment_or_test, "other"), nothing, "{comment_or_test}");
        }
        for path in ["docs/a.md", "crates/raft/tests/a.rs", "crates/raft/src/a/tests.rs"] {
            assert_eq!(due_after(path, "7", "8"), nothing, "{path}");
        }
        let client = ["packages", "crates", "members", "shim", "etcd", "clients"];
        assert_eq!(due_after("crates/client/src/cluster.rs", "7", "8"), client);
        assert!(due_after(raft, "// 1", "// 2").contains(&"soak"), "a string is code");
        assert_eq!(due_after("Cargo.lock", "7", "8").len(), STEPS.len());
    }

    #[test]
    fn a_change_in_the_log_in_mvcc_or_in_watch_makes_its_slow_tests_due() {
        // `crates` has the models and random tests, `members` the crashes, power cuts and permissions,
        // and `shim` the disks of clusters.
        for dir in ["storage/src/wal", "raft/src/storage", "storage/src/mvcc", "server/src/watch"] {
            assert!(root().join("crates").join(dir).is_dir(), "{dir}");
            let due = due_after(&format!("crates/{dir}/mod.rs"), "7", "8");
            for step in ["crates", "members", "shim", "etcd", "promises", "soak"] {
                assert!(due.contains(&step), "{dir} does not make {step} due");
            }
        }
    }

    #[test]
    fn a_step_that_its_budget_cuts_short_records_no_pass() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let record = Record(file.path().to_owned());
        let step: NightlyStep = ("step", 0, |budget| budget.rotate(0..2, |_| Ok(())));
        let run = |commit: &str, is_due| {
            record.run("step", || timed(step, 1, false, is_due), || Ok(commit.to_owned()))
        };
        let has_passed_on =
            |commit: &str| record.lacking(&["step"], |_, passed| passed != commit) == Ok(vec![]);
        assert_eq!((run("aaa", false), has_passed_on("aaa")), (Ok(()), false));
        assert_eq!((run("aaa", true), has_passed_on("aaa")), (Ok(()), true));
        assert_eq!((run("bbb", false), has_passed_on("bbb")), (Ok(()), false));
        assert!(has_passed_on("aaa"), "a partial run that finds no error keeps the earlier pass");
    }

    #[test]
    fn each_step_is_due_after_some_change_of_code() {
        let rows = due::TABLE.iter().flat_map(|(_, steps)| *steps);
        let named = Vec::from_iter(rows.chain(&due::ALWAYS));
        for (name, ..) in &STEPS {
            assert!(named.contains(&name), "{name}");
        }
    }

    #[test]
    fn the_table_names_real_paths_and_steps() {
        for (prefix, steps) in due::TABLE {
            assert!(root().join(prefix).is_dir(), "{prefix}");
            assert!(
                steps.iter().all(|step| STEPS.iter().any(|(name, ..)| name == step)),
                "{prefix}"
            );
        }
    }

    #[test]
    fn the_budgets_are_those_of_the_manual_and_add_up_to_106_minutes() {
        assert_eq!(STEPS.iter().map(|(_, minutes, _)| minutes).sum::<u64>(), 106);
        let manual =
            dist::read(&root().join("CONTRIBUTING.md")).expect("the page").replace('*', "");
        for (name, minutes, _) in STEPS {
            assert!(manual.contains(&format!("| `{name}` | {minutes} |")), "{name}");
        }
    }
}
