//! Writes the addresses of `kelson readdress` into the log of a mixed cluster, one member after the other.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::membership::changes::{MemberChange, MembershipChanger};
use crate::peers::Peers;
use crate::peers::moved::{PARKED, PeerUrls, unwritten};
use crate::requests::forward::Forwarder;
use crate::storage::status::Status;

/// Pause between two changes.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs as long as the addresses count.
pub(crate) async fn run(
    peers: Peers,
    changer: Arc<MembershipChanger>,
    forwarder: Forwarder,
    status: watch::Receiver<Status>,
) {
    while let (Some(peer_urls), Ok(_)) = (peers.moved().peer_urls(), status.has_changed()) {
        let Status { leader, is_leader, member_id, .. } = status.borrow().clone();
        let etcd = leader.filter(|leader| peers.link_to_etcd(*leader).is_some());
        if peers.programs().is_mixed()
            && (is_leader || etcd.is_some())
            && let Some(change) = next_change(&peers, &peer_urls, (!is_leader).then_some(member_id))
        {
            let (_, request) = change.request();
            let made = match etcd {
                Some(etcd) => forwarder.change_members(etcd, request).await,
                None => changer.change(request).await,
            };
            if let Err(error) = made {
                tracing::warn!(%error, "cannot write the new address of a member yet");
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// `follower` is this member, if it does not lead.
fn next_change(peers: &Peers, peer_urls: &PeerUrls, follower: Option<u64>) -> Option<MemberChange> {
    let programs = peers.programs();
    let rows = programs.reader.members();
    let is_free = |(id, urls): &(u64, &[String])| {
        let mut others = rows.iter().filter(|row| row.id != *id).flat_map(|row| &row.peer_ur_ls);
        others.all(|url| !urls.contains(url))
    };
    if let Some((id, urls)) = unwritten(&rows, peer_urls).find(is_free) {
        return Some(MemberChange::Update { id, peer_urls: urls.to_vec() });
    }
    // Only one member parks, because a late request would undo a finished move.
    let first = rows.iter().map(|row| row.id).find(|id| !programs.may_run_etcd(*id));
    let (id, _) = unwritten(&rows, peer_urls).next()?;
    (follower.is_none() || follower == first)
        .then(|| MemberChange::Update { id, peer_urls: vec![PARKED.to_owned()] })
}
