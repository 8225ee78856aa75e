//! The server around one member: flags, TLS, listeners, etcd's services, watches, background tasks
//! and metrics. The raft crate replicates the log, and the storage crate applies its entries and
//! writes to disk. The binary is in the package `kelson`, crates/cli. Crates depend on each other
//! in one direction: cli -> server -> raft -> storage -> api.
//!
//! Each module uses only those above it in this list:
//!
//! - `metrics`: the metrics that code updates as events happen.
//! - `events`: the record of what has happened, such as elections and starts.
//! - `logging`: where the log goes, and its format.
//! - `activity`: who calls, what that costs and changes, and the limits that keep clients from hurting
//!   others.
//! - `net`: everything between a socket and a service: listeners, connections to others.
//! - `auth`: who makes a request: tokens and client certificates.
//! - `app`: what every service and background task receives, above all the member itself.
//! - `watch`: the way of events from the store to the streams of clients.
//! - `quota`: what a request costs, and the alarm if the store is full.
//! - `lease`: the lessor, which decides when a lease ends.
//! - `backups`: decides when a backup is made, and saves the changes between two.
//! - `background`: the tasks that run without a request, such as compaction and probes.
//! - `scrape`: the metrics that are read from the member when somebody asks for them.
//! - `report`: what fills the cluster, what slows it and what is wrong with it.
//! - `services`: the gRPC services for clients and for other members.
//! - `gateway`: the same services as JSON over HTTP.
//! - `http`: health checks, versions, metrics, the status page and the gateway's paths.
//! - `failpoints`: the HTTP endpoint that arms failpoints, in builds that have them.
//! - `fuzz`: the bodies of the fuzz targets.
//! - `serve`: starts all this, and stops it in order.
//! - `tests`: the tests that span several of these.

mod activity;
mod app;
mod auth;
mod background;
mod backups;
mod events;
#[cfg(feature = "failpoints")]
pub mod failpoints;
#[doc(hidden)]
pub mod fuzz;
mod gateway;
mod http;
mod lease;
pub mod logging;
mod metrics;
mod net;
mod quota;
mod report;
mod scrape;
pub mod serve;
mod services;
#[cfg(test)]
mod tests;
pub mod watch;

pub use net::shutdown;
