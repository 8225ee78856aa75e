//! `cargo xtask guarantees`: generates docs/GUARANTEES.md from jepsen/claims.md (the promises and
//! their tests). All tests and mutants that are named there, or in TRANSITIONS.md or MECHANISMS.md
//! in docs/internals, must exist. `--check` fails if the document is out of date. No tests are run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use kelson_testkit::tree::rust_sources;

use crate::binaries::root;

const CLAIMS: &str = "jepsen/claims.md";
pub(crate) const MUTANTS: &str = "jepsen/mutants/README.md";
const DOCUMENT: &str = "docs/GUARANTEES.md";
const TRANSITIONS: &str = "docs/internals/TRANSITIONS.md";
const MECHANISMS: &str = "docs/internals/MECHANISMS.md";
const WALK: &str = "tests/sim/src/cluster/walk/table.rs";

/// One promise, with its tests and the mutants that they must detect.
#[derive(Debug, PartialEq, Eq)]
struct Claim {
    number: u32,
    promise: String,
    tests: Vec<String>,
    mutants: Vec<String>,
}

pub(crate) fn run(is_check: bool) -> Result<(), String> {
    let claims = claims(&read(CLAIMS)?)?;
    let missing = missing(&claims)?;
    if !missing.is_empty() {
        return Err(format!("{CLAIMS}:\n  {}", missing.join("\n  ")));
    }
    proven(TRANSITIONS, &read(TRANSITIONS)?)?;
    // Unlike a transition, a mechanism may name no test.
    let mechanisms = read(MECHANISMS)?;
    let names_test = |row: &&str| row.rsplit(" | ").next().is_some_and(|proof| proof.contains('`'));
    proven(MECHANISMS, &Vec::from_iter(mechanisms.lines().filter(names_test)).join("\n"))?;
    let text = document(&claims);
    if !is_check {
        std::fs::write(root().join(DOCUMENT), text)
            .map_err(|error| format!("{DOCUMENT}: {error}"))?;
    } else if read(DOCUMENT) != Ok(text) {
        return Err(format!("{DOCUMENT} is not current: run `cargo xtask guarantees`"));
    }
    Ok(())
}

/// The tests of all promises.
pub(crate) fn cited_tests() -> Result<BTreeSet<String>, String> {
    Ok(claims(&read(CLAIMS)?)?.into_iter().flat_map(|claim| claim.tests).collect())
}

fn read(path: &str) -> Result<String, String> {
    std::fs::read_to_string(root().join(path)).map_err(|error| format!("{path}: {error}"))
}

/// Parses the table of promises.
fn claims(text: &str) -> Result<Vec<Claim>, String> {
    let mut claims = Vec::new();
    for line in text.lines().filter(|line| line.starts_with("| ")) {
        let cells: Vec<&str> = line.trim_matches('|').split(" | ").map(str::trim).collect();
        let [number, promise, tests, mutants] = cells[..] else {
            return Err(format!("{CLAIMS}: not four cells: {line}"));
        };
        if number == "#" {
            continue;
        }
        let number = number.parse().map_err(|_| format!("{CLAIMS}: {number:?} is no number"))?;
        let promise = promise.to_owned();
        let tests = quoted(tests);
        claims.push(Claim { number, promise, tests, mutants: quoted(mutants) });
    }
    if claims.is_empty() {
        return Err(format!("{CLAIMS} has no table of claims"));
    }
    Ok(claims)
}

/// Refuses a table with a row whose last cell names no test, or one that does not exist.
fn proven(file: &str, text: &str) -> Result<(), String> {
    let mut unproven = Vec::new();
    for line in text.lines().filter(|line| line.starts_with("| ") && !line.ends_with("| proof |")) {
        let proof = line.trim_end_matches(" |").rsplit(" | ").next().unwrap_or_default();
        let tests = quoted(proof);
        if tests.is_empty() {
            unproven.push(format!("no proof: {line}"));
        }
        for test in tests {
            if !exists(&test)? {
                unproven.push(format!("there is no test `{test}`"));
            }
        }
    }
    if unproven.is_empty() { Ok(()) } else { Err(format!("{file}:\n  {}", unproven.join("\n  "))) }
}

/// Returns the texts between backquotes.
fn quoted(cell: &str) -> Vec<String> {
    cell.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Returns errors for tests and mutants that do not exist, and for mutants that no promise names.
fn missing(claims: &[Claim]) -> Result<Vec<String>, String> {
    let mut missing = Vec::new();
    let known = mutants()?;
    for claim in claims {
        for test in &claim.tests {
            if !exists(test)? {
                missing.push(format!("claim {}: there is no test `{test}`", claim.number));
            }
        }
        for mutant in claim.mutants.iter().filter(|mutant| !known.contains_key(*mutant)) {
            missing.push(format!("claim {}: {MUTANTS} has no `{mutant}`", claim.number));
        }
    }
    for (mutant, test) in &known {
        if claims.iter().filter(|claim| claim.mutants.contains(mutant)).count() != 1 {
            missing.push(format!("mutant `{mutant}` must prove one claim"));
        }
        if !(test.starts_with("kelson-sim ") || test.starts_with("model ") || exists(test)?) {
            missing.push(format!("mutant `{mutant}`: there is no test `{test}`"));
        }
    }
    Ok(missing)
}

/// The name of each mutant, and the test that must notice it.
pub(crate) fn mutants() -> Result<BTreeMap<String, String>, String> {
    let table = read(MUTANTS)?;
    let rows = table.lines().filter(|line| line.starts_with("| `")).map(quoted);
    let pair = |row| <[String; 2]>::try_from(row).map(Into::into);
    let pairs: Result<_, _> = rows.map(pair).collect();
    pairs.map_err(|row| format!("{MUTANTS}: {row:?} is not a mutant and its test"))
}

fn exists(test: &str) -> Result<bool, String> {
    let defines = |text: &str, name: &str| text.contains(&format!("fn {name}("));
    if let Some((file, name)) = test.split_once("::") {
        let mut texts = Vec::new();
        for dir in ["members", "members/slow", "members/nightly", "etcd", "etcd/slow"] {
            texts.push(rust_sources(&root().join("tests/tests").join(dir).join(file)));
            texts.extend(read(&format!("tests/tests/{dir}/{file}.rs")));
        }
        return Ok(texts.iter().any(|text| defines(text, name)));
    }
    if let Some(path) = test.strip_prefix("script ") {
        return Ok(root().join("tests/scripts").join(path).is_file());
    }
    if let Some(name) = test.strip_prefix("walk ") {
        return Ok(read(WALK)?.contains(&format!("\"{name}\"")));
    }
    if let Some(words) = test.strip_prefix("jepsen ") {
        return jepsen_knows(words);
    }
    let Some((package, name)) = test.split_once(": ") else { return Ok(false) };
    let Some(folder) = package.strip_prefix("kelson-") else { return Ok(false) };
    let parent = if folder == "jepsen" { root() } else { root().join("crates") };
    Ok(defines(&rust_sources(&parent.join(folder)), name))
}

/// Whether the jepsen command exists, and knows each of its arguments.
fn jepsen_knows(words: &str) -> Result<bool, String> {
    let mut words = words.split(' ');
    let command = words.next().unwrap_or_default();
    let sources = rust_sources(&root().join("jepsen/src")).to_lowercase();
    // A fault or a scenario is named by its variant, or by a text.
    let spellings = |word: &str| [format!("    {},", word.replace('-', "")), format!("\"{word}\"")];
    let is_known = |word: &str| {
        word.starts_with("--") || spellings(word).iter().any(|it| sources.contains(it))
    };
    let mutant = format!("command::{}(args) =>", command.replace('-', ""));
    let main = read("jepsen/src/main.rs")?.to_lowercase();
    let has_command = main.contains(&mutant);
    Ok(has_command && words.all(is_known))
}

fn document(claims: &[Claim]) -> String {
    let mut out = String::from(
        "# Guarantees\n\n\
         `cargo xtask guarantees` generates this page from jepsen/claims.md.\n\n\
         ## Promises\n\n\
         Each promise has [tests](../jepsen/claims.md). Mutants of Kelson, which each break one promise on purpose, prove\n\
         that these tests notice it (`jepsen mutants`). The tests are part of the source that this page describes.\n\
         What remains open is among the [known issues](COMPATIBILITY.md#known-issues).\n\n\
         | # | Promise | Tests | Mutants |\n|---|---|---|---|\n",
    );
    for claim in claims {
        let mutants =
            if claim.mutants.is_empty() { "none".to_owned() } else { claim.mutants.join(", ") };
        let tests = match claim.tests.len() {
            0 => "none".to_owned(),
            number => number.to_string(),
        };
        let Claim { number, promise, .. } = claim;
        writeln!(out, "| {number} | {promise} | {tests} | {mutants} |").expect("text grows");
    }
    let mutants: usize = claims.iter().map(|claim| claim.mutants.len()).sum();
    let unproven: Vec<String> = claims
        .iter()
        .filter(|claim| claim.tests.is_empty() || claim.mutants.is_empty())
        .map(|claim| claim.number.to_string())
        .collect();
    writeln!(out, "\n{} promises, {mutants} mutants.", claims.len()).expect("text grows");
    if !unproven.is_empty() {
        let list = unproven.join(", ");
        writeln!(out, "Promises without a test or a mutant: {list}. They are intentions.")
            .expect("text grows");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW: &str = "| 7 | It holds. | `crash::no_such_test`, `script kv/put` | `local-rads` |";

    #[test]
    fn a_row_is_taken_apart_and_checked() {
        let claims = claims(ROW).expect("a row");
        assert_eq!(claims[0].tests, ["crash::no_such_test", "script kv/put"]);
        let missing = missing(&claims).expect("the sources are there");
        let says = |text: &str| missing.iter().any(|line| line.contains(text));
        assert!(says("no test `crash::no_such_test`") && !says("kv/put"), "{missing:?}");
        assert!(says("has no `local-rads`"), "{missing:?}");
        assert!(says("mutant `skip-fsync` must prove one claim"), "{missing:?}");
    }

    #[test]
    fn each_transition_needs_a_test_that_exists() {
        let row = |proof: &str| proven(TRANSITIONS, &format!("| what | {proof} |"));
        assert!(row("`script kv/put`").is_ok());
        assert!(row("`script kv/none`").is_err_and(|error| error.contains("no test")));
        assert!(row("words").is_err_and(|error| error.contains("no proof")));
    }
}
