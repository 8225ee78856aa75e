//! Passes the results of the probes to the raft crate, which decides whether the leader transfers
//! its leadership.

use std::sync::Arc;
use std::time::Instant;

use kelson_raft::{Node, Opinions};

use super::probes::Probes;

pub(crate) fn share_opinions(node: &Node, probes: Arc<Probes>) {
    node.set_opinions(move || {
        let now = Instant::now();
        let mut opinions = probes.leader_quality.lock().opinions(now);
        if let Some(since) = now.checked_sub(Opinions::CALL_SILENCE) {
            let members = probes.round_trips().into_iter().map(|(member, _)| member);
            opinions.not_calling.extend(members.filter(|it| probes.only_answers(*it, since)));
        }
        opinions
    });
}
