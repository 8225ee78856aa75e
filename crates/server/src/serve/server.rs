//! The listeners of the process, and the member that they serve.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::OptionFuture;
use http::Request;
use kelson_api::command::{MemberPublish, command::Op};
use kelson_config::{Config, TlsSettings, Url};
use kelson_etcd_files::Note;
use kelson_member::NO_DATA;
use kelson_net::tls::ServerTls;
use kelson_net::token::TokenProvider;
use kelson_raft::{NodeConfig, Standby, StartError};
use kelson_report::model::REPAIRING;
use kelson_storage::{DefragmentError, Reader, StoreMaintenance};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Status;

use super::consensus_thread::ConsensusThread;
use super::member_query;
use super::node_config::{is_behind_proxy, node_config, sole_voter_wait};
use super::tasks as background;
use super::{ServeError, notify, texts};
use crate::app::App;
use crate::auth::authenticator::Authenticator;
use crate::backups::{Backups, Schedule};
use crate::clients::Activity;
use crate::clients::audit::Audit;
use crate::diagnostics::Reporter;
use crate::diagnostics::changes;
use crate::diagnostics::service::EarlyReport;
use crate::events::{self, EventFile};
use crate::gateway::Gateway;
use crate::http::HttpService;
use crate::metrics::Metrics;
use crate::metrics::peers::TrafficByUrl;
use crate::migration::etcd_hashes;
use crate::migration::{finalize, hand_back, rollback};
use crate::net::dial::Dialer;
use crate::net::grpc_layer::GrpcService;
use crate::net::listen::{ConnectionLimit, ConnectionRules, Listener, OverTls};
use crate::net::peer_layer::PeerGrpcService;
use crate::net::plain_http::ListenerKind;
use crate::net::shutdown::Shutdown;
use crate::peers::{corruption, revisions};
use crate::restore::raise;
use crate::space::quota;
use crate::watch::peer_reads;
use crate::{backups, diagnostics, services};

/// Pause between two attempts to publish this member's name and client URLs.
const PUBLISH_RETRY: Duration = Duration::from_millis(500);

/// After this time on the files of an etcd, the member tells that it has found no majority.
const MAJORITY_WAIT: Duration = Duration::from_secs(3);

/// Longest wait for the first comparison of the keys. With more data, the member serves before it knows.
const FIRST_COMPARISON: Duration = Duration::from_secs(3);
/// The time between two comparisons while the members disagree.
const DISPUTE_PAUSE: Duration = Duration::from_secs(1);

/// Time for responses to leave their sockets after the last request has ended.
const FLUSH_TIME: Duration = Duration::from_millis(50);

/// The running listeners and their shared state. They accept connections while the member still
/// reads its data, so that clients see a live process. gRPC calls wait until the member is ready.
pub(super) struct Server {
    /// The gRPC services for clients; `None` until the member is ready.
    grpc: watch::Sender<Option<GrpcService>>,
    /// The gRPC services for other members; `None` until the member runs.
    peer_grpc: watch::Sender<Option<PeerGrpcService>>,
    app: Arc<OnceLock<App>>,
    /// Why the start waits, while it does.
    standby: watch::Sender<Option<Standby>>,
    /// Answers `kelson doctor` until the member is ready, which takes a quorum.
    early_report: Arc<OnceLock<EarlyReport>>,
    http: HttpService,
    rules: ConnectionRules,
    metrics: Arc<Metrics>,
    /// How long a shutdown waits for requests in flight.
    request_timeout: Duration,
    shutdown: Shutdown,
    tasks: JoinSet<()>,
    /// The peer listeners stop last, because open client requests need the other members.
    peer_shutdown: Shutdown,
    peer_tasks: JoinSet<()>,
    consensus: ConsensusThread,
    /// Client addresses, each with whether it uses TLS, for the log.
    client_addresses: Vec<(String, bool)>,
}

/// Which requests a client listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientRole {
    Both,
    GrpcOnly,
    HttpOnly,
}

/// The running member and its background tasks.
pub(super) struct RunningMember {
    pub(super) app: App,
    background: background::Tasks,
    reporter: Arc<Reporter>,
    backups: Option<Backups>,
    /// `None` while the files still belong to etcd.
    events: Option<EventFile>,
    /// Make scheduled backups, and record the history for reports.
    tasks: JoinSet<()>,
}

impl Server {
    /// Binds all listen URLs and starts to serve them. If an address is in use, the start fails
    /// before any data are touched.
    pub(super) fn start(config: &Config) -> Result<Self, ServeError> {
        let acceptor = |settings: &TlsSettings| match settings.cert_file.as_str() {
            "" => Ok(None),
            _ => ServerTls::new(settings, config).map(|acceptor| Some(Arc::new(acceptor))),
        };
        let client_tls = acceptor(&config.client_tls)?;
        let peer_tls = acceptor(&config.peer_tls)?;
        let bind = |urls: &[Url], tls: &Option<Arc<ServerTls>>| {
            let bind_one = |url: &Url| {
                Listener::bind(url, config, tls.as_ref())
                    .map_err(|source| ServeError::Listen { url: url.to_string(), source })
            };
            urls.iter().map(bind_one).collect::<Result<Vec<_>, _>>()
        };
        let clients = Listener::bind_all(&config.listen_client_urls, config, client_tls.as_ref());
        let clients =
            clients.map_err(|(url, source)| ServeError::Listen { url: url.to_string(), source })?;
        let http_clients = bind(&config.listen_client_http_urls, &client_tls)?;
        let metrics_listeners = bind(&config.listen_metrics_urls, &client_tls)?;
        let mut server = Self::new(config);
        let entered = server.consensus.handle().enter();
        let peers = bind(&config.listen_peer_urls, &peer_tls)?;
        drop(entered);

        let is_split = !http_clients.is_empty();
        let role = if is_split { ClientRole::GrpcOnly } else { ClientRole::Both };
        let limit = ConnectionLimit::from_open_files();
        for listener in clients {
            server.serve_clients(listener, role, &limit);
        }
        for listener in http_clients {
            server.serve_clients(listener, ClientRole::HttpOnly, &limit);
        }
        for listener in metrics_listeners {
            server.serve_metrics(listener);
        }
        for listener in peers {
            server.serve_peers(listener, !config.peer_tls.skip_client_san_verification);
        }
        Ok(server)
    }

    fn new(config: &Config) -> Self {
        let metrics = Arc::new(Metrics::new(config.metrics == "extensive"));
        let app = Arc::new(OnceLock::new());
        let grpc = watch::Sender::new(None);
        let limits = config.limits();
        let gateway = Gateway::new(grpc.subscribe(), limits.max_decoding_bytes());
        let standby = watch::Sender::new(None);
        let http = HttpService::new(config, Arc::clone(&metrics), Arc::clone(&app), gateway);
        Self {
            grpc,
            peer_grpc: watch::Sender::new(None),
            http: http.with_standby(standby.subscribe()),
            standby,
            app,
            early_report: Arc::default(),
            rules: ConnectionRules::new(config),
            metrics,
            request_timeout: limits.request_timeout,
            shutdown: Shutdown::default(),
            tasks: JoinSet::new(),
            peer_shutdown: Shutdown::default(),
            peer_tasks: JoinSet::new(),
            consensus: ConsensusThread::start(),
            client_addresses: Vec::new(),
        }
    }

    fn serve_clients(&mut self, listener: Listener, role: ClientRole, limit: &ConnectionLimit) {
        let address = listener.local_addr().map(|address| address.to_string());
        let address = address.unwrap_or_else(|| listener.url().to_string());
        let (is_plain, is_tls) = listener.serves();
        let kinds = [(is_plain, false), (is_tls, true)];
        let served = kinds.into_iter().filter(|(is_served, _)| *is_served);
        self.client_addresses.extend(served.map(|(_, is_tls)| (address.clone(), is_tls)));
        let http = self.http.clone();
        let grpc = self.grpc.subscribe();
        let direct = (role != ClientRole::HttpOnly).then(|| grpc.clone());
        let app = Arc::clone(&self.app);
        let early_report = Arc::clone(&self.early_report);
        let handler = move |request: Request<tonic::body::Body>| {
            let early = early_report
                .get()
                .filter(|_| EarlyReport::serves(&request) && grpc.borrow().is_none())
                .cloned();
            let http = http.clone();
            let mut grpc = grpc.clone();
            let app = Arc::clone(&app);
            let is_tls = request.extensions().get::<OverTls>().is_some();
            let takes_grpc = match role {
                ClientRole::Both => GrpcService::is_grpc(&request),
                ClientRole::GrpcOnly => true,
                ClientRole::HttpOnly => false,
            };
            async move {
                if !takes_grpc {
                    return http.call(ListenerKind::Client { is_tls }, request).await;
                }
                if let Some(early) = early {
                    return early.call(request).await;
                }
                if app.get().is_some_and(|app| app.node.waits_for_majority()) {
                    let is_watch = request.uri().path() == "/etcdserverpb.Watch/Watch";
                    let requires_leader =
                        request.headers().get("hasleader").is_some_and(|value| value == "true");
                    return send_on(is_watch, requires_leader).await.into_http();
                }
                let ready = grpc.wait_for(Option::is_some).await;
                let service = ready.ok().and_then(|service| service.clone());
                match service {
                    Some(service) => service.call(request).await,
                    // The process stopped before the member was ready.
                    None => Status::from(kelson_api::Error::Stopped).into_http(),
                }
            }
        };
        let rules = match role {
            ClientRole::Both => self.rules.serving_http(),
            ClientRole::GrpcOnly | ClientRole::HttpOnly => self.rules.clone(),
        };
        let rules = rules.refusing_grpc_during(self.standby.subscribe());
        let limit = Some(limit.clone());
        self.tasks
            .spawn(listener.serve(rules, limit, self.shutdown.clone(), direct, handler).boxed());
    }

    fn serve_metrics(&mut self, listener: Listener) {
        let http = self.http.clone();
        let handler = move |request: Request<tonic::body::Body>| {
            let http = http.clone();
            async move { http.call(ListenerKind::Metrics, request).await }
        };
        let rules = self.rules.without_ping_limit();
        self.tasks.spawn(listener.serve(rules, None, self.shutdown.clone(), None, handler).boxed());
    }

    fn serve_peers(&mut self, listener: Listener, checks_addresses: bool) {
        let http = self.http.clone();
        let grpc = self.peer_grpc.subscribe();
        let standby = self.standby.subscribe();
        let handler = move |request: Request<tonic::body::Body>| {
            let http = http.clone();
            let service = GrpcService::is_grpc(&request).then(|| grpc.borrow().clone());
            let standby = *standby.borrow();
            async move {
                match service {
                    None => http.call(ListenerKind::Peer, request).await,
                    Some(Some(service)) => service.call(request).await,
                    Some(None) => Status::unavailable(match standby {
                        Some(Standby::Repairs) => REPAIRING,
                        Some(Standby::Empty) => NO_DATA,
                        None => "the member is starting",
                    })
                    .into_http(),
                }
            }
        };
        let mut rules = self.rules.of_peers();
        if checks_addresses {
            rules = rules.checking_addresses();
        }
        let shutdown = self.peer_shutdown.clone();
        let serving = listener.serve(rules, None, shutdown, None, handler).boxed();
        self.peer_tasks.spawn_on(serving, self.consensus.handle());
    }

    /// Opens the data directory, or finds the initial members of the cluster, and starts the
    /// services for other members.
    pub(super) async fn start_member(
        &self,
        config: &Config,
        dialer: &Dialer,
        traffic: TrafficByUrl,
        token_provider: TokenProvider,
    ) -> Result<RunningMember, ServeError> {
        let mut activity = Activity::new(config);
        activity.audit = Audit::open(config)
            .map_err(|error| ServeError::Audit(config.audit_log.clone(), error))?;
        let standby = self.standby.clone();
        let settings = NodeConfig { standby, ..node_config(config, dialer).await? };
        let (node, reader, rollback) = self.consensus.run(kelson_member::start(settings)).await?;
        let own_dir = node.data_dir().filter(|_| !node.waits_for_majority());
        let events = own_dir
            .map(|dir| events::begin(dir.member_dir(), &config.name, node.status().member_id));
        defragment_at_start(config, &reader).await?;
        let authenticator =
            Authenticator::new(node.clone(), reader.clone()).with_flags(token_provider, config);
        let app = App {
            node,
            reader,
            rollback,
            authenticator: Arc::new(authenticator),
            limits: Arc::new(config.limits()),
            metrics: Arc::clone(&self.metrics),
            stopping: self.shutdown.stopping(),
            probes: Arc::default(),
            traffic,
            activity: Arc::new(activity),
            alarm_causes: Arc::default(),
        };
        app.probes.binaries.window_length.get_or_init(|| config.rollback_window);
        raise::announce(&app).map_err(StartError::from)?;
        let background = background::start(&app, &background::CorruptionChecks::new(config));
        let mut tasks = JoinSet::new();
        if let Some(events) = &events {
            tasks.spawn(events.clone().run().boxed());
        }
        let reporter = Reporter::new(&app, config);
        tasks.spawn(Arc::clone(&reporter).run().boxed());
        self.http.show(Arc::clone(&reporter));
        self.early_report.get_or_init(|| EarlyReport::new(&reporter));
        self.http.serve_etcd_peers(app.clone(), background.lessor());
        let backups =
            Schedule::from_flags(config).map(|schedule| Backups::start(&app, schedule, &mut tasks));
        if backups.is_none() {
            app.probes.own_backups.note_no_schedule();
        }
        let routes = app.node.peer_routes();
        let side = member_query::server(&app, background.lessor(), Arc::clone(&reporter));
        let routes = routes.add_service(side).add_service(peer_reads::server(&app));
        let routes = routes.add_service(background.lessor().times_server());
        let routes = routes.add_service(app.authenticator.peer_service());
        self.peer_grpc.send_replace(Some(PeerGrpcService::new(
            routes,
            app.node.clone(),
            dialer.clone(),
            Arc::clone(&app.metrics),
        )));
        // This cannot fail, because a server starts only one member.
        let _is_first = self.app.set(app.clone());
        Ok(RunningMember { app, background, reporter, backups, events, tasks })
    }

    /// Waits until the member has caught up, publishes its name and client URLs, and then serves
    /// gRPC clients. It returns only if this member must not serve.
    pub(super) async fn serve_member(&self, member: &RunningMember, config: &Config) -> ServeError {
        let app = &member.app;
        if config.avoid_leadership {
            app.node.avoid_leadership();
        }
        if is_behind_proxy(config) {
            app.node.announce_proxy();
        }
        if app.node.waits_for_majority() {
            // If the other members run, this process starts again long before.
            tokio::time::sleep(MAJORITY_WAIT).await;
            let text = "this member serves clients when it finds a majority that runs Kelson, or etcd 3.5 \
                        or later";
            tracing::warn!("{text}; until then, etcd can be started on its data again");
            // The member reports that it is ready although it still waits for the others. Otherwise,
            // the service manager would stop it after the start timeout.
            notify::log_failure(notify::notify("READY=1"));
            notify::log_failure(notify::notify(&format!("STATUS={text}")));
        }
        if app.node.ready().await.is_err() {
            // Only a member that was stopped never becomes ready.
            return std::future::pending().await;
        }
        let id = app.node.status().member_id;
        let reader = &app.reader;
        if reader.voters() == [id] && !reader.has_served(id) && !reader.is_imported() {
            // An emptied first member founds its cluster again. The others fence it when they call.
            tokio::time::sleep(sole_voter_wait(config)).await;
        }
        note_quota(app, config).await;
        if config.feature_gates.enabled("InitialCorruptCheck")
            && let Err(error) = corruption::check_at_start(app).await
        {
            return error.into();
        }
        let results = &member.reporter.comparisons;
        let compares = config.feature_gates.enabled("CompareWithEtcd");
        if let Err(error) = check_imported_data(member, compares).await {
            return error;
        }
        // The tokens read from the log may have expired long ago.
        StoreMaintenance::of(&app.reader).forget_tokens();
        let window = app.rollback.window().filter(|window| window.is_open());
        // As in etcd, publish first: the first response to a client can then name this member.
        publish(app, config).await;
        // Not sooner: the member's own log may lack an alarm that it has proposed.
        app.alarm_causes.earlier_start.store(quota::is_raised(app), Ordering::Release);
        let changes = changes::run(app.clone());
        let (routes, direct) = services::for_clients(app, member.background.lessor());
        let routes = routes.add_service(hand_back::server(app));
        let routes = routes.add_service(finalize::server(app));
        let routes = routes.add_service(backups::service::server(app, member.backups.clone()));
        let services = (routes.add_service(diagnostics::service::server(&member.reporter)), direct);
        let slow = app.limits.warning_unary_request_duration;
        let metrics = Arc::clone(&self.metrics);
        let grpc = GrpcService::new(services, metrics, self.shutdown.clone(), slow);
        self.grpc.send_replace(Some(grpc.recording_in(Arc::clone(&app.activity))));
        tracing::info!("ready to serve client requests");
        for (address, is_tls) in &self.client_addresses {
            if *is_tls {
                tracing::info!(address, "serving client traffic securely");
            } else {
                tracing::warn!(
                    address,
                    "serving client traffic insecurely; this is strongly discouraged!"
                );
            }
        }
        log_status_page(config);
        notify::log_failure(notify::notify("READY=1"));
        let after_window = async {
            if let Some(window) = window {
                rollback::until_ended(app, window).await;
                publish(app, config).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            never = after_window => never,
            difference = etcd_hashes::until_different(app, results), if compares => difference.into(),
            never = changes => match never {},
        }
    }

    /// Shuts everything down in order. The leader hands over its role first, so that the cluster
    /// needs no election timeout. The listeners then refuse new requests and wait for open ones,
    /// and connections close. At last the background tasks stop and the member writes its final
    /// checkpoint; until then it still answers other members.
    pub(super) async fn stop(mut self, member: Option<RunningMember>) {
        let backups = member.as_ref().and_then(|member| member.backups.as_ref());
        // The next leader may be about to stop, too.
        OptionFuture::from(backups.map(Backups::save_changes)).await;
        if let Some(RunningMember { app, .. }) = &member {
            app.node.resign().await;
        }
        self.shutdown.begin();
        self.shutdown.drained(self.request_timeout).await;
        tokio::time::sleep(FLUSH_TIME).await;
        self.shutdown.close();
        while self.tasks.join_next().await.is_some() {}
        OptionFuture::from(backups.map(Backups::save_changes)).await;
        if let Some(RunningMember { app, background, events, mut tasks, .. }) = member {
            background.lessor().wait_for_heir().await;
            tasks.shutdown().await;
            background.stop().await;
            OptionFuture::from(events.as_ref().map(EventFile::flush)).await;
            app.node.shutdown().await;
            if let Some(audit) = &app.activity.audit {
                audit.flush().await;
            }
        }
        self.peer_shutdown.begin();
        self.peer_shutdown.close();
        while self.peer_tasks.join_next().await.is_some() {}
        tracing::info!("closed etcd server");
    }
}

/// Compares data that come from a file with those of the other members, and raises the revision after a restore.
async fn check_imported_data(member: &RunningMember, compares: bool) -> Result<(), ServeError> {
    let app = &member.app;
    let is_unconfirmed = compares && etcd_hashes::is_unconfirmed(app).await;
    let revisions = OptionFuture::from(is_unconfirmed.then(|| revisions::confirm(app)));
    let keys = || {
        tokio::time::timeout(
            FIRST_COMPARISON,
            etcd_hashes::compare(app, &member.reporter.comparisons),
        )
    };
    // At once, because an etcd applies no write while it answers either question.
    let (revisions, keys) = tokio::join!(revisions, OptionFuture::from(compares.then(keys)));
    // Other revisions come first: they are the cause if the keys differ as well.
    revisions.transpose()?;
    keys.and_then(Result::ok).transpose()?;
    let own = app.node.status().member_id;
    // No majority says yet whose keys are right, so a restored member waits. A migrated member has served its keys
    // as etcd, and to hold it back would only cause an outage.
    let is_restored = is_unconfirmed && app.reader.restored_at().is_some();
    while is_restored && member.reporter.comparisons.lock().doubts.contains_key(&own) {
        tokio::time::sleep(DISPUTE_PAUSE).await;
        etcd_hashes::compare(app, &member.reporter.comparisons).await?;
    }
    let saved = OptionFuture::from(member.backups.as_ref().map(Backups::highest_revision));
    raise::before_serving(app, saved.map(Option::unwrap_or_default))
        .await
        .map_err(StartError::from)?;
    let _is_first = app.probes.has_checked_data.set(());
    Ok(())
}

/// The error after which a client tries another member, while this one waits for a majority. A client
/// ends a watch for good at `NoLeader`, so a watch gets that only if it asks for it, and not at once.
async fn send_on(is_watch: bool, requires_leader: bool) -> Status {
    if is_watch && !requires_leader {
        return Status::unavailable("this member waits for the other members");
    }
    if is_watch {
        tokio::time::sleep(MAJORITY_WAIT).await;
    }
    kelson_api::Error::NoLeader.into()
}

fn log_status_page(config: &Config) {
    let clients = config.listen_client_urls.iter().filter(|_| config.status_on_client_urls);
    let urls = config.listen_metrics_urls.iter().chain(clients);
    let pages: Vec<_> = urls.map(|url| format!("{url}/status")).collect();
    let tools = "`kelson top`, `kelson doctor` and `kelson events` show the cluster";
    match config.status_page {
        true if pages.is_empty() => {
            tracing::info!("--listen-metrics-urls gives a status page; {tools}")
        }
        true => tracing::info!(urls = pages.join(","), "serving the status page; {tools}, too"),
        false => tracing::info!("{tools}"),
    }
}

/// Keeps the quota for `kelson export`, which does not see the flags.
async fn note_quota(app: &App, config: &Config) {
    let reader = app.reader.clone();
    let flag = config.quota_flag();
    let noted = tokio::task::spawn_blocking(move || Note::Quota.keep(&reader, flag)).await;
    if let Ok(Err(error)) = noted {
        tracing::warn!(%error, "cannot record the quota; give `kelson export` --quota-backend-bytes");
    }
}

/// Publishes this member's name and client URLs through Raft. Retries until it succeeds.
async fn publish(app: &App, config: &Config) {
    let id = app.node.status().member_id;
    let client_urls = texts(&config.advertise_client_urls);
    // Without it, all members of all versions expect an etcd here, and write the log for one.
    let storage_uuid = match app.rollback.window().is_some_and(|window| window.is_open()) {
        true => Bytes::new(),
        false => Bytes::copy_from_slice(&app.node.storage_uuid()),
    };
    loop {
        let message = MemberPublish {
            id,
            name: config.name.clone(),
            client_urls: client_urls.clone(),
            storage_uuid: storage_uuid.clone(),
        };
        match app.node.propose(Op::MemberPublish(message)).await {
            Ok(outcome) if outcome.result.is_ok() => break,
            Ok(outcome) => tracing::warn!(result = ?outcome.result, "cannot publish the member"),
            Err(error) => tracing::warn!(%error, "cannot publish the member; trying again"),
        }
        tokio::time::sleep(PUBLISH_RETRY).await;
    }
    app.probes.has_published.store(true, Ordering::Relaxed);
    tracing::info!(
        "local-member-id" = format!("{id:x}"),
        "local-member-name" = config.name,
        "client-urls" = client_urls.join(","),
        "published local member to cluster through raft"
    );
}

/// Returns the disk space of removed data to the system before clients are served, if there is at
/// least as much as the flag says.
///
/// # Errors
/// `Defragment`, with the reason.
async fn defragment_at_start(config: &Config, reader: &Reader) -> Result<(), ServeError> {
    let threshold = config.bootstrap_defrag_threshold_megabytes.saturating_mul(1024 * 1024);
    if threshold == 0 {
        return Ok(());
    }
    let sizes = reader.sizes();
    let unused = u64::try_from(sizes.total.saturating_sub(sizes.in_use)).unwrap_or(0);
    if unused < threshold {
        tracing::info!(
            "current-db-size-bytes" = sizes.total,
            "current-db-size-in-use-bytes" = sizes.in_use_of_total(),
            "bootstrap-defrag-threshold-bytes" = threshold,
            "Skipping defragmentation"
        );
        return Ok(());
    }
    let reader = reader.clone();
    let done = tokio::task::spawn_blocking(move || {
        (StoreMaintenance::of(&reader).defragment(), reader.sizes())
    })
    .await;
    let (result, after) = done.map_err(|_| ServeError::Defragment("the task died".to_owned()))?;
    match result {
        Ok(_) => tracing::info!(
            "previous-db-size-bytes" = sizes.total,
            "current-db-size-bytes" = after.total,
            "finished defragmenting"
        ),
        Err(DefragmentError::Stopped(error)) => {
            return Err(ServeError::Defragment(error.to_string()));
        }
        // The member can serve all the same.
        Err(error) => tracing::warn!(%error, "defragmentation failed"),
    }
    Ok(())
}
