//! The services of etcd's v3 API, one file each. A service checks a request, proposes a command or
//! reads the store, and adds the response header. Connections and the metrics of calls are handled
//! outside.

pub(crate) mod admission;
pub(crate) mod error_texts;
mod hashing;
pub(crate) mod watch;

mod auth;
pub(crate) mod caller;
mod candidate;
pub(crate) mod cluster;
mod commands;
mod concurrency;
mod downgrade;
mod election;
mod fast_path;
mod health;
mod kv;
mod lease;
mod listed;
mod lock;
mod maintenance;
pub(crate) mod peer_urls;
mod range_stream;
mod reads;
mod sizes;
mod snapshot;
pub(crate) mod validate;
mod writer;

use std::sync::Arc;

use kelson_api::etcdserverpb::auth_server::AuthServer;
use kelson_api::etcdserverpb::cluster_server::ClusterServer;
use kelson_api::etcdserverpb::kv_server::KvServer;
use kelson_api::etcdserverpb::lease_server::LeaseServer;
use kelson_api::etcdserverpb::maintenance_server::MaintenanceServer;
use kelson_api::health::health_server::HealthServer;
use kelson_api::v3electionpb::election_server::ElectionServer;
use kelson_api::v3lockpb::lock_server::LockServer;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;

use crate::app::App;
use crate::lease::Lessor;
use crate::net::fast_path::FastPathService;
use crate::peers::probes::Probes;
use crate::space::quota::Quota;
use crate::watch::read_notices::ReadNotices;

/// What the services need from other modules, besides the [`App`].
pub(crate) struct ServiceParts {
    pub(crate) lessor: Arc<Lessor>,
    pub(crate) quota: Quota,
    pub(crate) probes: Arc<Probes>,
    pub(crate) read_notices: Arc<ReadNotices>,
    pub(crate) watch: watch::WatchServer,
}

/// Creates all client services. Returns a router that uses grpc-go's error texts, and the fast path
/// for the most frequent methods. Call this function once per process.
#[must_use]
pub(crate) fn for_clients(app: &App, parts: ServiceParts) -> (Routes, Arc<dyn FastPathService>) {
    let ServiceParts { lessor, quota, probes, read_notices, watch } = parts;
    let bytes_max = app.limits.max_decoding_bytes();
    // This is a macro rather than a function, because each service has a different type.
    macro_rules! limited {
        ($server:expr) => {
            $server
                .max_decoding_message_size(bytes_max)
                .accept_compressed(CompressionEncoding::Gzip)
        };
    }
    let quota = Arc::new(quota);
    let kv = Arc::new(kv::KvService::new(app, Arc::clone(&quota), read_notices));
    let lease = Arc::new(lease::LeaseService::new(app, lessor, quota));
    let routes = Routes::default()
        .add_service(limited!(KvServer::from_arc(Arc::clone(&kv))))
        .add_service(watch.clone())
        .add_service(limited!(LeaseServer::from_arc(Arc::clone(&lease))))
        .add_service(limited!(ClusterServer::new(cluster::ClusterService::new(app, probes))))
        .add_service(limited!(MaintenanceServer::new(maintenance::MaintenanceService::new(app))))
        .add_service(limited!(AuthServer::new(auth::AuthService::new(app))))
        .add_service(limited!(HealthServer::new(health::HealthService::new(app))));
    // Locks and elections call the services above, as clients do.
    let services = concurrency::InternalServices::new(&routes.clone().prepare());
    let lock = lock::LockService::new(app, services.clone());
    let election = election::ElectionService::new(app, services);
    let routes = routes
        .add_service(limited!(LockServer::new(lock)))
        .add_service(limited!(ElectionServer::new(election)));
    let routes = Routes::from(routes.into_axum_router().layer(error_texts::GrpcTextsLayer));
    let message_bytes_max = bytes_max;
    let fast_path =
        fast_path::FastPathCalls { kv, watch: watch.service(), lease, message_bytes_max };
    (routes, Arc::new(fast_path))
}
