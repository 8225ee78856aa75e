//! Which step of the night has passed on which product. The record is committed, because the night takes
//! longer than many machines live, and because a release must be able to ask for it.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use crate::dist::read;

pub(super) const FILE: &str = "jepsen/night.txt";
const HEADING: &str = "# `cargo xtask night` writes this: each step whose last run passed, and the product that it tested.\n";

pub(super) struct Record {
    path: PathBuf,
    /// The commit of the product, by step.
    passed: BTreeMap<String, String>,
}

impl Record {
    pub(super) fn read(path: PathBuf) -> Result<Self, String> {
        let mut passed = BTreeMap::new();
        for line in read(&path)?.lines() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [] | ["#", ..] => {}
                [step, commit] => drop(passed.insert(step.to_owned(), commit.to_owned())),
                _ => return Err(format!("{}: {line:?} is no step and commit", path.display())),
            }
        }
        Ok(Self { path, passed })
    }

    pub(super) fn has_passed(&self, step: &str, product: &str) -> bool {
        self.passed.get(step).is_some_and(|commit| commit == product)
    }

    /// Notes that a step has passed on a product. Without a product, it forgets the step.
    pub(super) fn set(&mut self, step: &str, product: Option<&str>) -> Result<(), String> {
        match product {
            Some(commit) => self.passed.insert(step.to_owned(), commit.to_owned()),
            None => self.passed.remove(step),
        };
        let lines = self.passed.iter().map(|(step, commit)| format!("{step} {commit}\n"));
        fs::write(&self.path, HEADING.to_owned() + &lines.collect::<String>())
            .map_err(|error| format!("write {}: {error}", self.path.display()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_run_of_a_step_counts_and_only_for_its_product() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("night.txt");
        fs::write(&path, "# a heading\r\n\r\nold aaa\r\nagain aaa\r\nfailed bbb").expect("written");
        let mut record = Record::read(path.clone()).expect("a record");
        for (step, product) in [("again", Some("bbb")), ("new", Some("bbb")), ("failed", None)] {
            record.set(step, product).expect("written");
        }
        let record = Record::read(path.clone()).expect("a record");
        let passed = ["old", "again", "new", "failed"].map(|step| record.has_passed(step, "bbb"));
        assert_eq!((passed, record.has_passed("old", "aaa")), ([false, true, true, false], true));

        fs::write(&path, "<<<<<<< HEAD\n=======\n").expect("written");
        assert!(Record::read(path).is_err_and(|error| error.contains("=======")));
    }
}
