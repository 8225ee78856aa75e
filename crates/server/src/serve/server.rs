//! The listeners of the process, and the member that they serve.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::OptionFuture;
use http::Request;
use kelson_config::{Config, TlsSettings, Url};
use kelson_member::NO_DATA;
use kelson_net::tls::ServerTls;
use kelson_net::token::TokenProvider;
use kelson_raft::{NodeConfig, Standby, StartError};
use kelson_report::model::REPAIRING;
use kelson_storage::StoreMaintenance;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Status;

use super::consensus_thread::ConsensusThread;
use super::features::Features;
use super::node_config::{is_behind_proxy, node_config, sole_voter_wait};
use super::publish::publish;
use super::tasks::{Stage, Tasks};
use super::{ServeError, member_query, notify};
use crate::app::App;
use crate::auth::authenticator::Authenticator;
use crate::backups::Backups;
use crate::clients::Activity;
use crate::clients::audit::Audit;
use crate::diagnostics::service::EarlyReport;
use crate::diagnostics::status::log_status_page;
use crate::events::{self, EventFile};
use crate::gateway::Gateway;
use crate::http::HttpService;
use crate::metrics::Metrics;
use crate::metrics::peers::TrafficByUrl;
use crate::migration::etcd_quota::note_quota;
use crate::net::dial::Dialer;
use crate::net::grpc_layer::GrpcService;
use crate::net::listen::{ConnectionLimit, ConnectionRules, Listener, OverTls};
use crate::net::peer_layer::PeerGrpcService;
use crate::net::plain_http::ListenerKind;
use crate::net::shutdown::Shutdown;
use crate::peers::corruption;
use crate::restore::{check_imported_data, raise};
use crate::space::bootstrap::defragment_at_start;
use crate::watch::peer_reads;

/// How long a member that has started on etcd's files waits for a majority before it reports that
/// there is none.
const MAJORITY_WAIT: Duration = Duration::from_secs(3);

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
    /// The reason why the start is waiting, or `None` if it is not.
    standby: watch::Sender<Option<Standby>>,
    /// Serves `kelson doctor` until the member is ready. Becoming ready requires a quorum, which
    /// may be missing.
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
    pub(super) features: Arc<Features>,
    tasks: Tasks,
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
        let fast_path = (role != ClientRole::HttpOnly).then(|| grpc.clone());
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
                    return failover_error(is_watch, requires_leader).await.into_http();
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
            .spawn(listener.serve(rules, limit, self.shutdown.clone(), fast_path, handler).boxed());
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
        defragment_at_start(config, &reader).await.map_err(ServeError::Defragment)?;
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
            traffic,
            activity: Arc::new(activity),
        };
        let (features, backup_tasks) = Features::new(app.clone(), config, events);
        raise::announce(&app, &features.restore).map_err(StartError::from)?;
        let mut tasks = Tasks::default();
        tasks.start(Stage::Running(backup_tasks), &features, config);
        let Features { sources, reporter, lessor, read_notices, .. } = &*features;
        self.http.attach(sources.clone(), Arc::clone(reporter), Arc::clone(lessor));
        self.early_report.get_or_init(|| EarlyReport::new(reporter));
        let routes = app
            .node
            .peer_routes()
            .add_service(member_query::server(Arc::clone(&features)))
            .add_service(peer_reads::server(app.node.clone(), Arc::clone(read_notices)))
            .add_service(Arc::clone(lessor).times_server())
            .add_service(app.authenticator.peer_service());
        self.peer_grpc.send_replace(Some(PeerGrpcService::new(
            routes,
            app.node.clone(),
            dialer.clone(),
            Arc::clone(&app.metrics),
        )));
        // This cannot fail, because a server starts only one member.
        let _is_first = self.app.set(app);
        Ok(RunningMember { features, tasks })
    }

    /// Waits until the member has caught up, publishes its name and client URLs, and then serves
    /// gRPC clients. It returns only if this member must not serve.
    pub(super) async fn serve_member(
        &self,
        member: &mut RunningMember,
        config: &Config,
    ) -> ServeError {
        let RunningMember { features, tasks } = member;
        let app = &features.app;
        if config.avoid_leadership {
            app.node.avoid_leadership();
        }
        if is_behind_proxy(config) {
            app.node.announce_proxy();
        }
        if app.node.waits_for_majority() {
            // If the other members are running, this process restarts itself long before this sleep
            // ends.
            tokio::time::sleep(MAJORITY_WAIT).await;
            let text = "this member serves clients when it finds a majority that runs Kelson, or etcd 3.5 \
                        or later";
            tracing::warn!("{text}; until then, etcd can be started on its data again");
            // The member reports readiness to systemd although it still waits for the other
            // members. Otherwise, the service manager would stop it after the start timeout.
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
            // A first member whose data was deleted bootstraps its cluster again. Wait for the
            // other members, which fence it when they contact it.
            tokio::time::sleep(sole_voter_wait(config)).await;
        }
        note_quota(app, config).await;
        if config.feature_gates.enabled("InitialCorruptCheck")
            && let Err(error) = corruption::check_at_start(app).await
        {
            return error.into();
        }
        let compares = config.feature_gates.enabled("CompareWithEtcd");
        let saved = OptionFuture::from(features.backups.as_ref().map(Backups::highest_revision));
        let saved = saved.map(Option::unwrap_or_default);
        if let Err(error) =
            check_imported_data(&features.migration, &features.restore, compares, saved).await
        {
            return error.into();
        }
        // The tokens read from the log may have expired long ago.
        StoreMaintenance::of(&app.reader).forget_tokens();
        let has_open_window = app.rollback.window().is_some_and(|window| window.is_open());
        // As in etcd, publish first: the first response to a client can then name this member.
        publish(app, &features.probes, config).await;
        features.space.adopt_earlier_alarm(app).await;
        let (services, watch) = features.client_services();
        tasks.start(Stage::Serving { watch, has_open_window }, features, config);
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
        tasks.failure().await
    }

    /// Shuts everything down in order. The leader hands over its role first, so that the cluster
    /// needs no election timeout. The listeners then refuse new requests and wait for requests in
    /// flight, and connections close. Finally the background tasks stop and the member writes its
    /// final checkpoint; until then it still answers other members.
    pub(super) async fn stop(mut self, mut member: Option<RunningMember>) {
        if let Some(member) = &mut member {
            member.tasks.begin_shutdown();
        }
        let backups = member.as_ref().and_then(|member| member.features.backups.as_ref());
        // Save the latest changes to the backup repository now, because the next leader may be
        // about to shut down too.
        OptionFuture::from(backups.map(Backups::save_changes)).await;
        if let Some(member) = &member {
            member.features.app.node.resign().await;
        }
        self.shutdown.begin();
        self.shutdown.drained(self.request_timeout).await;
        tokio::time::sleep(FLUSH_TIME).await;
        self.shutdown.close();
        while self.tasks.join_next().await.is_some() {}
        OptionFuture::from(backups.map(Backups::save_changes)).await;
        if let Some(RunningMember { features, tasks }) = member {
            let Features { app, lessor, events, .. } = &*features;
            lessor.wait_for_successor().await;
            tasks.stop().await;
            OptionFuture::from(events.as_ref().map(EventFile::flush)).await;
            app.node.clone().shutdown().await;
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

/// Returns the error that makes a client try another member while this member waits for a majority.
/// A client ends a watch permanently on `NoLeader`, so a watch gets that error only if it requires
/// a leader, and only after a delay.
async fn failover_error(is_watch: bool, requires_leader: bool) -> Status {
    if is_watch && !requires_leader {
        return Status::unavailable("this member waits for the other members");
    }
    if is_watch {
        tokio::time::sleep(MAJORITY_WAIT).await;
    }
    kelson_api::Error::NoLeader.into()
}
