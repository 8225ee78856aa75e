//! A seeded model of a cluster and its backups. It randomly generates writes, leases, users,
//! compactions, changes of the leader and of members, restarts, crash loops, migrations, snapshots
//! to new leaders, manual backups, restores, rollbacks, jumps of the clock, new keys, members with
//! weaker flags, rehearsals, restored clusters that never save, other clusters in the repository,
//! and a repository that is unreachable, is full, loses files or fails reads and listings. Then it
//! asks for recovery points. Each answer must be the model's state or a refusal. No listed recovery
//! point may be refused, and neither may a point within the retention period unless it lies in a
//! listed gap.
//!
//! `KELSON_BACKUP_SEEDS=1..1001` chooses the seeds. Stores, files and keys are real; Raft and the
//! clock are not.

mod ask;
mod cluster;
mod failed_read;
mod store;
mod world;

use std::time::Duration;

use fastrand::Rng;
use kelson_backup::Keep;
use world::World;

/// Events between the start and the last questions.
const STEPS: usize = 80;

mod slow {
    use super::*;

    fn keeping(seconds: u64) -> World {
        let time = Duration::from_secs(seconds);
        World::with(
            Rng::with_seed(1),
            Keep { count: 1, time, step: Duration::MAX, ..Keep::default() },
        )
    }

    #[test]
    fn each_restore_is_right_or_refused() {
        let seeds = std::env::var("KELSON_BACKUP_SEEDS").unwrap_or("1..9".to_owned());
        let seeds = seeds
            .split_once("..")
            .and_then(|(first, end)| Some(first.parse().ok()?..end.parse().ok()?));
        let seeds: std::ops::Range<u64> =
            seeds.expect("KELSON_BACKUP_SEEDS has a form such as 1..1001");
        let mut right = 0;
        let mut refused = 0;
        let mut in_span = 0;
        for seed in seeds.clone() {
            println!("KELSON_BACKUP_SEEDS={seed}..{}", seed + 1);
            let mut world = World::new(seed);
            for step in 1..=STEPS {
                world.step();
                if step % (STEPS / 2) == 0 {
                    let answers = ask::all(&mut world);
                    right += answers.0;
                    refused += answers.1;
                }
                if step % (STEPS / 8) == 0 {
                    ask::latest_despite_failures(&mut world);
                }
            }
            in_span += ask::span(&mut world);
        }
        println!(
            "{} seeds: {right} right answers, {refused} refusals, {in_span} revisions in the span",
            seeds.count()
        );
        assert!(right > 0, "nothing was restored");
    }

    #[test]
    fn an_ended_timeline_expires_with_the_span() {
        let mut world = keeping(200);
        world.write_and_save(true);
        world.restore(false);
        let timelines_after = |world: &mut World, seconds| {
            world.wait(seconds, false);
            world.write_and_save(true);
            let (_, catalog) = world.catalog();
            assert!(
                catalog
                    .files
                    .iter()
                    .all(|file| catalog.histories.iter().any(|it| it.id == file.line))
            );
            catalog.histories.len()
        };
        assert_eq!([1, 150, 100].map(|seconds| timelines_after(&mut world, seconds)), [2, 2, 1]);
    }

    /// A restored member may have been started without the flags for retention.
    #[test]
    fn an_ended_timeline_keeps_its_own_retention() {
        let mut world = keeping(1000);
        world.write_and_save(true);
        world.restore(false);
        world.keep.time = Duration::ZERO;
        let timelines = [1, 200, 200, 1000].map(|seconds| {
            world.wait(seconds, false);
            world.write_and_save(true);
            world.catalog().1.histories.len()
        });
        assert_eq!(timelines, [2, 2, 2, 1]);
    }

    /// The cluster saves only once a minute while it is idle, and a rehearsal may keep fewer backups.
    #[test]
    fn a_timeline_that_has_just_been_followed_stays() {
        let mut world = keeping(0);
        world.restore(false);
        for _ in 0..4 {
            world.wait(20, false);
            world.write_and_save(true);
        }
        assert_eq!(world.catalog().1.histories.len(), 2);
    }

    #[test]
    fn a_migrated_member_finds_its_timeline_by_its_keys() {
        let mut world = World::new(1);
        (0..5).for_each(|_| world.write_and_save(false));
        world.transfer(true);
        world.cluster().names.data_dirs = vec!["new".to_owned()];
        world.write_and_save(false);
        assert_eq!(world.catalog().1.histories.len(), 1);
    }
}
