//! Name resolution, TLS certificates and auth tokens, for members and for clients.
//!
//! Each module uses only those above it in this list:
//!
//! - `resolv_conf`: reads `/etc/resolv.conf`.
//! - `dns`: the DNS queries that the C library does not support.
//! - `srv`: finds the members of a new cluster by SRV records.
//! - `tls`: TLS for both ends of a connection, with etcd's rules for certificates.
//! - `dial`: opens connections to members.
//! - `jwt`: signs and verifies the tokens that name their user.
//! - `token`: the kind of auth tokens that `--auth-token` chooses.

pub mod dial;
pub mod dns;
pub mod jwt;
mod resolv_conf;
pub mod srv;
pub mod tls;
pub mod token;
