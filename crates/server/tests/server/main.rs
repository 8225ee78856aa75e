//! The tests of the server crate that use only its public items.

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
