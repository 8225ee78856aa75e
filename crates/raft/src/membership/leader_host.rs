//! Finds out whether the host of a silent leader has vanished, by opening TCP connections to its peer port.
//! A kernel accepts them even for a process that is starved or frozen, so a busy leader is not taken for a
//! lost one. They bypass the connector, whose name lookups and TLS handshakes may be slow.
//!
//! Silence counts only at an address that has answered in this term, for a multiple of its round trip, and
//! after the host of another voter has answered: otherwise the whole network may have a short outage.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::campaign::Campaign;
use crate::core::progress::Heard;
use crate::storage::status::Status;

/// Connections per probe. TCP repeats a lost packet only after a second, so each is a new attempt.
const DIALS: u32 = 6;
/// The pause between two of them, and the shortest wait for the last, in parts of the election timeout.
const DIAL_PAUSE_PART: u32 = 125;
const ANSWER_PART: u32 = 25;
/// The wait for the last one on a long line.
const ROUND_TRIPS: u32 = 3;
/// A round trip that lengthens this wait is measured again after so many election timeouts, because this
/// process may only have been busy.
const MEASURE_ELECTION_TIMEOUTS: u32 = 3;

/// Watches the host of each leader that this member follows.
pub(crate) struct LeaderHost {
    pub(crate) campaign: Campaign,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) is_simulated: bool,
}

#[derive(Clone, Copy)]
enum Address {
    Socket(SocketAddr),
    /// A simulated network is reached only through the connector.
    Member(u64),
}

/// Where the leader of a term has answered.
struct Host {
    term: u64,
    address: Address,
    round_trip: Duration,
    measured: Instant,
}

impl LeaderHost {
    /// Runs until consensus stops.
    pub(crate) async fn run(self) {
        let Campaign { signals, progress, election_timeout, .. } = &self.campaign;
        let silence = (self.heartbeat_interval * 5 / 4).max(*election_timeout / 8);
        let mut known: Option<Host> = None;
        let mut ticker = progress.clock.ticker(self.heartbeat_interval);
        while self.status.has_changed().is_ok() {
            let Some(heard) = self.last_message() else {
                ticker.tick_or_idle(progress.leading_term() != 0).await;
                continue;
            };
            let Some(host) = known.as_mut().filter(|host| host.term == heard.term) else {
                known = self.find(heard).await;
                match known {
                    Some(_) => signals.probed_term.store(heard.term, SeqCst),
                    None => sleep(*election_timeout).await,
                }
                continue;
            };
            // A leader sends its next heartbeat when the last one is answered.
            let left = (silence + host.round_trip).saturating_sub(heard.at.elapsed());
            // Starting over with each heartbeat saves the wakeup by this timer.
            let heartbeat = timeout(left, signals.heartbeat.notified()).await;
            if heartbeat.is_ok() && self.last_message() == Some(heard) {
                continue;
            }
            let is_silent = || self.last_message() == Some(heard);
            let is_suspect = is_silent() && self.reaches_other_voter(heard.leader).await;
            if !is_suspect && !self.is_outdated(host) {
                if is_silent() {
                    sleep(silence).await;
                }
                continue;
            }
            let report = || {
                if is_suspect && is_silent() {
                    *signals.vanished_after.lock() = Some(heard);
                    progress.failures.vanished_term.store(heard.term, SeqCst);
                    signals.leader_suspected.notify_one();
                }
            };
            let has_answered = self.probe(host, report).await;
            let is_back = |last: Heard| last.term == heard.term && last != heard;
            if has_answered || self.last_message().is_some_and(is_back) {
                *signals.vanished_after.lock() = None;
                progress.failures.vanished_term.store(0, SeqCst);
            }
            if is_silent() {
                sleep(silence).await;
            }
        }
    }

    /// The last message of the present leader, unless its peer URLs say nothing about its host or the
    /// voters of etcd would keep its lease anyway.
    fn last_message(&self) -> Option<Heard> {
        let Campaign { progress, signals, peers, election_timeout, .. } = &self.campaign;
        let heard = progress.heard_within(*election_timeout)?;
        let is_proxied = signals.streams.lock().get(&heard.leader).is_none_or(|it| it.is_proxied);
        (!is_proxied && !peers.has_etcd()).then_some(heard)
    }

    fn is_outdated(&self, host: &Host) -> bool {
        let election_timeout = self.campaign.election_timeout;
        host.round_trip * ROUND_TRIPS > election_timeout / ANSWER_PART
            && host.measured.elapsed() > election_timeout * MEASURE_ELECTION_TIMEOUTS
    }

    /// The first address of the leader that accepts a connection.
    async fn find(&self, Heard { leader, term, .. }: Heard) -> Option<Host> {
        let limit = self.campaign.election_timeout;
        for address in self.addresses_of(leader).await {
            if let Ok(Ok(round_trip)) = timeout(limit, self.dial(address)).await {
                return Some(Host { term, address, round_trip, measured: Instant::now() });
            }
        }
        None
    }

    async fn addresses_of(&self, member: u64) -> Vec<Address> {
        if self.is_simulated {
            return vec![Address::Member(member)];
        }
        let limit = self.campaign.election_timeout;
        let mut addresses = Vec::new();
        for url in self.campaign.peers.urls_of(member) {
            let name = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
            if let Some(name) = name
                && let Ok(Ok(found)) = timeout(limit, lookup_host(name.trim_end_matches('/'))).await
            {
                addresses.extend(found.map(Address::Socket));
            }
        }
        addresses
    }

    /// Whether a voter other than this one and the leader accepts a connection.
    async fn reaches_other_voter(&self, leader: u64) -> bool {
        let election_timeout = self.campaign.election_timeout;
        let metrics = self.campaign.raft.server_metrics().borrow_watched().clone();
        let voters = metrics.membership_config.voter_ids();
        let others = Vec::from_iter(voters.filter(|id| ![leader, metrics.id].contains(id)));
        let accepts = async |member: u64, delay: Duration| {
            sleep(delay).await;
            let addresses = self.addresses_of(member).await;
            let mut dials =
                FuturesUnordered::from_iter(addresses.into_iter().map(|it| self.dial(it)));
            while let Some(result) = dials.next().await {
                if result.is_ok() {
                    return;
                }
            }
            std::future::pending().await
        };
        let mut attempts = FuturesUnordered::new();
        for member in others {
            for dial in 0..DIALS {
                attempts.push(accepts(member, election_timeout / DIAL_PAUSE_PART * dial));
            }
        }
        matches!(timeout(election_timeout / 2, attempts.next()).await, Ok(Some(())))
    }

    /// Calls `report` if the host does not answer in time. Returns whether it has answered at all: a late
    /// answer shows that the line has become longer.
    async fn probe(&self, host: &mut Host, report: impl FnOnce()) -> bool {
        let election_timeout = self.campaign.election_timeout;
        let last_wait = (election_timeout / ANSWER_PART).max(host.round_trip * ROUND_TRIPS);
        let mut dials = FuturesUnordered::new();
        let mut answer = None;
        // Each wait begins after its dial, so a pause of this process shortens none.
        for dial in 1..=DIALS {
            dials.push(self.dial(host.address));
            let wait = if dial < DIALS { election_timeout / DIAL_PAUSE_PART } else { last_wait };
            answer = timeout(wait, first_answer(&mut dials)).await.ok();
            if answer.is_some() {
                break;
            }
        }
        if answer.is_none() {
            report();
            // Before TCP repeats a packet, which would measure its timer and not the line.
            let wait = (election_timeout / 2).min(Duration::from_millis(800));
            answer = timeout(wait, first_answer(&mut dials)).await.ok();
        }
        host.measured = Instant::now();
        if let Some(Ok(round_trip)) = answer {
            host.round_trip = round_trip;
        }
        answer.is_some()
    }

    /// Returns the round trip.
    async fn dial(&self, address: Address) -> io::Result<Duration> {
        let begun = Instant::now();
        match address {
            Address::Socket(address) => drop(TcpStream::connect(address).await?),
            Address::Member(id) => drop(self.campaign.peers.connect(id).await?),
        }
        Ok(begun.elapsed())
    }
}

/// The first result that does not speak for a lost leader. An error of this machine, such as a lack of
/// file descriptors, is one.
async fn first_answer(
    dials: &mut (impl Stream<Item = io::Result<Duration>> + Unpin),
) -> io::Result<Duration> {
    use ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};
    while let Some(result) = dials.next().await {
        match result.as_ref().map_err(io::Error::kind) {
            Err(ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut) => {}
            _ => return result,
        }
    }
    std::future::pending().await
}
