//! The one task that raises and clears NOSPACE alarms. It collects the facts about the quota, the
//! memory and the disks, and proposes the changes that `decision` returns.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_api::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use kelson_raft::ProposeError;
use kelson_storage::{NOSPACE_WITH_RESERVE, public_alarm};

use super::decision::{Causes, Facts, NOSPACE_STRICT};
use super::disk::DiskWatch;
use super::state::{ENFORCES_RESERVE, Lack, REFUSALS_MAX, Refusal, SpaceState, is_raised};
use crate::app::App;
use crate::peers::probes::Probes;

/// The alarm ends when the store uses less than this share of both the quota and the memory for
/// keys. The margin keeps the alarm from returning at once. Unit: percent.
pub(super) const ROOM_AGAIN: i64 = 90;
/// The store must have had room for this long before the alarm is cleared. The delay lets a script
/// see the alarm that it is about to disarm.
const ROOM_TIME: Duration = Duration::from_secs(10);

/// Raises and clears this member's NOSPACE alarm as needed, until the future is dropped.
pub(crate) async fn run(app: App, state: Arc<SpaceState>, probes: Arc<Probes>) {
    let mut received = state.refusals_received.lock().await;
    let mut refusals = Vec::<Refusal>::new();
    let mut causes = Causes::default();
    let mut disks = DiskWatch::default();
    let mut last_lack = Instant::now();
    loop {
        let lacks = |lack| refusals.iter().any(|refusal| refusal.lack == lack);
        if lacks(Lack::Disks) {
            disks.note_refused_write();
        } else if refusals.is_empty() {
            disks.check(&app, &state.survey).await;
        }
        if lacks(Lack::Store) || is_nearly_full(&app) {
            last_lack = Instant::now();
        }
        let allows_reserve = allows_reserve(&app, &probes);
        let stored = app.reader.stored_alarms();
        let has = |alarm| stored.contains(&AlarmMember { member_id: app.node.ids().1, alarm });
        let facts = Facts {
            is_write_refused: lacks(Lack::Store),
            has_room: last_lack.elapsed() >= ROOM_TIME,
            are_disks_full: disks.are_full(),
            allows_reserve,
            has_strict_alarm: has(NOSPACE_STRICT),
            has_reserve_alarm: has(NOSPACE_WITH_RESERVE),
        };
        let result = carry_out(&app, &mut causes, facts).await;
        for refusal in refusals.drain(..) {
            let _write_may_be_cancelled = refusal.raised.send(result);
        }
        clear_orphans(&app, &probes, &stored, facts).await;
        if !app.reader.has_alarm(NOSPACE_WITH_RESERVE) {
            state.reserve.reset();
        }
        tokio::select! {
            _ = received.recv_many(&mut refusals, REFUSALS_MAX) => {}
            () = disks.pause(&app) => {}
        }
    }
}

fn is_nearly_full(app: &App) -> bool {
    let quota = app.limits.quota_backend_bytes;
    quota > 0 && app.reader.charged_bytes() >= quota / 100 * ROOM_AGAIN
        || app.reader.keys_fill() >= ROOM_AGAIN
}

/// Whether the NOSPACE alarm with a reserve, which still admits vital Kubernetes writes, may be
/// used. It may not if a member is known to ignore it, as etcd and Kelson 0.4.0 do. A member that
/// has not answered yet is no obstacle: it might accept writes a little longer, but would still
/// apply the log with the same results.
fn allows_reserve(app: &App, probes: &Probes) -> bool {
    let is_old = |id| probes.version(id).is_some() && probes.header(id, ENFORCES_RESERVE).is_none();
    !app.node.is_mixed() && !app.reader.members().iter().any(|member| is_old(member.id))
}

async fn carry_out(app: &App, causes: &mut Causes, facts: Facts) -> Result<(), ProposeError> {
    let was_raised = is_raised(app);
    for (action, alarm) in causes.decide(facts) {
        if action == AlarmAction::Activate && !is_raised(app) {
            tracing::warn!(
                size = app.reader.sizes().total,
                quota = app.limits.quota_backend_bytes,
                keys_percent_of_memory = app.reader.keys_fill(),
                disk_room = app.node.disk_room(),
                "raising the NOSPACE alarm, which refuses writes: the database has reached its quota, its keys and \
                 leases fill --memory-limit, or too many members have a full disk. Delete keys, revoke leases and \
                 compact, or free disk space; the alarm then ends by itself"
            );
        }
        propose(app, action, AlarmMember { member_id: app.node.ids().1, alarm }).await?;
        causes.note_applied((action, alarm));
    }
    if was_raised && !is_raised(app) {
        tracing::info!("there is room again: the NOSPACE alarm has ended");
    }
    Ok(())
}

/// Clears the alarms that their members cannot clear: those of removed members, and NOSPACE alarms
/// from before a restore. An alarm with a reserve (which still admits vital Kubernetes writes) is
/// also cleared if its member is unreachable and the store has room, or if some member may not
/// support it. If the cause remains, a member raises its own alarm. An alarm that an operator has
/// raised for another id stays, as in etcd.
async fn clear_orphans(app: &App, probes: &Probes, stored: &[AlarmMember], facts: Facts) {
    let reader = &app.reader;
    for alarm in stored.iter().filter(|alarm| alarm.member_id != app.node.ids().1) {
        let id = alarm.member_id;
        let is_from_before_restore = public_alarm(*alarm).alarm() == AlarmType::Nospace
            && id != 0
            && reader.restored_at().is_some()
            && reader.members().iter().all(|member| member.id != id);
        let is_former = is_from_before_restore || reader.removed_members().contains(&id);
        let has_reserve = alarm.alarm == NOSPACE_WITH_RESERVE;
        let is_abandoned = has_reserve && facts.has_room && probes.active_since(id).is_none();
        if (is_former || is_abandoned) && app.node.status().is_leader
            || has_reserve && !facts.allows_reserve
        {
            let _next_round_retries = propose(app, AlarmAction::Deactivate, *alarm).await;
        }
    }
}

async fn propose(app: &App, action: AlarmAction, alarm: AlarmMember) -> Result<(), ProposeError> {
    let AlarmMember { member_id, alarm } = alarm;
    let request = AlarmRequest { action: action as i32, member_id, alarm };
    // Applying never refuses an alarm that a member proposes itself, so the outcome needs no check.
    let proposed = app.node.propose(Op::Alarm(request)).await.map(drop);
    proposed
        .inspect_err(|error| tracing::warn!(%error, ?action, "cannot change an alarm; retrying"))
}
