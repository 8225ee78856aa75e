//! Which nightly step has passed on which commit. The record is committed, because a release asks for it.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::steps::present_name;
use crate::dist::read;

pub(super) const FILE: &str = "jepsen/night.txt";
const HEADING: &str = "# `cargo xtask nightly` writes this: each step that has passed and not failed since, the commit that it tested, and its seconds.\n";

/// The record holds only its path, because several runs of the nightly suite can write the file.
pub(super) struct Record(pub(super) PathBuf);

#[derive(Debug, PartialEq)]
struct Pass {
    commit: String,
    seconds: Option<u64>,
}

/// How a step ended that found no error.
pub(super) enum Coverage {
    /// It tested all its targets, in this time after its builds.
    Complete(Duration),
    /// Its budget cut it short.
    Partial,
}

impl Record {
    /// Those of the steps that have not passed, or that `is_due` again since the commit of their pass.
    pub(super) fn lacking<'a>(
        &self,
        steps: &[&'a str],
        is_due: impl Fn(&str, &str) -> bool,
    ) -> Result<Vec<&'a str>, String> {
        let passed = self.read()?;
        let lacks = |step: &&str| passed.get(*step).is_none_or(|pass| is_due(step, &pass.commit));
        Ok(steps.iter().copied().filter(lacks).collect())
    }

    /// Runs a step. It is recorded only if it is complete, and `tested` names the same product before
    /// and after it.
    pub(super) fn run(
        &self,
        name: &str,
        step: impl FnOnce() -> Result<Coverage, String>,
        tested: impl Fn() -> Result<String, String>,
    ) -> Result<(), String> {
        let Ok(product) =
            tested().inspect_err(|reason| println!("{name} is not recorded: {reason}"))
        else {
            return step().map(drop);
        };
        // An earlier pass must not hide a run that hangs and is killed.
        let earlier = self.read()?.remove(name);
        self.set(name, None)?;
        let seconds = match step()? {
            Coverage::Complete(time) => Some(time.as_secs()),
            Coverage::Partial => return self.set(name, earlier),
        };
        match tested() {
            Ok(now) if now == product => self.set(name, Some(Pass { commit: product, seconds })),
            now => Err(format!(
                "passed, but {product} has changed meanwhile: {}",
                now.unwrap_or_else(|it| it)
            )),
        }
    }

    fn read(&self) -> Result<BTreeMap<String, Pass>, String> {
        let mut passed = BTreeMap::new();
        for line in read(&self.0)?.lines() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] | ["#", ..] => {}
                [step, commit, seconds] => {
                    let pass = Pass { commit: commit.to_owned(), seconds: seconds.parse().ok() };
                    passed.insert(present_name(step).to_owned(), pass);
                }
                _ => {
                    return Err(format!(
                        "{}: {line:?} is no step, commit and seconds",
                        self.0.display()
                    ));
                }
            }
        }
        Ok(passed)
    }

    fn set(&self, step: &str, pass: Option<Pass>) -> Result<(), String> {
        let mut passed = self.read()?;
        match pass {
            Some(pass) => passed.insert(step.to_owned(), pass),
            None => passed.remove(step),
        };
        let lines = passed.iter().map(|(step, Pass { commit, seconds })| {
            format!("{step} {commit} {}\n", seconds.map_or("-".to_owned(), |it| it.to_string()))
        });
        fs::write(&self.0, HEADING.to_owned() + &lines.collect::<String>())
            .map_err(|error| format!("write {}: {error}", self.0.display()))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn record(text: &str) -> (tempfile::TempDir, Record) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("night.txt");
        fs::write(&path, text).expect("written");
        (dir, Record(path))
    }

    #[test]
    fn only_the_last_run_of_a_step_counts_and_only_for_its_product() {
        let (_dir, record) = record("# a heading\r\n\r\nold aaa -\r\nagain aaa -\r\nfailed bbb 3");
        let tested = || Ok("bbb".to_owned());
        let fails = || {
            assert_eq!(
                record.lacking(&["failed"], |_, commit| commit != "bbb"),
                Ok(vec!["failed"]),
                "while it runs"
            );
            Err("broken".to_owned())
        };
        assert_eq!(record.run("failed", fails, tested), Err("broken".to_owned()));
        for name in ["again", "new"] {
            assert_eq!(
                record.run(name, || Ok(Coverage::Complete(Duration::from_secs(7))), tested),
                Ok(())
            );
            assert_eq!(record.read().expect("a record")[name].seconds, Some(7));
        }
        let steps = ["old", "again", "new", "failed"];
        assert_eq!(record.lacking(&steps, |_, commit| commit != "bbb"), Ok(vec!["old", "failed"]));
        assert_eq!(
            record.lacking(&steps, |_, commit| commit != "aaa"),
            Ok(vec!["again", "new", "failed"])
        );
    }

    #[test]
    fn a_step_counts_only_if_it_began_and_ended_on_one_commit() {
        let changes = Err("changes");
        for (before, after) in [(changes, Ok("bbb")), (Ok("bbb"), changes), (Ok("aaa"), Ok("bbb"))]
        {
            let (_dir, record) = record("");
            let now = Cell::new(before);
            let step = || {
                now.set(after);
                Ok(Coverage::Complete(Duration::ZERO))
            };
            let outcome =
                record.run("step", step, || now.get().map(Into::into).map_err(Into::into));
            assert_eq!((now.get(), outcome.is_ok()), (after, before.is_err()));
            assert_eq!(record.read(), Ok(BTreeMap::new()), "{before:?}, then {after:?}");
        }
    }

    #[test]
    fn a_damaged_record_is_refused() {
        let (_dir, record) = record("step aaa 3\n=======\n");
        assert!(
            record
                .lacking(&["step"], |_, commit| commit != "aaa")
                .is_err_and(|error| error.contains("======="))
        );
    }
}
