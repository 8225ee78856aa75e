//! `--auto-heal`: a member that cannot start because its data are damaged or lost runs a
//! [`Replacement`] over the peer ports of the other members.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use kelson_api::Message;
use kelson_api::etcdserverpb::Member;
use kelson_api::peer::peer_client::PeerClient;
use kelson_api::peer::side_client::SideClient;
use kelson_api::peer::{DescribeRequest, ReplaceRequest};
use kelson_raft::{NodeConfig, StartError, channel_to};
use tonic::transport::Channel;

use crate::files::gather::{Found, HEALING_FILE};
use crate::tools::replace::{Cluster, OldMember, Replacement};

/// Most sets of damaged files. A disk that damages more needs a person.
const ASIDE_MAX: u32 = 3;
const ANSWER_TIME: Duration = Duration::from_secs(10);

type Failure = Box<dyn Error + Send + Sync>;

/// Has this member replaced. If that fails, returns `loss`, which is why it cannot start.
pub(super) async fn heal(
    config: &NodeConfig,
    found: Found,
    loss: StartError,
) -> Result<(), StartError> {
    tracing::warn!(damage = %loss, "asking the other members to replace this one");
    // The flags of the first member of a cluster often name only itself.
    let stored = found.summary().into_iter().flat_map(|state| &state.members);
    let stored =
        stored.flat_map(|member| member.peer_ur_ls.clone()).chain(found.other_urls.clone());
    let mut urls = Vec::from_iter(stored.chain(config.other_member_urls()));
    urls.retain(|url| !config.advertise_peer_urls.contains(url));
    tokio::task::spawn_blocking(|| drop(found)).await?;
    replace(config, &urls, loss.member().filter(|id| *id != 0)).await.map_err(|error| {
        tracing::error!(%error, "this member cannot heal itself");
        loss
    })
}

/// Call this when the member has started.
pub(super) fn forget_request(config: &NodeConfig) {
    let path = config.data_dir.join(HEALING_FILE);
    if let Err(error) = fs::remove_file(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, path = %path.display(), "cannot remove a file");
    }
}

async fn replace(config: &NodeConfig, urls: &[String], old_id: Option<u64>) -> Result<(), Failure> {
    let Some(replacement) = Replacement::prepare(&config.data_dir, "before-heal", ASIDE_MAX)?
    else {
        let dir = config.data_dir.display();
        let fix = format!("check the disk, then delete {dir}/before-heal-*");
        return Err(format!("it has already healed {ASIDE_MAX} times: {fix}").into());
    };
    if urls.is_empty() {
        return Err("neither its data nor --initial-cluster name another member".into());
    }
    let old = OldMember {
        id: old_id,
        peer_urls: config.advertise_peer_urls.clone(),
        may_have_moved: false,
    };
    let identity = replacement.run(&old, &mut Peers { config, urls, attempts: 0 }).await?;
    tracing::warn!(
        "local-member-id" = format!("{:x}", identity.member_id),
        "old-files" = %replacement.aside.display(),
        event = "healed",
        detail = format!("{} has set its damaged files aside, and joins again", config.name),
        "this member was replaced, and gets its data from the other members"
    );
    Ok(())
}

/// The other members. Each attempt asks the next one.
struct Peers<'a> {
    config: &'a NodeConfig,
    urls: &'a [String],
    attempts: usize,
}

impl Peers<'_> {
    async fn call<T, F>(&self, rpc: impl FnOnce(Channel) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let url = &self.urls[(self.attempts - 1) % self.urls.len()];
        let call = async {
            let channel =
                channel_to(&self.config.connect, url).await.map_err(|it| it.to_string())?;
            rpc(channel).await.map_err(|status| status.message().to_owned())
        };
        let answer = tokio::time::timeout(ANSWER_TIME, call).await;
        let answer = answer.unwrap_or_else(|late| Err(late.to_string()));
        Ok(answer.map_err(|error| format!("{url}: {error}"))?.into_inner())
    }
}

impl Cluster for Peers<'_> {
    type Error = Failure;

    async fn members(&mut self) -> Result<(u64, Vec<Member>), Failure> {
        (self.config.start_report)("asking the other members to replace this one");
        self.attempts += 1;
        let rpc = |channel| async { PeerClient::new(channel).describe(DescribeRequest {}).await };
        self.call(rpc).await.map(|cluster| (cluster.cluster_id, cluster.members))
    }

    /// The member that gets the request checks the connection. The name shows that the row is this member's.
    async fn is_down(&mut self, member: &Member) -> bool {
        member.name == self.config.name
    }

    async fn replace(&mut self, request: ReplaceRequest) -> Result<u64, Failure> {
        let request = match saved_request(&self.config.data_dir)? {
            Some(saved) => ReplaceRequest { old_id: request.old_id, ..saved },
            // An operator has removed the member, so it must not come back by itself.
            None if request.old_id == 0 => {
                return Err("its cluster does not have this member".into());
            }
            None => save_request(&self.config.data_dir, &request).map(|()| request)?,
        };
        let rpc = |channel| async { SideClient::new(channel).replace(request).await };
        Ok(self.call(rpc).await?.new_id)
    }

    fn is_temporary(_: &Failure) -> bool {
        true
    }
}

fn saved_request(data_dir: &Path) -> Result<Option<ReplaceRequest>, Failure> {
    match fs::read(data_dir.join(HEALING_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => Ok(Some(ReplaceRequest::decode(&bytes?[..])?)),
    }
}

fn save_request(data_dir: &Path, request: &ReplaceRequest) -> io::Result<()> {
    let path = data_dir.join(HEALING_FILE);
    let draft = path.with_extension("tmp");
    let mut file = File::create(&draft)?;
    file.write_all(&request.encode_to_vec())?;
    file.sync_all()?;
    fs::rename(draft, path)?;
    File::open(data_dir)?.sync_all()
}
