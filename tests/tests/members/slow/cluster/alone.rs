//! These tests read a clock with a margin of 300 ms or less, so nextest runs each of them alone.

use super::*;

/// The leader must learn early about leases that followers granted, and must revoke them promptly.
/// The test requires four leases in a row that end less than 250 ms late: a leader that checks only
/// every half second fails this, but could pass a limit on the mean. A busy machine can be late at
/// times, so there are up to 60 attempts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_end_in_time_whoever_granted_them() {
    let cluster = start::cluster(3, &[]);
    let leader = cluster.leader().await;
    // A new leader extends the leases of its first scan by more than an election timeout. This
    // request triggers the scan, so that later leases are not extended.
    let clients = [0, 1, 2].map(|member| LeaseClient::new(cluster.channel(member)));
    let left = |member: usize, id| {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        let mut leases = clients[member].clone();
        async move { leases.lease_time_to_live(request).await }
    };
    once_healthy(|| left(leader, 1)).await.expect("an answer");
    let other = (leader + 1) % 3;
    let channel = cluster.channel(other);

    let ttl = Duration::from_secs(2);
    let mut late = Vec::new();
    let mut in_time = 0;
    while in_time < 4 {
        assert!(late.len() < 60, "late by {late:?}");
        // Vary the start time relative to the leader's scans.
        tokio::time::sleep(Duration::from_millis(130 * (late.len() as u64 % 4))).await;

        let asked = Instant::now();
        let id = calls::grant(&channel, 2).await;
        let granted = Instant::now();
        while granted.elapsed() < TIMEOUT {
            if once_healthy(|| left(other, id)).await.expect("an answer").ttl == -1 {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(asked.elapsed() >= ttl, "it ended early");
        let by = granted.elapsed().saturating_sub(ttl);
        in_time = if by < Duration::from_millis(250) { in_time + 1 } else { 0 };
        late.push(by);
    }
}

/// Membership changes depend on how long members have been connected. That time starts when the
/// other members notice the connection, so they must notice it quickly: within 300 ms, four times
/// in a row. A busy machine can be late at times, so there are up to 20 attempts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_came_back_is_connected_at_once() {
    let mut cluster = start::cluster(3, &[]);
    let mut late = Vec::new();
    let mut in_time = 0;
    while in_time < 4 {
        assert!(late.len() < 20, "late by {late:?}");
        let member = late.len() % 3;
        let other = (late.len() + 1) % 3;
        cluster.stop(member);
        // Long enough for the others to notice that the member is gone, and to fail to
        // reconnect.
        tokio::time::sleep(Duration::from_millis(1300)).await;
        cluster.start_member(member);
        let ready = Instant::now();
        let id = cluster.id(member).await;
        let line = format!("Remote=\"{id:x}\"}} 1");
        let is_connected = || {
            let metrics = http_get(cluster.client_port(other), "/metrics").expect("metrics").1;
            let mut lines = metrics.lines();
            lines.any(|l| l.starts_with("etcd_network_active_peers{") && l.ends_with(&line))
        };
        while !is_connected() && ready.elapsed() < TIMEOUT {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let by = ready.elapsed();
        in_time = if by < Duration::from_millis(300) { in_time + 1 } else { 0 };
        late.push(by);
    }
}
