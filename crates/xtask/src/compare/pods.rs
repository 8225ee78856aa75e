//! A store full of pods of 6 kB, with TLS: the memory of three members beside updates, and a new member.

use std::error::Error;

use futures::{StreamExt, TryStreamExt};
use kelson_api::etcdserverpb::PutRequest;
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_testkit::cluster::Cluster;
use tokio::runtime::Runtime;

use super::join::{self, JOIN, ROUNDS, SLOWDOWN};
use super::table::median;
use super::target::Target::{self, AtMost, KelsonAtMost};
use super::tls_client::{Rows, TlsClient};
use super::{Options, Peer, columns};
use crate::servers;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "pods";

const POD_BYTES: usize = 6000;
const FILLING: usize = 32;
/// About the writes of 5,000 nodes, without lists.
const UPDATES: &str = "kube --objects=5000 --val-size=2048 --rate=940 --duration=25s --clients=60 --conns=12 --list-rate=0";

const MEMORY: &str = "50,000 pods, three members: resident memory, MiB";
const TARGETS: [(&str, Target); 3] =
    [(MEMORY, AtMost(1.0)), (JOIN, AtMost(0.5)), (SLOWDOWN, KelsonAtMost(3.0))];

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let peers = options.chosen_peers();
    let columns = peers.iter().map(|peer| column(options, peer)).collect::<Result<Vec<_>, _>>()?;
    columns::print("pods of 6 kB; the new member gets 100,000", &peers, &columns, &TARGETS);
    Ok(())
}

fn column(options: &Options, peer: &Peer) -> Result<Rows, Box<dyn Error>> {
    eprintln!("{NAME}, {}", peer.name);
    let mut memory = (0..ROUNDS).map(|_| memory(options, peer)).collect::<Result<Vec<_>, _>>()?;
    eprintln!("{MEMORY}: {memory:?}");
    let mut one = servers::start_over("https", &peer.binary, 1);
    fill(&one, 100_000)?;
    Ok([vec![(MEMORY, median(&mut memory))], join::measure(&mut one, 1)?].concat())
}

/// Of the member that has the most.
fn memory(options: &Options, peer: &Peer) -> Result<f64, Box<dyn Error>> {
    let mut three = servers::start_over("https", &peer.binary, 3);
    let client = TlsClient::of(&mut three)?;
    fill(&three, 50_000)?;
    let errors = client.bench(options, None, UPDATES)?["errors"].take();
    if errors.as_object().is_some_and(|errors| !errors.is_empty()) {
        return Err(format!("updates have failed: {errors}").into());
    }
    Ok((0..3).map(|member| servers::rss_mib(three.pid(member))).max().unwrap_or(0) as f64)
}

fn fill(cluster: &Cluster, pods: u64) -> Result<(), Box<dyn Error>> {
    Runtime::new()?.block_on(async {
        let kv = KvClient::new(cluster.channel(0));
        let puts = futures::stream::iter(0..pods).map(|number| {
            let mut kv = kv.clone();
            let key = format!("/registry/pods/team-{}/{number}", number % 500);
            let put =
                PutRequest { key: key.into(), value: pod(number).into(), ..Default::default() };
            async move { kv.put(put).await.map(drop) }
        });
        Ok(puts.buffer_unordered(FILLING).try_collect().await?)
    })
}

/// A quarter of its chunks are its own, so it compresses about four to one, as real pods do.
fn pod(number: u64) -> Vec<u8> {
    let mut value = vec![0; POD_BYTES];
    for (at, chunk) in (0..).zip(value.chunks_mut(60)) {
        let seed = if at % 4 == 0 { (number + 1) << 8 | at } else { at };
        let mut rng = fastrand::Rng::with_seed(seed);
        chunk.fill_with(|| rng.alphanumeric() as u8);
    }
    value
}
