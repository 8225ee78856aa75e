//! Finds the members of a new cluster when `--initial-cluster` does not list them: from DNS SRV
//! records (`srv`) or through a running etcd where the members register (`service`). Both return
//! the list that `--initial-cluster` would contain. A member that already has data does not use
//! discovery.

pub(crate) mod service;

pub(crate) use kelson_net::srv::{self, DiscoveryError, InitialMembers};
