//! The server around one member: flags, TLS, listeners, etcd's services, watches, background tasks
//! and metrics. The raft crate replicates the log, and the storage crate applies its entries and
//! writes to disk. The member crate starts a member from its files, and the migration crate lets it
//! share a cluster with etcd. The binary is in the package `kelson`, crates/cli. Crates depend on
//! each other in one direction: cli -> server -> member -> migration -> raft -> storage -> api.
//!
//! Each module uses only those above it in this list:
//!
//! - `metrics`: the registry, and the metrics that code updates as events happen.
//! - `events`: the record of what has happened, such as elections and starts.
//! - `logging`: where the log goes, and its format.
//! - `clients`: statistics, audit log and traces of client calls, and the limits that protect
//!   clients from each other.
//! - `net`: everything between a socket and a service: listeners, connections to others.
//! - `auth`: identifies the caller by tokens and client certificates.
//! - `app`: the state that every service and task receives, mainly the member itself.
//! - `peers`: probes of the other members, the cluster version and the corruption checks.
//! - `watch`: delivers events from the store to the streams of clients.
//! - `space`: the quota, full disks, the NOSPACE alarm, automatic compaction and defragmentation.
//! - `lease`: the lessor, which decides when a lease ends.
//! - `services`: the gRPC services of etcd's API.
//! - `gateway`: the same services as JSON over HTTP.
//! - `migration`: clusters with etcd members, the rollback window and `kelson hand-back`.
//! - `restore`: the checks of a restored or migrated member before it serves clients.
//! - `backups`: decides when a backup is made, and saves the changes between backups.
//! - `scrape`: the metrics that are read from the member at scrape time.
//! - `diagnostics`: the reports for `kelson doctor`, `top` and the status page.
//! - `http`: health checks, versions and metrics, and the routing of all HTTP paths.
//! - `failpoints`: the HTTP endpoint that arms failpoints, in builds that have them.
//! - `fuzz`: the bodies of the fuzz targets.
//! - `serve`: creates the features, starts their tasks, and stops them in order.
//! - `tests`: the tests that span several of these.

mod app;
mod auth;
mod backups;
mod clients;
mod diagnostics;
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
mod migration;
mod net;
mod peers;
mod restore;
mod scrape;
pub mod serve;
mod services;
mod space;
#[cfg(test)]
mod tests;
pub mod watch;

pub use net::shutdown;
