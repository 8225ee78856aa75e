//! The tests of real members and clusters. docs/TESTING.md says what each module proves.

mod auth_matrix;
mod auth_tokens;
mod backup;
mod bad_disk;
mod changes;
mod clock;
mod cluster;
mod cluster_disk;
mod compatibility;
mod contests;
mod crash;
mod full_disk;
mod golden;
mod histories;
mod hostile_clients;
mod insight;
mod lab;
mod leases;
mod many_calls;
mod memory;
mod moments;
mod one_way;
mod power_loss;
mod promises;
mod recover;
mod watch_rules;
