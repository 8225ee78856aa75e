//! The list of all faults, with their names, classes and requirements. The other files of this
//! directory implement them, one file per class.

use crate::fault::Class;

/// A fault. "The leader" is the member that leads when the fault is installed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Fault {
    /// The leader is cut off from all members, but not from the clients.
    IsolateLeader,
    /// The leader reaches the other members but receives nothing from them.
    DeafLeader,
    /// The leader receives packets from the other members but reaches none of them.
    MuteLeader,
    /// Each member reaches only its two neighbors, so every member is connected to a majority, but
    /// to a different one. With three members, one link is cut: that leaves a chain with the leader
    /// at one end.
    Ring,
    /// The members are split into two halves that are connected only through one follower.
    Bridge,
    /// All members, including the leader, reach only one common follower.
    Star,
    /// The leader reaches only one follower. The other links work.
    LeaderOnALeaf,
    /// The leader is in a minority partition. With five members, one follower is in it too.
    LeaderInMinority,
    /// A minority of followers is cut off. The leader keeps a majority.
    FollowersInMinority,
    /// No member reaches another one.
    AllApart,
    /// Ten percent of the packets are lost, on every link.
    #[strum(serialize = "loss-10-percent")]
    Loss,
    /// Every packet is delayed by 50 to 60 ms.
    #[strum(serialize = "delay-50-ms")]
    Delay,
    /// Clients cannot reach the leader; the other members can.
    LeaderWithoutClients,
    /// Clients reach only the leader. All links between members work.
    ClientsOnlyLeader,
    /// Clients reach all members but receive no answers.
    AnswersLost,
    /// One follower is cut off from all other members.
    IsolateFollower,
    /// Every packet is delayed by 0 to 200 ms, so packets overtake each other. Five percent are
    /// delivered twice.
    Disorder,
    /// The links of one follower are limited to 20 kB/s.
    ThinFollower,
    /// The leader is cut off and reconnected every 700 ms.
    Flap,
    /// The members cannot open connections to each other, while the open ones live on. The leader is killed, so that
    /// the others have to do without.
    RefusedConnections,
    /// The name server answers with a failure. The leader is killed, too.
    DnsDown,
    /// The name server takes 3 s for each answer. The leader is killed, too.
    DnsSlow,
    /// The leader is killed with SIGKILL and restarted when the fault ends.
    KillLeader,
    KillFollower,
    KillAll,
    /// The leader's process is paused while the fault is held.
    PauseLeader,
    PauseFollower,
    PauseAll,
    /// The leader's process is paused or resumed every 150 ms.
    StrobeLeader,
    /// The leader gets 5 percent of one CPU.
    StarveLeader,
    /// The leader's thread for consensus stands still, while its others run on.
    StallConsensus,
    /// The same for one of its workers, and for the writers of its log and of its state.
    StallWorker,
    StallLogWriter,
    StallStateWriter,
    /// The same for one of its remaining kinds of threads.
    StallOtherThread,
    /// The disk of one member loses power and its process is killed. Data that was not synced is
    /// lost.
    PowerOne,
    /// The same for the leader and enough followers to make a majority.
    PowerMajority,
    PowerAll,
    /// Syncs of the leader take 100 ms longer.
    #[strum(serialize = "fsync-slow")]
    SlowSyncs,
    /// Syncs of the leader block.
    #[strum(serialize = "fsync-hold")]
    HeldSyncs,
    /// A sync of the leader fails. The leader must exit.
    #[strum(serialize = "fsync-eio")]
    FailedSync,
    /// The leader's file system is completely full.
    #[strum(serialize = "disk-full")]
    FullDisk,
    /// Writes of a follower fail with "no space left".
    #[strum(serialize = "write-enospc")]
    NoSpace,
    /// A follower starts with an empty data directory. The cluster must refuse it; then it is
    /// replaced.
    WipedMember,
    /// A follower starts with an older copy of its data directory. This must be noticed; then the
    /// follower is replaced.
    StaleCopy,
    /// One bit in the log of a stopped follower is flipped.
    FlipLog,
    /// One bit in every used page of a follower's state is flipped.
    FlipState,
    /// The end of a follower's newest log file is cut off.
    TruncatedTail,
    /// One page in the middle of a follower's log is overwritten with zeros.
    ZeroedPage,
    /// A file of a follower's log or state is missing.
    MissingFile,
    /// The leader's wall clock is one hour behind.
    ClockBack,
    /// The leader's wall clock is one hour ahead.
    ClockForward,
    /// The wall clocks of all members jump between the right time and one hour before or after it,
    /// every 200 ms.
    ClockStrobe,
    /// A member is added while the fault is held.
    Grow,
    /// A follower is removed, and a new member replaces it when the fault ends.
    Shrink,
    /// The leader is replaced by a new member.
    Replace,
    /// Compacts the revisions that all watchers have received.
    Compact,
    /// Defragments the members one after another.
    Defrag,
    /// Downloads a snapshot from the leader and verifies its digest.
    SnapshotSave,
}

use Class::{Admin, Clock, Corruption, Disk, Member, Network, Process};
use Fault as F;
use strum::{IntoStaticStr, VariantArray};

/// The first fault of each class. The faults are declared class by class.
const CLASSES: [(Fault, Class); 7] = [
    (F::IsolateLeader, Network),
    (F::KillLeader, Process),
    (F::PowerOne, Disk),
    (F::FlipLog, Corruption),
    (F::ClockBack, Clock),
    (F::Grow, Member),
    (F::Compact, Admin),
];

impl Fault {
    /// The faults of `jepsen smoke`, in order.
    pub(crate) const SMOKE: [Self; 11] = [
        Self::IsolateLeader,
        Self::DeafLeader,
        Self::MuteLeader,
        Self::Ring,
        Self::LeaderInMinority,
        Self::FollowersInMinority,
        Self::AllApart,
        Self::Loss,
        Self::Delay,
        Self::PauseLeader,
        Self::KillLeader,
    ];

    /// The faults of `jepsen storm`. They can be installed and undone quickly.
    pub(crate) const STORM: [Self; 21] = [
        Self::IsolateLeader,
        Self::DeafLeader,
        Self::MuteLeader,
        Self::Ring,
        Self::Star,
        Self::LeaderOnALeaf,
        Self::LeaderInMinority,
        Self::FollowersInMinority,
        Self::AllApart,
        Self::Loss,
        Self::Delay,
        Self::PauseLeader,
        Self::LeaderWithoutClients,
        Self::IsolateFollower,
        Self::Disorder,
        Self::ThinFollower,
        Self::KillLeader,
        Self::KillFollower,
        Self::KillAll,
        Self::PauseFollower,
        Self::PauseAll,
    ];

    /// All faults.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        Self::VARIANTS.iter().copied()
    }

    pub(crate) fn of(class: Class) -> Vec<Self> {
        Self::all().filter(|fault| fault.class() == class).collect()
    }

    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    pub(crate) fn class(self) -> Class {
        CLASSES.into_iter().rfind(|(first, _)| *first <= self).map_or(Network, |(_, class)| class)
    }

    /// Finds faults by name. Without names, returns all of `from`.
    pub(crate) fn named(names: &[String], from: &[Self]) -> Result<Vec<Self>, String> {
        let known = |name: &String| from.iter().any(|fault| fault.name() == name);
        if let Some(stray) = names.iter().find(|name| !known(name)) {
            let all: Vec<_> = from.iter().map(|fault| fault.name()).collect();
            return Err(format!("no fault {stray}: there are {}", all.join(", ")));
        }
        let chosen = |fault: &Self| names.is_empty() || names.iter().any(|n| n == fault.name());
        Ok(from.iter().copied().filter(chosen).collect())
    }

    /// True if the network must drop packets while the fault is in force.
    pub(crate) fn cuts(self) -> bool {
        self.class() == Network && !matches!(self, F::Delay | F::Disorder | F::ThinFollower)
    }

    /// True if a connected majority keeps running and clients can reach it.
    pub(crate) fn leaves_majority(self) -> bool {
        !matches!(
            self,
            F::AllApart
                | F::KillAll
                | F::PauseAll
                | F::PowerAll
                | F::PowerMajority
                | F::AnswersLost
                | F::FullDisk
        )
    }

    /// True if the fault keeps the members from opening connections, and kills the leader meanwhile.
    pub(crate) fn bars_connections(self) -> bool {
        self == F::RefusedConnections || self.needs_names()
    }

    pub(crate) fn needs_names(self) -> bool {
        matches!(self, F::DnsDown | F::DnsSlow)
    }

    /// The beginning of the name of the thread that the fault stalls; empty for any other thread.
    pub(crate) fn stalled_thread(self) -> Option<&'static str> {
        match self {
            F::StallConsensus => Some("consensus"),
            F::StallWorker => Some("tokio-"),
            F::StallLogWriter => Some("log-writer"),
            F::StallStateWriter => Some("state-writer"),
            F::StallOtherThread => Some(""),
            _ => None,
        }
    }

    /// True if the fault needs the fault library.
    pub(crate) fn needs_page(self) -> bool {
        self.class() == Clock
            || matches!(self, F::SlowSyncs | F::HeldSyncs | F::FailedSync | F::NoSpace)
    }

    /// True if the fault needs a separate disk image for each member.
    pub(crate) fn needs_image(self) -> bool {
        matches!(self, F::PowerOne | F::PowerMajority | F::PowerAll | F::FullDisk)
    }
}
