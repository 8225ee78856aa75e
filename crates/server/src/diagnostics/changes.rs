//! Emits an event for each membership or alarm change. Changes are found by comparing the store
//! with its state at the previous poll, so the event is the same whether the change came from the
//! log, from a snapshot or from an etcd member.

use std::sync::Arc;
use std::time::Duration;

use kelson_api::etcdserverpb::{AlarmMember, Member};
use kelson_raft::member_name;
use kelson_storage::Reader;

use crate::events::{emit, emit_warning};
use crate::migration::Migration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

struct View {
    members: Vec<Member>,
    removed: Vec<u64>,
    etcds: Vec<u64>,
    alarms: Vec<AlarmMember>,
}

impl View {
    fn of(reader: &Reader) -> Self {
        // The members are read before the removed members, so that the name of a member that is
        // removed in between is still available.
        let members = reader.members();
        let etcds = reader.etcd_members();
        Self { members, etcds, removed: reader.removed_members(), alarms: reader.alarms() }
    }
}

/// Emits events for the changes after this call, until the future is dropped. Call it once the
/// member has caught up, or a new member would emit events for the whole history of its cluster.
pub(crate) fn run(migration: Arc<Migration>) -> impl Future<Output = ()> {
    let reader = migration.app.reader.clone();
    let mut old = View::of(&reader);
    async move {
        let mut applied = None;
        let mut ticker = migration.app.node.ticker(POLL_INTERVAL);
        loop {
            ticker.tick_or_idle(true).await;
            let now = reader.applied();
            if applied.replace(now) != Some(now) {
                let new = View::of(&reader);
                emit_removals(&old, &new);
                new.members.iter().for_each(|row| emit_member_changes(&migration, &old, &new, row));
                emit_alarms(&reader, &old, &new);
                old = new;
            }
        }
    }
}

fn emit_removals(old: &View, new: &View) {
    for id in new.removed.iter().filter(|id| !old.removed.contains(id)) {
        let row = old.members.iter().find(|row| row.id == *id && !row.name.is_empty());
        let name = row.map_or_else(String::new, |row| format!(", {},", row.name));
        let detail = format!("Member {id:x}{name} is removed");
        emit("member-removed", Some(*id), "removed member", &detail);
    }
}

fn emit_member_changes(migration: &Migration, old: &View, new: &View, row: &Member) {
    let id = row.id;
    let urls = || row.peer_ur_ls.join(",");
    let name = || member_name(&migration.app.reader, id);
    let Some(before) = old.members.iter().find(|before| before.id == id) else {
        let kind = if row.is_learner { "a learner" } else { "a voter" };
        let detail = format!("Member {id:x} is added as {kind}, at {}", urls());
        return emit("member-added", Some(id), "added member", &detail);
    };
    if before.is_learner && !row.is_learner {
        emit("member-promoted", Some(id), "promote member", &format!("{} is promoted", name()));
    }
    if before.peer_ur_ls != row.peer_ur_ls {
        let detail = format!("{} now has the peer URLs {}", name(), urls());
        emit("member-moved", Some(id), "updated member", &detail);
    }
    // A member that has never started is counted as an etcd member, because it may start as one.
    let runs_etcd = new.etcds.contains(&id);
    // A member whose rollback window has just ended ran Kelson during the whole window, so it has
    // not switched from etcd to Kelson now.
    let ends_window = !runs_etcd && migration.had_window(id);
    if !before.client_ur_ls.is_empty() && old.etcds.contains(&id) != runs_etcd && !ends_window {
        let (code, change) = match runs_etcd {
            true => ("hand-back", "is handed back to etcd"),
            false => ("swap", "runs Kelson in place of etcd"),
        };
        emit(code, Some(id), "a member changes its program", &format!("{} {change}", name()));
    }
}

fn emit_alarms(reader: &Reader, old: &View, new: &View) {
    let named = |alarm: &AlarmMember| {
        let kind = alarm.alarm().as_str_name();
        let member = member_name(reader, alarm.member_id);
        format!("The alarm {kind} of {member}")
    };
    for alarm in new.alarms.iter().filter(|alarm| !old.alarms.contains(alarm)) {
        let detail = format!("{} is raised", named(alarm));
        emit_warning("alarm", Some(alarm.member_id), "alarm raised", &detail);
    }
    for alarm in old.alarms.iter().filter(|alarm| !new.alarms.contains(alarm)) {
        let detail = format!("{} has ended", named(alarm));
        emit("alarm-ended", Some(alarm.member_id), "alarm disarmed", &detail);
    }
}
