//! The server's side of an HTTP/2 connection (RFC 9113), without input and output: it takes the
//! bytes that a client sent and returns requests, and takes responses and returns the bytes to
//! write. It is made for many small calls on one connection: a response that fits into the windows
//! goes directly into the output, and all output of a round leaves in one write.
//!
//! Modules, lowest first. Each imports only those above it:
//! - `frame`: the frames and how to write them.
//! - `hpack`: header compression.
//! - `head`: the headers of a request.
//! - `flow`: the windows of received data.
//! - `keepalive`: finds out whether a silent client is still there.
//! - `pings`: limits the pings of a client.
//! - `streams`: the open streams.
//! - `connection`: the state of a connection, and its end.
//! - `send`: responses, and the windows of the client.
//! - `receive`: what the frames of a client do.
//!
//! The caller reads and writes the socket, and runs the requests. It keeps what it needs for a
//! stream in that stream's slot, `T`.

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
