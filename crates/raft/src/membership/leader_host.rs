//! Detects whether the host of a silent leader has become unreachable, by opening TCP connections
//! to its peer port. The kernel accepts connections even for a process that is starved or frozen,
//! so a busy leader is not mistaken for a lost one. The connections bypass the connector, whose DNS
//! lookups and TLS handshakes may be slow.
//!
//! The host counts as unreachable only if the probed address has responded earlier in this term,
//! has now been silent for a multiple of its round-trip time, and the host of another voter has
//! responded. Without the last condition, the cause could be a short outage of the whole network.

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

/// The number of connection attempts per probe. TCP retransmits a lost SYN only after a second, so
/// each retry opens a new connection.
const DIALS: u32 = 6;
/// The election timeout divided by `DIAL_PAUSE_PART` is the pause between two connection attempts.
/// Divided by `ANSWER_PART`, it is the minimum wait after the last attempt.
const DIAL_PAUSE_PART: u32 = 125;
const ANSWER_PART: u32 = 25;
/// On a link with a high latency, the wait after the last connection attempt lasts this many round
/// trips.
const ROUND_TRIPS: u32 = 3;
/// If the measured round-trip time is long enough to extend the probe, it is measured again after
/// this many election timeouts. This process may just have been busy during the first measurement.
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

/// The address at which the leader of a term has accepted a connection, and its round-trip time.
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
            // Add the round trip, because a leader sends its next heartbeat only after the reply to
            // the previous one.
            let left = (silence + host.round_trip).saturating_sub(heard.at.elapsed());
            // Restarting the timer at each heartbeat avoids a separate wakeup for the timer.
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

    /// Returns the last message from the current leader, or `None` if probing its host is
    /// pointless: the leader is behind a proxy, or the cluster has etcd voters, which would keep
    /// the leader's lease anyway.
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

    /// Probes the host, and calls `report` if it does not respond in time. Returns whether the host
    /// has responded at all: a late response shows that the latency has increased.
    async fn probe(&self, host: &mut Host, report: impl FnOnce()) -> bool {
        let election_timeout = self.campaign.election_timeout;
        let last_wait = (election_timeout / ANSWER_PART).max(host.round_trip * ROUND_TRIPS);
        let mut dials = FuturesUnordered::new();
        let mut answer = None;
        // Each timeout starts after its connection attempt, so a pause of this process cannot
        // shorten it.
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
            // Stop waiting before TCP retransmits, or the result would measure the retransmission
            // timer instead of the link's latency.
            let wait = (election_timeout / 2).min(Duration::from_millis(800));
            answer = timeout(wait, first_answer(&mut dials)).await.ok();
        }
        host.measured = Instant::now();
        if let Some(Ok(round_trip)) = answer {
            host.round_trip = round_trip;
        }
        answer.is_some()
    }

    /// Opens a connection to `address`, and returns the round-trip time.
    async fn dial(&self, address: Address) -> io::Result<Duration> {
        let begun = Instant::now();
        match address {
            Address::Socket(address) => drop(TcpStream::connect(address).await?),
            Address::Member(id) => drop(self.campaign.peers.connect(id).await?),
        }
        Ok(begun.elapsed())
    }
}

/// Waits for the first connection result that does not indicate a lost leader: a success, or a
/// local error such as a lack of file descriptors.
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
