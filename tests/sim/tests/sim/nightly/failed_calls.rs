//! Tests a part of all failed calls and of all file changes on a stopped member, and checks that a
//! missing write is noticed.

use std::path::Path;

use kelson_raft::NodeConfig;
use kelson_sim::calls::{
    Bench, Choice, Extent, Failure, Outcome, Phase, Tried, Verdict, Wrong, failures,
};
use kelson_sim::image::fast_dir;
use kelson_sim::old_files::{Change, Life, Refused};
use kelson_sim::plan::Scale;
use parking_lot::Mutex;

const SCALE: Scale = Scale { seed: 1, operations: 30 };

fn binary() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_kelson-sim"))
}

/// Tries those failures of some phases that `wanted` selects.
fn try_out(
    phases: &[Phase],
    wanted: impl Fn(&(usize, Failure)) -> bool,
) -> Vec<(Failure, Verdict)> {
    let home = tempfile::tempdir_in(fast_dir()).expect("a directory");
    let bench = Bench::new(binary(), home.path(), SCALE).expect("a member lives");
    let calls = bench.all_calls(phases).expect("nothing is wrong without a failure");
    let choice = Choice { extent: Extent::Some, call: None };
    let chosen: Vec<_> = (1..).zip(failures(&calls, &choice)).filter(wanted).collect();
    run(&bench, &chosen)
}

fn run(bench: &Bench, chosen: &[(usize, Failure)]) -> Vec<(Failure, Verdict)> {
    let verdicts = Mutex::new(Vec::new());
    let tell = |tried: Tried<'_>| {
        verdicts.lock().push((tried.failure.clone(), tried.verdict.clone()));
        Ok(())
    };
    bench.try_all(chosen, 2, &tell).expect("processes can be started");
    verdicts.into_inner()
}

fn broken(verdicts: &[(Failure, Verdict)]) -> Vec<String> {
    let is_broken =
        |(_, verdict): &&(Failure, Verdict)| matches!(verdict.wrong, Some(Wrong::Broken(_)));
    let text = |(failure, verdict): &(Failure, Verdict)| format!("{failure}: {verdict:?}");
    verdicts.iter().filter(is_broken).map(text).collect()
}

#[test]
fn a_failed_call_at_work_costs_nothing() {
    let phases = [Phase::Checkpoint, Phase::Compaction, Phase::End];
    let verdicts = try_out(&phases, |(number, _)| number % 2 == 0);
    assert_eq!(broken(&verdicts), Vec::<String>::new());
    for outcome in [Outcome::WentOn, Outcome::Ended] {
        let count = verdicts.iter().filter(|(_, verdict)| verdict.outcome == outcome).count();
        assert!(count > 3, "{outcome:?}: {count} of {}", verdicts.len());
    }
}

#[test]
fn a_write_that_never_happened_is_noticed() {
    let home = tempfile::tempdir_in(fast_dir()).expect("a directory");
    let bench = Bench::new(binary(), home.path(), SCALE).expect("a member lives");
    let failure = Failure::parse("checkpoint:write:data/member/wal/*.wal:1:UNTOLD");
    let verdicts = run(&bench, &[(1, failure.expect("it is one"))]);
    assert_eq!(verdicts[0].1.outcome, Outcome::WentOn, "nobody was told: {verdicts:?}");
    assert_eq!(broken(&verdicts).len(), 1, "{verdicts:?}");
}

#[test]
fn a_member_with_files_of_another_moment_refuses_or_has_everything() {
    let home = tempfile::tempdir_in(fast_dir()).expect("a directory");
    let life = Life::new(binary(), home.path()).expect("a member lives");
    let mut changes = life.changes().expect("it has files");
    // There are many of these files, and all are alike.
    changes.retain(|change| change.paths.len() == 1 && !change.paths[0].contains("/slabs/"));
    let verdicts = Mutex::new(Vec::new());
    let tell = |change: &Change, verdict| verdicts.lock().push((change.to_string(), verdict));
    life.try_all(&changes, 2, &tell).expect("processes can be started");
    let verdicts = verdicts.into_inner();
    let wrong: Vec<_> = verdicts.iter().filter(|(_, verdict)| verdict.is_err()).collect();
    assert!(wrong.is_empty(), "{wrong:?}");
    for refused in [true, false] {
        let is_so = |(_, verdict): &&(String, _)| *verdict == Ok(Refused(refused));
        assert!(verdicts.iter().filter(is_so).count() > 3, "refused {refused}: {verdicts:?}");
    }
}

#[test]
fn only_a_member_that_does_not_start_has_refused() {
    let home = tempfile::tempdir_in(fast_dir()).expect("a directory");
    let life = Life::new(binary(), home.path()).expect("a member lives");
    // One of two voters starts alone, but answers no read.
    let newest = home.path().join("moment-4");
    std::fs::remove_dir_all(&newest).expect("the newest files are there");
    let mut founder = NodeConfig {
        log_segment_bytes: 64 << 10,
        max_request_bytes: 16 << 10,
        ..NodeConfig::with_defaults(&newest)
    };
    founder.initial_cluster.push(("other".to_owned(), vec!["http://127.0.0.1:1".to_owned()]));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let (node, _reader, _) = kelson_member::start(founder).await.expect("it starts");
        node.shutdown().await;
    });
    let unchanged = [Change { paths: Vec::new(), moment: None }];
    let verdicts = Mutex::new(Vec::new());
    let tell = |_: &Change, verdict| verdicts.lock().push(verdict);
    life.try_all(&unchanged, 1, &tell).expect("processes can be started");
    let verdicts = verdicts.into_inner();
    let is_wrong = matches!(&verdicts[..], [Err(text)] if text.contains("answers nothing"));
    assert!(is_wrong, "{verdicts:?}");
    // Without the facts about the member, nothing can be tested.
    std::fs::remove_file(home.path().join("facts")).expect("the facts are there");
    let error = life.try_all(&unchanged, 1, &|_, _| ()).expect_err("it was not tested");
    assert!(error.contains("No such file"), "{error}");
}
