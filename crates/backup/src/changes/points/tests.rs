//! Recovery points, on files of changes that are made up for them.

use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;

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
    save(&repository, 10, 20, X, &[15]);
    save(&repository, 10, 25, X, &[15, 22]);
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

#[test]
fn deletions_of_a_prefix_count_as_one_until_a_pause_or_a_new_key() {
    let find = |changes: &[(i64, &str)]| {
        let dir = tempfile::tempdir().expect("a directory");
        let repository = at(dir.path());
        // Two leaders have saved revisions 181 to 190.
        for (after, last) in [(10, 190), (180, 200)] {
            let mut block = block(after, last, "other");
            for (revision, change) in changes {
                let Some(row) = block.rows.iter_mut().find(|row| row.revision == *revision) else {
                    continue;
                };
                let key = format!(
                    "shop/{}",
                    change.strip_prefix("made ").map_or(revision.to_string(), str::to_owned)
                )
                .into();
                let version = i64::from(change.starts_with("made"));
                row.kv = KeyValue { key, version, ..KeyValue::default() }.encode_to_vec().into();
                row.tombstone = change.starts_with("deleted");
                if *change == "deleted with another" {
                    let other = row.clone();
                    block
                        .rows
                        .insert(block.rows.partition_point(|row| row.revision < *revision), other);
                }
            }
            let file = file(time(after), (after, last), X);
            repository
                .backend()
                .write(&file.name(), &block.compress().expect("packs"))
                .expect("writes");
        }
        let backups = [found(10, X)];
        let points = points_of(&repository, &backups);
        let found = points.before_delete(b"shop/", true);
        found.map(|(point, text)| (point.revision, text)).map_err(|error| error.to_string())
    };
    let before = |changes: &[(i64, &str)]| find(changes).expect("it was deleted");
    let deleted = |revision| (revision, "deleted");
    let (revision, text) =
        before(&[deleted(20), deleted(130), (150, "changed"), deleted(185), deleted(195)]);
    assert_eq!(revision, 129, "{text}");
    assert!(text.contains(", and 2 more with the prefix since revision 130 at "), "{text}");
    assert!(before(&[(170, "deleted with another")]).1.contains(", and 1 more"));
    assert_eq!(before(&[deleted(170), (175, "made 170"), deleted(185), deleted(195)]).0, 184);
    assert_eq!(before(&[deleted(20), (175, "made"), deleted(185)]).0, 184);
    let part = find(&[deleted(160), deleted(170), (175, "made 170"), deleted(185)])
        .expect_err("160 would stay lost");
    assert!(part.contains("--to-revision 159") && part.contains("--to-revision 184"), "{part}");
    assert_eq!(before(&[deleted(170), deleted(185), (195, "made")]).0, 169);
}

#[test]
fn a_deletion_beside_a_gap_is_a_question() {
    let before = |later: &[i64], is_prefix| {
        let dir = tempfile::tempdir().expect("a directory");
        let repository = at(dir.path());
        save(&repository, 10, 20, X, &[19]);
        save(&repository, 30, 40, Y, later);
        let backups = [found(10, X), found(30, Y)];
        let points = points_of(&repository, &backups);
        let found = points.before_delete(b"k", is_prefix);
        found.map(|(point, _)| point.revision).map_err(|error| error.to_string())
    };
    assert!(before(&[], false).expect_err("a doubt").contains("missing after revision 20"));
    assert!(before(&[31, 32], true).expect_err("a doubt").contains("may have begun before"));
    assert_eq!((before(&[31, 32], false), before(&[35], true)), (Ok(31), Ok(34)));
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
