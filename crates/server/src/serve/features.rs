//! Creates the features of a running member, and collects their gRPC services.

use std::sync::Arc;

use kelson_config::Config;
use tonic::service::Routes;

use crate::app::App;
use crate::backups::{self, BackupState, BackupTasks, Backups, Schedule};
use crate::diagnostics::{self, Reporter};
use crate::events::EventFile;
use crate::lease::Lessor;
use crate::migration::{Migration, finalize, hand_back};
use crate::net::fast_path::FastPathService;
use crate::peers::leadership;
use crate::peers::probes::Probes;
use crate::restore::RestoreState;
use crate::scrape::Sources;
use crate::services::watch::WatchTasks;
use crate::services::{self, ServiceParts};
use crate::space::SpaceState;
use crate::space::quota::Quota;
use crate::watch::read_notices::ReadNotices;

/// The state of each feature. Only `serve` sees all of them; a feature receives those that it
/// needs.
pub(crate) struct Features {
    pub(super) app: App,
    /// The file of the event log. It is `None` while the data directory still belongs to etcd.
    pub(super) events: Option<EventFile>,
    pub(super) probes: Arc<Probes>,
    pub(super) read_notices: Arc<ReadNotices>,
    pub(super) space: Arc<SpaceState>,
    pub(super) lessor: Arc<Lessor>,
    pub(super) migration: Arc<Migration>,
    pub(super) restore: Arc<RestoreState>,
    pub(super) backup_state: Arc<BackupState>,
    /// The scheduled backups, or `None` without `--backup-to`.
    pub(super) backups: Option<Backups>,
    pub(super) sources: Sources,
    pub(super) reporter: Arc<Reporter>,
}

impl Features {
    /// Creates the features without starting any task. The backup tasks are returned for `tasks` to
    /// start.
    pub(crate) fn new(
        app: App,
        config: &Config,
        events: Option<EventFile>,
    ) -> (Arc<Self>, Option<BackupTasks>) {
        let probes = Arc::<Probes>::default();
        leadership::share_opinions(&app.node, Arc::clone(&probes));
        let migration = Migration::new(&app, config.rollback_window);
        let restore = Arc::<RestoreState>::default();
        let schedule = Schedule::from_flags(config);
        let backup_state =
            BackupState::new(&app, &probes, &migration, &restore, schedule.is_some());
        let (backups, backup_tasks) =
            schedule.map(|schedule| Backups::new(&backup_state, schedule)).unzip();
        let sources = Sources {
            app: app.clone(),
            probes: Arc::clone(&probes),
            migration: Arc::clone(&migration),
        };
        let features = Self {
            read_notices: Arc::new(ReadNotices::new(
                config.feature_gates.enabled("ProgressAfterReads"),
            )),
            space: Arc::default(),
            lessor: Arc::new(Lessor::new(&app)),
            reporter: Reporter::new(&sources, &restore, &backup_state, config),
            app,
            events,
            probes,
            migration,
            restore,
            backup_state,
            backups,
            sources,
        };
        (Arc::new(features), backup_tasks)
    }

    /// Creates the services for clients: the router and the fast path. Call it once, and pass the
    /// watch tasks to `tasks`.
    pub(crate) fn client_services(&self) -> ((Routes, Arc<dyn FastPathService>), WatchTasks) {
        let app = &self.app;
        let (watch, watch_tasks) = services::watch::server(app, &self.read_notices);
        let parts = ServiceParts {
            lessor: Arc::clone(&self.lessor),
            quota: Quota::new(app, Arc::clone(&self.space)),
            probes: Arc::clone(&self.probes),
            read_notices: Arc::clone(&self.read_notices),
            watch,
        };
        let (routes, fast_path) = services::for_clients(app, parts);
        let routes = routes
            .add_service(hand_back::server(app))
            .add_service(finalize::server(app))
            .add_service(backups::service::server(app, self.backups.clone()))
            .add_service(diagnostics::service::server(&self.reporter));
        ((routes, fast_path), watch_tasks)
    }
}
