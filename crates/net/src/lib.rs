//! Names and certificates, for members and for clients.
//!
//! Each module uses only those above it in this list:
//!
//! - `dns`: asks name servers what the C library cannot ask.
//! - `srv`: finds the members of a new cluster by SRV records.
//! - `tls`: TLS for both ends of a connection, with etcd's rules for certificates.

pub mod dns;
pub mod srv;
pub mod tls;
