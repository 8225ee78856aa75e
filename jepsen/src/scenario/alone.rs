//! Scenarios of a cluster that starts with one member, which alone is a quorum: other members join
//! and leave, or the first member later returns to its original state.

use std::io;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{cast, note, recovered, wait};
use crate::call::PREFIX;
use crate::client::Client;
use crate::cluster::Target;
use crate::dial::peer_url;
use crate::history::{Call, Op, Outcome};
use crate::nemesis::StopFlag;
use crate::nemesis::member::{add_and_start, admit, leave, replace_dead};
use crate::run::Run;
use crate::workload::Load;

/// Number of rounds. In each, a second and a third member join, and two members leave.
const ROUNDS: usize = 4;
pub(super) const JOINS: usize = 2 * ROUNDS;

/// Number of clients that write through one member and read through another.
const CHASERS: usize = 8;
/// Number of concurrent membership changes. A new voter receives its vote only after them, so it
/// serves for a while without one.
const CHANGES: usize = 60;
/// How long the clients continue after a new member serves. Unit: seconds.
const CHASE: f64 = 1.5;
/// Time in which a new member must serve.
const SERVES: Duration = Duration::from_secs(30);

/// How often a supervisor restarts the member.
const STARTS: usize = 4;
/// Time in which a member that must not take part must exit.
const ENDS: Duration = Duration::from_secs(30);

/// Adds voters and removes them again. Meanwhile, clients read from an older member what the newest
/// one has just acknowledged.
pub(super) async fn second_voter(run: &Run) -> io::Result<()> {
    for round in 0..ROUNDS {
        let from = run.clock.seconds();
        let mut joined = Vec::new();
        for what in ["a second voter", "a third voter"] {
            let (leader, _) = cast(run).await?;
            let new = voter(run).await?;
            let lines = changes(run, leader)?;
            let serving = async {
                let serves = run.serves(new, SERVES).await;
                wait(CHASE).await;
                serves
            };
            let (serves, pairs) = read_back_during(run, new, leader, serving).await;
            lines.set();
            run.say(&format!("{what}: {pairs} writes through it, each read through the leader"));
            if serves.is_none() || pairs == 0 {
                run.finding(format!("{what} acknowledged nothing"));
            }
            joined.push(new);
        }
        note(run, "two voters join a member that was alone", from, &joined);
        recovered(run, "after two joined").await?;
        for turn in 0..2 {
            let (leader, others) = cast(run).await?;
            // In every second round the leader leaves first, so that it leaves as one of several
            // members.
            let old = if round % 2 == 1 && turn == 0 { leader } else { others[0] };
            let stays = if old == leader { others[0] } else { leader };
            let from = run.clock.seconds();
            // The leaving member is read from as well, because it must not answer from its old
            // state.
            let leaving = async { read_back_during(run, stays, old, leave(run, old)).await.0 };
            let (left, _) = read_back_during(run, old, stays, leaving).await;
            if let Err(error) = left {
                run.finding(format!("member {old} cannot leave: {error}"));
            }
            note(run, "a voter leaves", from, &[old]);
            recovered(run, "after one left").await?;
        }
    }
    Ok(())
}

/// Adds a voter, which clients use immediately.
async fn voter(run: &Run) -> io::Result<usize> {
    let new = run.fresh().ok_or_else(|| io::Error::other("no slot for another member"))?;
    add_and_start(run, new, false).await?.map_err(io::Error::other)?;
    admit(run, new);
    Ok(new)
}

/// Waits until a member has its vote. Without it, the others have no quorum when the first member
/// stops. The API shows a new member as a voter before it has its vote, so this function reads the
/// logs. etcd gives the vote immediately.
async fn voting(run: &Run, member: usize) -> io::Result<()> {
    if run.plan.target != Target::Kelson {
        return Ok(());
    }
    let unknown = || io::Error::other(format!("member {member} has no id"));
    let id = format!("{:x}", run.monitor.id(member).ok_or_else(unknown)?);
    let gives = |line: &str| line.contains("has its vote") && line.contains(&id);
    let has_vote = || {
        let members = run.load.members.read().clone();
        let cluster = run.cluster.lock();
        members.into_iter().any(|member| cluster.last_log(member).lines().any(gives))
    };
    let deadline = Instant::now() + SERVES;
    while !has_vote() {
        if Instant::now() > deadline {
            return Err(io::Error::other(format!("member {member} has no vote yet")));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Repeatedly sets the leader's peer URL to the same value, until the returned flag is set.
fn changes(run: &Run, leader: usize) -> io::Result<StopFlag> {
    let id = run.monitor.id(leader).ok_or_else(|| io::Error::other("an unknown member"))?;
    let done = StopFlag::default();
    let client = Client::new(leader, Duration::from_secs(5));
    for _ in 0..CHANGES {
        let client = client.clone();
        let done = done.clone();
        tokio::spawn(async move {
            while !done.get() {
                // This fails only if leadership has moved, which does not affect the scenario.
                client.member_update(id, peer_url(leader)).await.ok();
            }
        });
    }
    Ok(done)
}

/// Until `meanwhile` ends, writes through one member and immediately reads each acknowledged value
/// through another. Returns the result of `meanwhile` and the number of reads.
async fn read_back_during<T>(
    run: &Run,
    writer: usize,
    reader: usize,
    meanwhile: impl Future<Output = T>,
) -> (T, usize) {
    let done = StopFlag::default();
    let chasers: Vec<_> = (0..CHASERS)
        .map(|number| {
            let key = format!("{PREFIX}chase/{number}");
            tokio::spawn(read_back(run.load.clone(), writer, reader, key, done.clone()))
        })
        .collect();
    let outcome = meanwhile.await;
    done.set();
    let reads = futures::future::join_all(chasers).await.into_iter().filter_map(Result::ok).sum();
    (outcome, reads)
}

async fn read_back(
    load: Arc<Load>,
    writer: usize,
    reader: usize,
    key: String,
    done: StopFlag,
) -> usize {
    let mut asker = PersistentClient::new(load.clone(), writer);
    let reading = Client::new(reader, Duration::from_secs(2));
    let mut reads = 0;
    while !done.get() {
        if asker.put(&key).await.outcome != Outcome::Ok {
            continue;
        }
        reads += 1;
        let call = Call::Get { key: key.clone(), serializable: false };
        load.perform(&reading, asker.process, reader, call).await;
    }
    reads
}

/// A client that keeps sending while its member refuses.
struct PersistentClient {
    load: Arc<Load>,
    member: usize,
    client: Client,
    process: u64,
    number: usize,
}

impl PersistentClient {
    fn new(load: Arc<Load>, member: usize) -> Self {
        let client = Client::new(member, Duration::from_secs(1));
        let process = load.process();
        Self { load, member, client, process, number: 0 }
    }

    async fn put(&mut self, key: &str) -> Op {
        self.number += 1;
        let value = format!("{}.{}", self.process, self.number);
        self.ask(Call::Put { key: key.to_owned(), value }).await
    }

    async fn ask(&mut self, call: Call) -> Op {
        let op = self.load.perform(&self.client, self.process, self.member, call).await;
        if op.outcome != Outcome::Ok {
            tokio::time::sleep(Duration::from_millis(10)).await;
            // Reconnect, because a failed connection waits longer and longer before it retries.
            self.client = Client::new(self.member, Duration::from_secs(1));
        }
        if op.outcome == Outcome::Unknown {
            self.process = self.load.process();
        }
        op
    }
}

/// Replaces the data of the first member with a copy from the time when it was the only member, as
/// if its volume had been rolled back. According to that copy, the member needs no other member,
/// but the others have continued without it.
pub(super) async fn old_copy(run: &Run) -> io::Result<()> {
    let (first, _) = cast(run).await?;
    let from = run.clock.seconds();
    run.cluster.lock().terminate(first)?;
    if run.ended(first, Duration::from_secs(15)).await.is_none() {
        run.finding(format!("member {first} does not end 15 s after SIGTERM"));
    }
    {
        let mut cluster = run.cluster.lock();
        cluster.kill(first)?;
        cluster.copy(first)?;
        cluster.restart(first)?;
    }
    recovered(run, "after the copy was made").await?;
    for _ in 0..2 {
        let new = voter(run).await?;
        recovered(run, "after another joined").await?;
        voting(run, new).await?;
    }
    run.cluster.lock().kill(first)?;
    let other = run.load.members.read().iter().copied().find(|member| *member != first);
    let other = other.ok_or_else(|| io::Error::other("nobody joined"))?;
    let mut asker = PersistentClient::new(run.load.clone(), other);
    // Write something that the copy cannot contain.
    let deadline = Instant::now() + ENDS;
    while asker.put(&format!("{PREFIX}newer")).await.outcome != Outcome::Ok {
        if Instant::now() > deadline {
            return Err(io::Error::other("the others do not go on"));
        }
    }
    run.cluster.lock().set_back(first)?;
    note(run, "the first member has a copy from when it was alone", from, &[first]);
    for start in 1..=STARTS {
        let from = run.clock.seconds();
        if !kept_out(run, first, start).await? {
            break;
        }
        note(run, "it is started on that copy", from, &[first]);
    }
    let new = run.fresh().ok_or_else(|| io::Error::other("no slot for another member"))?;
    replace_dead(run, first, new).await?;
    recovered(run, "after the replacement").await
}

/// Starts a member that must exit without answering, and sends it requests continuously. Returns
/// true if it exited.
async fn kept_out(run: &Run, member: usize, start: usize) -> io::Result<bool> {
    let since = run.clock.now();
    {
        let mut cluster = run.cluster.lock();
        cluster.excuse(member);
        cluster.restart(member)?;
    }
    let ended = use_until_exit(run, member).await;
    let answers = run.load.ops.with(|ops| {
        let own = ops.iter().filter(|op| op.member == member && op.start >= since);
        own.filter(|op| op.outcome == Outcome::Ok && !op.call.is_serializable()).count()
    });
    if answers > 0 {
        run.finding(format!(
            "start {start}: member {member} gave {answers} answers from its old copy"
        ));
    }
    let Some(status) = ended else {
        run.finding(format!("start {start}: member {member} runs on with its old copy"));
        return Ok(false);
    };
    run.say(&format!("start {start}: member {member} ended: {status}"));
    let log = run.cluster.lock().last_log(member);
    if run.plan.target == Target::Kelson && (!log.contains("--rejoin") || log.contains("panicked"))
    {
        run.finding(format!("start {start}: member {member} ended and did not say what to do"));
    }
    Ok(true)
}

/// Writes and reads through a member until it exits. Returns none if it does not exit in time.
async fn use_until_exit(run: &Run, member: usize) -> Option<ExitStatus> {
    let mut asker = PersistentClient::new(run.load.clone(), member);
    let deadline = Instant::now() + ENDS;
    let key = format!("{PREFIX}newer");
    loop {
        let status = run.cluster.lock().ended(member);
        if status.is_some() || Instant::now() > deadline {
            return status;
        }
        asker.ask(Call::Get { key: key.clone(), serializable: false }).await;
        asker.put(&key).await;
    }
}
