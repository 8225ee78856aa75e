//! Directed scenarios: sequences of faults that are known to break stores but rarely occur by
//! chance. Each scenario tests one claim. It reports violations of its own expectations; the
//! regular checks examine the history.

mod alone;
mod files;
mod forgotten;
mod lease;
mod moving;
mod network;
mod pause;
mod restore;
mod storage;

use std::io;
use std::time::Duration;

use crate::cluster::Target;
use crate::fault::{Class, FaultRecord, Outcome};
use crate::plan::Plan;
use crate::run::Run;
use crate::workload::Workload;

/// All scenarios.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, EnumMessage, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Scenario {
    /// Writes that a majority has acknowledged survive a power cut of one member.
    Forget,
    /// Nothing is acknowledged while a majority cannot sync.
    HoldMajority,
    /// A leader that comes back without its data is refused.
    WipedLeader,
    /// A watch goes on correctly when its member receives a snapshot.
    Blackhole,
    /// Two snapshots in a row do no harm.
    TwoSnapshots,
    /// A member that was replaced while it was cut off stays out.
    ReplacedWhenCut,
    /// Leases end in time although the leader changes.
    LeaseLeaderChange,
    /// A leader with a full disk loses nothing and goes on once it has space.
    FullLeader,
    /// Leases do not follow the wall clock.
    LeaseClock,
    /// A former leader returns no outdated data.
    OldLeader,
    /// Writes go on while members restart in turn.
    RollingRestart,
    /// A snapshot is complete although members defragment.
    SnapshotDefrag,
    /// Writes acknowledged just before all members end are kept.
    KillAfterAck,
    /// A leader that was paused during an election returns no outdated data.
    PausedReads,
    /// Crashes around snapshots lose nothing.
    KillsBetweenSnapshots,
    /// Compaction under load removes no live data.
    CompactionRace,
    /// A watcher on a slow link receives everything, in order.
    SlowWatcher,
    /// A watch from a future revision starts there, also on a member that lags.
    FutureWatch,
    /// No progress response comes before the events that it covers.
    ProgressRace,
    /// After a restore, watchers go on or learn that their history is gone.
    Restore,
    /// A single member returns no outdated data while others join and leave.
    SecondVoter,
    /// A member on a copy from when it was alone does not answer by itself.
    OldCopyAlone,
    /// A member that has lost its log does not vote.
    LostLog,
    /// A removal gets its true result although leadership moves.
    RemoveWhileMoving,
    /// A promotion gets its true result although leadership moves.
    PromoteWhileMoving,
    /// A lease has its own time, not that of an earlier lease with its id.
    LeaseAgain,
    /// A file that cannot be opened once costs no data.
    FailedOpen,
    /// Members go on after a pause of more than a minute.
    LongPause,
}

use Scenario as S;
use clap::ValueEnum;
use strum::{EnumMessage, IntoStaticStr};

impl Scenario {
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    /// The comment of its variant.
    pub(crate) fn claim(self) -> &'static str {
        self.get_documentation().unwrap_or_default()
    }

    /// True if each member needs its own disk image.
    pub(crate) fn needs_image(self) -> bool {
        matches!(self, S::Forget | S::FullLeader | S::KillAfterAck)
    }

    /// True if members need the fault library.
    pub(crate) fn needs_page(self) -> bool {
        matches!(self, S::HoldMajority | S::LeaseClock | S::FailedOpen | S::LongPause)
    }

    /// Number of members at the start.
    pub(crate) fn initial_members(self, plan: &Plan) -> usize {
        if matches!(self, S::SecondVoter | S::OldCopyAlone) { 1 } else { plan.members }
    }

    /// Maximum number of members that join later.
    pub(crate) fn spares(self) -> usize {
        match self {
            S::SecondVoter => alone::JOINS,
            S::OldCopyAlone => 3,
            S::RemoveWhileMoving | S::PromoteWhileMoving => moving::ROUNDS,
            _ => 2,
        }
    }

    /// Returns why the scenario is impossible with this plan, or none if it is possible.
    pub(crate) fn impossible(self, plan: &Plan) -> Option<String> {
        if plan.etcd_members > 0 {
            return Some("it needs members of one kind".into());
        }
        if plan.target == Target::Etcd {
            // `long-pause` uses the library only to make the timing certain, so it also runs
            // without it.
            if self.needs_page() && self != S::LongPause {
                return Some("etcd is linked statically: no library can be preloaded".into());
            }
            if self == S::LostLog {
                return Some("etcd knows whose data they are from its log alone".into());
            }
        }
        (plan.members < 3).then(|| "it needs 3 members".into())
    }

    /// Additional flags for the members. Some scenarios keep the log short, so that members must
    /// send snapshots. Scenarios with many membership changes disable the check that would refuse
    /// some of them.
    pub(crate) fn flags(self) -> &'static [&'static str] {
        match self {
            S::Blackhole
            | S::TwoSnapshots
            | S::KillsBetweenSnapshots
            | S::LostLog
            | S::FailedOpen => &["--snapshot-count=100", "--snapshot-catchup-entries=50"],
            S::SecondVoter | S::OldCopyAlone | S::RemoveWhileMoving | S::PromoteWhileMoving => {
                &["--strict-reconfig-check=false"]
            }
            _ => &[],
        }
    }

    /// What the clients do during the scenario.
    pub(crate) fn workload(self) -> Workload {
        match self {
            S::FutureWatch | S::ProgressRace | S::Restore => Workload::Watch,
            S::SecondVoter
            | S::OldCopyAlone
            | S::LostLog
            | S::RemoveWhileMoving
            | S::PromoteWhileMoving => Workload::Lease,
            _ => Workload::Mixed,
        }
    }

    /// True if revisions may be missing from the log, because the scenario writes unwatched keys or
    /// skips revisions.
    pub(crate) fn sparse(self) -> bool {
        matches!(self, S::LeaseLeaderChange | S::LeaseClock | S::Restore | S::LeaseAgain)
    }

    pub(crate) async fn play(self, run: &Run) -> io::Result<()> {
        match self {
            S::Forget => storage::forget(run).await,
            S::HoldMajority => storage::hold_majority(run).await,
            S::WipedLeader => storage::wiped_leader(run).await,
            S::Blackhole => network::blackhole(run, 1).await,
            S::TwoSnapshots => network::blackhole(run, 2).await,
            S::ReplacedWhenCut => network::replaced_when_cut(run).await,
            S::LeaseLeaderChange => lease::leader_change(run).await,
            S::FullLeader => storage::full_leader(run).await,
            S::LeaseClock => lease::clock(run).await,
            S::OldLeader => network::old_leader(run).await,
            S::RollingRestart => storage::rolling_restart(run).await,
            S::SnapshotDefrag => storage::snapshot_defrag(run).await,
            S::KillAfterAck => storage::kill_after_ack(run).await,
            S::PausedReads => network::paused_reads(run).await,
            S::KillsBetweenSnapshots => storage::kills(run).await,
            S::CompactionRace => storage::compaction(run).await,
            S::SlowWatcher => network::slow_watcher(run).await,
            S::FutureWatch => network::future_watch(run).await,
            S::ProgressRace => network::progress_race(run).await,
            S::Restore => restore::restore(run).await,
            S::SecondVoter => alone::second_voter(run).await,
            S::OldCopyAlone => alone::old_copy(run).await,
            S::LostLog => forgotten::lost_log(run).await,
            S::RemoveWhileMoving => moving::remove(run).await,
            S::PromoteWhileMoving => moving::promote(run).await,
            S::LeaseAgain => lease::again(run).await,
            S::FailedOpen => files::failed_open(run).await,
            S::LongPause => pause::long(run).await,
        }
    }
}

/// Returns the leader and the other members. An error ends the scenario as not covered.
async fn cast(run: &Run) -> io::Result<(usize, Vec<usize>)> {
    let leader = run.monitor.settled(Duration::from_secs(30)).await;
    let leader = leader.ok_or_else(|| io::Error::other("no leader for 30 s"))?;
    let members = run.load.members.read().clone();
    let others = members.into_iter().filter(|member| *member != leader).collect();
    Ok((leader, others))
}

async fn wait(seconds: f64) {
    tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
}

/// Records a step of the scenario that started at `from` and ends now.
fn note(run: &Run, what: &str, from: f64, members: &[usize]) {
    let leader = run.monitor.leader().unwrap_or(0);
    let to = run.clock.seconds();
    run.say(what);
    run.faults.add(FaultRecord {
        entry: 0,
        fault: what.to_owned(),
        class: Class::Scenario,
        from,
        to,
        leader,
        members: members.to_vec(),
        outcome: Outcome::Installed,
        note: String::new(),
    });
}

/// Waits until all members serve again. Reports it and returns an error if they do not, which ends
/// the scenario.
async fn recovered(run: &Run, what: &str) -> io::Result<()> {
    recovered_within(run, what, Duration::from_secs(60)).await
}

async fn recovered_within(run: &Run, what: &str, within: Duration) -> io::Result<()> {
    if run.converge(within).await.is_some() {
        return Ok(());
    }
    let text = format!("{what}: not all members serve {within:?} later");
    run.finding(text.clone());
    Err(io::Error::other(text))
}
