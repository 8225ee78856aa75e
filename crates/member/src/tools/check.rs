//! `kelson check`: gathers the same facts about a stopped member as a starting member does, and
//! prints the resulting start plan. The command reports all problems, not only the first one, and
//! repairs nothing.

use std::io;
use std::path::Path;

use kelson_api::nested::decode_batch;
use kelson_etcd_files::EtcdFileError;
use kelson_migration::TakeoverError;
use kelson_raft::internals::{Payload, codec};
use kelson_raft::{NodeConfig, StartError};
use kelson_storage::OpenError;
use kelson_storage::log::{DumpedRecord, LogSummary, dump};

use crate::files::advice::REBUILD;
use crate::files::gather::{Found, Reading, gather};
use crate::files::open::plan_offline;
use crate::plan::facts::{Etcd, Member, Own, State};
use crate::plan::{Loss, Plan, Refusal, Way};

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CheckReport {
    /// What is in order, one line each.
    pub facts: Vec<String>,
    /// The problems, each with the file, the place in it, and what to do.
    pub problems: Vec<String>,
}

/// The names that Kelson uses in a member's directory.
const KNOWN_NAMES: &[&str] = &[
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
    "rollback-time",
    "rollback-given-up",
    "migrated-release",
    "wal.kelson",
    "state.new",
    "peers",
];

/// Checks a member. Blocks about as long as a start.
///
/// # Errors
/// There is nothing to check: the directory is in use or contains no member.
pub fn check(data_dir: &Path) -> Result<CheckReport, OpenError> {
    let config = NodeConfig::for_tool(data_dir);
    Ok(report(&config, &mut gather_member(&config)?))
}

/// The facts about a directory that belongs to Kelson, and that no process uses.
pub(crate) fn gather_member(config: &NodeConfig) -> Result<Found, OpenError> {
    let mut found = gather(config, Reading::READ_ONLY);
    let path = config.data_dir.clone();
    if let Some(StartError::Store(error @ OpenError::Locked { .. })) =
        found.unknown.pop_if(|error| matches!(error, StartError::Store(OpenError::Locked { .. })))
    {
        return Err(error);
    }
    match found.facts.own {
        _ if found.facts.etcd == Etcd::Newest => Err(not_taken_over(config, &found)),
        Own::Empty(_) if found.dir.is_none() => Err(OpenError::NoMember { path }),
        _ => Ok(found),
    }
}

/// Says what a start would do with the files of an etcd.
fn not_taken_over(config: &NodeConfig, found: &Found) -> OpenError {
    let path = config.data_dir.join("member");
    match found.read_etcd(config) {
        // etcd may run, and a tool does not know its `--wal-dir`.
        Ok(_) | Err(TakeoverError::File(EtcdFileError::InUse { .. }) | TakeoverError::Dir(_)) => {
            OpenError::ForeignData { path }
        }
        Err(refusal) => OpenError::Io {
            doing: "take over the data of etcd in",
            path,
            source: io::Error::other(refusal),
        },
    }
}

pub(crate) fn report(config: &NodeConfig, found: &mut Found) -> CheckReport {
    let member_dir = config.data_dir.join("member");
    let mut report = CheckReport { facts: Vec::new(), problems: problems(config, found) };
    report.facts.extend(found.dir.iter().map(|dir| match dir.identity() {
        Some(it) => format!("identity: member {:x} of cluster {:x}", it.member_id, it.cluster_id),
        None => "identity: of no cluster yet".to_owned(),
    }));
    report_unknown_files(&member_dir, &mut report);
    if let Some(log) = &found.log {
        let LogSummary { purged, last, segments, .. } = log.summary();
        report.facts.push(match purged.index >= last.index {
            true => format!("log: no entries behind {}", last.index),
            false => format!(
                "log: entries {} to {}, term {}, in {segments} segments",
                purged.index + 1,
                last.index,
                last.term
            ),
        });
        let malformed = malformed_entry(&kelson_storage::log_dir(&member_dir));
        let advice = || found.advice(config, Way::Replace);
        report.problems.extend(malformed.map(|malformed| format!("{malformed}; {}", advice())));
    }
    if let Some(state) = found.summary() {
        report.facts.push(format!(
            "state: applied entry {} of term {}, revision {}, compacted {}, {} rows, {} leases, {} members",
            state.checkpoint.applied.index,
            state.checkpoint.applied.term,
            state.revision,
            state.compacted,
            state.rows,
            state.leases,
            state.members.len()
        ));
    } else if matches!(
        found.facts.own,
        Own::Empty(_) | Own::Member(Member { state: State::Absent, .. })
    ) && found.damage.is_empty()
    {
        report.facts.push("state: none yet".to_owned());
    }
    match found.facts.etcd {
        Etcd::Window => report.facts.push("rollback window: etcd's files are current".to_owned()),
        Etcd::BrokenWindow => {
            report.facts.push("rollback window: etcd's files are damaged, or behind".to_owned());
        }
        _ => {}
    }
    report
}

/// What keeps a usual start from serving at once, each with its advice.
fn problems(config: &NodeConfig, found: &mut Found) -> Vec<String> {
    let mut problems = Vec::from_iter(found.unknown.iter().map(|error| match error {
        StartError::Store(error) => error.to_string(),
        StartError::Log(error) => error.to_string(),
        error => error.to_string(),
    }));
    let advice = match plan_offline(&found.facts) {
        Plan::Rebuild => REBUILD.to_owned(),
        Plan::Fetch | Plan::PlaceFetched => found.advice(config, Way::Fetch),
        Plan::Refuse(Refusal::Lost(Loss::Files, way)) => found.advice(config, way),
        Plan::FinishMove => {
            let dir = config.data_dir.display();
            return vec![format!(
                "{dir}: a move of files to or from etcd was interrupted; a start completes it"
            )];
        }
        step => {
            if let Plan::Refuse(refusal) = step
                && refusal != Refusal::Unknown
            {
                problems.push(found.refusal(config, refusal).to_string());
            }
            "fix the other problem first".to_owned()
        }
    };
    problems.extend(found.damage.iter().map(|damage| format!("{damage}; {advice}")));
    problems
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
            report
                .facts
                .push(format!("{}: not a Kelson file, and not checked", entry.path().display()));
        }
    }
}

/// Decodes the contents of all entries, which a start does only when it applies them.
fn malformed_entry(wal_dir: &Path) -> Option<String> {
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
    let bad = bad.map(|bad| format!("{}: {bad}", wal_dir.display()));
    bad.or(read.err().map(|error| error.to_string()))
}

#[cfg(test)]
mod tests {
    use kelson_api::command::{Command, command::Op};
    use kelson_api::etcdserverpb::PutRequest;
    use kelson_raft::internals::Vote;
    use kelson_storage::log::{DurableIndex, Log, LogOptions};
    use kelson_storage::{DataDir, Identity, LogId, Options};

    use super::*;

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
        assert!(found.contains("--skip-damaged"), "{found}");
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
