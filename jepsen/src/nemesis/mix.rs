//! Mixes of faults: several at a time, with drawn victims and strengths. Each works for etcd too.

use std::io;
use std::process::{Command, Stdio};
use std::time::Duration;

use futures::FutureExt;
use futures::future::try_join_all;
use kelson_fabric::{Rule, Service};
use kelson_testkit::stall::Stall;
use tokio::time::{Instant, sleep, sleep_until};

use super::network::SLOW_LOOKUP;
use crate::dial::PEER_PORT;
use crate::run::Run;

/// How long a mix lasts.
pub(crate) const LENGTH: Duration = Duration::from_secs(20);
/// A mix draws its victims from so many members.
const MEMBERS: usize = 3;
const PAUSE: Duration = Duration::from_millis(700);
/// How long a starved member runs after each stop.
const SLICE: Duration = Duration::from_millis(30);
const JITTER: Duration = Duration::from_millis(25);

/// Members are numbered from the first leader, which is 0.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Mix {
    /// With the time of a sync.
    slow_disks: Option<(Vec<usize>, Duration)>,
    /// With the percentage.
    loss: Option<(Vec<usize>, u32)>,
    reset_every: Option<Duration>,
    /// With the time of each stop.
    starved: Option<(usize, Duration)>,
    /// When clients write more than a segment of either log holds.
    pub(crate) burst_after: Option<Duration>,
    lost: Option<(usize, Loss, Duration)>,
    round_trip: Option<Duration>,
    /// Without it, the peer URLs have no names.
    pub(crate) names: Option<Service>,
    /// With the time from one pause to the next.
    paused: Option<(usize, Duration)>,
    line: Line,
    /// `--heartbeat-interval`, if it is not the default. The election timeout is ten times as long.
    heartbeat: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Loss {
    Killed,
    Frozen,
    Vanished,
}

/// Which links have the long round trip, and how.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Line {
    #[default]
    Even,
    /// Packets overtake each other.
    Jitter,
    /// Only the first leader is far away.
    FarLeader,
}

impl Mix {
    pub(crate) fn draw(seed: u64) -> Mix {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut mix = Mix::default();
        while mix == Mix::default() {
            mix = Mix::draw_faults(&mut random);
        }
        mix.line = [Line::Even, Line::Even, Line::Jitter, Line::FarLeader][random.usize(..4)];
        let near = Duration::from_millis(if random.bool() { 20 } else { 500 });
        let heartbeat = mix.round_trip.map_or(near, |it| it.min(Duration::from_millis(500)));
        mix.heartbeat = (random.f64() < 0.2).then_some(heartbeat);
        mix
    }

    fn draw_faults(random: &mut fastrand::Rng) -> Mix {
        let millis = Duration::from_millis;
        let [slow, lossy] = [(); 2].map(|()| {
            let mut all = Vec::from_iter(0..MEMBERS);
            random.shuffle(&mut all);
            all.truncate(random.usize(1..=MEMBERS));
            all
        });
        // The leader in half of all cases.
        let victim = |random: &mut fastrand::Rng| random.usize(..=MEMBERS) % MEMBERS;
        let starved = victim(random);
        let lost = victim(random);
        let sync = millis((20.0 * 100_f64.powf(random.f64())) as u64);
        let how = [Loss::Killed, Loss::Frozen, Loss::Vanished][random.usize(..3)];
        let [reset, burst, lost_after] =
            [300..2000, 1000..8000, 3000..14_000].map(|range| millis(random.u64(range)));
        Mix {
            slow_disks: (random.f64() < 0.6).then_some((slow, sync)),
            loss: (random.f64() < 0.35).then(|| (lossy, random.u32(1..=10))),
            reset_every: (random.f64() < 0.35).then_some(reset),
            starved: (random.f64() < 0.3).then(|| (starved, millis(random.u64(60..=300)))),
            burst_after: (random.f64() < 0.3).then_some(burst),
            lost: (random.f64() < 0.5).then_some((lost, how, lost_after)),
            round_trip: (random.f64() < 0.35).then(|| millis(100 * random.u64(2..=7))),
            names: (random.f64() < 0.35)
                .then(|| if random.bool() { Service::Down } else { Service::Slow(SLOW_LOOKUP) }),
            paused: (random.f64() < 0.3).then(|| (victim(random), millis(random.u64(2000..6000)))),
            ..Mix::default()
        }
    }

    pub(crate) fn election_timeout(&self) -> Duration {
        10 * self.heartbeat.unwrap_or(Duration::from_millis(100))
    }

    /// The slot of the member that the mix takes away for good.
    pub(crate) fn lost(&self, run: &Run, leader: usize) -> Option<usize> {
        self.lost.map(|(member, ..)| slot(run, leader, member))
    }

    /// Returns after [`LENGTH`]. The network stays as bad until it is healed, and the disks until the
    /// result is dropped.
    pub(crate) async fn inflict(&self, run: &Run, leader: usize) -> io::Result<Vec<Stall>> {
        let begun = Instant::now();
        let slot = |member: usize| slot(run, leader, member);
        // Another fault must neither wake a frozen member nor miss a killed one.
        let spared_from = |member: usize| {
            let lost = self.lost.filter(|(lost, ..)| *lost == member);
            begun + lost.map_or(LENGTH, |(.., after)| after - Duration::from_millis(500))
        };
        self.worsen_links(run, leader);
        run.fabric.names().inspect(|server| server.set(self.names.unwrap_or_default()));
        let mut stalls = Vec::new();
        let mut faults = vec![sleep_until(begun + LENGTH).map(Ok).boxed_local()];
        if let Some((members, delay)) = &self.slow_disks {
            for &member in members {
                let pid = run.cluster.lock().pid(slot(member));
                let pid = pid.ok_or_else(|| io::Error::other("a member has ended"))?;
                let stall = Stall::of_syncs(pid.as_raw_nonzero().get().unsigned_abs(), *delay)?;
                if self.lost(run, leader) == Some(slot(member)) {
                    let until = sleep_until(spared_from(member));
                    faults.push(until.map(|()| drop(stall)).map(Ok).boxed_local());
                } else {
                    stalls.push(stall);
                }
            }
        }
        let starved = self.starved.map(|(member, stop)| (member, SLICE, stop));
        let paused = self.paused.map(|(member, every)| (member, every - PAUSE, PAUSE));
        for (member, runs, stops) in starved.into_iter().chain(paused) {
            faults.push(strobe(run, slot(member), runs, stops, spared_from(member)).boxed_local());
        }
        if let Some(every) = self.reset_every {
            let resets = async move {
                for round in 0..LENGTH.div_duration_f64(every) as u32 {
                    sleep_until(begun + every * round).await;
                    reset(run, slot(round as usize))?;
                }
                Ok(())
            };
            faults.push(resets.boxed_local());
        }
        if let Some((member, how, after)) = self.lost {
            faults.push(sleep(after).map(move |()| lose(run, slot(member), how)).boxed_local());
        }
        try_join_all(faults).await?;
        Ok(stalls)
    }

    fn worsen_links(&self, run: &Run, leader: usize) {
        let (lossy, percent) = self.loss.clone().unwrap_or_default();
        let lossy = Vec::from_iter(lossy.into_iter().map(|member| slot(run, leader, member)));
        let members = 1..=run.plan.members;
        for link in members.clone().flat_map(|from| members.clone().map(move |to| [from, to])) {
            let mut rule = Rule::default();
            if link.iter().any(|member| lossy.contains(member)) {
                rule.loss = f64::from(percent) / 100.0;
            }
            if let Some(round_trip) = self.round_trip
                && (self.line != Line::FarLeader || link.contains(&leader))
            {
                rule.delay = round_trip / 2;
                rule.jitter = if self.line == Line::Jitter { JITTER } else { Duration::ZERO };
            }
            run.fabric.set(link[0], link[1], rule);
        }
    }
}

fn slot(run: &Run, leader: usize, member: usize) -> usize {
    (leader - 1 + member) % run.plan.members + 1
}

async fn strobe(
    run: &Run,
    member: usize,
    runs: Duration,
    stops: Duration,
    until: Instant,
) -> io::Result<()> {
    while Instant::now() + runs < until {
        sleep(runs).await;
        run.cluster.lock().pause(member)?;
        sleep_until(until.min(Instant::now() + stops)).await;
        run.cluster.lock().resume(member)?;
    }
    Ok(())
}

/// Resets the connections to a member's peer port.
fn reset(run: &Run, member: usize) -> io::Result<()> {
    let mut ss = Command::new("ss");
    ss.args(["-tK", "state", "established", &format!("sport = :{PEER_PORT}")]);
    ss.stdout(Stdio::null());
    let status = run.fabric.launcher(member)(ss)?.wait()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("ss: {status}"))) }
}

fn lose(run: &Run, member: usize, how: Loss) -> io::Result<()> {
    match how {
        Loss::Killed => run.cluster.lock().kill(member),
        Loss::Frozen => run.cluster.lock().pause(member),
        Loss::Vanished => {
            run.fabric.split(&[member], &run.load.members.read());
            Ok(())
        }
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
            count(|mix| mix.heartbeat.is_some()),
            count(|mix| mix.round_trip.is_some() && mix.line != Line::Even),
            count(|mix| mix.round_trip >= Some(Duration::from_millis(600))),
            count(|mix| mix.names.is_some() && mix.lost.is_some_and(|(lost, ..)| lost == 0)),
            count(|mix| mix.slow_disks.is_some() && mix.burst_after.is_some()),
            count(|mix| mix.slow_disks.is_some() && mix.lost.is_some_and(|(lost, ..)| lost == 0)),
        ];
        assert!(counts.iter().all(|count| *count >= 3), "{counts:?}");
    }
}
