//! Requests recovery points, and compares the results with the model.

use std::fs;

use kelson_backup::changes::{Catalog, RecoveryPoint, RecoveryPointError, RecoveryPoints};
use kelson_backup::{Repository, RestorePlan, RestoreTarget, Until, UtcTime};
use kelson_storage::Position;

use crate::cluster::{Branch, Past};
use crate::failed_read::FailedRead;
use crate::store::State;
use crate::world::World;

#[derive(Clone, Copy, Debug)]
enum Question {
    Revision(i64),
    Time(u64),
    BeforeDelete(u8),
    Latest,
}

/// Returns the numbers of right answers and of refusals.
pub(crate) fn all(world: &mut World) -> (usize, usize) {
    let (repository, catalog) = world.catalog();
    let own = [world.left.clone(), vec![world.cluster().branch.clone()]].concat();
    let every = [own.clone(), world.strangers.clone()].concat();
    let mut answers = Vec::new();
    let points = RecoveryPoints::of(
        &repository,
        &catalog,
        catalog.backups.iter().map(|backup| &backup.found),
    );
    for stretch in points.stretches().expect("the list") {
        let from = stretch.range.from;
        let until = stretch.range.until;
        let mut times =
            Vec::from_iter(from.0.seconds()..=until.0.seconds().min(from.0.seconds() + 100));
        times.push(until.0.seconds());
        times.retain(|time| {
            !stretch.untimed.iter().any(|it| (it.0.seconds()..=it.1.seconds()).contains(time))
        });
        let times = world.random.choose_multiple(times, 4).into_iter().map(Question::Time);
        let revisions =
            world.random.choose_multiple(from.1..=until.1, 3).into_iter().map(Question::Revision);
        let target =
            RestoreTarget { history: Some(stretch.history.clone()), ..RestoreTarget::default() };
        for question in times.chain(revisions) {
            let answer = ask(world, &repository, &catalog, &target, question, &every);
            assert!(
                answer.is_ok(),
                "{question:?} of {stretch:?} is refused: {answer:?}\n{}",
                tell(world)
            );
            answers.push(answer);
        }
    }
    // Who names no timeline means the cluster, and never one beside it.
    let meant = if world.has_lost { &every } else { &own };
    for _ in 0..3 {
        let branch = world.random.choice(&every).expect("a branch");
        let past = world.random.choice(&branch.past_states).expect("a state");
        let time = world.random.choice(&past.times).expect("a time");
        let time = world.random.u64(*time.start()..=*time.end().min(&(time.start() + 100)));
        let key = Question::BeforeDelete(world.random.u8(..8));
        let question = if world.random.bool() { key } else { Question::Latest };
        for question in [Question::Revision(past.revision), Question::Time(time), question] {
            answers.push(ask(
                world,
                &repository,
                &catalog,
                &RestoreTarget::default(),
                question,
                meant,
            ));
        }
    }
    let right = answers.iter().flatten().count();
    (right, answers.len() - right)
}

/// Asks for the latest point while one read or the listing fails. Any answer must be the present state.
pub(crate) fn latest_despite_failures(world: &mut World) {
    world.settle();
    let present = world.cluster().branch.last().clone();
    let files = world.files();
    let last_record = files.iter().rfind(|path| {
        path.to_string_lossy().contains("-revision-") && path.extension() == Some("json".as_ref())
    });
    let drawn = world.random.choose_multiple(&files, 2);
    for path in drawn.into_iter().chain(last_record) {
        let (repository, whole) = world.catalog();
        let is_listing = world.random.u8(..8) == 0;
        let failure =
            if is_listing { FailedRead::of_listing(path) } else { FailedRead::of_file(path) };
        // The size of the link would pass for damage.
        let is_data = !is_listing && path.to_string_lossy().contains(".db.zst");
        let read = if is_data { Ok(whole) } else { Catalog::read(&repository) };
        let Ok(catalog) = read.map(|catalog| catalog.with_keys(repository.backend())) else {
            continue;
        };
        let plan =
            RestorePlan::choose(&repository, &catalog, &RestoreTarget::default(), Until::Latest);
        let Ok(mut plan) = plan else { continue };
        let Ok((snapshot, _)) = plan.write(&world.new_dir()) else { continue };
        drop(failure);
        let is_present =
            (plan.point.revision, &State::read(&snapshot)) == (present.revision, &present.state);
        assert!(
            is_present || world.has_lost,
            "without {path:?}, the latest is {:?}\n{}",
            plan.point,
            tell(world)
        );
    }
}

/// Restores each revision in the span of retention, unless it is listed as a gap. Returns how many there were.
pub(crate) fn span(world: &mut World) -> usize {
    world.settle();
    let (repository, catalog) = world.catalog();
    let branch = world.cluster().branch.clone();
    let target = RestoreTarget {
        history: Some(world.cluster().history.clone()),
        ..RestoreTarget::default()
    };
    let since = world.now - world.keep.time.as_secs();
    let first = world.kept_from.expect("it has saved");
    let is_made_in_span = |pair: &&[Past]| {
        pair[0].revision < pair[1].revision
            && pair[1].revision > first
            && *pair[1].times[0].start() > since
    };
    let mut revisions = Vec::from_iter(
        branch.past_states.windows(2).filter(is_made_in_span).map(|pair| pair[1].revision),
    );
    let gaps = catalog.gaps();
    revisions
        .retain(|revision| !gaps.iter().any(|gap| gap.after < *revision && *revision < gap.until));
    for &revision in &revisions {
        let question = Question::Revision(revision);
        let answer =
            ask(world, &repository, &catalog, &target, question, std::slice::from_ref(&branch));
        assert!(
            answer.is_ok(),
            "{question:?} is in no gap of {gaps:?}: {answer:?}\n{}",
            tell(world)
        );
    }
    revisions.len()
}

fn tell(world: &World) -> String {
    let files = fs::read_dir(world.path("place")).expect("lists").flatten();
    let mut names = Vec::from_iter(files.map(|entry| entry.file_name().display().to_string()));
    names.sort();
    [world.story.clone(), names].concat().join("\n")
}

/// Panics if the answer is wrong. An error is a refusal.
fn ask(
    world: &mut World,
    repository: &Repository,
    catalog: &Catalog,
    target: &RestoreTarget,
    question: Question,
    branches: &[Branch],
) -> Result<(), RecoveryPointError> {
    let until = match question {
        Question::Revision(revision) => Until::Position(Position::at(revision)),
        Question::Time(time) => Until::Time(UtcTime::from_seconds(time).expect("a time")),
        Question::BeforeDelete(key) => {
            Until::BeforeDelete { key: format!("k{key}").into(), is_prefix: false }
        }
        Question::Latest => Until::Latest,
    };
    let mut plan = RestorePlan::choose(repository, catalog, target, until)?;
    let dir = world.new_dir();
    let state = State::read(&plan.write(&dir)?.0);
    let point = plan.point;
    fs::remove_dir_all(dir).expect("removes");
    let fits = |branch: &Branch| {
        let had = |(index, past): (usize, &Past)| {
            (past.revision, &past.state) == (point.revision, &state)
                && is_meant(&branch.past_states, index, question, &point)
        };
        branch.past_states.iter().enumerate().any(had)
    };
    assert!(
        branches.iter().any(fits),
        "{question:?} has given {point:?} with {state:?}\n{}",
        tell(world)
    );
    Ok(())
}

fn is_meant(
    past_states: &[Past],
    index: usize,
    question: Question,
    point: &RecoveryPoint<'_>,
) -> bool {
    let past = &past_states[index];
    match question {
        Question::Revision(revision) => {
            let is_last = past_states.get(index + 1).is_none_or(|next| next.revision > revision);
            // Otherwise the repository ends within this revision.
            past.revision == revision && (is_last || point.entry != u64::MAX)
        }
        Question::Time(time) => past.times.iter().any(|times| times.contains(&time)),
        Question::BeforeDelete(key) => {
            let has_key = |past: &Past| past.state.keys.contains_key(format!("k{key}").as_bytes());
            has_key(past) && past_states.get(index + 1).is_some_and(|next| !has_key(next))
        }
        Question::Latest => true,
    }
}
