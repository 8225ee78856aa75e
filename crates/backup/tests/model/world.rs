//! The random events that the model applies to the cluster and to its repository.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use age::secrecy::ExposeSecret;
use fastrand::Rng;
use kelson_backup::changes::Catalog;
use kelson_backup::{BucketSettings, Keep, Repository, RestoreTarget};
use kelson_testkit::tree::copy_dir;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use crate::cluster::{Branch, Cluster};
use crate::failed_read::FailedRead;
use crate::store::{Disk, State};

/// The state of the repository.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    None,
    /// No request succeeds, which is also how one ends that hangs.
    Away,
    Full,
}

pub(crate) struct World {
    pub(crate) random: Rng,
    /// What has happened, for a failure.
    pub(crate) story: Vec<String>,
    /// The branches that the cluster has left.
    pub(crate) left: Vec<Branch>,
    /// Those of other clusters with the same id.
    pub(crate) strangers: Vec<Branch>,
    /// The repository may be unable to tell the cluster from a stranger: it lacks files, or knows none of the members.
    pub(crate) has_lost: bool,
    /// The first revision of the present branch that retention has to keep for its span.
    pub(crate) kept_from: Option<i64>,
    pub(crate) now: u64,
    /// The highest revision of a restored cluster that has never saved.
    unsaved: i64,
    /// The clock has gone back. A restore then passes only the revisions that the repository has.
    has_wrong_clock: bool,
    cluster: Option<Cluster>,
    /// A copy of the stopped member, and what it had been through.
    copy: Option<(PathBuf, kelson_backup::Cluster, Branch)>,
    trouble: Trouble,
    pub(crate) keep: Keep,
    /// All secret keys, the newest first. The members have only the newest, or only its public key.
    secrets: Vec<age::x25519::Identity>,
    runtime: Runtime,
    dir: TempDir,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = Rng::with_seed(seed);
        let keep = Keep {
            count: random.usize(1..8),
            daily: random.usize(..3),
            time: Duration::from_secs(random.choice([0, 15, 100]).expect("a number")),
            step: Duration::MAX,
            ..Keep::default()
        };
        Self::with(random, keep)
    }

    pub(crate) fn with(random: Rng, keep: Keep) -> Self {
        let mut world = Self {
            random,
            story: Vec::new(),
            left: Vec::new(),
            strangers: Vec::new(),
            has_lost: false,
            kept_from: None,
            now: 1_800_000_000,
            unsaved: 0,
            has_wrong_clock: false,
            cluster: None,
            copy: None,
            trouble: Trouble::None,
            keep,
            secrets: Vec::new(),
            runtime: Builder::new_current_thread().build().expect("a runtime"),
            dir: tempfile::tempdir().expect("a directory"),
        };
        fs::create_dir(world.path("place")).expect("a directory");
        world.cluster = Some(world.new_cluster());
        world.save(true);
        world
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn new_dir(&mut self) -> PathBuf {
        let name = self.id();
        fs::create_dir(self.path(&name)).expect("a directory");
        self.path(&name)
    }

    fn id(&mut self) -> String {
        format!("{:032x}", self.random.u128(..))
    }

    fn names(&mut self) -> kelson_backup::Cluster {
        let data_dirs = vec![self.id(), self.id()];
        kelson_backup::Cluster {
            id: "c1".to_owned(),
            data_dirs,
            members: vec!["m".to_owned()],
            member_ids: Vec::new(),
            epoch: 0,
        }
    }

    fn new_cluster(&mut self) -> Cluster {
        Cluster::start(
            Disk::open(self.new_dir()),
            self.names(),
            Branch::new(1, State::default(), self.now),
        )
    }

    pub(crate) fn cluster(&mut self) -> &mut Cluster {
        self.cluster.as_mut().expect("it runs")
    }

    fn open(&self, backend: &str, keys: &str) -> Repository {
        let text = |name| self.path(name).display().to_string();
        let keys = if self.secrets.is_empty() { String::new() } else { text(keys) };
        Repository::open(&text(backend), &BucketSettings::default(), &keys, self.runtime.handle())
            .expect("opens")
    }

    /// The repository, as the operator sees it with all keys.
    pub(crate) fn catalog(&self) -> (Repository, Catalog) {
        let repository = self.open("place", "all-keys");
        let catalog = Catalog::read(&repository).expect("reads").with_keys(repository.backend());
        (repository, catalog)
    }

    pub(crate) fn step(&mut self) {
        let now = self.now;
        let mut random = self.random.fork();
        let (event, happen): (_, &dyn Fn(&mut Self)) = match self.random.u8(..120) {
            0..28 => ("write", &|world| world.cluster().write(&mut random.clone(), now)),
            28..48 => ("second", &|world| world.wait(1, false)),
            48..62 => ("ship", &|world| world.save(false)),
            62..66 => ("backup", &|world| world.save(true)),
            66..69 => ("compact", &|world| world.cluster().compact(&mut random.clone())),
            69..73 => ("stuck", &Self::be_stuck),
            73..77 => ("elect", &|world| world.cluster = world.cluster.take().map(Cluster::elect)),
            77..79 => ("replace a member", &Self::replace_member),
            79..82 => ("restart", &Self::restart),
            82..84 => ("rollback", &Self::roll_back),
            84 => ("recover", &Self::recover),
            85..88 => ("restore", &|world| world.restore(false)),
            88..90 => ("clock", &Self::jump),
            90..92 => ("key", &Self::new_key),
            92 if random.bool() => ("stranger", &Self::add_stranger),
            92 => ("rehearsal", &|world| world.restore(true)),
            93 => ("lose a file", &Self::lose_file),
            94 if random.u8(..4) == 0 => {
                ("flood", &|world| world.cluster().flood(&mut random.clone(), now))
            }
            100..102 => ("crash loop", &Self::crash_loop),
            102..104 => {
                ("manual backups", &|world| (0..3).for_each(|_| world.write_and_save(true)))
            }
            104..106 => ("migration", &|world| world.transfer(true)),
            106..108 => ("snapshot to a new leader", &|world| world.transfer(false)),
            108..112 => ("weak member", &Self::lead_with_weaker_flags),
            112..115 => ("failed read", &Self::save_beside_failure),
            115..119 => ("restore without backups", &Self::restore_without_backups),
            119 => ("last word of a rehearsal", &Self::rehearse_last),
            _ => ("trouble", &Self::change_trouble),
        };
        happen(self);
        let at = self.cluster().disk.reader.position();
        let trouble = self.trouble;
        self.story.push(format!(
            "{event}: {} {}.{} {trouble:?}",
            self.now % 100_000,
            at.revision,
            at.entry
        ));
    }

    pub(crate) fn wait(&mut self, seconds: u64, is_stuck: bool) {
        let before = self.now;
        let now = self.now + seconds;
        // The leader runs several cycles in a second.
        if !is_stuck {
            self.cluster().note(before);
        }
        self.cluster().wait(before..=now, is_stuck);
        self.now = now;
    }

    /// Time passes and clients write, but no leader notes it.
    fn be_stuck(&mut self) {
        for _ in 0..self.random.u8(1..3) {
            let seconds = self.random.u64(1..5);
            let mut random = self.random.fork();
            self.wait(seconds, true);
            let now = self.now;
            self.cluster().write(&mut random, now);
        }
        self.wait(2, true);
    }

    fn jump(&mut self) {
        let by = self
            .random
            .choice([-365 * 86_400, -86_400, -7, -2, 30, 40 * 86_400])
            .expect("a number");
        let before = self.now;
        let now = self.now.saturating_add_signed(by);
        // A short jump ahead cannot be told from a pause.
        self.cluster().wait(before.min(now)..=now, false);
        self.kept_from = None;
        self.has_wrong_clock |= by < 0;
        self.now = now;
    }

    /// One round of the leader: the changes, and a backup if one is due or needed.
    fn save(&mut self, is_due: bool) {
        let mut cluster = self.cluster.take().expect("it runs");
        self.save_of(&mut cluster, is_due);
        let at = cluster.disk.reader.revision();
        let timeline = Some(cluster.history.clone());
        self.cluster = Some(cluster);
        if self.trouble == Trouble::None {
            let (repository, catalog) = self.catalog();
            let latest = RestoreTarget { history: timeline, ..RestoreTarget::default() }
                .latest(&repository, &catalog);
            assert!(
                latest.as_ref().is_ok_and(|it| it.revision == at),
                "{latest:?} instead of {at}: {:#?}",
                self.story
            );
            self.kept_from.get_or_insert(at);
            // Only the loss of a record, or the same story on another disk, may part a branch.
            let timelines = self.cluster().branch.histories.len();
            assert!(
                timelines == 1 || self.has_lost || !self.left.is_empty(),
                "{timelines} timelines: {:#?}",
                self.story
            );
        }
    }

    pub(crate) fn write_and_save(&mut self, is_due: bool) {
        let mut random = self.random.fork();
        let now = self.now;
        self.cluster().write(&mut random, now);
        self.save(is_due);
    }

    /// Each start loses the changes of leases that were not saved, and a backup has to close that gap.
    fn crash_loop(&mut self) {
        for _ in 0..self.random.u8(2..5) {
            let mut random = self.random.fork();
            let now = self.now;
            self.cluster().write(&mut random, now);
            let (disk, names, branch) = self.cluster.take().expect("it runs").stop();
            self.cluster = Some(Cluster::start(Disk::open(disk.close()), names, branch));
            self.write_and_save(false);
        }
    }

    pub(crate) fn transfer(&mut self, is_migration: bool) {
        let dir = self.new_dir();
        let has_followed = !is_migration || self.random.bool();
        let mut cluster = self.cluster.take().expect("it runs").transfer(dir, has_followed);
        cluster.names.data_dirs.rotate_left(1);
        self.cluster = Some(cluster);
    }

    /// Saves all that there is, so that each revision is either restorable or in a gap.
    pub(crate) fn settle(&mut self) {
        self.trouble = Trouble::None;
        self.save(false);
    }

    fn save_of(&mut self, cluster: &mut Cluster, is_due: bool) {
        let gone = self.open("gone", "keys");
        let is_full = self.trouble == Trouble::Full;
        let repository =
            if self.trouble == Trouble::Away { gone.clone() } else { self.open("place", "keys") };
        let shipped = cluster.ship(&repository, is_full.then_some(&gone), self.now);
        // The name of a backup may be taken in this second.
        let mut has_backup = false;
        for _ in 0..6 {
            has_backup = cluster.cycle(&repository, self.keep, self.now, is_due, is_full);
            if has_backup || self.trouble != Trouble::None {
                break;
            }
            cluster.wait(self.now..=self.now + 1, false);
            self.cluster.iter_mut().for_each(|own| own.wait(self.now..=self.now + 1, false));
            self.now += 1;
        }
        if self.trouble == Trouble::None {
            assert!(shipped.is_ok() && has_backup, "{shipped:?} after {:#?}", self.story);
        } else if self.random.bool() {
            cluster.give_way();
        }
    }

    fn change_trouble(&mut self) {
        let next = if self.random.bool() { Trouble::Away } else { Trouble::Full };
        self.trouble = if self.trouble == Trouble::None { next } else { Trouble::None };
    }

    /// Ids of timelines are drawn by the product, so only the beginning of a name follows from the seed.
    pub(crate) fn files(&self) -> BTreeSet<PathBuf> {
        fs::read_dir(self.path("place"))
            .expect("lists")
            .flatten()
            .map(|entry| entry.path())
            .collect()
    }

    /// A member leads for a while that keeps one backup, and may have no key file.
    fn lead_with_weaker_flags(&mut self) {
        self.settle();
        let is_plain =
            |path: &&PathBuf| path.extension().is_some_and(|it| it == "zst" || it == "changes");
        let before = self.files();
        let mut cluster = self.cluster.take().expect("it runs").elect();
        let place = self.path("place").display().to_string();
        let repository = match self.random.bool() {
            true => self.open("place", "keys"),
            false => {
                Repository::open(&place, &BucketSettings::default(), "", self.runtime.handle())
                    .expect("opens")
            }
        };
        let keep = Keep { count: 1, step: Duration::MAX, ..Keep::default() };
        for _ in 0..2 {
            cluster.write(&mut self.random, self.now);
            let _may_refuse = cluster.ship(&repository, None, self.now);
            cluster.cycle(&repository, keep, self.now, true, false);
        }
        self.cluster = Some(cluster.elect());
        let after = self.files();
        let plain = Vec::from_iter(after.difference(&before).filter(is_plain));
        assert!(self.secrets.is_empty() || plain.is_empty(), "{plain:?} after {:#?}", self.story);
    }

    /// The leader tries to save while a record or a file of changes cannot be read.
    fn save_beside_failure(&mut self) {
        let mut files = self.files();
        files.retain(|path| !path.to_string_lossy().contains(".db.zst"));
        let Some(path) = self.random.choice(files) else { return };
        let _failure = if self.random.bool() {
            FailedRead::of_file(&path)
        } else {
            FailedRead::of_listing(&path)
        };
        let repository = self.open("place", "keys");
        let keep = self.keep;
        let now = self.now;
        self.cluster = self.cluster.take().map(Cluster::elect);
        if self.cluster().ship(&repository, None, now).is_ok() {
            self.cluster().cycle(&repository, keep, now, true, false);
        }
    }

    fn lose_file(&mut self) {
        let files = self.files();
        let Some(lost) = self.random.choice(files) else { return };
        if !lost.to_string_lossy().contains(".changes") {
            self.kept_from = None;
        }
        fs::remove_file(lost).expect("removes");
        self.has_lost = true;
    }

    #[expect(deprecated, reason = "most keys are classic ones")]
    fn new_key(&mut self) {
        let key = age::x25519::Identity::generate();
        let secret = key.to_string().expose_secret().to_owned();
        let public = key.to_public().to_string();
        self.secrets.insert(0, key);
        let all = self.secrets.iter().map(|key| key.to_string().expose_secret().to_owned() + "\n");
        fs::write(self.path("all-keys"), String::from_iter(all)).expect("writes");
        let own = if self.random.bool() { secret } else { public };
        fs::write(self.path("keys"), own).expect("writes");
    }

    fn replace_member(&mut self) {
        self.cluster().names.data_dirs[1] = self.id();
        let (_, catalog) = self.catalog();
        let Cluster { names, branch, .. } = self.cluster();
        let mut own = catalog.histories.iter().filter(|it| branch.histories.contains(&it.id));
        let is_known = own.any(|it| names.data_dirs.iter().any(|id| it.data_dirs.contains(id)));
        // If the repository knows none of the members, it cannot tell them from a stranger.
        if !is_known && !branch.histories.is_empty() {
            self.has_lost = true;
            self.kept_from = None;
        }
        self.save(false);
    }

    fn restart(&mut self) {
        let (disk, names, branch) = self.cluster.take().expect("it runs").stop();
        let dir = disk.close();
        let to = self.new_dir();
        copy_dir(&dir, &to);
        self.copy = Some((to, names.clone(), branch.clone()));
        self.cluster = Some(Cluster::start(Disk::open(dir), names, branch));
    }

    fn go_on_as(&mut self, next: Cluster) {
        let (disk, _, branch) = self.cluster.replace(next).expect("it runs").stop();
        disk.close();
        self.left.push(branch);
        self.kept_from = None;
    }

    fn roll_back(&mut self) {
        let Some((dir, names, mut branch)) = self.copy.take() else { return self.restart() };
        // A copy that has all that is saved cannot be told from a cluster that was stopped meanwhile.
        let copied = branch.last().times.last().map_or(self.now, |times| *times.end());
        branch.last().times.push(copied.min(self.now)..=self.now);
        self.go_on_as(Cluster::start(Disk::open(dir), names, branch));
    }

    fn recover(&mut self) {
        self.restart();
        let rejoined = self.id();
        if let Some((_, names, _)) = &mut self.copy {
            names.epoch += 1;
            names.data_dirs[1] = rejoined;
        }
        self.roll_back();
    }

    /// Another cluster with the same id writes to the repository for a while, and so does this one afterwards.
    fn run_beside(&mut self, mut other: Cluster) {
        self.trouble = Trouble::None;
        for _ in 0..self.random.u8(1..4) {
            other.write(&mut self.random, self.now);
            self.save_of(&mut other, true);
            other.wait(self.now..=self.now + 1, false);
            self.wait(1, false);
        }
        let (disk, _, branch) = other.stop();
        disk.close();
        self.strangers.push(branch);
        let mut random = self.random.fork();
        let now = self.now;
        self.cluster().write(&mut random, now);
        self.save(true);
    }

    fn add_stranger(&mut self) {
        let stranger = self.new_cluster();
        self.run_beside(stranger);
    }

    /// Restores some revision of the cluster, in its place or beside it.
    pub(crate) fn restore(&mut self, is_rehearsal: bool) {
        // A rehearsal with the addresses of the cluster looks like its successor, until the cluster saves again.
        let Some(restored) = self.restored(true) else { return };
        if is_rehearsal { self.run_beside(restored) } else { self.go_on_as(restored) }
    }

    fn restore_without_backups(&mut self) {
        let Some(mut restored) = self.restored(true) else { return };
        restored.write(&mut self.random, self.now);
        self.unsaved = restored.disk.reader.revision();
        restored.stop().0.close();
    }

    /// A rehearsal with other members saves to the repository, and the cluster has nothing to save afterwards.
    fn rehearse_last(&mut self) {
        self.settle();
        let Some(mut rehearsal) = self.restored(false) else { return };
        rehearsal.write(&mut self.random, self.now);
        self.save_of(&mut rehearsal, true);
        let (repository, catalog) = self.catalog();
        let latest = RestoreTarget::default().latest(&repository, &catalog).map(|it| it.history);
        assert!(
            !latest.is_ok_and(|it| it == rehearsal.history) || self.has_lost,
            "{:#?}",
            self.story
        );
        let (disk, _, branch) = rehearsal.stop();
        disk.close();
        self.strangers.push(branch);
    }

    fn restored(&mut self, is_successor: bool) -> Option<Cluster> {
        let (repository, catalog) = self.catalog();
        let own = self.cluster().branch.clone();
        let branch =
            self.random.choice(Vec::from_iter(self.left.iter().chain([&own]))).expect("a branch");
        let revision = self.random.choice(&branch.past_states).expect("a state").revision;
        let mut named = catalog
            .histories
            .iter()
            .map(|listed| &listed.id)
            .filter(|id| branch.histories.contains(*id));
        let target =
            RestoreTarget { history: Some(named.next_back()?.clone()), ..RestoreTarget::default() };
        let point = target.points(&repository, &catalog).ok()?.at_revision(revision, false).ok()?;
        let (snapshot, _) = point.write(&repository, &self.new_dir(), &mut |_| Ok(())).ok()?;
        let mut origin = catalog.parent(point.history.clone(), point.position());
        origin.known.retain(|_| is_successor);
        // A restore takes time, in which the clock passes all revisions of the one before it.
        self.wait(1, false);
        let disk = Disk::restore(&snapshot, self.new_dir(), catalog.highest_revision(), self.now);
        origin.write(&disk.dir).expect("writes");
        let begin = disk.reader.revision();
        let seen =
            self.highest_seen(&catalog).max(if self.has_wrong_clock { 0 } else { self.unsaved });
        assert!(
            begin > seen,
            "clients have seen {seen}, and a restore begins at {begin}: {:#?}",
            self.story
        );
        Some(Cluster::start(
            disk,
            self.names(),
            Branch::new(begin, State::read(&snapshot), self.now),
        ))
    }

    /// The highest revision of each branch that has a backup in the repository, also if that revision was not saved.
    fn highest_seen(&mut self, catalog: &Catalog) -> i64 {
        let own = self.cluster().branch.clone();
        let is_listed =
            |branch: &&Branch| catalog.histories.iter().any(|it| branch.histories.contains(&it.id));
        let listed = self.left.iter().chain(&self.strangers).chain([&own]).filter(is_listed);
        listed.flat_map(|branch| &branch.past_states).map(|past| past.revision).max().unwrap_or(0)
    }
}
