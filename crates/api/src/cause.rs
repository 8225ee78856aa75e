//! The causes of the events from which findings are derived. The raft crate records these causes,
//! and the report crate reads them.

/// Why the leader has changed. A log line with the field `event` has its name in the field `cause`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventCause {
    /// The host of the leader stopped answering.
    HostVanished,
    /// The leader refused connections.
    LeaderCrashed,
    /// The leader was much slower than the others.
    LeaderSlow,
    /// The leader runs with `--avoid-leadership`.
    LeadershipAvoided,
}

impl EventCause {
    /// The name in log lines, files and reports. It stays the same in all versions.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::HostVanished => "host-vanished",
            Self::LeaderCrashed => "leader-crashed",
            Self::LeaderSlow => "leader-slow",
            Self::LeadershipAvoided => "leadership-avoided",
        }
    }
}
