//! The tests that span several modules of the server.

mod auth_certificates;
mod services;
mod tls_handshakes;
mod tls_kinds;
mod watch_grpc;
mod watch_store;
mod watch_streams;
mod watch_support;

mod nightly {
    mod fuzz_short;
    mod watch_random;
}
