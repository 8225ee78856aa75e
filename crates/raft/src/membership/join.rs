//! The first start of a member in a cluster of several. It asks the other members about the cluster
//! and decides whether this member bootstraps it, joins it, or must not start. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kelson_api::peer::peer_client::PeerClient;
use kelson_api::peer::{DescribeReply, DescribeRequest};
use kelson_storage::log::Log;
use kelson_storage::{Identity, Reader};
use tonic::{Response, Status};

use crate::core::config::{NodeConfig, sorted};
use crate::core::connect::{PeerConnector, channel_to};
use crate::core::error::StartError;
use crate::core::etcd_http::{self, Answer, CLUSTER_ID, Connection, FROM_KELSON};
use crate::core::types::Peer;

/// Maximum time for one member to answer.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for members that are themselves still applying their log after a start.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(5);
const REPLAY_PAUSE: Duration = Duration::from_millis(100);

/// What a member with an empty data directory starts with.
pub(crate) struct FirstStart {
    pub(crate) identity: Identity,
    /// The known members of the cluster: the initial ones, or those that a running member reported.
    pub(crate) members: BTreeMap<u64, Peer>,
}

/// Decides how a member with an empty data directory starts.
///
/// # Errors
/// The flags contradict each other or the running cluster.
pub(crate) async fn prepare_first_start(config: &NodeConfig) -> Result<FirstStart, StartError> {
    if config.initial_state_existing { join(config).await } else { bootstrap(config).await }
}

/// Bootstraps the cluster. Refused if the cluster already knows this member, because its votes are
/// lost.
async fn bootstrap(config: &NodeConfig) -> Result<FirstStart, StartError> {
    let (identity, members) = config.initial_identity_and_members()?;
    check_never_served(config, identity, None).await?;
    Ok(FirstStart { identity, members })
}

/// Asks the members of `--initial-cluster` about a member that has no data. It may have published its
/// own `directory` before it got any entry.
pub(crate) async fn check_never_served(
    config: &NodeConfig,
    identity: Identity,
    directory: Option<[u8; 16]>,
) -> Result<(), StartError> {
    let own_urls = sorted(&config.advertise_peer_urls);
    let others = other_member_urls(config);
    let descriptions =
        futures::future::join_all(others.iter().map(|url| describe(&config.connect, url)));
    for description in descriptions.await.into_iter().flatten() {
        if description.removed.contains(&identity.member_id) {
            // After a replacement, the flags still give the id of the founder.
            let mut rows = description.members.iter();
            let successor =
                rows.find(|row| row.name == config.name && sorted(&row.peer_ur_ls) == own_urls);
            let removed = StartError::Removed(identity.member_id);
            return Err(successor.map_or(removed, |row| StartError::AlreadyBootstrapped(row.id)));
        }
        if description.cluster_id == identity.cluster_id
            && knows_data_dir(&description, identity.member_id)
            && !description
                .identities
                .iter()
                .any(|known| directory.is_some_and(|own| known.storage_uuid[..] == own))
        {
            return Err(StartError::AlreadyBootstrapped(identity.member_id));
        }
    }
    Ok(())
}

async fn join(config: &NodeConfig) -> Result<FirstStart, StartError> {
    let own = sorted(config.own_urls()?);
    let until = tokio::time::Instant::now() + REPLAY_TIMEOUT;
    let mut reasons = Vec::new();
    loop {
        let mut is_behind = false;
        for url in other_member_urls(config) {
            match describe(&config.connect, &url).await {
                Ok(description) if description.is_behind => {
                    is_behind = true;
                    reasons.push(format!("{url}: it has not applied its log yet"));
                }
                Ok(description) if !description.members.is_empty() => {
                    return match_members(config, &own, &description);
                }
                Ok(_) => reasons.push(format!("{url}: it has no cluster yet")),
                Err(reason) => reasons.push(format!("{url}: {reason}")),
            }
        }
        if !is_behind || tokio::time::Instant::now() >= until {
            break;
        }
        reasons.clear();
        tokio::time::sleep(REPLAY_PAUSE).await;
    }
    if reasons.is_empty() {
        reasons.push("--initial-cluster names no other member".to_owned());
    }
    Err(StartError::NoClusterInfo(reasons.join("; ")))
}

/// Compares `--initial-cluster` with the members of the running cluster, by their peer URLs.
fn match_members(
    config: &NodeConfig,
    own: &[String],
    description: &DescribeReply,
) -> Result<FirstStart, StartError> {
    let listed: BTreeSet<Vec<String>> =
        config.initial_cluster.iter().map(|(_, urls)| sorted(urls)).collect();
    if listed.len() != description.members.len() {
        return Err(StartError::OtherCluster(format!(
            "member count is unequal: --initial-cluster names {}, the cluster has {}",
            listed.len(),
            description.members.len()
        )));
    }
    let mut members = BTreeMap::new();
    let mut identity = None;
    for member in &description.members {
        let urls = sorted(&member.peer_ur_ls);
        if !listed.contains(&urls) {
            return Err(StartError::OtherCluster(format!(
                "unmatched member while checking PeerURLs: the cluster has member {:x} at {urls:?}, \
                 --initial-cluster does not",
                member.id
            )));
        }
        if urls == own {
            identity = Some(Identity { cluster_id: description.cluster_id, member_id: member.id });
        }
        let peer = Peer { name: member.name.clone(), peer_urls: member.peer_ur_ls.clone() };
        members.insert(member.id, peer);
    }
    let Some(identity) = identity else {
        let text = format!("the cluster has no member at {own:?}: add it first");
        return Err(StartError::OtherCluster(text));
    };
    // A member that has run before may have voted, and its empty directory does not record that.
    if knows_data_dir(description, identity.member_id) {
        return Err(StartError::AlreadyBootstrapped(identity.member_id));
    }
    Ok(FirstStart { identity, members })
}

/// Whether a member has nothing from any leader. The entry that founds a cluster has term 0.
pub(crate) fn is_empty(log: &Log, reader: &Reader) -> bool {
    log.last_id().term == 0 && reader.members().is_empty()
}

/// Whether the cluster has seen a data directory of this member.
pub(crate) fn knows_data_dir(description: &DescribeReply, member: u64) -> bool {
    // One that has run etcd has published only its URLs.
    let mut published = description.members.iter().filter(|row| !row.client_ur_ls.is_empty());
    let mut known = description.identities.iter();
    known.any(|known| known.id == member) || published.any(|row| row.id == member)
}

/// The peer URLs of the other members in `--initial-cluster`.
pub(crate) fn other_member_urls(config: &NodeConfig) -> Vec<String> {
    let others = config.initial_cluster.iter().filter(|(name, _)| *name != config.name);
    others.flat_map(|(_, urls)| urls.clone()).collect()
}

/// Why a member did not describe the cluster.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DescribeError {
    /// It cannot be reached.
    #[error("{}", root_cause(.0))]
    Unreachable(#[source] tonic::transport::Error),
    /// It has refused the call.
    #[error("{}", .0.message())]
    Refused(#[source] Status),
    /// It did not answer in time.
    #[error("no answer within {ANSWER_TIMEOUT:?}")]
    Late,
}

/// Asks the member at a URL for its view of the cluster.
pub(crate) async fn describe(
    connect: &PeerConnector,
    url: &str,
) -> Result<DescribeReply, DescribeError> {
    let asking = async {
        let channel = channel_to(connect, url).await;
        let mut client = PeerClient::new(channel.map_err(DescribeError::Unreachable)?);
        let reply = client.describe(DescribeRequest {}).await;
        reply.map(Response::into_inner).map_err(DescribeError::Refused)
    };
    let both = async {
        match asking.await {
            Err(error) => describe_etcd(connect, url).await.ok_or(error),
            description => description,
        }
    };
    tokio::time::timeout(ANSWER_TIMEOUT, both).await.unwrap_or(Err(DescribeError::Late))
}

/// The same for a member that runs etcd; `None` if there is none.
async fn describe_etcd(connect: &PeerConnector, url: &str) -> Option<DescribeReply> {
    let answer = ask_etcd(connect, url, "/members").await?;
    Some(DescribeReply {
        cluster_id: etcd_http::id_in(&answer.headers, CLUSTER_ID)?,
        members: answer.members()?,
        ..DescribeReply::default()
    })
}

/// Gets a path from the etcd at a peer URL; `None` if there is none.
pub(super) async fn ask_etcd(connect: &PeerConnector, url: &str, path: &str) -> Option<Answer> {
    let mut connection = Connection::open(connect(url.to_owned()).await.ok()?, url).await.ok()?;
    let request = etcd_http::request(http::Method::GET, path, Default::default());
    let answer = connection.call(request).await.ok()?;
    (!answer.headers.contains_key(FROM_KELSON)).then_some(answer)
}

/// The innermost cause of a transport error, whose outer message says nothing useful.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kelson_api::etcdserverpb::Member;
    use kelson_api::peer::KnownIdentity;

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

    fn result(description: &DescribeReply) -> Result<FirstStart, StartError> {
        let config = config();
        let own = sorted(&config.advertise_peer_urls);
        match_members(&config, &own, description)
    }

    #[test]
    fn a_joining_member_finds_its_id_by_its_urls() {
        let first_start = result(&description(&[1, 2])).expect("it fits");
        assert_eq!(first_start.identity, Identity { cluster_id: 9, member_id: 2 });
        assert_eq!(first_start.members.len(), 2);
    }

    #[test]
    fn another_cluster_is_refused() {
        let text = |description| result(&description).map(|_| ()).expect_err("refused").to_string();
        assert!(text(description(&[1])).contains("member count is unequal"));
        assert!(text(description(&[1, 3])).contains("unmatched member"));
        let mut known = description(&[1, 2]);
        known.identities.push(KnownIdentity { id: 2, storage_uuid: Bytes::from_static(b"x") });
        assert!(text(known).contains("has already been bootstrapped"));
    }

    #[tokio::test]
    async fn nobody_to_ask() {
        let config = NodeConfig { name: "b".into(), ..config() };
        let error =
            prepare_first_start(&config).await.map(|_| ()).expect_err("nobody listens there");
        assert!(matches!(error, StartError::NoClusterInfo(_)), "{error}");
    }
}
