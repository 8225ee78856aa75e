//! Tests of the simulated clusters: a fixed set of seeds breaks no rule, a seed always gives the
//! same run, and planted errors are found.

use std::path::Path;
use std::process::{Command, Output};

use kelson_sim::cluster::walk::table::TABLE;

fn turmoil(words: &[&str]) -> Output {
    simulate("turmoil", words)
}

fn walk(words: &[&str]) -> Output {
    simulate("walk", words)
}

fn simulate(command: &str, words: &[&str]) -> Output {
    run(&mut Command::new(env!("CARGO_BIN_EXE_kelson-sim")), command, words)
}

fn run(binary: &mut Command, command: &str, words: &[&str]) -> Output {
    let keep = tempfile::tempdir().expect("a directory");
    binary
        .arg(command)
        .args(words)
        .arg("--keep")
        .arg(keep.path())
        .output()
        .unwrap_or_else(|error| panic!("run {binary:?}: {error}"))
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// The number in a line between two texts.
fn number(line: &str, before: &str, after: &str) -> u64 {
    let (_, rest) = line.split_once(before).unwrap_or_else(|| panic!("no {before:?}: {line}"));
    let (number, _) = rest.split_once(after).unwrap_or_else(|| panic!("no {after:?}: {line}"));
    number.parse().unwrap_or_else(|_| panic!("no number behind {before:?}: {line}"))
}

#[test]
fn a_fixed_set_of_seeds_breaks_no_rule() {
    let output = turmoil(&["--seeds", "8..13"]);
    let text = said(&output);
    assert!(output.status.success(), "{text}");
    let last = text.lines().last().unwrap_or_default();
    assert!(last.contains("violations 0"), "{last}");
    // A run whose clients get no answers could not reveal a broken promise.
    let operations = number(last, "operations ", " (");
    let unknown = number(last, " (", " unknown");
    let reads = number(last, " unknown, ", " linearizable reads");
    assert!(operations >= 5 * 1_000, "{last}");
    assert!(unknown * 20 < operations, "{last}");
    assert!(reads * 5 > operations, "{last}");
    // Each kind of fault must occur, or this set of seeds proves nothing about it.
    let kinds = [
        "split",
        "one-way",
        "link",
        "hold",
        "latency",
        "loss",
        "resets",
        "kill",
        "power-one",
        "power-many",
        "away",
        "slow-disk",
        "break-transfer",
        "add",
        "promote",
        "remove",
    ];
    for kind in kinds {
        assert!(last.contains(&format!("{kind} ")), "no {kind}: {last}");
    }
}

#[test]
fn five_members_break_no_rule() {
    let output = turmoil(&["--seeds", "7..8", "--members", "5", "--seconds", "10"]);
    let text = said(&output);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("ring "), "no ring: {text}");
}

#[test]
fn clusters_with_etcd_members_break_no_rule() {
    // One seed for each kind of round.
    let output = simulate("mixed", &["--seeds", "1..7"]);
    let text = said(&output);
    assert!(output.status.success() && text.contains("violations 0"), "{text}");
}

/// A few walks; `kelson-sim walk --seeds 1..2001` covers all transitions.
#[test]
fn a_cluster_keeps_its_promises_between_two_states() {
    let output = walk(&["--seeds", "1..9"]);
    let text = said(&output);
    assert!(output.status.success(), "{text}");
    let last = text.lines().last().unwrap_or_default();
    assert!(last.contains("violations 0"), "{last}");
    let taken = TABLE.iter().filter(|row| last.contains(&format!("{} ", row.name))).count();
    assert!(taken > 8, "{taken} transitions: {last}");
}

/// The promise that each walk tests, in order:
/// - A removed member does not make the remaining one believe that it runs on an older copy.
/// - A new leader that promotes a member keeps its acknowledged peer URLs.
/// - A voter campaigns until its removal is committed, because the others may need its entries.
/// - A membership change that was made is not reported as refused.
/// - The answers of a member that has lost its disk do not count for a majority.
/// - A new member that has published its directory starts again, although it has no entry yet.
#[test]
fn promises_that_were_once_broken_are_kept() {
    for words in [
        &["--seed", "30", "--path", "remove-follower"][..],
        &["--seed", "102", "--path", "add-voter,add-and-readdress"],
        &["--seed", "838"],
        &["--seed", "1474"],
        &["--seed", "1567"],
        &["--seed", "34"],
    ] {
        let text = said(&walk(words));
        assert!(text.contains("violations 0"), "{text}");
    }
}

/// The request arrives after its retry has added a learner, and after that one was removed.
#[test]
fn a_member_that_a_late_request_adds_can_be_removed() {
    let dir = tempfile::tempdir().expect("a folder");
    let trace = trace_of(&["--path", "add-late"], "walk", "1", &dir.path().join("trace"));
    assert!(String::from_utf8_lossy(&trace).contains("was added twice"), "no request was late");
}

/// All topologies of three members and a few of five; `kelson-sim links --members 5` covers all of
/// five.
#[test]
fn wherever_one_member_reaches_a_majority_somebody_writes() {
    for words in [
        &["--members", "3"][..],
        &["--members", "3", "--round-trip", "200"],
        &["--members", "3", "--sync", "500"],
        &["--members", "3", "--sync", "700"],
        &["--members", "5", "--seeds", "90..100"],
        &["--members", "5", "--seeds", "15..19", "--sync", "700"],
        &["--members", "5", "--seeds", "109..111", "--sync", "700"],
    ] {
        let output = simulate("links", words);
        let text = said(&output);
        assert!(output.status.success(), "{text}");
        assert!(text.contains("(links ") && text.contains("violations 0"), "{text}");
    }
}

fn trace(seed: &str, path: &Path) -> Vec<u8> {
    trace_of(&["--seconds", "12"], "turmoil", seed, path)
}

fn trace_of(words: &[&str], command: &str, seed: &str, path: &Path) -> Vec<u8> {
    let path_text = path.to_str().expect("it is text");
    let words = [&["--seed", seed, "--trace", path_text], words].concat();
    let output = simulate(command, &words);
    assert!(output.status.success(), "{}", said(&output));
    std::fs::read(path).expect("a trace")
}

#[test]
fn the_same_seed_twice_gives_the_same_trace() {
    let dir = tempfile::tempdir().expect("a directory");
    let runs = ["first", "second"].map(|name| trace("3", &dir.path().join(name)));
    assert!(runs[0].len() > 10_000, "a trace of {} bytes", runs[0].len());
    assert!(runs[0] == runs[1], "one seed gave two runs");
    let walked = ["first", "second"].map(|name| trace_of(&[], "walk", "5", &dir.path().join(name)));
    assert!(walked[0] == walked[1], "one seed gave two walks");
    assert!(runs[0] != trace("2", &dir.path().join("other")), "two seeds gave one run");
}

/// Each error must be found by the rule that it breaks. Another rule may notice it first, and each change
/// of the timing changes what a seed does, so the test goes on to later seeds.
#[test]
fn planted_errors_are_found() {
    for (flaw, first, rule) in [
        ("no-sync", 3, "does not start"),
        ("early-ack", 3, "members differ"),
        ("local-reads", 2, "a read was stale"),
        ("panic", 1, "panicked at"),
    ] {
        let found = |line: &str| line.starts_with("VIOLATION seed ") && line.contains(rule);
        let mut runs =
            (first..30).map(|seed| turmoil(&["--seed", &seed.to_string(), "--flaw", flaw]));
        let output = runs.find(|output| said(output).lines().any(found));
        let output = output.unwrap_or_else(|| panic!("{flaw}: no seed finds {rule:?}"));
        let text = said(&output);
        assert_eq!(output.status.code(), Some(1), "{flaw} passed: {text}");
        let again = "again: kelson-sim turmoil --seed ";
        assert!(text.contains(again), "{text}");
    }
}

/// Each mutant of the product must be found within these seeds, and by the rule that it
/// breaks. The binary contains all mutants; an empty name selects none.
#[test]
#[ignore = "needs the binary that `cargo xtask mutants` builds"]
fn mutants_are_found() {
    let binary = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/sabotage/kelson-sim");
    let broken = |mutant: &str, command: &str, words: &[&str]| {
        run(Command::new(&binary).env("KELSON_SABOTAGE", mutant), command, words)
    };
    for (mutant, words, rule) in [
        ("local-reads", "turmoil --seeds 1..3", "a read was stale"),
        ("skip-fsync", "turmoil --seeds 2..4", "does not start"),
        ("vote-forgotten", "turmoil --seeds 1..3", "it forgot its vote"),
        ("revision-forgotten", "turmoil --seeds 1..3", "members differ"),
        ("applied-behind", "turmoil --seeds 1..3", "members differ"),
        ("repeat-appended", "turmoil --seeds 1..3", "and again at"),
        ("former-transfer-stays", "turmoil --seeds 8..13", "not whole"),
        ("lease-ttl-forgotten", "turmoil --seeds 1..3", "members hold different leases"),
        ("applied-read", "walk --seeds 1..2 --path add-voter", "a read may be stale"),
        ("leads-unasked", "walk --seeds 1..2 --path copy-of-one", "has two leaders"),
        ("lost-log-votes", "walk --seeds 1..2 --path last-with-no-log", "revision 4 was "),
        ("older-copy-accepted", "walk --seeds 1..13 --path older-copy", "log reversion"),
        ("half-change-refused", "walk --seeds 1..301 --path remove-leader", "told as refused"),
        ("lease-by-name", "walk --seeds 1..2", "taken for the former"),
        ("etcd-rule-ignored", "mixed --seeds 36..37", "two leaders have committed entry"),
        ("commit-untold", "mixed --seeds 1..2", "two leaders have committed entry"),
        ("removal-for-kelson", "mixed --seeds 3..4", "a change of members is not made"),
        ("change-forgotten", "mixed --seeds 4..5", "a majority elects after a removal"),
        ("leaving-unasked", "mixed --seeds 5..6", "the others elect during a removal"),
    ] {
        let words: Vec<&str> = words.split(' ').collect();
        let (command, words) = words.split_first().expect("a command");
        assert!(broken("", command, words).status.success(), "{words:?} is broken");
        let text = said(&broken(mutant, command, words));
        // After a panic of openraft the process ends, and the reason is in the lines below.
        let is_found = text.split_once("VIOLATION seed ").is_some_and(|(_, it)| it.contains(rule));
        assert!(is_found, "{mutant}: no {rule:?}: {text}");
        assert!(text.contains(&format!("again: KELSON_SABOTAGE={mutant} ")), "{text}");
    }
}

/// The command finds a violation but cannot save its trace. It must still report the violation.
#[test]
fn an_error_hides_no_violation() {
    let output = Command::new(env!("CARGO_BIN_EXE_kelson-sim"))
        .args(["turmoil", "--seeds", "1..3", "--workers", "1", "--flaw", "panic"])
        .args(["--keep", "/dev/null/none"])
        .output()
        .expect("run it");
    let text = said(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    let last = text.lines().last().unwrap_or_default();
    assert!(last.starts_with("seeds 1, ") && last.contains("violations 1"), "{text}");
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("keep what was found"), "{error}");
}

#[test]
fn a_failing_schedule_shrinks() {
    let output = turmoil(&["--seed", "5", "--seconds", "10", "--flaw", "no-sync", "--shrink"]);
    let text = said(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    let at = text.find("smallest schedule").expect("it shrinks");
    let steps = text[at..].lines().skip(1).take_while(|line| !line.contains("again:"));
    let steps: Vec<&str> = steps.collect();
    assert_eq!(steps.len(), 1, "one power cut is enough: {steps:?}");
    assert!(steps[0].contains("Power") || steps[0].contains("BreakTransfer"), "{steps:?}");
}

#[test]
fn wrong_words_are_refused() {
    for words in [&["--path", "nowhere"][..], &["--members", "3"], &["--seeds", "5"]] {
        assert_eq!(walk(words).status.code(), Some(2), "{words:?}");
    }
    for words in [
        &["--seeds", "5"][..],
        &["--seeds", "9..1"],
        &["--seeds", "7..7"],
        &["--members", "4"],
        &["--flaw", "none"],
        &["--seconds", "1"],
        &["--colour", "red"],
        // Each seed would replace the trace of the one before.
        &["--seeds", "1..3", "--trace", "/dev/null"],
    ] {
        assert_eq!(turmoil(words).status.code(), Some(2), "{words:?}");
    }
}
