//! The network layers between a socket and a service. `listen` accepts connections and `dial` opens
//! connections, both with the TLS of `kelson_net`. `grpc_layer` and `peer_layer` count the calls of
//! clients and of other members, and `fast_path` serves the most frequent RPCs. `plain_http` has
//! the helpers that the HTTP endpoints share, and `shutdown` ends requests and connections in
//! order.

mod counted_call;
pub(crate) mod dial;
pub(crate) mod fast_path;
pub(crate) mod grpc_layer;
pub(crate) mod listen;
pub(crate) mod peer_layer;
pub(crate) mod plain_http;
pub mod shutdown;
