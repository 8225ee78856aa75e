//! `--auto-heal`: a member that cannot start because its data are damaged or lost asks the others to
//! replace it. It gets a new id, because it has forgotten the votes of the old one. Its old files
//! are set aside, and only after the cluster has agreed.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use kelson_api::Message;
use kelson_api::peer::peer_client::PeerClient;
use kelson_api::peer::side_client::SideClient;
use kelson_api::peer::{DescribeRequest, ReplaceRequest};
use kelson_raft::{NodeConfig, StartError, channel_to};
use kelson_storage::Identity;

use crate::files::gather::{Found, HEALING_FILE};
use crate::tools::recover::Replacement;

/// Most sets of damaged files. A disk that damages more needs a person.
const ASIDE_MAX: u32 = 3;
/// How long the others are asked. They must have been connected for five seconds.
const TIMEOUT: Duration = Duration::from_secs(20);
const ANSWER_TIME: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(500);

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
        return Err(format!("it has done so {ASIDE_MAX} times: {fix}").into());
    };
    let until = Instant::now() + TIMEOUT;
    for url in urls.iter().cycle() {
        (config.start_report)("asking the other members to replace this one");
        let answer = tokio::time::timeout(ANSWER_TIME, ask(config, url, old_id)).await;
        match answer.unwrap_or_else(|late| Err(late.into())) {
            Ok(identity) => {
                kelson_storage::blocking(|| replacement.finish(identity))?;
                tracing::warn!(
                    "local-member-id" = format!("{:x}", identity.member_id),
                    "old-files" = %replacement.aside.display(),
                    event = "healed",
                    detail = format!("{} has set its damaged files aside, and joins again", config.name),
                    "this member was replaced, and gets its data from the others"
                );
                return Ok(());
            }
            Err(error) if Instant::now() >= until => return Err(format!("{url}: {error}").into()),
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    }
    Err("neither its data nor --initial-cluster name another member".into())
}

/// Asks one member for the replacement.
async fn ask(config: &NodeConfig, url: &str, old_id: Option<u64>) -> Result<Identity, Failure> {
    let text = |status: tonic::Status| status.message().to_owned();
    let channel = channel_to(&config.connect, url).await?;
    let cluster = PeerClient::new(channel.clone()).describe(DescribeRequest {}).await;
    let cluster = cluster.map_err(text)?.into_inner();
    let is_own = |url: &String| config.advertise_peer_urls.contains(url);
    let listed = cluster.members.into_iter().find(|member| member.peer_ur_ls.iter().any(is_own));
    let request = match (saved_request(&config.data_dir)?, listed) {
        // An id that an earlier attempt has got may be in a lost directory, so it is removed, too.
        (Some(saved), listed) => {
            ReplaceRequest { old_id: listed.map_or(0, |member| member.id), ..saved }
        }
        (None, Some(member)) if old_id.map_or(member.name == config.name, |id| id == member.id) => {
            let request = ReplaceRequest {
                cluster_id: cluster.cluster_id,
                old_id: member.id,
                peer_urls: member.peer_ur_ls,
                is_learner: member.is_learner,
            };
            save_request(&config.data_dir, &request)?;
            request
        }
        (None, _) => return Err("its cluster does not have this member".into()),
    };
    let cluster_id = request.cluster_id;
    let reply = SideClient::new(channel).replace(request).await.map_err(text)?;
    Ok(Identity { cluster_id, member_id: reply.into_inner().new_id })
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
