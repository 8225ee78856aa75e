//! Test harness: starts members as processes, calls them over gRPC and runs golden scripts. It uses
//! only the interfaces that every etcd client uses, so each check can also run against a real etcd.

pub mod client;
pub mod cluster;
pub mod contest;
pub mod forge;
pub mod format;
pub mod frames;
pub mod image;
pub mod json;
pub mod ledger;
pub mod metrics;
pub mod parse;
pub mod pasts;
pub mod pings;
pub mod script;
pub mod server;
pub mod tls;
pub mod tools;
pub mod users;
pub mod watch;

/// Creates a tokio runtime with two threads, for tests that start and stop members between calls.
///
/// # Panics
///
/// If the system cannot start the threads.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime")
}

/// Runs a test on its own runtime.
pub fn run<T>(test: impl Future<Output = T>) -> T {
    runtime().block_on(test)
}
