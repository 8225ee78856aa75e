//! Fetches simple tokens from other members. A member normally gets simple tokens by applying log
//! entries, so a member that has skipped entries by installing a snapshot asks the other members
//! for the tokens of those entries.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kelson_api::Error;
use kelson_api::peer::tokens_client::TokensClient;
use kelson_api::peer::tokens_server::{Tokens, TokensServer};
use kelson_api::peer::{TokenReply, TokenRequest};
use kelson_raft::Node;
use kelson_storage::{Reader, StoreMaintenance};
use tonic::{Request, Response, Status};

/// Timeout of a token lookup on another member.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the current time for token expiry. Unit: milliseconds since the authenticator was
/// created.
type Clock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// Answers the token lookups of other members.
pub(crate) struct TokenService {
    node: Node,
    maintenance: StoreMaintenance,
    now: Clock,
}

pub(super) fn server(node: &Node, reader: &Reader, now: Clock) -> TokensServer<TokenService> {
    TokensServer::new(TokenService {
        node: node.clone(),
        maintenance: StoreMaintenance::of(reader),
        now,
    })
}

#[tonic::async_trait]
impl Tokens for TokenService {
    async fn look_up(
        &self,
        request: Request<TokenRequest>,
    ) -> Result<Response<TokenReply>, Status> {
        self.node.check_peer(request.metadata())?;
        let known = self.maintenance.vouch_for_token(&request.get_ref().token, (self.now)());
        let reply = |(user, auth_revision)| TokenReply { user: Some(user), auth_revision };
        Ok(Response::new(known.map(reply).unwrap_or_default()))
    }
}

/// Asks the other members for a token, and adds the token to this member's tokens if any of them
/// has it.
///
/// # Errors
/// `Timeout` if there are members to ask, and none of them gives a usable answer. A member that is
/// permanently down must not keep clients from learning that their tokens have expired, so one
/// reply that the token is unknown is sufficient.
pub(super) async fn fetch(node: &Node, reader: &Reader, token: &str) -> Result<(), Error> {
    let own = node.status().member_id;
    let members = reader.members().into_iter().map(|member| member.id);
    let others = members.filter(|id| *id != own && !node.runs_etcd(*id));
    let mut replies = FuturesUnordered::from_iter(others.map(|id| ask(node, id, token)));
    let mut is_answered = replies.is_empty();
    while let Some(reply) = replies.next().await {
        let Some(TokenReply { user, auth_revision }) = reply else { continue };
        match user {
            Some(user) if StoreMaintenance::of(reader).adopt_token(token, &user, auth_revision) => {
                return Ok(());
            }
            Some(_) => {}
            None => is_answered = true,
        }
    }
    if is_answered { Ok(()) } else { Err(Error::Timeout) }
}

/// Looks up a token on one member. Returns `None` if the member does not answer.
async fn ask(node: &Node, member: u64, token: &str) -> Option<TokenReply> {
    let mut client = TokensClient::new(node.peer_channel(member));
    let request = TokenRequest { token: token.to_owned() };
    let reply = tokio::time::timeout(TIMEOUT, client.look_up(request)).await.ok()?.ok()?;
    Some(reply.into_inner())
}
