//! Updates the metrics of other members that are read at scrape time: which of them are known and
//! connected, Raft's counters, and the bytes of connections that this member opened.

use crate::app::App;
use crate::metrics::peers::PeerMetrics;
use crate::peers::probes::Probes;

/// Updates `peers` from the running member.
pub(crate) fn refresh(peers: &PeerMetrics, app: &App, probes: &Probes) {
    peers.active.reset();
    peers.known.reset();
    let own = format!("{:x}", app.node.status().member_id);
    peers.known.with_label_values(&[&own, &own]).set(1);
    for (member, is_active) in connections(app, probes) {
        let labels = [own.as_str(), &format!("{member:x}")];
        peers.active.with_label_values(&labels).set(i64::from(is_active));
        peers.known.with_label_values(&labels).set(1);
    }
    peers.add_increase(|| app.node.take_peer_counters());
    for (urls, member) in app.reader.members().into_iter().map(|m| (m.peer_ur_ls, m.id)) {
        for traffic in urls.iter().filter_map(|url| app.traffic.of(url)) {
            let member = format!("{member:x}");
            let (sent, received) = traffic.take();
            peers.sent_bytes.with_label_values(&[&member]).inc_by(sent);
            peers.received_bytes.with_label_values(&[&member]).inc_by(received);
        }
    }
}

/// The ids of all other members and whether they are connected.
fn connections(app: &App, probes: &Probes) -> Vec<(u64, bool)> {
    let own = app.node.status().member_id;
    let members = app.reader.members().into_iter().map(|member| member.id);
    let others = members.filter(|id| *id != own);
    others.map(|id| (id, probes.active_since(id).is_some())).collect()
}
