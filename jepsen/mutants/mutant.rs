//! Selects one of the errors that the patches in `jepsen/mutants` put into a copy of the product.
//! In that copy, `cargo xtask mutants` adds this file to the storage crate, which all others use.

use std::sync::OnceLock;
use std::time::{SystemTime, UNIX_EPOCH};

/// The environment variable that names the mutant of a process.
const VARIABLE: &str = "KELSON_SABOTAGE";

/// The name of each mutant, the promise in jepsen/claims.md that it breaks, and how.
const MUTANTS: &[(&str, u8, &str)] = &[
    ("local-reads", 1, "a follower answers linearizable reads from its state"),
    ("late-readers", 1, "a read uses the confirmation of a round that began before it"),
    ("applied-read", 1, "a sole voter reads what it has applied, not what is committed"),
    ("unproven-leader", 2, "a leader answers reads without asking a quorum"),
    ("skip-fsync", 3, "the log is written and never synced"),
    ("ack-before-commit", 3, "a put is answered before it is committed"),
    ("ack-before-sync", 3, "a follower acknowledges entries before they are synced"),
    ("start-unsynced", 3, "a start relies on data that is only in the page cache"),
    ("values-unsynced", 3, "a checkpoint names values that are only in the page cache"),
    ("vote-not-synced", 4, "a member votes before its vote is on disk"),
    ("vote-forgotten", 4, "only the first vote of a process is written"),
    ("lost-log-votes", 4, "a member that has lost its log votes like a new one"),
    ("late-refusal", 5, "every 16th put is applied but answered with an error"),
    (
        "half-change-refused",
        5,
        "a membership change whose second entry fails is reported as refused",
    ),
    ("blind-retry", 6, "a write is proposed again without proof that it was lost"),
    ("forwarded-twice", 6, "a slow leader is sent the same batch again"),
    ("repeat-appended", 6, "the leader appends a batch again that is repeated after a reset"),
    ("forgotten-refused", 6, "a member refuses the copy of a batch whose term it does not remember"),
    ("revision-per-change", 7, "each change of a txn gets a revision"),
    ("revision-forgotten", 8, "after a start the revision is one too low"),
    ("applied-behind", 8, "a checkpoint records an older log position than that of its rows"),
    ("apply-reads-clock", 9, "the version of a key depends on the clock"),
    ("event-dropped", 10, "live watchers get no event of every 16th revision"),
    ("event-repeated", 10, "a watcher gets the last revision of its history again"),
    ("revision-split", 10, "each event of a revision is sent in a response of its own"),
    (
        "events-lost-at-install",
        10,
        "when a snapshot is installed, watchers skip the events that they have not seen",
    ),
    ("compacted-silently", 11, "a watch of compacted revisions skips them without an error"),
    ("progress-early", 12, "a progress response overtakes the events in the queue"),
    ("progress-of-the-read", 12, "a member tells a revision that was read before it has applied it"),
    ("prev-kv-now", 13, "watchers get the new key-value pair as the previous one"),
    ("created-again", 13, "every put looks like a creation to watchers"),
    ("keepalive-forgotten", 14, "a renewed lease keeps its old end"),
    ("lease-forever", 14, "a new leader never ends the leases of its predecessor"),
    ("lease-id-reused", 14, "a lease id that exists can be granted again"),
    ("renewal-unproven", 14, "a leader renews leases until its consensus says that it leads no more"),
    ("lease-by-name", 14, "a lease continues the time of an earlier one with the same id"),
    ("lease-ttl-forgotten", 14, "after a start each lease has a TTL of one second"),
    ("lease-keys-forgotten", 14, "after a start leases have no keys"),
    ("keys-outlive-lease", 15, "the end of a lease does not delete its keys"),
    ("fence-ignored", 15, "a compare of the create revision is always true"),
    ("compaction-too-far", 16, "a compaction also removes the revision that it must keep"),
    ("read-below-compaction", 16, "a read just below the compaction revision is answered"),
    ("slow-election", 17, "followers wait twelve times as long before an election"),
    ("pauses-count", 18, "a timeout includes the time in which the process was paused"),
    ("slow-reconnect", 18, "the leader waits a minute before it contacts a lost member again"),
    ("former-transfer-stays", 18, "a snapshot whose sender died blocks the next one"),
    ("log-checksum-ignored", 19, "log records with a wrong checksum are used"),
    ("divergence-unseen", 19, "members with different data are considered equal"),
    ("write-error-swallowed", 20, "failed writes and syncs of the log are ignored"),
    ("unreadable-is-absent", 20, "a file that cannot be read is treated as missing"),
    ("older-state-reopened", 20, "a reopened database is not compared with its last checkpoint"),
    ("wiped-accepted", 21, "a member whose data directory was replaced is accepted"),
    ("older-copy-accepted", 21, "a member may have less of the log than it has acknowledged"),
    ("leads-unasked", 21, "a sole voter leads after a start without asking other members"),
    ("blank-voter", 22, "a learner is promoted however much of the log it lacks"),
    ("wall-clock", 23, "leases end by the wall clock"),
    ("snapshot-without-leases", 24, "a snapshot for another member contains no leases"),
    ("install-in-pieces", 24, "a received snapshot is in use before it is complete"),
    ("slow-watcher-blocks", 25, "all watchers wait for the slowest one"),
    ("header-ahead", 26, "the header of a serializable read has a later revision"),
    ("more-forgotten", 26, "a read of an old revision does not say that the limit cut it"),
    ("nested-unchecked", 27, "operations in a nested transaction need no permission"),
    ("prev-kv-unchecked", 27, "prev_kv needs no permission to read"),
    ("attach-unchecked", 27, "a key can be attached to any lease"),
    ("watch-unchecked", 27, "every user may watch every key"),
    ("old-rights-accepted", 28, "the permissions of an old auth revision are accepted"),
    ("token-outlives-password", 28, "tokens stay valid after a change of the password"),
    ("auth-off-at-start", 28, "authentication is off after a start"),
    ("etcd-rule-ignored", 29, "a member campaigns with voters that etcd does not count yet"),
    ("commit-untold", 29, "after a restart, a leader sends etcd two changes and an older commit index"),
    ("removal-for-kelson", 30, "while no etcd answers, a removal is written in a form that etcd cannot take"),
    ("change-forgotten", 30, "a kill makes a member forget that a change of members is committed"),
    ("leaving-unasked", 30, "a candidate does not ask the voter that an open change removes"),
    ("history-guessed", 31, "of two clusters with one id, a restore takes the last one"),
    ("pause-ignored", 31, "a time at which no leader noted the position gets another state"),
    ("later-tables", 31, "a moment has the leases and users of the end of its block"),
    ("rollback-unseen", 31, "a cluster that was rolled back goes on in its history"),
    ("fixed-raise", 32, "each restore raises the revision by the same number"),
    ("gap-unseen", 33, "no backup follows a gap in the changes"),
    ("newest-by-clock", 33, "retention takes the backup with the latest time for the newest"),
    ("plain-trial", 34, "an encrypted backup is decrypted in its directory"),
    ("folder-waited-for", 35, "a backup waits for a folder that hangs"),
    ("wake-up-lost", 36, "a connection that has stopped reading does not begin again"),
    ("memory-unbounded", 37, "the account of memory always has room"),
    ("listing-unpinned", 38, "a compaction removes the rows of a list that is being sent"),
    ("rollback-log-behind", 39, "an entry is acknowledged before etcd's log has it"),
    ("rollback-files-left", 39, "etcd's files stay as they are when the window ends"),
];

static CHOSEN: OnceLock<Result<Option<&'static str>, String>> = OnceLock::new();

/// Whether this process has this mutant.
#[must_use]
pub fn is(name: &str) -> bool {
    matches!(CHOSEN.get_or_init(choose), Ok(Some(chosen)) if *chosen == name)
}

/// The name of this process's mutant, if it has one.
///
/// # Errors
/// The environment names an unknown mutant. The text lists all of them.
pub fn check() -> Result<Option<&'static str>, String> {
    CHOSEN.get_or_init(choose).clone()
}

fn choose() -> Result<Option<&'static str>, String> {
    let Some(name) = std::env::var_os(VARIABLE).filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    if let Some((known, ..)) = MUTANTS.iter().find(|(known, ..)| *known == name) {
        return Ok(Some(known));
    }
    let line = |(name, claim, what): &(&str, u8, &str)| format!("{name:24} {claim:2}  {what}\n");
    let list: String = MUTANTS.iter().map(line).collect();
    let name = name.to_string_lossy();
    Err(format!(
        "{VARIABLE}={name} is no mutant; choose one of these (name, claim, what):\n{list}"
    ))
}

/// True or false, depending on the clock.
#[must_use]
pub fn coin() -> bool {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.is_ok_and(|since| since.subsec_micros() % 2 == 1)
}
