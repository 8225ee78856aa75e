//! Test harness: calls members over gRPC and runs golden scripts; `kelson-testkit` starts them. It uses
//! only the interfaces that every etcd client uses, so each check can also run against a real etcd.
//!
//! Each module uses only those above it in this list:
//!
//! - `runtime`: runs asynchronous tests.
//! - `binaries`: finds the binaries that tests start.
//! - `start`: starts members of the binary under test.
//! - `request`: makes requests.
//! - `calls`: the calls that most tests need.
//! - `tls`: certificates, and a port that adds TLS.
//! - `tools`: runs command-line tools.
//! - `users`: sets up users.
//! - `metrics`: reads the metrics of a member.
//! - `frames`: HTTP/2 frames as bytes.
//! - `pings`: pings of a client.
//! - `image`: disks whose power can be cut.
//! - `forge`: changes files of etcd.
//! - `watch`: a watcher that records what it gets.
//! - `migration`: migrates clusters of etcd of each origin.
//! - `parse`: the commands of golden scripts.
//! - `format`: their answers.
//! - `json`: the same through the gateway.
//! - `contest`: locks and elections in scripts.
//! - `client`: carries the commands out.
//! - `script`: runs golden scripts.

pub mod binaries;
pub mod calls;
pub mod client;
pub mod contest;
pub mod forge;
pub mod format;
pub mod frames;
pub mod image;
pub mod json;
pub mod metrics;
pub mod migration;
pub mod parse;
pub mod pings;
pub mod request;
mod runtime;
pub mod script;
pub mod start;
pub mod tls;
pub mod tools;
pub mod users;
pub mod watch;

pub use runtime::{run, runtime};
