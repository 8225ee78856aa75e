//! `cargo xtask night [STEP...]`: the tests that are too slow for CI. Without names, it runs the steps
//! that are due, or all if none is.

use std::time::{Duration, SystemTime};

use super::budget::Budget;
use super::due;
use super::nightly_steps::{NightlyStep, STEPS};
use super::record::{self, Record};
use super::steps::{self, Step};
use crate::dist;
use crate::programs::root;

#[derive(clap::Args)]
pub(crate) struct Args {
    steps: Vec<String>,
    /// Run all steps, due or not
    #[arg(long, conflicts_with = "steps")]
    all: bool,
    /// Ignore the time budgets: all targets and many more seeds, for about ten hours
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
    if list {
        let due = due_steps()?;
        for (name, minutes, _) in STEPS {
            println!("{name:12} {minutes:3} min {}", if due.contains(&name) { "due" } else { "" });
        }
        return Ok(());
    }
    if names.is_empty() && !all && tested_product().is_ok() {
        names.extend(due_steps()?.into_iter().map(str::to_owned));
    }
    let today = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / (24 * 3600);
    let day = day.map_or(today, u64::from);
    println!("seeds and targets of --day={day}");
    let runs = STEPS.map(|step| {
        (step.0, move || record().run(step.0, || timed(step, day, full), tested_product))
    });
    let runs = runs.each_ref().map(|(name, run)| -> Step { (name, run) });
    steps::run(&steps::chosen(&runs, &names)?, |_, _| true)
}

/// Returns how long the step took after its builds.
fn timed((name, minutes, test): NightlyStep, day: u64, is_full: bool) -> Result<Duration, String> {
    let time = (!is_full).then_some(Duration::from_secs(60 * minutes));
    let budget = Budget::new(time, day);
    test(&budget)?;
    let used = budget.used();
    if time.is_some_and(|time| used > time) {
        println!("warning: {name} took {} s, and its budget is {minutes} minutes", used.as_secs());
    }
    Ok(used)
}

/// Refuses a release while a step is due.
pub(crate) fn demand_passed() -> Result<(), String> {
    match due_steps()?.join(", ") {
        steps if steps.is_empty() => Ok(()),
        steps => Err(format!("these steps are due: {steps}. Run `cargo xtask night`")),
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
        let (raft, nothing) = ("crates/raft/src/node/mod.rs", [""; 0]);
        for comment_or_test in ["Module", "Item", "Why", "check"] {
            assert_eq!(due_after(raft, comment_or_test, "other"), nothing, "{comment_or_test}");
        }
        for path in ["docs/a.md", "crates/raft/tests/a.rs", "crates/raft/src/a/tests.rs"] {
            assert_eq!(due_after(path, "7", "8"), nothing, "{path}");
        }
        assert_eq!(due_after("crates/client/src/cluster.rs", "7", "8"), ["clients"]);
        assert_eq!(due_after(raft, "7", "8"), ["simulation", "soak"]);
        assert_eq!(due_after(raft, "// 1", "// 2"), ["simulation", "soak"], "a string is code");
        assert_eq!(due_after("Cargo.lock", "7", "8").len(), STEPS.len());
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
