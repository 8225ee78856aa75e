//! The faults of one member, and the troubles of all that must cause no election.
//! strace delays the syncs, because a Go binary loads no library.

use std::io;
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::{CompactionRequest, PutRequest};
use kelson_testkit::cluster::Cluster;
use kelson_testkit::member::Member;
use rustix::process::Signal;
use tonic::transport::Channel;

use super::network;

/// Writers at each member under full load, each of which waits for its response.
const WRITERS: usize = 128;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Fault {
    FollowerDiskSlow,
    FollowerDiskHung,
    LeaderDiskHung,
    LeaderKilled,
    LeaderFrozen,
    LeaderStarved,
    /// All packets from and to the leader are dropped
    LeaderVanished,
    /// One in twenty packets between the members is dropped
    PacketLoss,
    FullLoad,
}

impl Fault {
    pub(super) fn hits_leader(self) -> bool {
        !matches!(self, Fault::FollowerDiskSlow | Fault::FollowerDiskHung)
    }

    pub(super) fn stops_member(self) -> bool {
        matches!(self, Fault::LeaderKilled | Fault::LeaderFrozen | Fault::LeaderVanished)
    }

    pub(super) fn drops_packets(self) -> bool {
        matches!(self, Fault::LeaderVanished | Fault::PacketLoss)
    }

    /// Returns when `is_over` says so. A member that is killed or frozen stays so, and so does a loss.
    pub(super) fn inflict(
        self,
        cluster: &Cluster,
        faulty: usize,
        sync_ms: u64,
        is_over: impl Fn() -> bool,
    ) -> io::Result<()> {
        let member = &cluster.members[faulty];
        let all = Vec::from_iter(0..cluster.members.len());
        match self {
            Fault::FollowerDiskSlow => return delay_syncs(member, sync_ms, is_over),
            Fault::FollowerDiskHung | Fault::LeaderDiskHung => {
                return delay_syncs(member, 1_000_000, is_over);
            }
            Fault::LeaderKilled => _ = member.signal(Signal::KILL),
            Fault::LeaderFrozen => member.pause(),
            Fault::LeaderStarved => starve(member, 300, is_over),
            Fault::LeaderVanished => return network::lose(cluster, &[faulty], 100),
            Fault::PacketLoss => return network::lose(cluster, &all, 5),
            Fault::FullLoad => {
                let mut writers = tokio::task::JoinSet::new();
                for channel in all.into_iter().map(|member| cluster.channel(member)) {
                    (0..WRITERS)
                        .for_each(|writer| _ = writers.spawn(write(channel.clone(), writer)));
                }
                while !is_over() {
                    sleep(Duration::from_millis(50));
                }
            }
        }
        Ok(())
    }
}

/// The first writer also compacts, so that a long run does not fill the memory.
async fn write(channel: Channel, writer: usize) {
    let mut kv = KvClient::new(channel);
    let key = format!("load/{writer}").into();
    let put = PutRequest { key, value: vec![7; 256].into(), ..Default::default() };
    for round in 1_u64.. {
        let header = kv.put(put.clone()).await.ok().and_then(|it| it.into_inner().header);
        if let Some(header) = header.filter(|_| writer == 0 && round.is_multiple_of(1000)) {
            drop(
                kv.compact(CompactionRequest { revision: header.revision, physical: false }).await,
            );
        }
    }
}

/// Lets the process run for 30 ms after each stop.
pub(super) fn starve(member: &Member, stop_ms: u64, is_over: impl Fn() -> bool) {
    while !is_over() {
        for (signal, millis) in [(Signal::STOP, stop_ms), (Signal::CONT, 30)] {
            member.signal(signal);
            sleep(Duration::from_millis(millis));
        }
    }
}

pub(super) fn delay_syncs(
    member: &Member,
    millis: u64,
    is_over: impl Fn() -> bool,
) -> io::Result<()> {
    let mut strace = Command::new("strace")
        .args(["-fqq", "--output=/dev/null", "--trace=fsync,fdatasync"])
        .arg(format!("--inject=fsync,fdatasync:delay_enter={millis}ms"))
        .args(member.pid().map(|pid| format!("--attach={pid}")))
        .stdin(Stdio::null())
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot run strace: {error}")))?;
    let begun = Instant::now();
    while !is_over() {
        if let Some(status) = strace.try_wait()? {
            return Err(io::Error::other(format!(
                "strace has ended after {:?}: {status}",
                begun.elapsed()
            )));
        }
        sleep(Duration::from_millis(50));
    }
    strace.kill()?;
    strace.wait().map(drop)
}
