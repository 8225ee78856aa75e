//! `--skip-damaged`: makes a sound member of what can be read of a damaged one, in another directory. It has
//! forgotten its votes, so it may only go on alone, or be exported. The damaged files stay as they are.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use bytes::Bytes;
use kelson_api::command::{Command, command::Op};
use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, RangeRequest,
};
use kelson_raft::internals::{Vote, codec, replay_entry, run_durably};
use kelson_raft::{NodeConfig, StartError, cluster_id};
use kelson_storage::log::{self, DumpedRecord, DurableIndex, Log, LogOptions, dump_readable};
use kelson_storage::{DataDir, Identity, LogId, OpenError, Reader, Salvaged, Store, salvage_state};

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
    /// The number of changes of which not even the key is known. Their keys have an earlier value, or none.
    pub unknown_changes: u64,
    /// The revisions before and after each run of those; `None` if no change follows.
    pub revisions: Vec<(i64, Option<i64>)>,
    /// The entries of the log that are lost. Later ones were applied without them.
    pub entries: Vec<RangeInclusive<u64>>,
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
    let way = match plan_offline(&found.facts) {
        Plan::Refuse(Refusal::Lost(Loss::Files, way)) => way,
        Plan::Refuse(refusal) => return Err(found.refusal(&config, refusal)),
        _ => return Ok(None),
    };
    drop(found.state.take());
    let from = data_dir.join("member");
    let dir = DataDir::open(target)?;
    let mut losses = Losses {
        damage: found.damage.clone(),
        has_window: way == Way::OldBinary,
        ..Losses::default()
    };
    let (salvaged, lost_state) = match salvage_state(&from, dir.member_dir()) {
        Err(error @ OpenError::Damaged { .. }) => {
            let _may_be_missing = fs::remove_dir_all(dir.member_dir().join("state"));
            (None, Some(error))
        }
        salvaged => (salvaged?, None),
    };
    let (durable, _publisher) = DurableIndex::manual(u64::MAX);
    let options = state_options(&NodeConfig::for_tool(target));
    let (mut store, reader) = kelson_storage::open(&options, durable)?;
    let filled = read_log(&from, &found, store.applied().index).and_then(|(entries, term)| {
        // Without a state, only the first entry tells who the members are.
        if salvaged.is_none() && !entries.contains_key(&1) {
            let damage = lost_state.map_or(losses.damage.join("; "), |error| error.to_string());
            return Err(StartError::Refused(format!(
                "too little can be read: {damage}; restore a backup"
            )));
        }
        apply_entries(&mut store, entries, &mut losses)?;
        if found.log.as_ref().is_none_or(|log| log.summary().last.index < store.applied().index) {
            losses.log_ends_after = Some(store.applied().index);
        }
        drop_lost_values(&mut store, &reader, salvaged.unwrap_or_default(), &mut losses)?;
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
    found.addresses.iter().try_for_each(|addresses| addresses.write(&dir))?;
    dir.set_identity(identity)?;
    dir.write_placeholder()?;
    Ok(Some(losses))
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

fn apply_entries(
    store: &mut Store,
    entries: BTreeMap<u64, log::Entry>,
    losses: &mut Losses,
) -> Result<(), StartError> {
    for (index, entry) in entries {
        let LogId { term, index: applied } = store.applied();
        // A later leader has replaced it, by entries that the state has.
        if entry.id.term < term {
            continue;
        }
        if index > applied + 1 {
            losses.entries.push(applied + 1..=index - 1);
        }
        for index in applied + 1..index {
            store.apply(LogId { term, index }, &[]).map_err(OpenError::from)?;
        }
        replay_entry(store, entry).map_err(StartError::consensus)?;
    }
    Ok(())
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
