//! `--skip-damaged`: builds a consistent member in another directory from the readable parts of a
//! damaged member. The new member has no record of its votes, so it may only be recovered as a
//! single-member cluster or be exported. The damaged files stay as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use bytes::Bytes;
use kelson_api::command::{Command, command::Op};
use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_api::etcdserverpb::compare::CompareTarget;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, RangeRequest,
    TxnRequest,
};
use kelson_api::nested::decode_batch;
use kelson_raft::internals::{Payload, Vote, codec, replay_entry, run_durably};
use kelson_raft::{NodeConfig, StartError, cluster_id};
use kelson_storage::log::{self, DumpedRecord, DurableIndex, Log, LogOptions, dump_readable};
use kelson_storage::{
    DataDir, Identity, LogId, OpenError, Reader, Salvaged, Store, readable_view, salvage_state,
};

use super::check::gather_member;
use crate::files::gather::{Found, state_options};
use crate::files::open::plan_offline;
use crate::plan::{Loss, Plan, Refusal, Way};

/// What the new member lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// What is damaged.
    pub damage: Vec<String>,
    /// The keys whose current value is lost. They are deleted.
    pub keys: BTreeSet<Bytes>,
    /// At least this many changes are lost together with their keys. Those keys have an earlier value, or none.
    pub unknown_changes: u64,
    /// The revisions before and after each run of those; `None` if no change follows.
    pub revisions: Vec<(i64, Option<i64>)>,
    /// The first entry that the log lacks, and the last entry that it has. None of these entries was applied,
    /// because their transactions would compare against the wrong revisions.
    pub entries: Option<RangeInclusive<u64>>,
    /// The keys that may lack a write of the readable entries, each with the end of its range, if it has one.
    pub outdated: BTreeSet<(Bytes, Bytes)>,
    /// The log may have had entries after this one.
    pub log_ends_after: Option<u64>,
    /// Whether etcd's files of a rollback window seem to have all of it.
    pub has_window: bool,
    /// Whether the files do not tell which of several members this is.
    pub is_anonymous: bool,
}

/// Makes the member in `target`, which must be empty. Returns `None`, and makes nothing, if the member in
/// `data_dir` can go on without a loss. Blocks.
///
/// # Errors
/// A file cannot be read, or too little is left.
pub fn salvage(data_dir: &Path, target: &Path) -> Result<Option<Losses>, StartError> {
    let config = NodeConfig { force_new_cluster: true, ..NodeConfig::for_tool(data_dir) };
    let mut found = gather_member(&config)?;
    match plan_offline(&found.facts) {
        Plan::Refuse(Refusal::Lost(Loss::Files, _)) => {}
        Plan::Refuse(_) if found.has_bad_block() => {}
        Plan::Refuse(refusal) => return Err(found.refusal(&config, refusal)),
        _ => return Ok(None),
    }
    drop(found.state.take());
    let dir = DataDir::open(target)?;
    let view = target.join("readable");
    fs::create_dir(&view).map_err(|error| OpenError::io("create", &view, error))?;
    let unreadable = readable_view(&data_dir.join("member"), &view.join("member"))?;
    let mut losses = Losses::default();
    let _lock = found.dir.clone();
    let source = if unreadable.is_empty() { data_dir } else { &view };
    let config = NodeConfig { data_dir: source.to_owned(), ..config };
    if !unreadable.is_empty() {
        found = gather_member(&config)?;
        drop(found.state.take());
    }
    let in_data_dir =
        |text: &str| text.replace(&*source.to_string_lossy(), &data_dir.to_string_lossy());
    let bad_blocks = unreadable.iter().map(|it| format!("{} has unreadable blocks", it.display()));
    // The view has zeros or no file in the place of bad blocks, which the real directory does not have.
    let is_real =
        |damage: &String| !unreadable.iter().any(|it| damage.contains(&*it.to_string_lossy()));
    let damage = found.damage.iter().map(|damage| in_data_dir(damage)).filter(is_real);
    losses.damage.extend(bad_blocks.chain(damage));
    let log_dir = kelson_storage::log_dir(&data_dir.join("member"));
    let is_log_readable = !unreadable.iter().any(|path| path.starts_with(&log_dir));
    let copied = copy_member(&config, &mut found, &dir, is_log_readable, &mut losses);
    fs::remove_dir_all(&view).map_err(|error| OpenError::io("remove", &view, error))?;
    copied.map_err(|error| StartError::Refused(in_data_dir(&error.to_string())))?;
    Ok(Some(losses))
}

/// Fills `dir` with what can be read of the member that was `found`.
fn copy_member(
    config: &NodeConfig,
    found: &mut Found,
    dir: &DataDir,
    is_log_readable: bool,
    losses: &mut Losses,
) -> Result<(), StartError> {
    let from = config.data_dir.join("member");
    let target = dir.member_dir().parent().unwrap_or(Path::new("."));
    let plan = plan_offline(&found.facts);
    let state = match plan {
        // The log has all entries, so the damaged state is not needed.
        Plan::Rebuild if is_log_readable => Ok(None),
        Plan::Refuse(refusal) if !matches!(refusal, Refusal::Lost(Loss::Files, _)) => {
            return Err(found.refusal(config, refusal));
        }
        _ => salvage_state(&from, dir.member_dir()),
    };
    losses.has_window = matches!(plan, Plan::Refuse(Refusal::Lost(_, Way::OldBinary)));
    let (salvaged, lost_state) = match state {
        Err(error @ OpenError::Damaged { .. }) => {
            let _may_be_missing = fs::remove_dir_all(dir.member_dir().join("state"));
            (None, Some(error))
        }
        salvaged => (salvaged?, None),
    };
    let (durable, _publisher) = DurableIndex::manual(u64::MAX);
    let options = state_options(&NodeConfig::for_tool(target));
    let (mut store, reader) = kelson_storage::open(&options, durable)?;
    let filled = read_log(&from, found, store.applied().index).and_then(|(entries, term)| {
        // Without a state, only the first entry tells who the members are.
        if salvaged.is_none() && !entries.contains_key(&1) {
            let damage = lost_state.map_or(losses.damage.join("; "), |error| error.to_string());
            return Err(StartError::Refused(format!(
                "too little can be read: {damage}; restore a backup"
            )));
        }
        let salvaged = salvaged.unwrap_or_default();
        let last =
            entries.last_key_value().map_or(0, |(index, _)| *index).max(store.applied().index);
        apply_entries(&mut store, entries, &salvaged, losses)?;
        if !is_log_readable || found.log.as_ref().is_none_or(|log| log.summary().last.index < last)
        {
            losses.log_ends_after = Some(last);
        }
        drop_lost_values(&mut store, &reader, salvaged, losses)?;
        Ok((store.applied(), term))
    });
    store.shutdown();
    let (applied, term) = filled?;
    if *reader.durable_applied().borrow() != applied {
        return Err(StartError::Refused(format!("{} has no room for the copy", target.display())));
    }
    let members = reader.members();
    losses.is_anonymous = found.identity().is_none() && members.len() > 1;
    let first =
        members.first().map(|it| Identity { cluster_id: cluster_id(&[it.id]), member_id: it.id });
    let identity = found.identity().or(first).ok_or(StartError::NothingToForce)?;
    let log = Log::open(LogOptions::new(dir.wal_dir(), dir.storage_uuid()))?.log;
    let vote = Vote::new(term.max(applied.term), identity.member_id);
    let written = run_durably(|done| log.save_vote(codec::encode_vote(&vote), done))
        .and_then(|()| run_durably(|done| log.purge(applied, done)));
    log.shutdown();
    written?;
    found.addresses.iter().try_for_each(|addresses| addresses.write(dir))?;
    dir.set_identity(identity)?;
    Ok(dir.write_placeholder()?)
}

/// The entries after `applied` that can be read, and the highest term of a vote.
fn read_log(
    member_dir: &Path,
    found: &Found,
    applied: u64,
) -> Result<(BTreeMap<u64, log::Entry>, u64), StartError> {
    let options = match &found.dir {
        Some(dir) => LogOptions::new(dir.wal_dir(), dir.storage_uuid()),
        None => LogOptions::of_existing(&kelson_storage::log_dir(member_dir)),
    };
    let mut entries = BTreeMap::new();
    let mut term = 0;
    dump_readable(&options, &mut |record| match record {
        DumpedRecord::Entry(entry) => {
            entries.split_off(&entry.id.index);
            entries.extend((entry.id.index > applied).then_some((entry.id.index, entry)));
        }
        DumpedRecord::TruncatedAfter(index) => drop(entries.split_off(&(index + 1))),
        DumpedRecord::Vote(vote) => {
            term = term.max(codec::decode_vote(vote).map_or(0, |vote| vote.leader_id.term));
        }
        DumpedRecord::Purged(_) | DumpedRecord::Committed(_) => {}
    })?;
    Ok((entries, term))
}

/// Applies the entries up to the first missing one, and notes the keys that may differ from the original's.
fn apply_entries(
    store: &mut Store,
    entries: BTreeMap<u64, log::Entry>,
    salvaged: &Salvaged,
    losses: &mut Losses,
) -> Result<(), StartError> {
    let emptied = BTreeSet::from_iter(salvaged.emptied.iter().map(|(_, key)| key));
    // Once a comparison may have had another result, all later revisions may differ, and so may each comparison.
    let mut may_differ = salvaged.unknown_rows > 0;
    for (index, entry) in entries {
        let LogId { term, index: applied } = store.applied();
        // A later leader has replaced this entry, by entries that the state has.
        if entry.id.term < term {
            continue;
        }
        let is_after_gap = index > applied + 1;
        for request in requests_in(entry.clone()) {
            let compares = comparisons(&request);
            may_differ |=
                compares.iter().any(|(is_of_value, key)| *is_of_value && emptied.contains(key));
            if is_after_gap || may_differ && !compares.is_empty() {
                add_written_keys(&request, &mut losses.outdated);
            }
        }
        if is_after_gap {
            losses.entries = Some(applied + 1..=index);
        } else {
            replay_entry(store, entry).map_err(StartError::consensus)?;
        }
    }
    Ok(())
}

/// The puts, deletions and transactions of an entry.
fn requests_in(entry: log::Entry) -> impl Iterator<Item = Request> {
    let batch = match codec::decode_entry(entry).map(|entry| entry.payload) {
        Ok(Payload::Commands(commands)) => decode_batch(commands.0).ok(),
        _ => None,
    };
    batch.into_iter().flat_map(|batch| batch.commands).filter_map(|command| match command.op? {
        Op::Put(put) => Some(Request::RequestPut(put)),
        Op::DeleteRange(delete) => Some(Request::RequestDeleteRange(delete)),
        Op::Txn(txn) => Some(Request::RequestTxn(txn)),
        _ => None,
    })
}

fn branches(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

/// The key of each comparison in a request, and whether its value is compared.
fn comparisons(request: &Request) -> Vec<(bool, &Bytes)> {
    let Request::RequestTxn(txn) = request else { return Vec::new() };
    let own = txn.compare.iter().map(|it| (it.target() == CompareTarget::Value, &it.key));
    own.chain(branches(txn).flat_map(comparisons)).collect()
}

fn add_written_keys(request: &Request, keys: &mut BTreeSet<(Bytes, Bytes)>) {
    match request {
        Request::RequestPut(put) => keys.extend([(put.key.clone(), Bytes::new())]),
        Request::RequestDeleteRange(it) => keys.extend([(it.key.clone(), it.range_end.clone())]),
        Request::RequestTxn(txn) => branches(txn).for_each(|it| add_written_keys(it, keys)),
        _ => {}
    }
}

/// Deletes the keys that have no value any more, and compacts the history, which has gaps.
fn drop_lost_values(
    store: &mut Store,
    reader: &Reader,
    salvaged: Salvaged,
    losses: &mut Losses,
) -> Result<(), StartError> {
    losses.unknown_changes = salvaged.unknown_rows;
    losses.revisions = salvaged.gaps;
    for (_, key) in salvaged.emptied {
        let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let (current, _) = reader.range(&request).map_err(StartError::consensus)?;
        losses.keys.extend(current.kvs.iter().any(|kv| kv.value.is_empty()).then_some(key));
    }
    // That alarm is about the damaged files, and forbids deletions.
    let disarm = |on: &AlarmMember| AlarmRequest {
        action: AlarmAction::Deactivate.into(),
        member_id: on.member_id,
        alarm: on.alarm,
    };
    let mut alarms = reader.alarms();
    alarms.retain(|on| on.alarm() == AlarmType::Corrupt);
    let mut apply = |op| {
        let id = LogId { index: store.applied().index + 1, ..store.applied() };
        let command = Command { op: Some(op), ..Command::default() };
        Ok::<_, StartError>(store.apply(id, &[command]).map_err(OpenError::from)?.remove(0).result)
    };
    for on in &alarms {
        apply(Op::Alarm(disarm(on)))?.map_err(StartError::consensus)?;
    }
    for key in losses.keys.iter().cloned() {
        let deleted =
            apply(Op::DeleteRange(DeleteRangeRequest { key, ..DeleteRangeRequest::default() }));
        deleted?.map_err(StartError::consensus)?;
    }
    let compaction = CompactionRequest { revision: reader.revision(), physical: false };
    let _may_be_compacted = apply(Op::Compaction(compaction))?;
    Ok(())
}
