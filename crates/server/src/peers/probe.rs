//! Probes every other member with a version request once a second. A member that does not reply is
//! probed ten times a second, and whenever it sends a probe itself. The replies show since when a
//! member has been connected, its round-trip time and its version. The incoming probes show which
//! members can reach this member. Membership changes, metrics, the cluster version and `leadership`
//! use the results. A removed member is notified of its removal once. All connections to a member
//! that replies are kept open.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kelson_api::command::MemberPublish;
use kelson_api::command::command::Op;
use kelson_api::peer::side_client::SideClient;
use kelson_api::peer::{VersionReply, VersionRequest};
use kelson_config::version::{ETCD_VERSION, KELSON_VERSION};
use kelson_raft::{Node, member_name};
use kelson_report::text::shortened;
use tokio::task::{AbortHandle, Id, JoinSet};
use tonic::metadata::MetadataMap;
use tonic::{Code, Response};

use super::leader_quality::{SLOW_LEADER, write_avoidance};
use super::probes::Probes;
use crate::app::App;
use crate::events::{emit, emit_warning};

/// Time between two requests to a member that does not answer. Member changes require a member to
/// have answered for some time, so the first answer must not come late. Source: how often etcd
/// dials a peer.
pub(crate) const RETRY: Duration = Duration::from_millis(100);

/// The time between two probes of a member that replies.
const ROUND: Duration = Duration::from_secs(1);
/// The leader is probed at this shorter interval to estimate its latency, unless the cluster is
/// idle and the leader is fast.
const LEADER_ROUND: Duration = Duration::from_millis(200);

/// Longest wait for an answer. Source: etcd's read timeout of peer connections.
const ANSWER_TIME: Duration = Duration::from_secs(5);

/// A header in a probe reply. It means that the member has not yet published its name and client
/// URLs through Raft since it started.
pub(crate) const STARTING: &str = "kelson-starting";

/// Receives each reply with the id of its sender, so that other features can read their headers.
pub(crate) type ReplyObserver = Arc<dyn Fn(u64, &Response<VersionReply>) + Send + Sync>;

/// Builds the reply to a probe from `caller`. Other features add their own headers to it.
pub(crate) fn reply(
    app: &App,
    probes: &Probes,
    caller: u64,
    request: &MetadataMap,
) -> Response<VersionReply> {
    probes.record_call(caller, Instant::now());
    let mut response = Response::new(VersionReply {
        etcd_version: ETCD_VERSION.to_owned(),
        kelson_version: KELSON_VERSION.to_owned(),
        speaks_etcd: true,
        takes_caller_for_etcd: app.node.may_run_etcd(caller),
    });
    if request.contains_key(SLOW_LEADER) {
        probes.leader_quality.lock().record_complaint(caller, Instant::now());
    }
    write_avoidance(&app.node, response.metadata_mut());
    if !probes.has_published.load(Ordering::Relaxed) {
        response.metadata_mut().insert(STARTING, 1.into());
    }
    response
}

/// Asks the other members until the future is dropped.
pub(crate) async fn run(app: App, probes: Arc<Probes>, on_reply: ReplyObserver) {
    let mut ticker = app.node.ticker(RETRY);
    // Each member gets at most one request at a time, so a silent member does not delay the
    // requests to others.
    let mut asking = JoinSet::new();
    // The members with a probe in flight, each with the id of the task that sends the probe.
    let mut tasks: BTreeMap<u64, Id> = BTreeMap::new();
    let mut holding: BTreeMap<u64, AbortHandle> = BTreeMap::new();
    let mut holders = JoinSet::new();
    let mut before = Duration::ZERO;
    let mut now = Duration::ZERO;
    loop {
        while let Some(answered) = asking.try_join_next() {
            match answered {
                Ok(member) => drop(tasks.remove(&member)),
                Err(error) => {
                    tracing::error!(%error, "asking a member failed");
                    tasks.retain(|_, task| *task != error.id());
                }
            }
        }
        let own = app.node.status().member_id;
        let members = app.reader.members().into_iter().map(|member| member.id);
        let others: Vec<u64> = members.filter(|id| *id != own).collect();
        for member in probes.retain(&others) {
            asking.spawn(notify_removed(app.clone(), member));
        }
        while holders.try_join_next().is_some() {}
        holding.retain(|member, task| {
            if !others.contains(member) {
                task.abort();
            }
            !task.is_finished()
        });
        let has_begun = |round: Duration| {
            before.as_millis() / round.as_millis() < now.as_millis() / round.as_millis()
        };
        let leader = app.node.status().leader.filter(|_| has_begun(LEADER_ROUND));
        for &member in &others {
            let is_due = has_begun(ROUND)
                || leader == Some(member) && !app.node.runs_etcd(member)
                || probes.active_since(member).is_none();
            if probes.active_since(member).is_some() {
                let hold = || holders.spawn(app.node.hold_connections(member));
                holding.entry(member).or_insert_with(hold);
            }
            if is_due && !tasks.contains_key(&member) {
                probes.record_request(member, Instant::now());
                let probe = ask(app.clone(), Arc::clone(&probes), Arc::clone(&on_reply), member);
                tasks.insert(member, asking.spawn(probe).id());
            }
        }
        let may_idle = others.iter().all(|id| probes.active_since(*id).is_some())
            && !probes.leader_quality.lock().has_slow_round_trip();
        before = now;
        tokio::select! {
            tick = ticker.tick_or_idle(may_idle) => now = tick,
            () = probes.unexpected_call.notified() => {}
        }
    }
}

/// Notifies a removed member of its removal, because no leader contacts it any more. Returns the
/// member's id.
async fn notify_removed(app: App, member: u64) -> u64 {
    if app.reader.removed_members().contains(&member) {
        let mut client = SideClient::new(app.node.peer_channel(member));
        let notice = client.version(Node::removal_notice(VersionRequest {}));
        // A member that misses this notice detects its removal when its own requests are refused.
        let _answer = tokio::time::timeout(ANSWER_TIME, notice).await;
    }
    member
}

/// Sends one probe to a member, and records the result. Returns the member's id.
async fn ask(app: App, probes: Arc<Probes>, on_reply: ReplyObserver, member: u64) -> u64 {
    let started = Instant::now();
    let mut client = SideClient::new(app.node.peer_channel(member));
    let mut request = tonic::Request::new(VersionRequest {});
    let quality = &probes.leader_quality;
    if app.node.status().leader == Some(member)
        && quality.lock().complains(member, &app.node.voters(), started)
    {
        request.metadata_mut().insert(SLOW_LEADER, 1.into());
    }
    let asked = client.version(request);
    let answer = tokio::time::timeout(ANSWER_TIME, asked).await;
    let peers = &app.metrics.peers;
    let to = format!("{member:x}");
    match answer {
        Ok(Ok(answer)) => {
            peers.round_trip.with_label_values(&[&to]).observe(started.elapsed().as_secs_f64());
            probes.record_round_trip(member, started.elapsed());
            quality.lock().record(member, Instant::now(), started.elapsed());
            quality.lock().record_avoidance(member, answer.metadata());
            on_reply(member, &answer);
            let (headers, answer, _) = answer.into_parts();
            probes.record_headers(member, headers);
            if probes.version(member).is_some() && probes.active_since(member).is_none() {
                let detail = format!("{} answers again", member_name(&app.reader, member));
                emit("answer", Some(member), "remote peer answers again", &detail);
            }
            probes.record_answer(member, answer.etcd_version, Instant::now());
            // An etcd member sends no probes, and its messages arrive over connections that this
            // member has opened. Its reply therefore counts as an incoming probe.
            if answer.kelson_version.is_empty() {
                probes.record_call(member, Instant::now());
            }
            if answer.takes_caller_for_etcd {
                publish_again(&app, &probes).await;
            }
        }
        Ok(Err(_)) | Err(_) => {
            if let Ok(Err(refusal)) = &answer {
                app.node.check_refusal(member, refusal);
                let reason = shortened(refusal.message().as_bytes());
                // A new member replays the cluster's history, in which a former member may have had
                // the same address. A refusal therefore counts only if both members are in the
                // member list. The list is read after the reply, because this member may have
                // caught up meanwhile.
                let rows = app.reader.members();
                let is_listed = |id| rows.iter().any(|row| row.id == id);
                if refusal.code() == Code::FailedPrecondition
                    && is_listed(app.node.status().member_id)
                    && is_listed(member)
                    && probes.record_refusal(member, &reason)
                {
                    let detail =
                        format!("{} refuses requests: {reason}", member_name(&app.reader, member));
                    emit_warning("refused", None, "a remote peer refuses this member", &detail);
                }
            }
            if probes.record_failure(member) {
                let own = format!("{:x}", app.node.status().member_id);
                peers.disconnected.with_label_values(&[&own, &to]).inc();
                let words = "lost TCP streaming connection with remote peer";
                let detail = format!("{} does not answer", member_name(&app.reader, member));
                emit_warning("no-answer", Some(member), words, &detail);
            }
        }
    }
    member
}

/// Publishes again that this member runs Kelson, and does the same for Kelson members that are
/// down. A member that received its state from an etcd member lacks these records, and would allow
/// an export into a cluster that expects no etcd member.
async fn publish_again(app: &App, probes: &Probes) {
    let own = app.node.status().member_id;
    for id in app.reader.members().iter().map(|row| row.id) {
        let is_due = id == own || probes.active_since(id).is_none() && !app.node.runs_etcd(id);
        // After the read barrier, this member's state shows whether member `id` is being handed
        // back to etcd.
        if !is_due
            || app.reader.storage_uuid(id).is_none()
            || app.node.read_barrier().await.is_err()
        {
            continue;
        }
        let row = app.reader.members().into_iter().find(|row| row.id == id);
        if let (Some(row), Some(storage_uuid)) = (row, app.reader.storage_uuid(id)) {
            let publish =
                MemberPublish { id, name: row.name, client_urls: row.client_ur_ls, storage_uuid };
            // If the proposal fails, the next probe reply triggers it again.
            drop(app.node.propose(Op::MemberPublish(publish)).await);
        }
    }
}
