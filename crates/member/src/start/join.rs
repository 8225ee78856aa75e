//! Queries the members in `--initial-cluster` about their cluster, on behalf of a member that has
//! no data. The start plan decides the next step from the responses. This module changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kelson_api::etcdserverpb::Member;
use kelson_api::peer::DescribeReply;
use kelson_migration::describe;
use kelson_raft::internals::{DescribeError, Peer, REPLACE, sorted};
use kelson_raft::{FirstStart, NodeConfig};
use kelson_storage::Identity;

use crate::plan::facts::{Answers, Cluster, Id};

/// How long to wait for members that are themselves still applying their log after a start.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(5);
const REPLAY_PAUSE: Duration = Duration::from_millis(100);

/// The reply of a member that waits without data for the answers of the others.
pub const NO_DATA: &str = "the member has no data, and waits for the others";

/// The answers, and what is behind them.
pub(crate) struct Asked {
    pub(crate) answers: Answers,
    /// The id of this member and the others, if the cluster lists its URLs.
    pub(crate) listed: Option<FirstStart>,
    /// Why no cluster is known, or how it differs from the flags.
    pub(crate) reason: String,
}

/// Asks about `identity`. A member that has a `directory` may have published it before it got any entry.
pub(crate) async fn ask(
    config: &NodeConfig,
    identity: Option<Identity>,
    directory: Option<[u8; 16]>,
) -> Asked {
    let until = tokio::time::Instant::now() + REPLAY_TIMEOUT;
    loop {
        let urls = config.other_member_urls();
        let replies =
            futures::future::join_all(urls.iter().map(|url| describe(&config.connect, url)));
        let replies: Replies = urls.iter().cloned().zip(replies.await).collect();
        let asked = sum_up(config, identity, directory, &replies);
        // Only a member that joins needs the current members.
        let is_early = config.initial_state_existing
            && directory.is_none()
            && asked.answers.cluster == Cluster::Unknown
            && replies.values().flatten().any(|description| description.is_behind);
        if !is_early || tokio::time::Instant::now() >= until {
            return asked;
        }
        tokio::time::sleep(REPLAY_PAUSE).await;
    }
}

/// The reply from each URL.
type Replies = BTreeMap<String, Result<DescribeReply, DescribeError>>;

fn sum_up(
    config: &NodeConfig,
    identity: Option<Identity>,
    directory: Option<[u8; 16]>,
    replies: &Replies,
) -> Asked {
    let id = identity.map_or(Id::Unseen, |identity| use_of(identity, directory, replies));
    let current = replies.values().flatten().filter(|it| !it.is_behind && !it.members.is_empty());
    let Some(description) = current.max_by_key(|it| (it.history, it.durable_index)) else {
        let (cluster, reason) = without_cluster(config, replies);
        return Asked { answers: Answers { cluster, id, fits_flags: false }, listed: None, reason };
    };
    let own_urls = sorted(&config.advertise_peer_urls);
    let row = description.members.iter().find(|row| sorted(&row.peer_ur_ls) == own_urls);
    let cluster = match row {
        None => Cluster::Omits,
        Some(row) if knows_data_dir(description, row.id) => Cluster::HasServed,
        Some(_) => Cluster::Awaits,
    };
    let peer =
        |row: &Member| (row.id, Peer { name: row.name.clone(), peer_urls: row.peer_ur_ls.clone() });
    let listed = row.map(|row| FirstStart {
        identity: Identity { cluster_id: description.cluster_id, member_id: row.id },
        members: description.members.iter().map(peer).collect(),
        is_founder: false,
    });
    // etcd lists the members of its flags before it has founded anything. Kelson lists only committed members.
    let is_awaited = id == Id::Unseen
        && description.state_bytes.is_some()
        && listed.as_ref().is_some_and(|listed| Some(listed.identity) == identity);
    let id = if is_awaited { Id::Awaited } else { id };
    let difference = difference(config, &description.members);
    let answers = Answers { cluster, id, fits_flags: difference.is_none() };
    let omitted = || format!("the cluster has no member at {own_urls:?}: add it first");
    Asked { answers, listed, reason: difference.unwrap_or_else(omitted) }
}

fn use_of(identity: Identity, directory: Option<[u8; 16]>, replies: &Replies) -> Id {
    let descriptions = || replies.values().flatten();
    let has_served = |description: &DescribeReply| {
        let mut known = description.identities.iter();
        description.cluster_id == identity.cluster_id
            && knows_data_dir(description, identity.member_id)
            && !known.any(|known| directory.is_some_and(|own| known.storage_uuid[..] == own))
    };
    if descriptions().any(|description| description.removed.contains(&identity.member_id)) {
        Id::Removed
    } else if descriptions().any(has_served) {
        Id::HasServed
    } else {
        Id::Unseen
    }
}

/// Whether it is certain that there is no cluster, and what each member has said.
fn without_cluster(config: &NodeConfig, replies: &Replies) -> (Cluster, String) {
    let founded = config.initial_identity_and_members().ok();
    // One with another id has been added to a cluster, which therefore exists.
    let is_founder = |it: &DescribeReply| {
        let mut founded = founded.iter();
        founded.any(|(own, all)| own.cluster_id == it.cluster_id && all.contains_key(&it.member_id))
    };
    let is_empty = |url: &String| match &replies[url] {
        Ok(description) => description.is_empty && is_founder(description),
        Err(error) => {
            matches!(error, DescribeError::Refused(status) if status.message() == NO_DATA)
        }
    };
    let mut others = config.initial_cluster.iter().filter(|(name, _)| *name != config.name);
    let is_none = others.all(|(_, urls)| urls.iter().any(is_empty));
    let reason = |(url, reply): (&String, &Result<DescribeReply, DescribeError>)| match reply {
        Ok(description) if description.is_behind => {
            format!("{url}: it has not applied its log yet")
        }
        Ok(_) => format!("{url}: it has no cluster yet"),
        Err(error) => format!("{url}: {error}"),
    };
    let mut reasons = Vec::from_iter(replies.iter().map(reason));
    if reasons.is_empty() {
        reasons.push(format!(
            "--initial-cluster names no other member; if this member has lost its data, {REPLACE}"
        ));
    }
    (if is_none { Cluster::None } else { Cluster::Unknown }, reasons.join("; "))
}

/// Compares `--initial-cluster` with the members of the running cluster, by their peer URLs.
fn difference(config: &NodeConfig, members: &[Member]) -> Option<String> {
    let listed: BTreeSet<Vec<String>> =
        config.initial_cluster.iter().map(|(_, urls)| sorted(urls)).collect();
    if listed.len() != members.len() {
        return Some(format!(
            "member count is unequal: --initial-cluster names {}, the cluster has {}",
            listed.len(),
            members.len()
        ));
    }
    let unmatched = members.iter().find(|member| !listed.contains(&sorted(&member.peer_ur_ls)))?;
    Some(format!(
        "unmatched member while checking PeerURLs: the cluster has member {:x} at {:?}, \
         --initial-cluster does not",
        unmatched.id,
        sorted(&unmatched.peer_ur_ls)
    ))
}

/// Whether the cluster has seen a data directory of this member.
pub(crate) fn knows_data_dir(description: &DescribeReply, member: u64) -> bool {
    // One that has run etcd has published only its URLs.
    let mut published = description.members.iter().filter(|row| !row.client_ur_ls.is_empty());
    let mut known = description.identities.iter();
    known.any(|known| known.id == member) || published.any(|row| row.id == member)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kelson_api::peer::KnownIdentity;
    use tonic::Status;

    use super::*;

    fn config() -> NodeConfig {
        let url = |port| vec![format!("http://127.0.0.1:{port}")];
        NodeConfig {
            name: "b".into(),
            initial_cluster: vec![("a".into(), url(1)), ("b".into(), url(2))],
            advertise_peer_urls: url(2),
            initial_state_existing: true,
            ..NodeConfig::with_defaults("unused")
        }
    }

    fn description(ports: &[u16]) -> DescribeReply {
        let member = |port: &u16| Member {
            id: u64::from(*port),
            peer_ur_ls: vec![format!("http://127.0.0.1:{port}")],
            ..Member::default()
        };
        DescribeReply {
            cluster_id: 9,
            members: ports.iter().map(member).collect(),
            ..DescribeReply::default()
        }
    }

    fn asked(reply: Result<DescribeReply, DescribeError>) -> Asked {
        sum_up(&config(), None, None, &Replies::from([("http://127.0.0.1:1".to_owned(), reply)]))
    }

    #[test]
    fn a_joining_member_finds_its_id_by_its_urls() {
        let Asked { answers, listed, .. } = asked(Ok(description(&[1, 2])));
        assert_eq!((answers.cluster, answers.fits_flags), (Cluster::Awaits, true));
        let listed = listed.expect("it is listed");
        assert_eq!(listed.identity, Identity { cluster_id: 9, member_id: 2 });
        assert_eq!(listed.members.len(), 2);
    }

    #[test]
    fn another_cluster_and_a_used_place_are_told() {
        assert!(asked(Ok(description(&[1]))).reason.contains("member count is unequal"));
        assert!(asked(Ok(description(&[1, 3]))).reason.contains("unmatched member"));
        let mut known = description(&[1, 2]);
        known.identities.push(KnownIdentity { id: 2, storage_uuid: Bytes::from_static(b"x") });
        assert_eq!(asked(Ok(known)).answers.cluster, Cluster::HasServed);
    }

    #[test]
    fn only_a_member_that_says_so_is_empty() {
        let cluster = |reply| asked(reply).answers.cluster;
        let refused = |text| Err(DescribeError::Refused(Status::unavailable(text)));
        assert_eq!(cluster(refused(NO_DATA)), Cluster::None);
        assert_eq!(cluster(refused("the member is starting")), Cluster::Unknown);
        assert_eq!(cluster(Err(DescribeError::Late)), Cluster::Unknown);
        let (own, founders) = config().initial_identity_and_members().expect("they fit");
        let member_id = *founders.keys().find(|id| **id != own.member_id).expect("two members");
        let founder = DescribeReply {
            cluster_id: own.cluster_id,
            member_id,
            is_empty: true,
            ..description(&[])
        };
        assert_eq!(cluster(Ok(founder.clone())), Cluster::None);
        assert_eq!(
            cluster(Ok(DescribeReply { is_empty: false, ..founder.clone() })),
            Cluster::Unknown
        );
        assert_eq!(
            cluster(Ok(DescribeReply { member_id: 5, ..founder })),
            Cluster::Unknown,
            "it was added"
        );
    }
}
