//! The test that must notice each mutant in jepsen/mutants. If several tests would notice a
//! mutant, the table names the cheapest reliable one. jepsen/claims.md explains the purpose of
//! each.

/// A test that can run against any build of the binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Test {
    /// Golden scripts whose path contains this text.
    Script(&'static str),
    /// A test in tests/tests/members: module and name.
    Cargo(&'static str, &'static str),
    /// A test in tests/tests/etcd, by its whole name.
    Etcd(&'static str),
    /// A test of the storage crate with the mutants: module and name. An empty module
    /// means the crate's unit tests.
    Storage(&'static str, &'static str),
    /// A unit test of the server crate with the mutants.
    Server(&'static str),
    /// The model of backups with the mutants, on these seeds.
    Model(&'static str),
    /// A `jepsen` command.
    Jepsen(&'static [&'static str]),
    /// A command of the simulation with the mutants.
    Sim(&'static [&'static str]),
}

/// A mutant and the test that must notice it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pairing {
    pub(crate) mutant: &'static str,
    pub(crate) test: Test,
}

const fn of(mutant: &'static str, test: Test) -> Pairing {
    Pairing { mutant, test }
}

const SAME: Test = Test::Cargo("promises", "members_that_were_told_the_same_hold_the_same");
const ALONE: Test =
    Test::Cargo("promises", "a_lone_member_answers_no_read_and_acknowledges_no_write");
const WATCHERS: Test =
    Test::Cargo("watch_rules", "every_watcher_sees_the_history_that_was_written");
const TRANSFER: Test = Test::Cargo("promises", "watches_and_leases_go_through_a_state_transfer");
const FENCED: Test = Test::Cargo("promises", "a_former_holder_of_a_lock_is_fenced_off");
const DELAY: Test = Test::Jepsen(&["smoke", "--only", "delay-50-ms", "--seconds", "8"]);
const TURNS: Test = Test::Etcd("mixed::window_random::etcd_3_7_and_kelson_take_turns");
const SEEDS: &str = "1..41";

/// All mutants, in the order of the claims.
pub(crate) const MUTANTS: [Pairing; 87] = [
    of("local-reads", ALONE),
    of(
        "late-readers",
        Test::Cargo("one_way", "a_read_that_begins_during_another_shows_the_writes_between_them"),
    ),
    // With real processes this would need a busy machine and luck.
    of("applied-read", Test::Sim(&["walk", "--seeds", "1..3", "--path", "add-voter"])),
    of("unproven-leader", ALONE),
    of(
        "skip-fsync",
        Test::Cargo("cluster_disk", "nothing_is_acknowledged_while_a_majority_cannot_sync"),
    ),
    of("ack-before-commit", ALONE),
    of(
        "ack-before-sync",
        Test::Cargo("cluster_disk", "nothing_is_acknowledged_while_a_majority_cannot_sync"),
    ),
    of(
        "blind-retry",
        Test::Cargo("failover", "a_lost_leader_fails_no_write_elsewhere_and_none_applies_twice"),
    ),
    of("start-unsynced", Test::Storage("log_crash", "what_a_start_finds_survives_a_power_cut")),
    of("values-unsynced", Test::Sim(&["crash-points", "--operations=100", "--only=power"])),
    of(
        "vote-not-synced",
        Test::Cargo("cluster_disk", "nobody_is_elected_by_votes_that_are_not_on_disk"),
    ),
    of("vote-forgotten", Test::Cargo("promises", "a_vote_survives_the_end_of_the_process")),
    of(
        "lost-log-votes",
        Test::Cargo(
            "transitions",
            "a_member_without_its_log_does_not_vote_away_what_it_acknowledged",
        ),
    ),
    of("late-refusal", DELAY),
    of(
        "half-change-refused",
        Test::Cargo("transitions", "a_change_of_members_is_answered_as_it_ended"),
    ),
    of("forwarded-twice", Test::Cargo("promises", "a_leader_that_stands_still_gets_a_write_once")),
    of(
        "repeat-appended",
        Test::Cargo("failover", "a_reset_connection_fails_no_write_and_none_applies_twice"),
    ),
    of(
        "forgotten-refused",
        Test::Cargo("repeats", "only_a_member_that_knows_it_says_that_a_batch_is_not_appended"),
    ),
    of("revision-per-change", WATCHERS),
    of("revision-forgotten", Test::Script("kv/restart")),
    of("applied-behind", Test::Cargo("crash", "every_acknowledged_write_survives_kill_9")),
    of("apply-reads-clock", SAME),
    of("event-dropped", WATCHERS),
    of("event-repeated", WATCHERS),
    of("revision-split", WATCHERS),
    of("events-lost-at-install", TRANSFER),
    of("compacted-silently", Test::Script("watch/compaction")),
    of("progress-early", WATCHERS),
    of(
        "progress-of-the-read",
        Test::Cargo("read_progress", "progress_after_reads_passes_no_event"),
    ),
    of("prev-kv-now", WATCHERS),
    of("created-again", WATCHERS),
    of("keepalive-forgotten", Test::Cargo("cluster", "leases_live_through_any_member")),
    of("lease-forever", Test::Cargo("promises", "a_lease_ends_in_time_whoever_leads")),
    of("lease-id-reused", Test::Script("lease/basics")),
    of(
        "renewal-unproven",
        Test::Cargo("leases", "a_leader_whose_consensus_stands_still_renews_no_lease_that_ends"),
    ),
    of("lease-by-name", Test::Cargo("leases", "an_id_that_is_granted_again_has_its_own_time")),
    of("lease-ttl-forgotten", Test::Script("kv/restart")),
    of("lease-keys-forgotten", Test::Script("kv/restart")),
    of("keys-outlive-lease", FENCED),
    of("fence-ignored", FENCED),
    of("compaction-too-far", Test::Script("kv/compact")),
    of("read-below-compaction", Test::Script("kv/compact")),
    of(
        "slow-election",
        Test::Cargo("promises", "a_majority_goes_on_within_seconds_without_the_leader"),
    ),
    of(
        "pauses-count",
        Test::Storage(
            "",
            "base::timeout::tests::time_in_which_the_process_stood_still_does_not_count",
        ),
    ),
    of(
        "slow-reconnect",
        Test::Cargo("promises", "a_member_that_was_away_serves_again_within_seconds"),
    ),
    of("former-transfer-stays", Test::Sim(&["turmoil", "--seeds", "8..13"])),
    of(
        "log-checksum-ignored",
        Test::Cargo("bad_disk", "a_damaged_entry_that_a_start_needs_is_not_believed"),
    ),
    of("divergence-unseen", Test::Cargo("cluster", "a_member_with_other_data_is_found_and_named")),
    of("write-error-swallowed", Test::Cargo("power_loss", "nothing_acknowledged_is_lost_on_ext4")),
    of(
        "unreadable-is-absent",
        Test::Storage("failing_calls", "a_start_with_a_failing_call_changes_nothing"),
    ),
    of(
        "older-state-reopened",
        Test::Storage(
            "",
            "backend::persist::tests::abort::a_state_that_went_back_when_it_was_reopened_ends_the_process",
        ),
    ),
    of("wiped-accepted", Test::Cargo("cluster", "a_member_that_lost_its_data_is_refused")),
    of(
        "older-copy-accepted",
        Test::Cargo("cluster", "a_member_with_an_older_copy_of_its_data_ends_and_hurts_nobody"),
    ),
    of(
        "leads-unasked",
        Test::Cargo("transitions", "a_member_with_a_copy_from_when_it_was_alone_answers_nothing"),
    ),
    of("blank-voter", Test::Cargo("promises", "a_learner_that_lacks_the_log_gets_no_vote")),
    of("wall-clock", Test::Cargo("clock", "jumps_of_the_wall_clock_change_nothing")),
    of("snapshot-without-leases", TRANSFER),
    of(
        "install-in-pieces",
        Test::Cargo("promises", "a_member_killed_while_it_receives_a_state_comes_back"),
    ),
    of(
        "slow-watcher-blocks",
        Test::Cargo("watch_rules", "a_watcher_that_takes_nothing_stops_nobody"),
    ),
    of("header-ahead", Test::Script("kv/range")),
    of("more-forgotten", Test::Script("kv/range")),
    of("nested-unchecked", Test::Cargo("auth_matrix", "nesting_hides_no_operation")),
    of("prev-kv-unchecked", Test::Cargo("auth_matrix", "prev_kv_is_a_read")),
    of("attach-unchecked", Test::Cargo("auth_matrix", "no_key_is_attached_to_a_lease_of_others")),
    of("watch-unchecked", Test::Cargo("auth_matrix", "a_watch_of_one_key_shows_one_key")),
    of(
        "old-rights-accepted",
        Test::Cargo("auth_tokens", "signed_tokens_are_checked_by_whoever_has_the_key"),
    ),
    of("token-outlives-password", Test::Script("auth/tokens")),
    of("auth-off-at-start", Test::Cargo("auth_tokens", "users_survive_a_crash_and_an_orderly_end")),
    of("etcd-rule-ignored", Test::Sim(&["mixed", "--seeds", "36..37"])),
    of("commit-untold", Test::Sim(&["mixed", "--seeds", "1..2"])),
    of("removal-for-kelson", Test::Sim(&["mixed", "--seeds", "3..4"])),
    of("change-forgotten", Test::Sim(&["mixed", "--seeds", "4..5"])),
    of("leaving-unasked", Test::Sim(&["mixed", "--seeds", "5..6"])),
    of("history-guessed", Test::Model(SEEDS)),
    of("pause-ignored", Test::Model(SEEDS)),
    of("later-tables", Test::Model(SEEDS)),
    of("rollback-unseen", Test::Model(SEEDS)),
    of("fixed-raise", Test::Model(SEEDS)),
    of("gap-unseen", Test::Model(SEEDS)),
    of("newest-by-clock", Test::Model(SEEDS)),
    of("plain-trial", Test::Cargo("backup", "no_plain_text_ever_lies_beside_encrypted_backups")),
    of(
        "folder-waited-for",
        Test::Cargo("backup", "a_hanging_repository_is_reported_and_holds_no_compaction"),
    ),
    of(
        "wake-up-lost",
        Test::Server(
            "net::listen::http2::tests::every_call_ends_and_no_connection_sleeps_with_work_to_do",
        ),
    ),
    of(
        "memory-unbounded",
        Test::Cargo("heavy_clients", "the_memory_of_clients_has_a_bound_and_others_are_served"),
    ),
    of(
        "listing-unpinned",
        Test::Storage("state_listing", "a_listing_equals_its_range_beside_writes_and_compactions"),
    ),
    of("rollback-log-behind", TURNS),
    of("rollback-files-left", TURNS),
];
