//! Auth tokens: every member of a cluster accepts them, they stay valid while they are used, and
//! members can verify signed tokens that they did not issue.

use std::path::Path;
use std::time::{Duration, Instant};

use kelson_api::authpb::Permission;
use kelson_api::authpb::permission::Type;
use kelson_api::etcdserverpb as pb;
use kelson_api::peer::ReportRequest;
use kelson_api::peer::insight_client::InsightClient;
use kelson_testkit::cluster::{CALM, followers_of};
use kelson_testkit::member::Member;
use kelson_testkit::{eventually, http};
use kelson_tests::request::with_token;
use kelson_tests::tools::{last_purged, temp_dir};
use kelson_tests::{calls, request, runtime, start};
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::promises::transfer::{LITTLE_LOG, received};

const COST: &str = "--bcrypt-cost=4";

/// Creates root and ann, who may read and write keys that begin with `a`, and enables auth.
async fn make_users(channel: &Channel) {
    let mut auth = AuthClient::new(channel.clone());
    for name in ["root", "ann"] {
        let name = name.to_owned();
        let password = "secret".to_owned();
        let request = pb::AuthUserAddRequest { name, password, ..Default::default() };
        auth.user_add(request).await.expect("a new user");
    }
    auth.role_add(pb::AuthRoleAddRequest { name: "a".into() }).await.expect("a new role");
    let perm_type = Type::Readwrite as i32;
    let perm = Some(Permission { perm_type, key: "a".into(), range_end: "b".into() });
    let allow = pb::AuthRoleGrantPermissionRequest { name: "a".into(), perm };
    auth.role_grant_permission(allow).await.expect("a new permission");
    for (user, role) in [("root", "root"), ("ann", "a")] {
        let grant = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
        auth.user_grant_role(grant).await.expect("a role granted");
    }
    auth.auth_enable(pb::AuthEnableRequest {}).await.expect("auth on");
}

async fn put(channel: &Channel, token: &str, key: &str) -> Result<(), Status> {
    let request = request::put(key, "");
    KvClient::new(channel.clone()).put(with_token(token, request)).await.map(drop)
}

async fn read_here(channel: &Channel, token: &str, key: &str) -> Result<(), Status> {
    let request = pb::RangeRequest { serializable: true, ..request::get(key) };
    KvClient::new(channel.clone()).range(with_token(token, request)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_good_at_every_member_at_once() {
    let cluster = start::cluster(3, &[COST, CALM]);
    let members = [0, 1, 2].map(|index| cluster.channel(index));
    make_users(&members[0]).await;
    for round in 0..20 {
        let token = calls::log_in(&members[round % 3], "ann", "secret").await.expect("a token");
        // The token must work immediately, even for a local read: it contains the log index
        // that the member must apply first.
        for other in [1, 2, 0] {
            let member = &members[(round + other) % 3];
            read_here(member, &token, "a").await.expect("a token that was just given");
            put(member, &token, "a").await.expect("her key");
            let denied = put(member, &token, "b").await.expect_err("not her key");
            assert_eq!(denied.code(), Code::PermissionDenied);
        }
    }
    let token = calls::log_in(&members[0], "ann", "secret").await.expect("a token");
    let root = calls::log_in(&members[1], "root", "secret").await.expect("a token");
    let gone = pb::AuthUserDeleteRequest { name: "ann".into() };
    AuthClient::new(members[2].clone())
        .user_delete(with_token(&root, gone))
        .await
        .expect("deleted");
    for member in &members {
        // A write is authorized when it is applied, which is after the deletion.
        let refused = put(member, &token, "a").await.expect_err("she is gone");
        let codes = [Code::Unauthenticated, Code::PermissionDenied, Code::InvalidArgument];
        assert!(codes.contains(&refused.code()), "{refused}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rights_that_change_count_at_every_member() {
    let cluster = start::cluster(3, &[COST, CALM]);
    let first = cluster.channel(0);
    let last = cluster.channel(2);
    make_users(&first).await;
    let root = calls::log_in(&first, "root", "secret").await.expect("a token");
    let token = calls::log_in(&last, "ann", "secret").await.expect("a token");
    let mut auth = AuthClient::new(first.clone());
    for _ in 0..20 {
        let grant = pb::AuthUserGrantRoleRequest { user: "ann".into(), role: "a".into() };
        auth.user_grant_role(with_token(&root, grant)).await.expect("granted");
        // The member may not have applied the grant yet. It then returns this error, and the
        // client retries.
        while let Err(status) = put(&last, &token, "a").await {
            assert_eq!(status.message(), "etcdserver: revision of auth store is old");
        }
        let revoke = pb::AuthUserRevokeRoleRequest { name: "ann".into(), role: "a".into() };
        auth.user_revoke_role(with_token(&root, revoke)).await.expect("revoked");
        put(&last, &token, "a").await.expect_err("what was revoked is never carried out");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_lasts_as_long_as_it_is_used() {
    let server = start::member(&[COST, "--auth-token-ttl=8"]);
    let channel = server.channel();
    make_users(&channel).await;
    let used = calls::log_in(&channel, "ann", "secret").await.expect("a token");
    let unused = calls::log_in(&channel, "ann", "secret").await.expect("a token");
    let until = Instant::now() + Duration::from_secs(12);
    while Instant::now() < until {
        put(&channel, &used, "a").await.expect("it is in use");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let refused = put(&channel, &unused, "a").await.expect_err("nobody used it");
    assert_eq!(refused.code(), Code::Unauthenticated);
    tokio::time::sleep(Duration::from_secs(11)).await;
    put(&channel, &used, "a").await.expect_err("its time is over");
}

fn write(dir: &Path, name: &str, text: &str) -> String {
    let path = dir.join(name);
    std::fs::write(&path, text).expect("written");
    path.display().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signed_tokens_are_checked_by_whoever_has_the_key() {
    let dir = temp_dir();
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let private = write(dir.path(), "private.pem", &pair.serialize_pem());
    let public = write(dir.path(), "public.pem", &pair.public_key_pem());
    let signing =
        format!("--auth-token=jwt,sign-method=ES256,priv-key={private},pub-key={public},ttl=10s");
    let checking = format!("--auth-token=jwt,sign-method=ES256,pub-key={public}");
    let signer = start::member(&[COST, &signing]);
    // Another cluster with the same users accepts the token, because only the key matters.
    let checker = start::member(&[COST, &checking]);
    let signer = signer.channel();
    let checker = checker.channel();
    make_users(&signer).await;
    make_users(&checker).await;
    let token = calls::log_in(&signer, "ann", "secret").await.expect("a token");
    assert_eq!(token.split('.').count(), 3);
    for member in [&signer, &checker] {
        put(member, &token, "a").await.expect("a right token");
        put(member, &token, "b").await.expect_err("not her key");
        put(member, &format!("{token}x"), "a").await.expect_err("a changed token");
    }
    calls::log_in(&signer, "ann", "wrong").await.expect_err("a wrong password");
    let unable = calls::log_in(&checker, "ann", "secret").await.expect_err("it has no private key");
    assert_eq!(unable.code(), Code::Unknown);
    assert_eq!(unable.message(), "auth: token signing attempted with verify-only key");
    // A token contains the auth revision at which it was issued, so a change to users or roles
    // makes it invalid.
    let root = calls::log_in(&signer, "root", "secret").await.expect("a token");
    let role = pb::AuthRoleAddRequest { name: "other".into() };
    AuthClient::new(signer.clone()).role_add(with_token(&root, role)).await.expect("a new role");
    let old = put(&signer, &token, "a").await.expect_err("an old token");
    assert_eq!(old.message(), "etcdserver: revision of auth store is old");
    let token = calls::log_in(&signer, "ann", "secret").await.expect("a token");
    put(&signer, &token, "a").await.expect("a fresh token");
    tokio::time::sleep(Duration::from_secs(12)).await;
    let expired = put(&signer, &token, "a").await.expect_err("its time is over");
    assert_eq!(expired.code(), Code::Unauthenticated);
}

/// The first restart reads the users from the log: a member that is killed shortly after a change
/// has no checkpoint of it yet. The second reads them from the state, because an orderly shutdown
/// leaves nothing in the log to apply.
#[test]
fn users_survive_a_crash_and_an_orderly_end() {
    let mut server = start::member(&[COST]);
    let runtime = runtime();
    runtime.block_on(async {
        make_users(&server.channel()).await;
    });
    let ends: [fn(&mut Member); 2] = [Member::kill, Member::stop];
    for end in ends {
        end(&mut server);
        server.spawn();
        runtime.block_on(async {
            let channel = server.channel();
            let nobody = KvClient::new(channel.clone()).put(request::put("a", "")).await;
            assert_eq!(nobody.expect_err("auth is on").code(), Code::InvalidArgument);
            let token = calls::log_in(&channel, "ann", "secret").await.expect("a token");
            put(&channel, &token, "a").await.expect("her key");
            put(&channel, &token, "b").await.expect_err("not her key");
        });
    }
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_snapshot_ends_only_the_tokens_that_its_entries_have_ended() {
        let mut cluster = start::cluster(3, &[COST, CALM, LITTLE_LOG[0], LITTLE_LOG[1]]);
        let leader = cluster.leader().await;
        let [away, other] = followers_of(leader);
        let first = cluster.channel(leader);
        let behind = cluster.channel(away);
        make_users(&first).await;
        let root = calls::log_in(&first, "root", "secret").await.expect("a token");
        let ended = calls::log_in(&first, "ann", "secret").await.expect("a token");
        read_here(&behind, &ended, "a").await.expect("her key");
        cluster.pause(away);
        let mut kv = KvClient::new(first.clone());
        let mut write = async |bytes| {
            let request = request::put("b", vec![1; bytes]);
            kv.put(with_token(&root, request)).await.expect("a put");
        };
        // More than the buffers on the way to the paused member hold.
        for _ in 0..120 {
            write(250_000).await;
        }
        let name = "ann".to_owned();
        let password = "new".to_owned();
        let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        let mut auth = AuthClient::new(first.clone());
        auth.user_change_password(with_token(&root, change)).await.expect("a new password");
        let skipped = calls::log_in(&first, "ann", "new").await.expect("a token");
        let index: u64 = skipped.split_once('.').expect("an index").1.parse().expect("a number");
        while [leader, other].iter().any(|member| last_purged(&cluster, *member) <= index) {
            for _ in 0..60 {
                write(1).await;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        cluster.resume(away);
        eventually("a snapshot", || received(&cluster, away) > 0);
        put(&behind, &skipped, "a").await.expect("a token of the skipped entries");
        for token in [ended, format!("unknown.{index}")] {
            let refused = read_here(&behind, &token, "a").await.expect_err("no valid token");
            assert_eq!(refused.code(), Code::Unauthenticated);
        }
        cluster.kill(leader);
        cluster.kill(other);
        read_here(&behind, &root, "a").await.expect("a token from before the snapshot");
        let unknown = read_here(&behind, &format!("unknown.{index}"), "a").await;
        assert_eq!(unknown.expect_err("nobody can tell").code(), Code::Unavailable);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_watch_whose_token_cannot_be_looked_up_may_be_repeated() {
        let flags = [COST, "--heartbeat-interval=50", "--election-timeout=500"];
        let mut cluster = start::cluster(2, &flags);
        make_users(&cluster.channel(0)).await;
        let token = calls::log_in(&cluster.channel(0), "root", "secret").await.expect("a token");
        cluster.kill(1);
        let requests = tokio_stream::iter([kelson_tests::watch::all_from(0)]);
        let mut client = pb::watch_client::WatchClient::new(cluster.channel(0));
        // As if the other member had issued it after more entries.
        let watch = client.watch(with_token(&format!("{token}000"), requests)).await;
        let ended = watch.expect("a stream").into_inner().message().await.expect_err("no refusal");
        assert_eq!(ended.code(), Code::Unavailable);
        assert!(!ended.message().contains("no leader"), "Go's client would give up");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_report_names_members_only_after_a_login() {
        let mut cluster = start::cluster(3, &[COST, CALM]);
        let leader = cluster.leader().await;
        let channel = cluster.channel(leader);
        make_users(&channel).await;
        let token = calls::log_in(&channel, "ann", "secret").await.expect("a token");
        cluster.kill((leader + 1) % 3);
        let report = async |request| {
            let reply = InsightClient::new(channel.clone()).report(request).await;
            String::from_utf8(reply.expect("a report").into_inner().json.into()).expect("JSON")
        };
        let of_user = report(with_token(&token, ReportRequest::default())).await;
        let page = http::get(cluster.client_port(leader), "/status/report.json");
        let of_nobody = report(Request::new(ReportRequest::default())).await;
        let name = format!("\"{}\"", cluster.members[leader].name);
        for private in [&name, "127.0.0.1", "starts with Kelson"] {
            assert!(of_user.contains(private) && !of_nobody.contains(private), "{private}");
            assert!(!page.as_ref().expect("an answer").body.contains(private), "{private}");
        }
        assert!(of_nobody.contains("does not answer"), "it still tells what is wrong");
    }
}
