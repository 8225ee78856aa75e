//! Serves the proposals and read index requests that an etcd follower sends to this member as its
//! leader. The protocol has no message for a refusal, so if a request is dropped here, its client
//! gets a timeout from the etcd member.

use kelson_api::Error;
use kelson_etcd_files::{CONF_CHANGE, RaftEntry, RequestTranslator};
use kelson_raft::internals::{Binding, Unsettled, bind};
use kelson_raft::{ProposeError, Term};
use openraft::errors::ClientWriteError;

use super::link::{EtcdLink, in_time};
use super::member::Local;
use super::message::{Kind, Message};
use crate::entry::with_original;
use crate::mixed::changes::payload_of;
use crate::mixed::commands::translated;

pub(super) async fn read_index(link: &EtcdLink, message: Message) {
    let local = &link.local;
    let term = local.progress.leading_term();
    if let Ok(Some(index)) = local.leadership_check.read_index(&local.raft, None).await {
        let entries = message.entries;
        link.send(Message { index, entries, ..Message::new(Kind::ReadIndexReply, term.max(1)) });
    }
}

pub(super) async fn propose(link: &EtcdLink, entry: RaftEntry) {
    let local = &link.local;
    let proposing = async {
        if entry.kind == CONF_CHANGE {
            return change_members(link, entry).await;
        }
        if RequestTranslator::is_downgrade(&entry) {
            return Err("a downgrade needs a cluster without Kelson".to_owned());
        }
        let commands = translated(local.translator(), entry).ok_or("it is unknown to Kelson")?;
        let _bytes = local.proposer.admit_forwarded(commands.0.len()).map_err(text)?;
        loop {
            let leader = next_leader(local).await.map_err(text)?;
            if leader != local.identity.member_id {
                let term = Term(local.status.borrow().term);
                let unsettled = local.forwarder.number_for(leader);
                let batch = match unsettled {
                    Some(_) => bind(Binding { term, is_repeat: false }, &commands.0),
                    None => commands.0.clone(),
                };
                let number = unsettled.as_ref().map(Unsettled::number);
                match local.forwarder.forward_batch(leader, batch, number).await {
                    Err(ProposeError::NotProposed(Error::NotLeader)) => {}
                    _ => return Ok(()),
                }
            } else {
                // While leadership moves, openraft refuses entries before it appends them.
                let written = local.raft.client_write(commands.clone()).await;
                let error = written.err().and_then(|error| error.into_api_error());
                if !matches!(error, Some(ClientWriteError::ForwardToLeader(_))) {
                    return Ok(());
                }
            }
            tokio::time::sleep(local.election_timeout / 50).await;
        }
    };
    if let Ok(Err(reason)) = in_time(local.request_timeout, proposing).await {
        let member = format!("{:x}", link.id);
        tracing::warn!("remote-peer-id" = member, reason, "dropped a request of an etcd");
    }
}

fn text(error: Error) -> String {
    error.to_string()
}

async fn next_leader(local: &Local) -> Result<u64, Error> {
    let mut status = local.status.clone();
    let known = status.wait_for(|status| status.leader.is_some()).await;
    known.ok().and_then(|status| status.leader).ok_or(Error::Stopped)
}

/// Makes the change, or passes it on to an etcd that leads by now. Another Kelson would take it for a
/// command.
async fn change_members(link: &EtcdLink, entry: RaftEntry) -> Result<(), String> {
    let local = &link.local;
    loop {
        match next_leader(local).await.map_err(text)? {
            leader if leader == local.identity.member_id => {
                let translate = || payload_of(&local.reader, local.max_learners, entry.clone());
                match local.membership_changer.change_as_proposed(translate).await {
                    Err(ProposeError::NotProposed(Error::NotLeader)) => {}
                    made => return made.map(drop).map_err(|error| error.to_string()),
                }
            }
            leader if local.peers.link_to_etcd(leader).is_some() => {
                let passed =
                    local.forwarder.forward_batch(leader, with_original(&[], Some(entry)).0, None);
                return passed.await.map_err(|error| error.to_string());
            }
            _ => {
                return Err(
                    "it is a membership change, and another Kelson member is the leader".to_owned()
                );
            }
        }
        tokio::time::sleep(local.election_timeout / 50).await;
    }
}
