//! Lease scenarios. Each lease has its own key outside the keys of the load. It must live for its
//! full TTL and not much longer.

use std::io;
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::page::Order;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tonic::Status;

use super::{cast, note, recovered, wait};
use crate::client::{Client, get};
use crate::dial::{self, Channel};
use crate::run::Run;
use crate::wire;

/// TTL of the leases in these scenarios. Unit: seconds.
const TTL: u64 = 5;
/// Latest time at which a lease must have expired. It allows for an election, after which the new
/// leader restarts the TTL.
const LATE: Duration = Duration::from_secs(TTL + 10);

fn channel(member: usize) -> Channel {
    let endpoint = dial::endpoint(member);
    dial::channel(
        member,
        endpoint.connect_timeout(Duration::from_secs(1)).timeout(Duration::from_secs(5)),
    )
}

/// A lease that is never renewed, and its key.
struct LeasedKey {
    key: String,
    /// Time before the grant request, because the TTL cannot have started earlier.
    asked: Instant,
}

async fn grant(member: usize, number: usize) -> Result<LeasedKey, Status> {
    let asked = Instant::now();
    let request = pb::LeaseGrantRequest { ttl: TTL as i64, id: 0 };
    let lease = LeaseClient::new(channel(member)).lease_grant(request).await?.into_inner();
    let key = format!("leased/{number}");
    KvClient::new(channel(member)).put(wire::put(&key, "held", lease.id)).await?;
    Ok(LeasedKey { key, asked })
}

/// Reads a key through a member until it is gone. It must neither disappear early nor remain too
/// long.
async fn check_lifetime(run: &Run, held: &LeasedKey, through: usize) {
    let client = Client::new(through, Duration::from_secs(2));
    loop {
        let begun = Instant::now();
        if let Ok(answer) = client.range(get(&held.key, false)).await {
            // Measured after the answer: if the TTL has not elapsed by now, the lease ended early.
            let kept = Instant::now().duration_since(held.asked) > Duration::from_secs(TTL);
            if answer.rows.is_empty() {
                let age = held.asked.elapsed().as_secs_f64();
                run.say(&format!("{} is gone after {age:.2} s", held.key));
                if !kept {
                    run.finding(format!(
                        "{}: the lease of {TTL} s ended after {age:.2} s",
                        held.key
                    ));
                }
                return;
            }
        }
        if begun.duration_since(held.asked) > LATE {
            run.finding(format!("{}: the lease of {TTL} s has not ended after {LATE:?}", held.key));
            return;
        }
        wait(0.02).await;
    }
}

/// Kills the leader at different times in the life of a lease.
pub(super) async fn leader_change(run: &Run) -> io::Result<()> {
    for (round, moment) in [0.5, 3.0, 4.8].into_iter().enumerate() {
        let (leader, others) = cast(run).await?;
        let held = grant(leader, round).await.map_err(io::Error::other)?;
        wait(moment).await;
        let from = run.clock.seconds();
        run.cluster.lock().kill(leader)?;
        check_lifetime(run, &held, others[0]).await;
        run.cluster.lock().restart(leader)?;
        note(run, "the leader of a lease is gone", from, &[leader]);
        recovered(run, "after the end of the leader").await?;
    }
    Ok(())
}

/// Moves the leader's wall clock an hour ahead, and later an hour back, while leases exist.
pub(super) async fn clock(run: &Run) -> io::Result<()> {
    const HOUR_NS: i64 = 3_600_000_000_000;
    for (round, jump) in [HOUR_NS, -HOUR_NS].into_iter().enumerate() {
        let (leader, others) = cast(run).await?;
        let held = grant(leader, round).await.map_err(io::Error::other)?;
        wait(1.0).await;
        let from = run.clock.seconds();
        let set = |value| {
            let cluster = run.cluster.lock();
            let page = cluster.page(leader).ok_or_else(|| io::Error::other("no page"))?;
            if !page.alive()? {
                return Err(io::Error::other("the leader runs without the preloaded library"));
            }
            page.set(Order::ShiftClock, value)
        };
        set(jump)?;
        check_lifetime(run, &held, others[0]).await;
        set(0)?;
        note(run, "the leader's wall clock is an hour off", from, &[leader]);
        recovered(run, "after the jump of the clock").await?;
    }
    Ok(())
}

/// Number of leases granted concurrently in each round of `again`.
const AGAIN: i64 = 5;
/// A short TTL. Unit: seconds.
const SHORT: i64 = 3;
/// A TTL that outlasts the scenario. Unit: seconds.
const LONG: i64 = 600;

/// How the first lease with an id ends.
#[derive(Clone, Copy, Debug)]
enum Gone {
    Revoked,
    Ended,
}

/// Grants leases again with ids that were used before, as clients can that choose their own ids.
/// The requests go through a follower, and the second lease has a different TTL. The lock of a
/// lease that is still valid must remain; that of an expired one must disappear.
pub(super) async fn again(run: &Run) -> io::Result<()> {
    for (round, (first, gone, second)) in
        [(SHORT, Gone::Revoked, LONG), (SHORT, Gone::Ended, LONG), (LONG, Gone::Revoked, SHORT)]
            .into_iter()
            .enumerate()
    {
        let (_, others) = cast(run).await?;
        let from = run.clock.seconds();
        let ids = (1..=AGAIN).map(|number| round as i64 * AGAIN + number);
        let lives = ids.map(|id| twice(run, others[0], id, first, gone, second));
        for life in futures::future::join_all(lives).await {
            life.map_err(io::Error::other)?;
        }
        let what = format!("leases of {first} s are {gone:?}, then of {second} s").to_lowercase();
        note(run, &what, from, &others);
    }
    Ok(())
}

/// Grants the same id twice, with a lock on each lease.
async fn twice(
    run: &Run,
    member: usize,
    id: i64,
    first: i64,
    gone: Gone,
    second: i64,
) -> Result<(), Status> {
    let mut leases = LeaseClient::new(channel(member));
    let key = format!("owner/{id}");
    lock(member, id, first, &key).await?;
    match gone {
        Gone::Revoked => {
            leases.lease_revoke(pb::LeaseRevokeRequest { id }).await?;
        }
        Gone::Ended => {
            wait_until_gone(member, &key, LATE).await?;
        }
    }
    let asked = Instant::now();
    lock(member, id, second, &key).await?;
    // Wait as long as a short lease may take to expire.
    let is_gone = wait_until_gone(member, &key, LATE).await?;
    if is_gone != (second == SHORT) {
        let told = if is_gone { "gone" } else { "there" };
        let age = asked.elapsed().as_secs_f64();
        run.finding(format!(
            "{key} is {told} after {age:.2} s: its lease has {second} s, the one before had {first} s"
        ));
    }
    Ok(())
}

async fn lock(member: usize, id: i64, ttl: i64, key: &str) -> Result<(), Status> {
    let request = pb::LeaseGrantRequest { ttl, id };
    LeaseClient::new(channel(member)).lease_grant(request).await?;
    KvClient::new(channel(member)).put(wire::put(key, "owner", id)).await.map(drop)
}

/// Waits until a key is gone. Returns false if it remains.
async fn wait_until_gone(member: usize, key: &str, within: Duration) -> Result<bool, Status> {
    let client = Client::new(member, Duration::from_secs(2));
    let begun = Instant::now();
    loop {
        let answer = client.range(get(key, false)).await;
        let is_late = begun.elapsed() > within;
        match answer {
            Ok(answer) if answer.rows.is_empty() => return Ok(true),
            Ok(_) if is_late => return Ok(false),
            Err(status) if is_late => return Err(status),
            _ => wait(0.05).await,
        }
    }
}
