//! `kelson check`: reads all files of a stopped member with the same rules as a start. It reports
//! all problems, not only the first one, and repairs nothing.

use std::path::Path;

use kelson_api::nested::decode_batch;
use kelson_storage::log::{DumpedRecord, LogError, LogOptions, LogSummary, dump, verify};
use kelson_storage::offline::{StateSummary, examine};
use kelson_storage::{Addresses, DataDir, Identity, OpenError};

use crate::core::codec;
use crate::core::error::StartError;
use crate::core::types::Payload;

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CheckReport {
    /// What is in order, one line each.
    pub facts: Vec<String>,
    /// The problems, each with the file, the place in it, and what to do.
    pub problems: Vec<String>,
}

/// The names that Kelson uses in a member's directory.
const KNOWN_NAMES: [&str; 14] = [
    "lock",
    "identity",
    "wal",
    "state",
    "addresses",
    "compared",
    "quota",
    "origin",
    "events",
    "snap",
    "began-empty",
    "recovering",
    "rollback-window",
    "wal.kelson",
];

/// Advice for a member whose files contradict each other.
const REPLACE: &str = "replace this member (remove it from the cluster, delete its data directory, \
     add it again as a new member), or restore the cluster from a backup";

/// Advice for a member with a damaged state and a log from the first entry on. A start does not set
/// aside a state that it cannot read to its end.
const REBUILD: &str = "start this member: its log has all entries, and a start restores a damaged \
     state from them; if the start refuses the state, rename the directory `member/state` and start \
     again";

/// Checks a member. Blocks about as long as a start.
///
/// # Errors
/// There is nothing to check: the directory is in use or contains no member.
pub fn check(data_dir: &Path) -> Result<CheckReport, OpenError> {
    Ok(examine_member(data_dir)?.report)
}

/// What the files of a member say, as far as they can be read.
pub(crate) struct Findings {
    pub(crate) report: CheckReport,
    pub(crate) identity: Option<Identity>,
    pub(crate) log: Option<LogSummary>,
    pub(crate) state: Option<StateSummary>,
    pub(crate) addresses: Option<Addresses>,
}

/// As [`check`], with the contents.
pub(crate) fn examine_member(data_dir: &Path) -> Result<Findings, OpenError> {
    let mut report = CheckReport::default();
    let dir = match DataDir::open_existing(data_dir) {
        Ok(dir) => Some(dir),
        Err(error @ (OpenError::Damaged { .. } | OpenError::NewerVersion { .. })) => {
            report.problems.push(error.to_string());
            None
        }
        Err(error) => return Err(error),
    };
    let member_dir = data_dir.join("member");
    if let Some(dir) = &dir {
        match dir.identity() {
            Some(identity) => report.facts.push(format!(
                "identity: member {:x} of cluster {:x}",
                identity.member_id, identity.cluster_id
            )),
            None => report.facts.push("identity: of no cluster yet".to_owned()),
        }
    }
    if let Some((dir, own)) = dir.as_ref().and_then(|dir| Some((dir, dir.identity()?.member_id)))
        && let Some(fence) = dir.fence(own)?
    {
        report.problems.push(StartError::fenced(own, fence).to_string());
    }
    report_unknown_files(&member_dir, &mut report);
    let wal_dir = kelson_storage::log_dir(&member_dir);
    let options = match &dir {
        Some(dir) => LogOptions::new(&wal_dir, dir.storage_uuid()),
        // A damaged identity must not hide damage of the log.
        None => LogOptions::of_existing(&wal_dir),
    };
    let log = check_log(&options, &mut report);
    let has_identity = dir.as_ref().is_some_and(|dir| dir.identity().is_some());
    // A member writes its first vote before its identity.
    if has_identity && log.as_ref().is_some_and(|log| log.vote.is_none()) {
        report.problems.push(format!("{}: {}", wal_dir.display(), StartError::NoLog));
    }
    check_entries(&wal_dir, &mut report);
    let state = check_state(data_dir, log.as_ref(), &mut report);
    if let (Some(state), Some(log)) = (&state, &log) {
        compare(state, log, &mut report);
    }
    let addresses = dir.as_ref().map_or(Ok(None), Addresses::read);
    let addresses = addresses.unwrap_or_else(|error| {
        report.problems.push(error.to_string());
        None
    });
    let identity = dir.and_then(|dir| dir.identity());
    Ok(Findings { report, identity, log, state, addresses })
}

/// Reports files that Kelson does not create.
fn report_unknown_files(member_dir: &Path, report: &mut CheckReport) {
    let Ok(entries) = std::fs::read_dir(member_dir) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with("state.bad-") {
            let text = "a damaged state that was set aside; it may be deleted";
            report.facts.push(format!("{}: {text}", entry.path().display()));
        } else if !KNOWN_NAMES.contains(&name.as_str()) && !name.starts_with("fenced-") {
            report.facts.push(format!("{}: not ours, not looked at", entry.path().display()));
        }
    }
}

/// Checks the records, checksums and segments of the log, as a start does.
fn check_log(options: &LogOptions, report: &mut CheckReport) -> Option<LogSummary> {
    match verify(options) {
        Ok(log) => {
            let first = log.purged.index + 1;
            let last = log.last.index;
            report.facts.push(match first > last {
                true => format!("log: no entries behind {last}"),
                false => format!(
                    "log: entries {first} to {last}, term {}, in {} segments",
                    log.last.term, log.segments
                ),
            });
            if let Some(Err(error)) = log.vote.clone().map(codec::decode_vote) {
                let path = options.dir.display();
                report.problems.push(format!("{path}: {error}; {REPLACE}"));
            }
            Some(log)
        }
        // A file with a foreign header may be a log file whose first bytes are damaged.
        Err(error @ (LogError::Foreign { .. } | LogError::OtherMember { .. })) => {
            let text = "if nobody put it there";
            report.problems.push(format!("{error}; {text}, {REPLACE}"));
            None
        }
        Err(error) => {
            report.problems.push(error.to_string());
            None
        }
    }
}

/// Decodes the contents of all entries.
fn check_entries(wal_dir: &Path, report: &mut CheckReport) {
    let mut bad = None;
    let read = dump(wal_dir, &mut |dumped| {
        let DumpedRecord::Entry(entry) = dumped else { return };
        if bad.is_some() {
            return;
        }
        let index = entry.id.index;
        let commands = match codec::decode_entry(entry) {
            Ok(entry) => match entry.payload {
                Payload::Blank => return,
                Payload::Commands(commands) | Payload::Membership(_, commands) => commands,
            },
            Err(error) => {
                bad = Some(format!("entry {index}: {error}"));
                return;
            }
        };
        if let Err(error) = decode_batch(commands.0) {
            bad = Some(format!("entry {index}: malformed commands: {error}"));
        }
    });
    if let Some(bad) = bad {
        report.problems.push(format!("{}: {bad}; {REPLACE}", wal_dir.display()));
    }
    if let (Err(error), true) = (read, wal_dir.exists()) {
        let text = error.to_string();
        // `check_log` usually reports the same damage.
        if !report.problems.iter().any(|problem| problem.starts_with(&text)) {
            report.problems.push(text);
        }
    }
}

/// Checks all pairs of the state. The log tells whether a start can rebuild it.
fn check_state(
    data_dir: &Path,
    log: Option<&LogSummary>,
    report: &mut CheckReport,
) -> Option<StateSummary> {
    let purged = log.map_or(0, |log| log.purged.index);
    match examine(data_dir) {
        Ok(Some(state)) => {
            report.facts.push(format!(
                "state: applied entry {} of term {}, revision {}, compacted {}, {} rows, {} leases, {} \
                 members",
                state.applied.index,
                state.applied.term,
                state.revision,
                state.compacted,
                state.rows,
                state.leases,
                state.members.len()
            ));
            return Some(state);
        }
        Ok(None) if purged > 0 => report.problems.push(format!(
            "{}: the state is missing, but the log begins behind {purged}; {REPLACE}",
            data_dir.join("member").join("state").display()
        )),
        Ok(None) => report.facts.push("state: none yet".to_owned()),
        Err(OpenError::Damaged { path, reason, .. })
            if purged == 0 && log.is_some_and(|log| log.vote.is_some()) =>
        {
            let path = path.display();
            report.problems.push(format!("{path} cannot be used: {reason}; {REBUILD}"));
        }
        Err(error) => report.problems.push(error.to_string()),
    }
    None
}

/// Checks whether the log and the state belong together.
fn compare(state: &StateSummary, log: &LogSummary, report: &mut CheckReport) {
    let applied = state.applied;
    let last = log.last;
    let purged = log.purged;
    let path = state.path.display();
    if applied.index > last.index && !has_just_installed_snapshot(state, log) {
        report.problems.push(format!(
            "{path}: the state has applied entry {}, but the log ends with {}: the log was lost or \
             replaced; {REPLACE}",
            applied.index, last.index
        ));
    } else if applied.index < purged.index {
        report.problems.push(format!(
            "{path}: the state has applied entry {}, but the log begins behind {}: the state was lost \
             or replaced; {REPLACE}",
            applied.index, purged.index
        ));
    }
    match state.membership.clone().map(|(at, bytes)| (at, codec::decode_membership(bytes))) {
        Some((at, _)) if at > applied => report.problems.push(format!(
            "{path}: the members are those of entry {}, but the state ends with {}; {REPLACE}",
            at.index, applied.index
        )),
        Some((_, Err(error))) => report.problems.push(format!("{path}: {error}; {REPLACE}")),
        _ => {}
    }
}

/// Whether the member ended after installing a snapshot and before purging the log. The next start
/// accepts this by the same rule, and purges the log.
fn has_just_installed_snapshot(state: &StateSummary, log: &LogSummary) -> bool {
    let vote = log.vote.clone().and_then(|vote| codec::decode_vote(vote).ok());
    let has_voted = vote.is_some_and(|vote| vote.leader_id.term >= state.applied.term);
    has_voted && state.installed == state.applied
}

#[cfg(test)]
mod tests {
    use kelson_api::command::{Command, command::Op};
    use kelson_api::etcdserverpb::PutRequest;
    use kelson_storage::log::{DurableIndex, Log};
    use kelson_storage::{LogId, Options};

    use super::*;
    use crate::core::types::Vote;

    fn open_log(data_dir: &Path) -> Log {
        let dir = DataDir::open(data_dir).expect("opens");
        dir.set_identity(Identity { cluster_id: 1, member_id: 7 }).expect("writes");
        let options = LogOptions::new(dir.wal_dir(), dir.storage_uuid());
        Log::open(LogOptions { segment_bytes: 64 << 10, ..options }).expect("opens").log
    }

    /// Writes a log without entries whose last vote is in `term`.
    fn make_log(data_dir: &Path, term: u64) {
        let log = open_log(data_dir);
        log.save_vote(codec::encode_vote(&Vote::new(term, 7)), Box::new(drop));
        log.shutdown();
    }

    fn problems(data_dir: &Path) -> Vec<String> {
        check(data_dir).expect("there is a member").problems
    }

    /// The next start repairs this, so `kelson check` must not advise to replace the member.
    #[test]
    fn a_snapshot_may_be_ahead_of_the_log() {
        let temp = tempfile::tempdir().expect("a directory");
        let leader = temp.path().join("leader");
        let member = temp.path().join("member");
        make_log(&member, 2);
        let (durable, _publisher) = DurableIndex::manual(u64::MAX);
        let open = |dir: &Path| kelson_storage::open(&Options::new(dir), durable.clone());
        let (mut sender, source) = open(&leader).expect("opens");
        let (mut store, reader) = open(&member).expect("opens");
        let put = PutRequest { key: "key".into(), ..PutRequest::default() };
        let command = Command { op: Some(Op::Put(put)), ..Command::default() };
        sender.apply(LogId { term: 2, index: 1 }, &[command]).expect("applies");
        let mut transfer = source.transfer().expect("begins");
        let mut receiver = kelson_storage::StoreMaintenance::of(&reader).receive().expect("begins");
        while let Some(chunk) = transfer.next_chunk().expect("reads") {
            receiver.take(chunk).expect("accepts");
        }
        store.install(receiver.finish().expect("it is whole")).expect("installs");
        drop(transfer);
        sender.shutdown();
        store.shutdown();
        assert_eq!(problems(&member), Vec::<String>::new());

        // Without a vote in the term of the snapshot, the log is not the one of that time.
        std::fs::remove_dir_all(member.join("member/wal")).expect("removes");
        make_log(&member, 1);
        let found = problems(&member).concat();
        assert!(found.contains("the log was lost or replaced"), "{found}");
    }

    #[test]
    fn a_damaged_identity_hides_no_damage_of_the_log() {
        let temp = tempfile::tempdir().expect("a directory");
        make_log(temp.path(), 2);
        std::fs::write(temp.path().join("member/identity"), "unreadable").expect("writes");
        let found = problems(temp.path());
        assert_eq!(found.len(), 1, "{found:?}");
        let segment = temp.path().join("member/wal/0000000000000001.wal");
        let mut bytes = std::fs::read(&segment).expect("reads");
        // The first record, which follows the header of 64 bytes.
        bytes[64] ^= 1;
        std::fs::write(&segment, bytes).expect("writes");
        let found = problems(temp.path());
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[1].contains(&segment.display().to_string()), "{found:?}");
    }

    #[test]
    fn what_the_state_needs_depends_on_the_log() {
        let temp = tempfile::tempdir().expect("a directory");
        make_log(temp.path(), 2);
        assert_eq!(problems(temp.path()), Vec::<String>::new(), "a start creates the state");
        let state = temp.path().join("member/state");
        std::fs::create_dir(&state).expect("creates");
        std::fs::write(state.join("CURRENT"), "unreadable").expect("writes");
        let found = problems(temp.path()).concat();
        assert!(found.contains("start this member") && !found.contains("delete"), "{found}");

        let log = open_log(temp.path());
        log.purge(LogId { term: 1, index: 3 }, Box::new(drop));
        log.shutdown();
        let found = problems(temp.path()).concat();
        assert!(found.contains("delete its data directory"), "{found}");
        std::fs::remove_dir_all(&state).expect("removes");
        let found = problems(temp.path()).concat();
        assert!(found.contains("the state is missing"), "{found}");
        std::fs::remove_dir_all(temp.path().join("member/wal")).expect("removes");
        let found = problems(temp.path()).concat();
        assert!(found.contains("the log of this member is gone"), "{found}");
    }

    /// A start rebuilds only a damaged state from the log.
    #[test]
    fn a_newer_state_needs_the_newer_version() {
        let temp = tempfile::tempdir().expect("a directory");
        make_log(temp.path(), 2);
        let state = temp.path().join("member/state");
        std::fs::create_dir(&state).expect("creates");
        let current = "kelson state 2\n0000000000000001\n152bae2a\n";
        std::fs::write(state.join("CURRENT"), current).expect("writes");
        let found = problems(temp.path());
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].contains("start the newer version"), "{found:?}");

        let (durable, _publisher) = DurableIndex::manual(u64::MAX);
        let opened = kelson_storage::open(&Options::new(temp.path()), durable);
        let error = StartError::from(opened.map(drop).expect_err("refuses"));
        assert!(error.to_string().contains(&found[0]), "{error}");
        assert!(!error.is_data_loss(), "nobody has to replace this member: {error}");
    }
}
