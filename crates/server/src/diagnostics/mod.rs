//! Reports on the cluster's space usage, performance and problems, for the status page and the
//! tools. Each member describes its own `state`; the member that serves the report collects these
//! states, adds the space usage of its store, and derives the findings. None of this needs a
//! leader. The crate `kelson-report` defines the data model.
//!
//! `service` serves the reports over gRPC, and `status` as a web page. `changes` emits an event for
//! each membership or alarm change.

mod browse;
pub(crate) mod changes;
mod compare;
mod history;
mod load;
pub(crate) mod service;
mod state;
pub(crate) mod status;

use std::error::Error;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use kelson_api::command::AuthInfo;
use kelson_api::etcdserverpb;
use kelson_api::peer::ReportRequest;
use kelson_api::peer::side_client::SideClient;
use kelson_config::Config;
use kelson_report::model::{self, Member, Report, State};
use kelson_report::text::shortened;
use kelson_report::text::timestamp;
use kelson_report::{fill, find, range_of};
use tokio::sync::Mutex;
use tonic::Status;

use crate::app::App;
use crate::backups::BackupState;
use crate::events::{LIMITED, USERS, unix_ms};
use crate::migration::etcd_hashes::{Doubt, Results};
use crate::restore::RestoreState;
use crate::scrape::Sources;
use history::History;

/// Longest wait for the state of a member.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// The states of the members are cached for this long, however many viewers request a report.
const FRESH: Duration = Duration::from_millis(500);
/// The maximum size of a member's encoded state. Unit: bytes.
const STATE_MAX: usize = 32 << 20;

/// The reader of a report, which determines how much the report shows.
pub(crate) enum Viewer {
    /// A viewer who may see everything.
    Root,
    /// A logged-in user, who sees only the keys for which the user has read permission, and no
    /// clients.
    User(AuthInfo),
    /// A viewer with a client certificate whose permissions are not known yet. This viewer sees
    /// members and events, but no keys and no clients.
    Certified,
    /// An unauthenticated viewer, who sees only ids and numbers.
    Unauthenticated,
}

impl Viewer {
    /// Whether names, addresses and events are hidden from this viewer.
    pub(crate) fn is_anonymous(&self) -> bool {
        match self {
            Self::Root | Self::Certified => false,
            Self::User(user) => user.user.is_empty(),
            Self::Unauthenticated => true,
        }
    }
}

/// Whether the client and metrics listeners require a client certificate on every TLS connection.
pub(crate) fn needs_certificate(config: &Config) -> bool {
    config.client_tls.client_cert_auth || !config.client_tls.trusted_ca_file.is_empty()
}

/// Makes the reports of one member.
pub(crate) struct Reporter {
    app: App,
    sources: Sources,
    restore: Arc<RestoreState>,
    backups: Arc<BackupState>,
    config: Config,
    /// The etcd release from which this member was migrated. See [`State::migrated_release`].
    release: OnceLock<Option<String>>,
    history: History,
    /// The cached states of the members, and when they were collected. The lock also ensures that
    /// only one report is built at a time.
    seen: Mutex<Option<(Instant, Vec<Member>)>>,
    browsing: Mutex<()>,
}

impl Reporter {
    pub(crate) fn new(
        sources: &Sources,
        restore: &Arc<RestoreState>,
        backups: &Arc<BackupState>,
        config: &Config,
    ) -> Arc<Self> {
        Arc::new(Self {
            app: sources.app.clone(),
            sources: sources.clone(),
            restore: Arc::clone(restore),
            backups: Arc::clone(backups),
            config: config.clone(),
            release: OnceLock::new(),
            history: History::default(),
            seen: Mutex::default(),
            browsing: Mutex::default(),
        })
    }

    /// Records this member's measurements once a second, until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        // Record the etcd release at startup, while etcd's files still exist.
        drop(self.blocking(Self::release).await);
        self.history.run(&self.app).await;
    }

    fn release(&self) -> Option<String> {
        let keep = || {
            let kept = kelson_migration::keep_migrated_release(self.config.data_dir.as_ref());
            let warn = |error: &_| tracing::warn!(%error, "cannot record the etcd release; a rollback will need --etcd-version");
            kept.inspect_err(warn).ok().flatten()
        };
        self.release.get_or_init(keep).clone()
    }

    pub(crate) fn viewer(&self, user: AuthInfo) -> Viewer {
        if self.app.reader.check_admin(&user).is_ok() { Viewer::Root } else { Viewer::User(user) }
    }

    /// Returns the viewer for a request to a member that is not ready. The member's users and
    /// tokens may be outdated, so they are ignored.
    pub(crate) fn early_viewer(&self, is_over_tls: bool) -> Viewer {
        match is_over_tls && needs_certificate(&self.config) {
            true => Viewer::Certified,
            false => Viewer::Unauthenticated,
        }
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let reporter = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || work(&reporter)).await;
        done.map_err(|error| Status::internal(format!("the report failed: {error}")))
    }

    /// This member's part of a report.
    pub(crate) async fn state(self: &Arc<Self>, for_support: bool) -> Result<State, Status> {
        self.blocking(move |reporter| {
            let Self { sources, config, .. } = reporter;
            let mut state = state::state(reporter);
            state.migrated_release = reporter.release();
            let Results { revision, doubts, .. } = sources.migration.comparisons.lock().clone();
            state.compared_revision = Some(revision);
            for (id, doubt) in doubts {
                match doubt {
                    Doubt::Wrong => state.wrong_keys.push(format!("{id:x}")),
                    Doubt::Undecided => state.disputed_keys.push(format!("{id:x}")),
                }
            }
            if for_support {
                state.files = state::support_files(sources, config);
            }
            state
        })
        .await
    }

    /// Builds a report for `viewer`. The caller must ensure that only root can set `for_support`.
    pub(crate) async fn report(
        self: &Arc<Self>,
        viewer: Viewer,
        for_support: bool,
    ) -> Result<Report, Status> {
        let mut seen = self.seen.lock().await;
        let members = match &*seen {
            _ if for_support => self.members(true).await,
            Some((time, members)) if time.elapsed() < FRESH => members.clone(),
            _ => {
                let members = self.members(false).await;
                seen.insert((Instant::now(), members)).1.clone()
            }
        };
        self.blocking(move |reporter| reporter.assemble(&viewer, members)).await
    }

    /// Returns a page of the keys below `prefix`, or a page of the leases if `prefix` is `None`.
    pub(crate) async fn browse(
        self: &Arc<Self>,
        viewer: Viewer,
        prefix: Option<Vec<u8>>,
        from: Vec<u8>,
    ) -> Result<browse::Page, Status> {
        let reader = &self.app.reader;
        let may_see = match (&viewer, &prefix) {
            (Viewer::Root, _) => true,
            (Viewer::User(user), Some(prefix)) => {
                let (key, end) = range_of(prefix);
                reader.check_range(user, &key, &end).is_ok()
            }
            _ => false,
        };
        if !may_see {
            return Err(Status::permission_denied(match prefix {
                Some(_) => "Listing this prefix needs permission to read all of its keys.",
                None => "Leases are shown only to viewers who may see all keys.",
            }));
        }
        // Build one page at a time, however many viewers request one.
        let _guard = self.browsing.lock().await;
        self.blocking(move |Self { app, history, .. }| match prefix {
            Some(prefix) => Ok(browse::keys(&app.reader, &history.own_reads, &prefix, &from)?),
            None => Ok(browse::leases(&app.reader, &from)),
        })
        .await?
    }

    fn assemble(&self, viewer: &Viewer, mut members: Vec<Member>) -> Report {
        let reader = &self.app.reader;
        let is_restricted = !matches!(viewer, Viewer::Root);
        if is_restricted {
            for state in members.iter_mut().flat_map(|member| &mut member.state) {
                state.load = Default::default();
                state.events.retain(|event| ![USERS, LIMITED].contains(&&event.code[..]));
            }
        }
        let mut served_by = shortened(self.config.name.as_bytes());
        if viewer.is_anonymous() {
            members.iter_mut().for_each(Member::anonymize);
            served_by = format!("{:x}", self.app.node.status().member_id);
        }
        let earlier = self.history.usages.lock().back().cloned();
        let earlier = earlier.as_ref().map(|(usage, time)| (&**usage, time.elapsed()));
        let alarms = reader.alarms().into_iter();
        let mut report = Report {
            time: timestamp(SystemTime::now()),
            cluster_id: format!("{:x}", self.app.node.status().cluster_id),
            served_by,
            is_restricted,
            findings: Vec::new(),
            members,
            fill: match viewer {
                Viewer::Root => fill(&reader.usage(), earlier, |_, _| true),
                Viewer::User(user) => fill(&reader.usage(), earlier, |key, end| {
                    reader.check_range(user, key, end).is_ok()
                }),
                Viewer::Certified | Viewer::Unauthenticated => Default::default(),
            },
            leases: reader.leases().len(),
            alarms: alarms
                .map(|alarm| {
                    (alarm.alarm().as_str_name().to_owned(), format!("{:x}", alarm.member_id))
                })
                .collect(),
        };
        report.findings = find(&report);
        if viewer.is_anonymous() {
            // The events are removed only after the findings were derived, so that every viewer
            // sees the same health.
            report.members.iter_mut().flat_map(|it| &mut it.state).for_each(|it| it.events.clear());
        }
        report
    }

    async fn members(self: &Arc<Self>, for_support: bool) -> Vec<Member> {
        let asked = self.app.reader.members().into_iter().map(|row| self.member(row, for_support));
        let mut members = futures::future::join_all(asked).await;
        members.sort_by(|one, other| one.name.cmp(&other.name));
        compare::complete(&mut members);
        members
    }

    async fn member(self: &Arc<Self>, row: etcdserverpb::Member, for_support: bool) -> Member {
        let id = format!("{:x}", row.id);
        let name = if row.name.is_empty() { id.clone() } else { shortened(row.name.as_bytes()) };
        let [client_urls, peer_urls] = [&row.client_ur_ls, &row.peer_ur_ls]
            .map(|urls| urls.iter().map(|url| shortened(url.as_bytes())).collect());
        let mut member = Member {
            id,
            name,
            is_learner: row.is_learner,
            is_unstarted: row.name.is_empty(),
            client_urls,
            peer_urls,
            ..Member::default()
        };
        let Sources { app, probes, .. } = &self.sources;
        member.is_followed = app.node.status().leader == Some(row.id);
        if app.node.runs_etcd(row.id) && probes.active_since(row.id).is_some() {
            member.etcd_version = shortened(probes.version(row.id).unwrap_or_default().as_bytes());
            return member;
        }
        let asked = unix_ms();
        let answer = tokio::time::timeout(ANSWER_TIME, self.ask(row.id, for_support)).await;
        member.is_unreachable = matches!(&answer, Ok(Err(status)) if is_refused(status));
        match answer {
            Ok(Ok(state)) => {
                // If the member's clock agrees with the local clock, its time lies between the
                // request and the reply, and the offset is zero.
                member.clock_offset_ms = state.unix_ms - state.unix_ms.max(asked).min(unix_ms());
                member.awaits_etcd =
                    !state.has_rollback_window() && app.reader.etcd_members().contains(&row.id);
                member.state = Some(state);
            }
            // The library's error texts, such as "http2 error", are of no use to an operator.
            Ok(Err(status))
                if status.source().is_some() && status.message().ends_with(" error") =>
            {
                member.error = "the connection fails".to_owned()
            }
            Ok(Err(status)) => {
                member.error = match kelson_raft::disputed_revision(&status) {
                    Some(revision) => format!("{}{revision}", model::OTHER_INCARNATION),
                    None => shortened(status.message().as_bytes()),
                };
            }
            Err(_) => member.error = format!("no answer within {ANSWER_TIME:?}"),
        }
        member
    }

    async fn ask(self: &Arc<Self>, id: u64, for_support: bool) -> Result<State, Status> {
        if id == self.app.node.status().member_id {
            return self.state(for_support).await;
        }
        let mut client =
            SideClient::new(self.app.node.peer_channel(id)).max_decoding_message_size(STATE_MAX);
        let reply = client.state(ReportRequest { for_support }).await?.into_inner();
        serde_json::from_slice(&reply.json).map_err(|error| Status::internal(error.to_string()))
    }
}

/// Whether the connection to a member was refused, which means that nothing listens at its peer
/// URL.
fn is_refused(status: &Status) -> bool {
    let mut causes = std::iter::successors(Some(status as &dyn Error), |&error| error.source());
    causes.any(|error| {
        error
            .downcast_ref::<io::Error>()
            .is_some_and(|it| it.kind() == io::ErrorKind::ConnectionRefused)
    })
}
