//! The tests of real members and clusters. docs/internals/TESTING.md says what each module proves.

mod compatibility;
mod golden;
mod log_charge;
mod promises;
mod read_progress;

mod slow {
    pub(crate) mod admission;
    mod client_input;
    mod cluster;
    mod data_dir;
    mod defaults;
    mod docs;
    mod failover;
    pub(crate) mod floods;
    mod huge_revisions;
    mod plain_http;
    mod raises;
    mod read_only;
    mod recover;
    mod repair;
    mod repeats;
    pub(crate) mod restores;
    mod skip_damaged;
    mod space;
    pub(crate) mod successors;
    mod task_limit;
    pub(crate) mod timelines;
    mod undelete;
    mod wording;
}

mod nightly {
    mod ageing;
    mod auth_matrix;
    mod auth_tokens;
    pub(crate) mod backup;
    mod bad_disk;
    pub(crate) mod changes;
    mod clock;
    mod cluster_disk;
    mod contests;
    mod crash;
    mod events;
    mod exhaustion;
    mod full_disk;
    mod heavy_clients;
    mod hostile_clients;
    mod insight;
    mod lab;
    mod last_release;
    mod leases;
    mod long_apply;
    mod many_calls;
    mod memory;
    mod one_way;
    mod power_loss;
    mod random_restores;
    mod ten_times;
    mod transitions;
    mod watch_rules;
}
