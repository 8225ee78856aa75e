//! Users. Their tokens are signed, because a member forgets simple ones when it restarts.

use std::io;

use kelson_api::authpb::{Permission, permission};
use kelson_api::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use tonic::{Code, Status};

use super::filler;
use crate::call::PREFIX;
use crate::client::{get, list};
use crate::dial::{self, TOKENS, Tokens};
use crate::feature::Feature;
use crate::nemesis::admin::{TIMEOUT, channel};
use crate::plan::Plan;
use crate::run::Run;
use crate::tool::PASSWORD;

pub(super) fn prepare(plan: &mut Plan) -> io::Result<()> {
    let key = plan.dir().join("token.key");
    std::fs::write(&key, "this key signs the tokens of one test run")?;
    let tokens = format!("--auth-token=jwt,priv-key={},sign-method=HS256,ttl=24h", key.display());
    plan.extra.extend([tokens, "--bcrypt-cost=4".to_owned()]);
    Ok(())
}

pub(super) async fn enable(run: &Run) -> io::Result<()> {
    let tokens =
        make_users().await.map_err(|status| io::Error::other(format!("users: {status}")))?;
    TOKENS.get_or_init(|| tokens);
    run.converge(TIMEOUT).await.map(drop).ok_or_else(|| io::Error::other("the tokens do not work"))
}

/// The load may use only its own keys and the filler.
async fn make_users() -> Result<Tokens, Status> {
    let mut auth = AuthClient::new(channel(1));
    for name in ["root", "load"].map(str::to_owned) {
        let password = PASSWORD.to_owned();
        auth.user_add(pb::AuthUserAddRequest {
            name: name.clone(),
            password,
            ..Default::default()
        })
        .await?;
        auth.role_add(pb::AuthRoleAddRequest { name: name.clone() }).await?;
        auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name.clone(), role: name })
            .await?;
    }
    for prefix in [PREFIX, filler::PREFIX] {
        let pb::RangeRequest { key, range_end, .. } = list(prefix, false);
        let perm =
            Some(Permission { perm_type: permission::Type::Readwrite as i32, key, range_end });
        let name = "load".to_owned();
        auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name, perm }).await?;
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await?;
    let mut log_in = async |name: &str| {
        let name = name.to_owned();
        let password = PASSWORD.to_owned();
        let token = auth.authenticate(pb::AuthenticateRequest { name, password }).await?;
        token.into_inner().token.parse().map_err(|_| Status::internal("the token is no header"))
    };
    Ok(Tokens { root: log_in("root").await?, load: log_in("load").await? })
}

/// No call of the load was refused for its token, and each member still refuses what it must.
pub(super) async fn check(run: &Run) {
    if !run.plan.has(Feature::Users) {
        return;
    }
    let refused = run.load.ops.with(|ops| {
        let words = ["PermissionDenied", "Unauthenticated", "user name", "auth store"];
        let is_refusal = |error: &String| words.iter().any(|word| error.contains(word));
        ops.iter().find(|op| op.error.as_ref().is_some_and(is_refusal)).cloned()
    });
    if let Some(op) = refused {
        run.finding(format!("a user with the right was refused: {op:?}"));
    }
    let members = run.load.members.read().clone();
    for member in members {
        guards(run, member).await;
    }
}

/// Reports a member that shows a key to a caller without a token, or without the right.
pub(super) async fn guards(run: &Run, member: usize) {
    let nobody = dial::anonymous(member, dial::endpoint(member).timeout(TIMEOUT));
    let answers = [
        (KvClient::new(nobody).range(get(PREFIX, true)).await, Code::InvalidArgument),
        (KvClient::new(channel(member)).range(get("other", true)).await, Code::PermissionDenied),
    ];
    for (answer, wanted) in answers {
        if answer.as_ref().err().map(Status::code) != Some(wanted) {
            run.finding(format!("member {member} answers {answer:?} instead of {wanted:?}"));
        }
    }
}
