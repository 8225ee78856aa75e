//! A million keys: memory, disk, and the time from the start of the process to the first linearizable
//! read.

use std::time::{Duration, Instant};

use super::table::{Table, Value};
use super::{Cluster, Options, Peer, work};
use crate::servers;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = super::table::MILLION;

const KEYS: u64 = 1_000_000;

/// Until the memory of a server is that of its data, and no longer that of its start.
const CALM: Duration = Duration::from_secs(3);

pub(super) fn measure(
    options: &Options,
    order: [&Peer; 2],
    table: &mut Table,
) -> Result<(), String> {
    for peer in order {
        let mut cluster = Cluster::start(peer, 1)?;
        work::fill(options, &cluster, KEYS)?;
        std::thread::sleep(CALM);
        let mut add = |value, figure| {
            eprintln!("{NAME}, {}: {value:?} {figure:.2}", peer.name);
            table.add_value(NAME, peer.name, value, figure);
        };
        let member = &mut cluster.members[0];
        add(Value::Memory, servers::rss_mib(member.child.id()) as f64);
        add(Value::Disk, servers::disk_mib(&member.dir) as f64);
        for (signal, value) in [("-TERM", Value::Restart), ("-KILL", Value::RestartAfterKill)] {
            servers::stop(member, signal);
            let begin = Instant::now();
            let ports = (member.port, member.peer_port);
            *member = servers::start(&peer.binary, Some((member.dir.clone(), ports)))?;
            add(value, begin.elapsed().as_secs_f64());
            std::thread::sleep(CALM);
            if signal == "-TERM" {
                add(Value::MemoryAfterRestart, servers::rss_mib(member.child.id()) as f64);
            }
        }
    }
    Ok(())
}
