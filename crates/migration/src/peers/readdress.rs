//! Writes the addresses of `kelson readdress` into the log of a mixed cluster, one member after the
//! other.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::Method;
use kelson_api::etcdserverpb::Member;
use kelson_api::peer::UpdateMember;
use kelson_api::peer::change_members_request::Change;
use kelson_raft::Status;
use kelson_raft::internals::{PARKED, PeerUrls, unwritten};

use super::link::{EtcdLink, SILENCE, in_time};
use super::member::Local;
use super::message::{Kind, Message};
use crate::entry::conf_change;

/// Pause between two changes.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) async fn run(local: Arc<Local>, links: impl Fn() -> Vec<Arc<EtcdLink>>) {
    let moved = local.peers.moved();
    while moved.has_addresses() {
        if !moved.is_under_way() || !local.peers.binaries().is_mixed() {
            tokio::time::sleep(local.election_timeout).await;
            continue;
        }
        let Status { leader, is_leader, .. } = *local.status.borrow();
        let made = match links().iter().find(|link| Some(link.id) == leader) {
            _ if is_leader => write(&local).await.map_err(|error| error.to_string()),
            Some(etcd) => propose(etcd).await.map_err(|error| error.message().to_owned()),
            None => Ok(()),
        };
        if let Err(error) = made {
            tracing::warn!(error, "cannot write the new address of a member yet");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Makes the next change as the leader.
async fn write(local: &Local) -> Result<(), kelson_api::Error> {
    let choose = || {
        let (rows, peer_urls) = local.peers.moved().beside_rows()?;
        next_change(&rows, &peer_urls, local.identity.member_id)
    };
    Ok(local.membership_changer.change_chosen(choose).await?)
}

/// Proposes the next change to the etcd that leads. It goes by the rows of the leader: this member may need
/// a snapshot, which the leader can only send to its new address.
async fn propose(etcd: &EtcdLink) -> Result<(), tonic::Status> {
    let local = &etcd.local;
    let own = etcd.local.identity.member_id;
    let listed = async || {
        let answer = etcd.call(Method::GET, "/members", "", SILENCE).await?;
        answer
            .members()
            .ok_or_else(|| tonic::Status::unavailable(format!("/members: {}", answer.text())))
    };
    let rows = listed().await?;
    let Some((own_rows, peer_urls)) = local.peers.moved().beside_rows() else { return Ok(()) };
    let is_own =
        |urls: &[String]| BTreeSet::from_iter(urls) == BTreeSet::from_iter(&local.peer_urls);
    let mut known_urls = rows.iter().filter(|row| row.id == own).flat_map(|row| &row.peer_ur_ls);
    let is_cut_off = peer_urls.get(&own).is_some_and(|urls| is_own(urls))
        && !known_urls.any(|url| local.peer_urls.contains(url));
    // Otherwise, it has yet to learn of changes that may count more.
    if !is_cut_off && !has_same_urls(&rows, &own_rows) {
        return Ok(());
    }
    let Some(change) = next_change(&rows, &peer_urls, own) else { return Ok(()) };
    local.peers.moved().has_asked.fetch_or(is_cut_off, Ordering::Relaxed);
    etcd.send(Message {
        entries: vec![conf_change(change).entry()],
        ..Message::new(Kind::Propose, 0)
    });
    // etcd drops a change without a word while another one is under way.
    let made = async {
        while has_same_urls(&listed().await?, &rows) {
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    };
    in_time(2 * local.election_timeout, made).await?
}

fn has_same_urls(one: &[Member], other: &[Member]) -> bool {
    let urls = |rows: &[Member]| -> PeerUrls {
        rows.iter().map(|row| (row.id, row.peer_ur_ls.clone())).collect()
    };
    urls(one) == urls(other)
}

/// The member `own` comes first.
fn next_change(rows: &[Member], peer_urls: &PeerUrls, own: u64) -> Option<Change> {
    let is_free = |(id, urls): &(u64, &[String])| {
        let mut others = rows.iter().filter(|row| row.id != *id).flat_map(|row| &row.peer_ur_ls);
        others.all(|url| !urls.contains(url))
    };
    let free = unwritten(rows, peer_urls).filter(is_free).min_by_key(|(id, _)| (*id != own, *id));
    let (id, peer_urls) = match free {
        Some((id, urls)) => (id, urls.to_vec()),
        None => (unwritten(rows, peer_urls).map(|(id, _)| id).min()?, vec![PARKED.to_owned()]),
    };
    Some(Change::Update(UpdateMember { id, peer_urls }))
}
