//! A seeded model of a cluster and its backups. It draws writes, leases, users, compactions, changes of the leader
//! and of members, restarts, restores, rollbacks, jumps of the clock, new keys, other clusters in the repository, and a
//! repository that is away, full or loses files. Then it asks for recovery points. Each answer must be the model's state or a
//! refusal, and no refusal where the list has promised the recovery point.
//!
//! `KELSON_BACKUP_SEEDS=1..1001` chooses the seeds. Stores, files and keys are real; Raft and the clock are not.

mod ask;
mod cluster;
mod store;
mod world;

use world::World;

/// Events between the start and the last questions.
const STEPS: usize = 80;

#[test]
fn each_restore_is_right_or_refused() {
    let seeds = std::env::var("KELSON_BACKUP_SEEDS").unwrap_or("1..9".to_owned());
    let seeds = seeds
        .split_once("..")
        .and_then(|(first, end)| Some(first.parse().ok()?..end.parse().ok()?));
    let seeds: std::ops::Range<u64> =
        seeds.expect("KELSON_BACKUP_SEEDS has a form such as 1..1001");
    let (mut right, mut refused) = (0, 0);
    for seed in seeds.clone() {
        println!("KELSON_BACKUP_SEEDS={seed}..{}", seed + 1);
        let mut world = World::new(seed);
        for step in 1..=STEPS {
            world.step();
            if step % (STEPS / 2) == 0 {
                let answers = ask::all(&mut world);
                (right, refused) = (right + answers.0, refused + answers.1);
            }
        }
    }
    println!("{} seeds: {right} right answers, {refused} refusals", seeds.count());
    assert!(right > 0, "nothing was restored");
}
