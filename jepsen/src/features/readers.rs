//! Clients that cost a member much: they list the filler in a loop, or hardly read what they have asked for.

use std::collections::BTreeSet;
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_api::mvccpb::KeyValue;
use kelson_random::Rng;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tokio::time::{sleep, timeout};

use super::filler;
use crate::client::list;
use crate::feature::Feature;
use crate::history::Spec;
use crate::nemesis::admin::channel;
use crate::run::Run;
use crate::watcher;

/// How long a client stays with one call. A member gives up on a silent one after 10 to 15 s.
const STAY: Duration = Duration::from_secs(20);

/// Reads until the load stops. Without the feature, one modest client still checks the filler.
pub(super) async fn read(run: &Run) {
    let is_on = run.plan.has(Feature::Readers);
    let kinds = if is_on { 0..4 } else { 0..u64::from(filler::groups(run) > 0) };
    let reader = async |kind| {
        let mut rng = Rng::fork(run.plan.seed, 84 + kind);
        while !run.load.stopped() {
            let members = run.load.members.read().clone();
            let member = choose(members, &run.cluster.lock().etcds, kind > 0, &mut rng);
            let group = rng.below(filler::groups(run));
            let call = async {
                let member = member?;
                match kind {
                    0 => page(run, member, group, 20).await,
                    1 => page(run, member, group, 2000).await,
                    2 => slow_watch(run, member, rng.chance(0.5)).await,
                    _ => slow_snapshot(member).await,
                }
            };
            // Faults and compactions may end each of these calls.
            let _ended = timeout(STAY, call).await;
            sleep(Duration::from_millis(200)).await;
        }
    };
    futures::future::join_all(kinds.map(reader)).await;
}

/// An expensive client spares the members that run etcd. On a busy machine it stalls them for half a
/// minute, which says nothing about Kelson.
fn choose(
    mut members: Vec<usize>,
    etcds: &BTreeSet<usize>,
    is_expensive: bool,
    rng: &mut Rng,
) -> Option<usize> {
    members.retain(|member| !(is_expensive && etcds.contains(member)));
    (!members.is_empty()).then(|| *rng.pick(&members))
}

fn check<'a>(run: &Run, member: usize, mut rows: impl Iterator<Item = &'a KeyValue>) {
    if let Some(row) = rows.find(|row| !filler::is_whole(row)) {
        let key = String::from_utf8_lossy(&row.key);
        let revision = row.mod_revision;
        run.finding(format!(
            "member {member} has sent a wrong value of {key}, revision {revision}"
        ));
    }
}

async fn page(run: &Run, member: usize, group: u64, limit: i64) -> Option<()> {
    let key = filler::group_prefix(group).into();
    let request = pb::RangeRequest { key, limit, ..list(filler::PREFIX, false) };
    let mut kv = KvClient::new(channel(member)).max_decoding_message_size(64 << 20);
    let rows = kv.range(request).await.ok()?.into_inner().kvs;
    check(run, member, rows.iter().step_by(limit as usize / 20));
    Some(())
}

async fn slow_watch(run: &Run, member: usize, is_silent: bool) -> Option<()> {
    let end = String::from_utf8_lossy(&list(filler::PREFIX, false).range_end).into_owned();
    let spec = Spec { key: filler::PREFIX.to_owned(), end, prev_kv: true, ..Spec::default() };
    let from = run.compacted.load(std::sync::atomic::Ordering::Relaxed) + 1;
    let (_asks, mut answers) = watcher::open(member, watcher::create(&spec, from, 0)).await.ok()?;
    loop {
        sleep(if is_silent { STAY } else { Duration::from_secs(2) }).await;
        let events = answers.message().await.ok()??.events;
        check(run, member, events.iter().flat_map(|event| event.kv.iter().chain(&event.prev_kv)));
    }
}

async fn slow_snapshot(member: usize) -> Option<()> {
    let asked = MaintenanceClient::new(channel(member)).snapshot(pb::SnapshotRequest {}).await;
    let mut parts = asked.ok()?.into_inner();
    loop {
        parts.message().await.ok()??;
        sleep(Duration::from_secs(1)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_modest_client_reads_from_etcd() {
        let etcds = BTreeSet::from([1, 3]);
        let mut rng = Rng::fork(1, 0);
        let mut chosen = |members: &[usize], is_expensive| -> BTreeSet<usize> {
            (0..50)
                .filter_map(|_| choose(members.to_vec(), &etcds, is_expensive, &mut rng))
                .collect()
        };
        assert_eq!(chosen(&[1, 2, 3], false), [1, 2, 3].into());
        assert_eq!(chosen(&[1, 2, 3], true), [2].into());
        assert_eq!(chosen(&[1, 3], true), [].into());
    }
}
