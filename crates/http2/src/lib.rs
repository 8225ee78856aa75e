//! The server side of an HTTP/2 connection (RFC 9113), without I/O. The state machine consumes the
//! bytes that a client sent and returns requests. It also accepts responses and returns the bytes
//! to write. It is optimized for many small RPCs on one connection: a response that fits into the
//! flow-control windows goes directly into the output buffer, and all pending output is sent in a
//! single write.
//!
//! Modules, lowest first. Each imports only those above it:
//! - `frame`: the frames and how to write them.
//! - `hpack`: header compression.
//! - `head`: the headers of a request.
//! - `flow`: the flow-control windows for received data.
//! - `keepalive`: detects whether an idle client is still reachable.
//! - `pings`: limits the pings of a client.
//! - `streams`: the open streams.
//! - `connection`: the state of a connection, and its shutdown.
//! - `send`: sends responses within the client's flow-control windows.
//! - `receive`: handles the frames that a client sends.
//!
//! The caller reads and writes the socket, and runs the requests. The caller can keep its own state
//! for each stream in a value of type `T`.

mod connection;
mod flow;
pub mod frame;
mod head;
pub mod hpack;
mod keepalive;
mod pings;
mod receive;
mod send;
mod streams;

pub use connection::{Closed, Connection, Event, Limits};
pub use frame::ErrorCode;
pub use head::Head;
pub use send::Fields;
