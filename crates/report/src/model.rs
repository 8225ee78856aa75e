//! The JSON model of a report. Members and tools of other versions read this JSON, so fields may
//! only be added. Keys and other strings from clients have already been escaped by `text::shown`.
#![allow(missing_docs, reason = "most fields have their meaning and their unit in their name")]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use crate::events::Event;

/// What a member answers the others while it has no state.
pub const REPAIRING: &str = "the member is fetching another member's state in place of its own";

/// The state of a cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub time: String,
    pub cluster_id: String,
    /// Name of the member that has made the report.
    pub served_by: String,
    /// The reader lacks the role root, so clients and some keys are left out.
    pub is_restricted: bool,
    pub findings: Vec<Finding>,
    pub members: Vec<Member>,
    pub fill: Fill,
    pub leases: usize,
    /// Each with the id of its member.
    pub alarms: Vec<(String, String)>,
}

/// A problem.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    /// Stays the same in all versions, for programs.
    pub code: String,
    pub is_urgent: bool,
    /// It does the cluster no harm, so `kelson doctor` does not fail for it.
    pub is_remark: bool,
    pub title: String,
    pub evidence: String,
    pub fix: String,
}

/// A member, as seen by the one that makes the report.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Member {
    pub id: String,
    pub name: String,
    pub is_learner: bool,
    /// The member was added, but has not published its name yet. Versions up to 0.4.0 do not report this.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unstarted: bool,
    pub client_urls: Vec<String>,
    pub peer_urls: Vec<String>,
    /// It has no state in this report, but has answered the reader.
    pub is_cut_off: bool,
    /// It has no state, and nothing listens at its peer URL or, for a command, at any of its client URLs.
    pub is_unreachable: bool,
    /// It has no state, but has told the reader that it has a leader.
    pub has_other_leader: bool,
    /// Why it has given the reader no report.
    pub client_error: String,
    /// Committed entries that it lacks.
    pub lag_entries: u64,
    /// Age of the first of them.
    pub lag_seconds: usize,
    /// The two before are 0 because no leader has told its position.
    pub is_lag_unknown: bool,
    /// How far its clock is certainly ahead.
    pub clock_offset_ms: i64,
    /// Its release, if it runs etcd. It has no state then.
    pub etcd_version: String,
    /// It runs Kelson, but `kelson hand-back` has announced an etcd.
    pub awaits_etcd: bool,
    /// Whether the member that has made the report follows it.
    pub is_followed: bool,
    /// Why it has no state.
    pub error: String,
    pub state: Option<State>,
}

/// What a member says about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    pub version: String,
    /// The release of etcd that it was migrated from, such as `3.6`.
    pub migrated_release: Option<String>,
    /// Its rollback window, if it had one at its start.
    pub rollback: Option<Rollback>,
    pub unix_ms: i64,
    pub is_leader: bool,
    pub has_leader: bool,
    pub term: u64,
    pub revision: i64,
    pub committed: u64,
    pub applied: u64,
    /// On the leader, how much of the log each member has on disk.
    pub matched: BTreeMap<String, u64>,
    /// By the id of each member that answers it.
    pub round_trips_ms: BTreeMap<String, f64>,
    /// By the id of each member that takes no calls of it, the reason.
    pub refused_by: BTreeMap<String, String>,
    /// Ids of the members that call it, although it cannot call them. Earlier versions have none.
    pub only_calling: Vec<String>,
    /// The peer URLs that pass no HTTP/2, each with its answer. Earlier versions have none.
    pub http1_proxies: Vec<String>,
    /// How much of their room in memory its keys and leases take. Earlier versions do not tell it.
    pub keys_memory_percent: Option<i64>,
    /// The usual time for a sync of the log in the last seconds.
    pub sync_ms: f64,
    /// For how long the disk has finished nothing although work waits.
    pub disk_stall_ms: f64,
    /// It refuses requests until its disk responds.
    pub waits_for_disk: bool,
    pub disk_free_bytes: Option<u64>,
    pub is_disk_full: bool,
    /// The damaged states that it has set aside.
    pub damaged_states: Vec<String>,
    pub database_bytes: i64,
    /// Size of all retained revisions without compression. Earlier versions do not tell it.
    pub unpacked_bytes: Option<i64>,
    pub quota_bytes: i64,
    /// The quota has no room for another write. Versions up to 0.4.0 do not report this.
    pub is_quota_full: bool,
    /// Its `--quota-backend-bytes`; 0 = none is given.
    pub quota_flag: Option<i64>,
    pub memory_bytes: u64,
    pub watch_streams: i64,
    pub watchers: i64,
    pub refusals: u64,
    pub audit_lost_lines: u64,
    pub certificates: Vec<Certificate>,
    /// Flags whose file is missing, closed to the member, or without a certificate.
    pub unreadable_certificates: Vec<String>,
    pub backups: Option<Backups>,
    /// The cluster has made backups, and nobody has turned them off.
    pub expects_backups: bool,
    /// It does not serve, because no majority has confirmed its revision.
    pub lacks_confirmation: bool,
    /// The revision that a restore has kept, because another member could not raise it.
    pub not_raised: Option<i64>,
    /// Where it has last compared its keys with those of others; 0 = not since its start.
    pub compared_revision: Option<i64>,
    /// Ids of the members that have other keys than a majority of the voters.
    pub wrong_keys: Vec<String>,
    /// Ids of members whose keys differ while no majority says who is right.
    pub disputed_keys: Vec<String>,
    /// One per second, the newest first.
    pub history: Vec<Sample>,
    pub load: Load,
    /// The oldest first.
    pub events: Vec<Event>,
    /// For support: texts by file name.
    pub files: BTreeMap<String, String>,
}

impl State {
    #[must_use]
    pub fn has_rollback_window(&self) -> bool {
        self.rollback.as_ref().is_some_and(|rollback| rollback.is_possible)
    }
}

/// Whether etcd can start on the directory of a member.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Rollback {
    pub is_possible: bool,
    /// `None` while it waits for members, and after the end.
    pub until_unix_ms: Option<i64>,
    /// Names of the members that run etcd, or have not answered.
    pub waits_for: Vec<String>,
    /// How long it lasts after the last of them.
    pub window_seconds: u64,
    /// Why the member has given its window up; empty if it has not.
    pub given_up: String,
}

/// One second of a member.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Sample {
    pub committed: u64,
    pub writes: u64,
    pub reads: u64,
    pub sent_bytes: u64,
    /// The mean time of a sync, or how long the current one has lasted.
    pub sync_ms: Option<f64>,
    /// How often its limit of processor time has stopped the member.
    pub processor_stops: u64,
    /// The mean time of the calls that read keys, and of those that may write them.
    pub read_ms: Option<f64>,
    pub write_ms: Option<f64>,
    /// The 99th percentiles of the same three. Versions before 0.3.0 do not tell them.
    pub sync_p99_ms: Option<f64>,
    pub read_p99_ms: Option<f64>,
    pub write_p99_ms: Option<f64>,
    pub in_use_bytes: i64,
    pub memory_bytes: u64,
}

/// A file with certificates.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    pub flag: String,
    pub seconds_left: i64,
}

/// What a member knows about scheduled backups.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Backups {
    pub interval_seconds: i64,
    /// Of the newest verified one.
    pub age_seconds: Option<i64>,
    pub failures: u64,
    /// Stretches between the backups whose changes are missing.
    pub gaps: i64,
    /// Whether this member makes them.
    pub on_duty: bool,
    /// For how long it has failed to save changes or backups.
    pub failing_seconds: Option<u64>,
    /// Why it does not find the newest backup of the member on duty in its own repository.
    pub unshared: Option<String>,
    /// The values of the flags that all members should have in common. Versions before 0.4.0 tell none.
    pub flags: BTreeMap<String, String>,
    /// Digests of the keys that can decrypt new backups.
    pub keys: Vec<String>,
    /// The retention that it follows because the repository has noted it, if its own flags keep less.
    pub held_retention: Option<String>,
}

/// What the clients of a member do.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    pub requests: Vec<Requests>,
    pub slowest: Vec<SlowRequest>,
    pub stalls: Vec<Stall>,
    pub clients: Vec<Client>,
    pub cuts: Vec<Cut>,
    /// The clients that have written the most bytes in the last five minutes, the largest first.
    pub writers: Vec<Writer>,
    pub limited: Vec<Limited>,
}

/// The writes of one client to one prefix.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Writer {
    pub client: String,
    pub prefix: String,
    pub bytes: u64,
}

/// The calls of one client on one prefix that a member has delayed or refused.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Limited {
    pub client: String,
    pub prefix: String,
    /// `delayed` or `refused`.
    pub outcome: String,
    /// `throughput`, `read threads`, `memory` or `space`.
    pub resource: String,
    pub calls: u64,
    /// The time since the last of these calls.
    pub seconds_ago: u64,
}

/// Calls of one client with one method and kind of key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Requests {
    pub client: String,
    pub method: String,
    pub prefix: String,
    /// This and the next three cover five minutes.
    pub calls: u64,
    pub failed: u64,
    pub bytes: u64,
    pub mean_ms: f64,
    /// The time that the next two cover.
    pub recent_seconds: u32,
    pub recent_calls: u64,
    pub recent_bytes: u64,
}

/// A slow call. Its four parts add up to its time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlowRequest {
    pub client: String,
    pub method: String,
    pub key: String,
    pub seconds_ago: u64,
    pub ms: f64,
    pub queue_ms: f64,
    /// Estimated from the syncs of that second.
    pub disk_ms: f64,
    pub network_ms: f64,
    pub apply_ms: f64,
    /// The member whose disk completed the majority.
    pub disk_of: String,
}

/// The responses that one client does not accept.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Stall {
    pub client: String,
    /// The first key of the most expensive one.
    pub key: String,
    pub streams: usize,
    pub watchers: usize,
    pub revisions_behind: i64,
    pub seconds: u32,
    pub bytes: usize,
}

/// A client that is connected, or was so lately.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Client {
    pub name: String,
    pub streams: usize,
    pub is_slowed: bool,
}

/// A connection with open streams that ended after a silence.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Cut {
    pub client: String,
    pub seconds_ago: u64,
    pub idle_seconds: u64,
}

/// What fills a store, the largest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Fill {
    pub kinds: Vec<Prefix>,
    /// For Kubernetes, the namespaces of each kind.
    pub groups: Vec<Prefix>,
    /// The groups that grow fastest or get the most writes.
    pub busiest: Vec<Prefix>,
    /// Keys with their sizes.
    pub largest: Vec<(String, u32)>,
}

/// The keys with a prefix. The rates are those of the last 5 to 10 seconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Prefix {
    pub prefix: String,
    pub keys: i64,
    pub bytes: i64,
    pub revisions: i64,
    pub history_bytes: i64,
    pub writes_per_second: f64,
    pub new_keys_per_second: f64,
    pub new_bytes_per_second: f64,
}

/// How [`Member::error`] begins if the member refuses the one that has made the report.
pub const OTHER_INCARNATION: &str = "another incarnation of the cluster, at revision ";

impl Member {
    pub(crate) fn disputed_revision(&self) -> Option<i64> {
        self.error.strip_prefix(OTHER_INCARNATION)?.parse().ok()
    }

    /// Leaves ids and figures, as in `/metrics`. Names and addresses need a login, as in MemberList, and
    /// events and errors may quote them. Of events, the kinds and the times stay.
    pub fn anonymize(&mut self) {
        const HIDDEN: &str = "see the member's log for the reason";
        self.name.clone_from(&self.id);
        self.client_urls.clear();
        self.peer_urls.clear();
        if self.error.contains(REPAIRING) {
            REPAIRING.clone_into(&mut self.error);
        } else if !self.error.is_empty() && self.disputed_revision().is_none() {
            HIDDEN.clone_into(&mut self.error);
        }
        if let Some(state) = &mut self.state {
            state
                .events
                .iter_mut()
                .for_each(|event| event.text = "The events are hidden".to_owned());
            if let Some(rollback) = &mut state.rollback {
                rollback.waits_for.clear();
                if !rollback.given_up.is_empty() {
                    HIDDEN.clone_into(&mut rollback.given_up);
                }
            }
            for path in &mut state.damaged_states {
                *path = path.rsplit('/').next().unwrap_or_default().to_owned();
            }
            if let Some(reason) = state.backups.as_mut().and_then(|it| it.unshared.as_mut()) {
                HIDDEN.clone_into(reason);
            }
            state.refused_by.values_mut().for_each(|reason| HIDDEN.clone_into(reason));
            state.http1_proxies.iter_mut().for_each(|proxy| HIDDEN.clone_into(proxy));
        }
    }

    /// Whether it has not answered the member that has made the report.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.state.is_none() && self.etcd_version.is_empty()
    }
}

impl Report {
    /// How many keys can decrypt new backups; 0 without encryption.
    #[must_use]
    pub fn backup_keys(&self) -> usize {
        let backups = self.states().filter_map(|(_, state)| state.backups.as_ref());
        std::collections::BTreeSet::from_iter(backups.flat_map(|backups| &backups.keys)).len()
    }

    /// Whether the report was made for a client without a login, which sees no names, addresses or events.
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        self.is_restricted && self.members.iter().all(|member| member.name == member.id)
    }

    /// The members that have answered, by name.
    pub fn states(&self) -> impl Iterator<Item = (&str, &State)> {
        self.members
            .iter()
            .filter_map(|member| Some((member.name.as_str(), member.state.as_ref()?)))
    }
}
