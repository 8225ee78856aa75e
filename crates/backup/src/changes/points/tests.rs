//! Tests of recovery points, with synthetic change files.

use super::super::block::tests::block;
use super::super::file::tests::{X, Y, file};
use super::*;
use crate::record::tests::record;
use crate::repository::tests::at;

/// A backup. Revision N is the newest one N seconds after half past six.
fn found(revision: i64, chain: &str) -> Found {
    let record = record(&time(revision).to_string(), revision, true);
    let record = Record { chain: Some(chain.to_owned()), ..record };
    let path = record.name().into();
    Found { time: record.time, revision, path, record: Some(record), problem: None }
}

fn time(revision: i64) -> UtcTime {
    block(revision, revision, "k").marks[0].utc().expect("a time")
}

/// Saves changes of the key `k`. The revisions in `deletions` delete it.
fn save(repository: &Repository, after: i64, last: i64, chain: &str, deletions: &[i64]) {
    let mut block = block(after, last, "k");
    for row in &mut block.rows {
        row.tombstone = deletions.contains(&row.revision);
    }
    let file = file(time(after), (after, last), chain);
    let content = block.compress().expect("packs");
    repository.backend().write(&file.name(), &content).expect("writes");
}

fn points_of<'a>(repository: &'a Repository, backups: &'a [Found]) -> RecoveryPoints<'a> {
    RecoveryPoints::of(repository, &Catalog::read(repository).expect("reads"), backups)
}

#[test]
fn a_recovery_point_is_found_by_revision_time_and_deletion() {
    let dir = tempfile::tempdir().expect("a directory");
    let repository = at(dir.path());
    save(&repository, 10, 22, X, &[22]);
    save(&repository, 10, 25, X, &[22]);
    save(&repository, 25, 30, X, &[]);
    let backups = [found(10, X), found(24, X)];
    let points = points_of(&repository, &backups);
    let base = |point: RecoveryPoint<'_>| (point.base.revision, point.revision);
    let at = |revision| base(points.at_revision(revision, false).expect("it is there"));
    assert_eq!([at(10), at(23), at(24), at(30)], [(10, 10), (10, 23), (24, 24), (24, 30)]);
    assert_eq!(base(points.at_time(time(17)).expect("it is there")), (10, 17));
    assert_eq!(base(points.at_time(time(30)).expect("it is there")), (24, 30));
    let (point, text) = points.before_delete(b"k", false).expect("it was deleted");
    assert_eq!(base(point), (10, 21));
    assert_eq!(text, format!("k was deleted by revision 22 at {}", time(22)));
    assert_eq!(base(points.before_delete(b"", true).expect("a prefix").0), (10, 21));
    let never = points.before_delete(b"other", false).expect_err("it was never there");
    assert!(never.to_string().starts_with("no deletion of the key other is known"), "{never}");
    let ranges = Vec::from_iter(points.stretches().expect("reads").into_iter().map(|it| it.range));
    let ranges: Vec<_> = ranges.iter().map(|range| (range.from, range.until)).collect();
    assert_eq!(ranges, [((time(10), 10), (time(30), 30))]);
}

/// A guess between two deletions once restored outdated values, or one key out of fifty.
#[test]
fn several_deletions_are_listed_with_their_commands() {
    let refusal = |deletions: &[i64]| {
        let dir = tempfile::tempdir().expect("a directory");
        let repository = at(dir.path());
        save(&repository, 10, 200, X, deletions);
        let backups = [found(10, X)];
        points_of(&repository, &backups).before_delete(b"", true).expect_err("several").to_string()
    };
    let two = refusal(&[20, 130]);
    assert!(two.starts_with("2 deletions fit"), "{two}");
    for revision in [20, 130] {
        let lines =
            format!("{}: 1 key, k\n    --timeline= --to-revision={}", time(revision), revision - 1);
        assert!(two.contains(&lines), "{two}");
    }
    let many = refusal(&Vec::from_iter(11..=200));
    assert!(many.starts_with("190 deletions fit") && many.lines().count() == 41, "{many}");
}

#[test]
fn a_deletion_before_a_gap_is_a_question() {
    let before = |earlier: &[i64], later: &[i64]| {
        let dir = tempfile::tempdir().expect("a directory");
        let repository = at(dir.path());
        save(&repository, 10, 20, X, earlier);
        save(&repository, 30, 40, Y, later);
        let backups = [found(10, X), found(30, Y)];
        let points = points_of(&repository, &backups);
        let found = points.before_delete(b"k", false);
        found.map(|(point, _)| point.revision).map_err(|error| error.to_string())
    };
    assert!(before(&[19], &[]).expect_err("a doubt").contains("missing after revision 20"));
    assert!(before(&[19], &[35]).expect_err("two").starts_with("2 deletions"));
    assert_eq!(before(&[], &[35]), Ok(34));
}

#[test]
fn a_gap_is_refused_and_its_ends_are_named() {
    let dir = tempfile::tempdir().expect("a directory");
    let repository = at(dir.path());
    save(&repository, 10, 30, X, &[]);
    save(&repository, 40, 50, X, &[]);
    let backups = [found(10, X), found(60, Y)];
    let points = points_of(&repository, &backups);
    let refused = points.at_revision(35, false).expect_err("it is missing").to_string();
    assert!(refused.ends_with(": --to-revision 30, --to-revision 60"), "{refused}");
    let refused = points.at_time(time(35)).expect_err("it is missing").to_string();
    let ends = format!(": --to-time {}, --to-time {}", time(30), time(60));
    assert!(refused.ends_with(&ends), "{refused}");
    let refused = points.at_time(time(5)).expect_err("nothing is so old").to_string();
    assert!(refused.ends_with(&format!(": --to-time {}", time(10))), "{refused}");
    assert!(points.at_time(time(70)).is_err(), "nobody knows what came later");
}

/// After `kelson recover`, the same revisions may be in a lost timeline.
#[test]
fn of_two_timelines_the_user_chooses_one() {
    let dir = tempfile::tempdir().expect("a directory");
    let repository = at(dir.path());
    save(&repository, 10, 50, X, &[]);
    save(&repository, 30, 50, Y, &[]);
    let backups = [found(10, X), found(30, Y)];
    let points = points_of(&repository, &backups);
    let doubt = points.at_revision(40, false).expect_err("two could be meant").to_string();
    let names = [0, 1].map(|at| backups[at].name());
    assert!(doubt.contains(&format!("--backup {}, or --backup {}", names[0], names[1])), "{doubt}");
    let chosen = points.at_revision(40, true).expect("it is there");
    assert_eq!(chosen.base.revision, 30);
    let points = points_of(&repository, &backups[..1]);
    assert_eq!(points.at_revision(40, true).expect("it is there").base.revision, 10);
}
