//! The faults of one member, and the troubles of all that must cause no election.

use std::io;
use std::thread::sleep;
use std::time::Duration;

use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::{CompactionRequest, PutRequest};
use kelson_fabric::{Fabric, Rule};
use kelson_testkit::cluster::Cluster;
use kelson_testkit::stall::Stall;
use rustix::process::Signal;
use tonic::transport::Channel;

/// Writers at each member under full load, each of which waits for its response.
const WRITERS: usize = 128;
/// What a sync of a hung disk takes.
const HUNG: Duration = Duration::from_secs(1000);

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
        fabric: Option<&Fabric>,
        faulty: usize,
        sync_ms: u64,
        is_over: impl Fn() -> bool,
    ) -> io::Result<()> {
        let member = &cluster.members[faulty];
        let slots = Vec::from_iter(1..=cluster.members.len());
        let fabric = || fabric.expect("a fault that drops packets has a fabric");
        let mut writers = tokio::task::JoinSet::new();
        let mut stall = None;
        let pid = member.pid().expect("the member runs");
        match self {
            Fault::FollowerDiskSlow => {
                stall = Some(Stall::of_syncs(pid, Duration::from_millis(sync_ms))?)
            }
            Fault::FollowerDiskHung | Fault::LeaderDiskHung => {
                stall = Some(Stall::of_syncs(pid, HUNG)?)
            }
            Fault::LeaderKilled => _ = member.signal(Signal::KILL),
            Fault::LeaderFrozen => member.pause(),
            Fault::LeaderStarved => {
                while !is_over() {
                    for (signal, millis) in [(Signal::STOP, 300), (Signal::CONT, 30)] {
                        member.signal(signal);
                        sleep(Duration::from_millis(millis));
                    }
                }
            }
            Fault::LeaderVanished => fabric().split(&[slots[faulty]], &slots),
            Fault::PacketLoss => {
                fabric().set_around(&slots, &slots, Rule { loss: 0.05, ..Rule::default() })
            }
            Fault::FullLoad => {
                for channel in cluster.members.iter().map(|member| member.channel()) {
                    (0..WRITERS)
                        .for_each(|writer| _ = writers.spawn(write(channel.clone(), writer)));
                }
            }
        }
        while !is_over() {
            sleep(Duration::from_millis(50));
        }
        drop(stall);
        Ok(())
    }
}

/// The first writer also compacts, so that a long run does not fill the memory.
async fn write(channel: Channel, writer: usize) {
    let mut kv = KvClient::new(channel);
    let key = format!("load/{writer}").into();
    let put = PutRequest { key, value: vec![7; 256].into(), ..Default::default() };
    for round in 1..=u64::MAX {
        let header = kv.put(put.clone()).await.ok().and_then(|it| it.into_inner().header);
        if let Some(header) = header.filter(|_| writer == 0 && round.is_multiple_of(1000)) {
            drop(
                kv.compact(CompactionRequest { revision: header.revision, physical: false }).await,
            );
        }
    }
}
