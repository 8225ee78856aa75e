//! The facts from which the start of a member is planned. A fact that could not be determined is
//! `Unknown`, and is never reported as absent or damaged.

/// The input of [`plan`](super::plan).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) flags: Flags,
    pub(crate) etcd: Etcd,
    pub(crate) own: Own,
}

/// What the operator has asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Flags {
    pub(crate) force_new_cluster: bool,
    /// The process has replaced itself, so nobody has given these flags again.
    pub(crate) is_restart: bool,
    pub(crate) auto_heal: bool,
    /// `--initial-cluster-state=existing`.
    pub(crate) is_existing: bool,
    pub(crate) wants_window: bool,
}

/// What the directory has of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Etcd {
    Unknown,
    /// A move of files to or from etcd was interrupted.
    Moving,
    None,
    /// There is no member, but a trace of one.
    Remains,
    /// etcd has run last, or Kelson never has.
    Newest,
    /// A database that belongs to no rollback window.
    Stray,
    /// A rollback window, on whose files etcd would start with all that Kelson has applied.
    Window,
    /// A window whose files are damaged, or behind.
    BrokenWindow,
    /// What a window has left.
    Ended,
}

/// What the directory has of Kelson.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Own {
    Unknown,
    Empty(Empty),
    Member(Member),
}

/// A directory without a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Empty {
    /// `None` until the members of `--initial-cluster` were asked.
    pub(crate) answers: Option<Answers>,
    /// An earlier start has learned that the id which this one would take has served before.
    pub(crate) is_fenced: bool,
    /// An earlier start has asked the cluster to replace this member.
    pub(crate) is_healing: bool,
}

/// What the members of `--initial-cluster` say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Answers {
    pub(crate) cluster: Cluster,
    /// About the id that the flags or the directory give this member.
    pub(crate) id: Id,
    /// Whether the cluster has exactly the members of `--initial-cluster`.
    pub(crate) fits_flags: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cluster {
    /// Nobody has described one, but some member is silent, or has data.
    Unknown,
    /// Each has answered, and none has data.
    None,
    /// It has no member with this one's peer URLs.
    Omits,
    /// Its member with these URLs has never started.
    Awaits,
    /// That member has served, with another directory.
    HasServed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Id {
    /// No member that has answered knows of another directory with it.
    Unseen,
    /// The same, and a member of Kelson has data that list the id.
    Awaited,
    HasServed,
    Removed,
}

impl Answers {
    /// Whether this member has voted with a directory that it no longer has.
    pub(crate) fn prove_loss(self) -> bool {
        // After a replacement, the flags still give the id of the founder.
        self.id == Id::HasServed || self.id == Id::Removed && self.cluster == Cluster::HasServed
    }
}

/// The files of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) has_identity: bool,
    pub(crate) fence: Option<Fence>,
    pub(crate) log: Log,
    pub(crate) state: State,
    /// An interrupted repair has left a whole state beside it.
    pub(crate) is_fetched: bool,
    /// `kelson recover --survivor` has begun, and has not ended.
    pub(crate) is_recovering: bool,
    pub(crate) others: Others,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fence {
    /// The directory lacks what the member has acknowledged.
    Outdated,
    /// It may have what the cluster lacks.
    Diverged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Log {
    Unknown,
    /// Damaged, or without a vote.
    Lost,
    /// It has nothing from any leader. The value tells whether the others prove a loss; `None` until they
    /// were asked.
    Empty(Option<bool>),
    /// It has all entries from the first one on.
    Whole,
    Purged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Unknown,
    Absent,
    Sound(Position),
    /// `None` if its checkpoint cannot be read.
    Damaged(Option<Position>),
}

/// Where the last checkpoint of a state is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    BeforeLog,
    InLog,
    /// After the log, as a received snapshot is until the log is purged.
    Installed,
    /// After the log, which has therefore lost its end.
    AfterLog,
}

/// The other members, as a source of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Others {
    /// The files and the flags name none.
    None,
    MayGive,
    /// Each has said that it never will.
    Refuse,
    /// They have repaired this member so often that its disk needs a person.
    GaveTooOften,
}
