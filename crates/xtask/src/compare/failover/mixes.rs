//! Whether Kelson's reactions to faults ever leave its clients worse off than etcd's. Each seed draws a mix of
//! faults, which both servers go through with writers and leases at each of three members.

use std::error::Error;
use std::io;
use std::thread::sleep;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::{StreamExt, stream};
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::lease_client::LeaseClient;
use kelson_api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest,
};
use kelson_testkit::cluster::Cluster;
use kelson_testkit::names::Service;
use rustix::process::Signal;
use tokio::time::timeout;
use tonic::transport::Channel;

use super::fault::{delay_syncs, starve};
use super::{BEFORE, DEADLINE, Failure, Settings, check_puts, client, gap, line, network};
use crate::compare::{Options, Peer};

/// Selects this measurement on the command line.
pub(in crate::compare) const NAME: &str = "fault-mixes";

const MEMBERS: usize = 3;
const FAULTS: Duration = Duration::from_secs(20);
/// Puts per second at each member.
const RATE: u32 = 20;
/// A burst is larger than a segment of either log.
const BURST_PUTS: usize = 110;
const BURST_VALUE_BYTES: usize = 700_000;
const BURST_WRITERS: usize = 6;

const PAUSE: Duration = Duration::from_millis(700);
const SLOW_LOOKUP: Duration = Duration::from_secs(3);

/// So long that a restart in the middle of the faults shows.
const ABANDONED_TTL: u64 = 20;
const RENEWED_TTL: u64 = 9;
/// How long after the faults the abandoned lease may still live.
const LEASE_WAIT: Duration = Duration::from_secs(40);

/// What Kelson may take longer than etcd. Unit: seconds.
const GAP_MARGIN: f64 = 1.0;
const LEASE_MARGIN: f64 = 10.0;

/// Members are numbered from the first leader, which is 0.
#[derive(Debug, Default, PartialEq)]
struct Mix {
    /// With the milliseconds of a sync.
    slow_disks: Option<(Vec<usize>, u64)>,
    /// With the percentage.
    loss: Option<(Vec<usize>, u32)>,
    reset_every: Option<Duration>,
    /// With the milliseconds of each stop.
    starved: Option<(usize, u64)>,
    burst_after: Option<Duration>,
    lost: Option<(usize, Loss, Duration)>,
    round_trip: Option<Duration>,
    /// Without it, the peer URLs have no names.
    names: Option<Service>,
    /// With the time between two pauses.
    paused: Option<(usize, Duration)>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Loss {
    Killed,
    Frozen,
    Vanished,
}

impl Mix {
    fn draw(seed: u64) -> Mix {
        let mut random = fastrand::Rng::with_seed(seed);
        loop {
            let mut members = || {
                let mut all = Vec::from_iter(0..MEMBERS);
                random.shuffle(&mut all);
                all.truncate(random.usize(1..=MEMBERS));
                all
            };
            let [slow, lossy] = [members(), members()];
            // The leader in half of all cases.
            let [starved, lost] = [(); 2].map(|()| random.usize(..=MEMBERS) % MEMBERS);
            let sync_ms = (20.0 * 100_f64.powf(random.f64())) as u64;
            let how = [Loss::Killed, Loss::Frozen, Loss::Vanished][random.usize(..3)];
            let [reset, burst, lost_after] = [300..2000, 1000..8000, 3000..14_000]
                .map(|millis| Duration::from_millis(random.u64(millis)));
            let mix = Mix {
                slow_disks: (random.f64() < 0.6).then_some((slow, sync_ms)),
                loss: (random.f64() < 0.35).then(|| (lossy, random.u32(1..=10))),
                reset_every: (random.f64() < 0.35).then_some(reset),
                starved: (random.f64() < 0.3).then(|| (starved, random.u64(60..=300))),
                burst_after: (random.f64() < 0.3).then_some(burst),
                lost: (random.f64() < 0.5).then_some((lost, how, lost_after)),
                round_trip: (random.f64() < 0.35)
                    .then(|| Duration::from_millis(100 * random.u64(2..=7))),
                names: (random.f64() < 0.35).then(|| {
                    if random.bool() { Service::Down } else { Service::Slow(SLOW_LOOKUP) }
                }),
                paused: (random.f64() < 0.3).then(|| {
                    (
                        random.usize(..=MEMBERS) % MEMBERS,
                        Duration::from_millis(random.u64(2000..6000)),
                    )
                }),
            };
            if mix != Mix::default() {
                return mix;
            }
        }
    }

    /// Returns when the faults are over. A lost member stays lost.
    fn inflict(&self, cluster: &Cluster, leader: usize) -> io::Result<()> {
        let begun = Instant::now();
        let index = |member: usize| (leader + member) % MEMBERS;
        // Another fault must neither wake a frozen member nor miss a killed one.
        let is_over = |member: usize| {
            let lost = self.lost.filter(|(lost, ..)| *lost == member);
            begun.elapsed() >= lost.map_or(FAULTS, |(.., after)| after - BEFORE / 2)
        };
        if let Some((members, percent)) = &self.loss {
            network::lose(cluster, &Vec::from_iter(members.iter().copied().map(index)), *percent)?;
        }
        std::thread::scope(|scope| {
            let mut faults = Vec::new();
            if let Some((members, millis)) = &self.slow_disks {
                faults.extend(members.iter().map(|&member| {
                    let process = &cluster.members[index(member)];
                    scope.spawn(move || delay_syncs(process, *millis, || is_over(member)))
                }));
            }
            if let Some((member, millis)) = self.starved {
                let process = &cluster.members[index(member)];
                scope.spawn(move || starve(process, millis, || is_over(member)));
            }
            if let Some(round_trip) = self.round_trip {
                faults.push(scope.spawn(move || {
                    line::lengthen(cluster, round_trip, || begun.elapsed() >= FAULTS)
                }));
            }
            if let Some((member, every)) = self.paused {
                scope.spawn(move || {
                    for round in 1.. {
                        while begun.elapsed() < every * round && !is_over(member) {
                            sleep(Duration::from_millis(20));
                        }
                        if is_over(member) {
                            return;
                        }
                        // The pause must be over before the member is lost.
                        let until = Instant::now() + PAUSE;
                        cluster.signal(index(member), Signal::STOP);
                        while Instant::now() < until && !is_over(member) {
                            sleep(Duration::from_millis(10));
                        }
                        cluster.signal(index(member), Signal::CONT);
                    }
                });
            }
            if let Some(every) = self.reset_every {
                faults.push(scope.spawn(move || {
                    (0..FAULTS.div_duration_f64(every) as usize).try_for_each(|round| {
                        sleep((every * round as u32).saturating_sub(begun.elapsed()));
                        network::reset(cluster, index(round))
                    })
                }));
            }
            if let Some((member, how, after)) = self.lost {
                sleep(after);
                match how {
                    Loss::Killed => _ = cluster.signal(index(member), Signal::KILL),
                    Loss::Frozen => _ = cluster.signal(index(member), Signal::STOP),
                    Loss::Vanished => network::lose(cluster, &[index(member)], 100)?,
                }
            }
            sleep(FAULTS.saturating_sub(begun.elapsed()));
            faults.into_iter().try_for_each(|fault| fault.join().expect("no fault panics"))
        })?;
        if let Some((member, Loss::Vanished, _)) = self.lost {
            cluster.signal(index(member), Signal::KILL);
        }
        network::heal()
    }
}

/// What the clients of the members that stay have seen. Times are in seconds.
#[derive(Clone, Copy, Debug)]
struct Outcome {
    failed: usize,
    gap: f64,
    /// After its grant.
    lease_ended: f64,
    early_leases: usize,
}

impl Outcome {
    fn misses(&self, etcd: &Outcome) -> Vec<&'static str> {
        let checks = [
            (self.failed > etcd.failed, "more failed requests"),
            (self.gap > etcd.gap + GAP_MARGIN, "a longer gap"),
            (self.early_leases > 0, "a lease ended early"),
            (self.lease_ended > etcd.lease_ended + LEASE_MARGIN, "a lease ended late"),
        ];
        checks.into_iter().filter_map(|(is_missed, text)| is_missed.then_some(text)).collect()
    }
}

pub(in crate::compare) fn compare(options: &Options) -> Result<(), Box<dyn Error>> {
    let settings = Settings { rate: RATE, ..options.failover.clone() };
    let outcome = |peer, mix: &Mix| -> Result<Outcome, Box<dyn Error>> {
        let once = || tokio::runtime::Runtime::new()?.block_on(run(peer, mix, &settings));
        Ok(network::isolated(once)?.map_err(|error| error.to_string())?)
    };
    println!(
        "\n| seed | failed requests | longest gap, s | a lease ends after, s | verdict | faults |"
    );
    println!("|---|---|---|---|---|---|");
    let mut missed = Vec::new();
    for seed in options.seeds.clone() {
        let mix = Mix::draw(seed);
        for is_repeated in [false, true] {
            let etcd = outcome(&options.pair[0], &mix)?;
            let kelson = outcome(&options.pair[1], &mix)?;
            let misses = kelson.misses(&etcd);
            let verdict = if misses.is_empty() { "holds".to_owned() } else { misses.join(", ") };
            println!(
                "| {seed} | {} / {} | {:.1} / {:.1} | {:.1} / {:.1} | {verdict} | {mix:?} |",
                etcd.failed,
                kelson.failed,
                etcd.gap,
                kelson.gap,
                etcd.lease_ended,
                kelson.lease_ended
            );
            // Chance is no excuse for that.
            if kelson.early_leases > 0 || is_repeated && !misses.is_empty() {
                missed.push(seed);
            }
            if misses.is_empty() || kelson.early_leases > 0 {
                break;
            }
        }
    }
    println!("\nEach cell is etcd / Kelson. A seed that misses runs once more.");
    if missed.is_empty() {
        Ok(())
    } else {
        Err(format!("worse than etcd: seeds {missed:?}").into())
    }
}

async fn run(peer: &Peer, mix: &Mix, settings: &Settings) -> Result<Outcome, Failure> {
    let (mut cluster, name_server) = network::start(&peer.binary, MEMBERS, mix.names.is_some())?;
    cluster.wait_for_version();
    let leader = cluster.leader().await;
    let stays = |member: &usize| mix.lost.is_none_or(|(lost, ..)| lost != *member);
    let channels = (0..MEMBERS).filter(stays).map(|it| cluster.channel((leader + it) % MEMBERS));
    let channels = Vec::from_iter(channels);
    let abandoned = Lease::grant(&channels[0], 1, ABANDONED_TTL).await?;
    let mut renewed = Vec::new();
    for (id, channel) in (2..).zip(&channels) {
        renewed.push(Lease::grant(channel, id, RENEWED_TTL).await?);
    }
    let start = Instant::now();
    let end = start + BEFORE + FAULTS;
    let abandoned_end = tokio::spawn(abandoned.ends(channels.clone(), end + LEASE_WAIT));
    let renewing = renewed.iter().zip(&channels).map(|(lease, channel)| {
        let ending = lease.ends(channels.clone(), end);
        tokio::spawn(futures::future::join(lease.renew(channel.clone(), end), ending))
    });
    let renewing = Vec::from_iter(renewing);
    let writers = channels.iter().enumerate().map(|(member, channel)| {
        tokio::spawn(client(channel.clone(), member, start, BEFORE + FAULTS, settings.clone()))
    });
    let writers = Vec::from_iter(writers);
    let bursting =
        mix.burst_after.map(|after| tokio::spawn(burst(channels.clone(), BEFORE + after)));
    tokio::time::sleep(BEFORE).await;
    let serve = |service| name_server.iter().for_each(|server| server.set(service));
    serve(mix.names.unwrap_or_default());
    mix.inflict(&cluster, leader)?;
    serve(Service::Up);

    let puts = join_all(writers).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    let mut failed = puts.iter().flatten().filter(|put| put.term.is_none()).count();
    if let Some(bursting) = bursting {
        failed += bursting.await?;
    }
    for member in (0..MEMBERS).filter(stays).map(|it| (leader + it) % MEMBERS) {
        if let Some(status) = cluster.ended(member) {
            let log = cluster.log_tail(member);
            return Err(format!("a member of {} has ended, {status}:\n{log}", peer.name).into());
        }
    }
    let ended = abandoned_end.await?;
    let mut early_leases = usize::from(abandoned.is_early(ended));
    for renewing in renewing {
        let ((lease, failures), ended) = renewing.await?;
        failed += failures;
        early_leases += usize::from(lease.is_early(ended));
    }
    check_puts(peer, channels[0].clone(), &puts).await?;
    let gaps = puts.iter().map(|puts| gap(puts, 1000.0 * FAULTS.as_secs_f64()) / 1000.0);
    let lease_ended = ended.map_or(f64::INFINITY, |at| (at - abandoned.since).as_secs_f64());
    Ok(Outcome { failed, gap: gaps.fold(0.0, f64::max), lease_ended, early_leases })
}

/// Returns how many of its puts have failed.
async fn burst(channels: Vec<Channel>, after: Duration) -> usize {
    tokio::time::sleep(after).await;
    let mut value = vec![0; BURST_VALUE_BYTES];
    fastrand::Rng::new().fill(&mut value);
    let put = PutRequest { key: "burst".into(), value: value.into(), ..Default::default() };
    let puts = stream::iter(0..BURST_PUTS).map(move |number| {
        let mut kv = KvClient::new(channels[number % channels.len()].clone());
        let put = put.clone();
        async move { usize::from(!matches!(timeout(DEADLINE, kv.put(put)).await, Ok(Ok(_)))) }
    });
    puts.buffer_unordered(BURST_WRITERS).collect::<Vec<_>>().await.into_iter().sum()
}

/// A lease with one key.
#[derive(Clone, Copy)]
struct Lease {
    id: i64,
    ttl: u64,
    /// When the last grant or renewal that succeeded was sent.
    since: Instant,
}

impl Lease {
    async fn grant(channel: &Channel, id: i64, ttl: u64) -> Result<Lease, Failure> {
        let lease = Lease { id, ttl, since: Instant::now() };
        let grant = LeaseGrantRequest { id, ttl: ttl.cast_signed() };
        LeaseClient::new(channel.clone()).lease_grant(grant).await?;
        let put = PutRequest { key: lease.key().into(), lease: id, ..Default::default() };
        KvClient::new(channel.clone()).put(put).await?;
        Ok(lease)
    }

    fn key(self) -> String {
        format!("lease/{}", self.id)
    }

    fn is_early(self, ended: Option<Instant>) -> bool {
        ended.is_some_and(|at| at < self.since + Duration::from_secs(self.ttl))
    }

    /// Renews it once a second. Returns it, and the number of renewals that have failed.
    async fn renew(self, channel: Channel, end: Instant) -> (Lease, usize) {
        let start = Instant::now();
        let renewals = (0..(end - start).as_secs()).map(|second| {
            let mut leases = LeaseClient::new(channel.clone());
            async move {
                tokio::time::sleep_until((start + Duration::from_secs(second)).into()).await;
                let sent = Instant::now();
                let request = tokio_stream::iter([LeaseKeepAliveRequest { id: self.id }]);
                let asked = async {
                    leases
                        .lease_keep_alive(request)
                        .await
                        .ok()?
                        .into_inner()
                        .message()
                        .await
                        .ok()?
                };
                let answer = timeout(DEADLINE, asked).await.ok().flatten();
                answer.filter(|answer| answer.ttl > 0).map(|_| sent)
            }
        });
        let renewals = join_all(renewals).await;
        let since = renewals.iter().flatten().copied().max().unwrap_or(self.since);
        (Lease { since, ..self }, renewals.iter().filter(|sent| sent.is_none()).count())
    }

    /// When the first member has lost its key, if that is before `limit`.
    async fn ends(self, channels: Vec<Channel>, limit: Instant) -> Option<Instant> {
        let range =
            RangeRequest { key: self.key().into(), serializable: true, ..Default::default() };
        let watches = channels.into_iter().map(|channel| {
            let mut kv = KvClient::new(channel);
            let range = range.clone();
            Box::pin(async move {
                let mut was_there = false;
                loop {
                    match kv.range(range.clone()).await.map(|it| it.into_inner().count) {
                        Ok(0) if was_there => return Instant::now(),
                        Ok(count) => was_there |= count > 0,
                        Err(_) => {}
                    }
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
            })
        });
        let first = futures::future::select_all(watches);
        tokio::time::timeout_at(limit.into(), first).await.ok().map(|(at, ..)| at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forty_seeds_have_each_fault_and_leaders_lost_beside_slow_disks() {
        let mixes = Vec::from_iter((1..=40).map(Mix::draw));
        let count = |has: fn(&Mix) -> bool| mixes.iter().filter(|mix| has(mix)).count();
        let counts = [
            count(|mix| mix.loss.is_some()),
            count(|mix| mix.reset_every.is_some()),
            count(|mix| mix.starved.is_some()),
            count(|mix| mix.paused.is_some()),
            count(|mix| mix.round_trip >= Some(Duration::from_millis(600))),
            count(|mix| mix.names.is_some() && mix.lost.is_some_and(|(lost, ..)| lost == 0)),
            count(|mix| mix.slow_disks.is_some() && mix.burst_after.is_some()),
            count(|mix| mix.slow_disks.is_some() && mix.lost.is_some_and(|(lost, ..)| lost == 0)),
        ];
        assert!(counts.iter().all(|count| *count >= 3), "{counts:?}");
    }
}
