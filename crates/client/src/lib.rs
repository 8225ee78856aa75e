//! The client of etcd's API that Kelson's commands share. It needs neither the server nor Raft.
//!
//! Each module uses only those above it in this list:
//!
//! - `error`: why a request has failed, and whether a retry can help.
//! - `calls`: the path and the response of each request.
//! - `greeting`: detects that a server has accepted a connection.
//! - `proxy`: connects through an HTTP proxy.
//! - `connect`: connections to one endpoint.
//! - `cluster`: requests to any endpoint of a cluster, with login and retries.
//! - `watch`: a watch that continues when the connection changes.
//! - `session`: a lease that is kept alive across changes of the connection.

mod calls;
mod cluster;
mod connect;
mod error;
mod greeting;
mod proxy;
mod session;
mod watch;

pub use calls::Call;
pub use cluster::{Client, ClientOptions, Login};
pub use connect::{
    Address, AuthToken, AuthenticatedChannel, Connector, Socket, TlsOptions, ask_for_page,
};
pub use error::{CallError, raw_status_text};
pub use session::{Session, keep_alive};
pub use watch::{Watch, WatchEnd};
