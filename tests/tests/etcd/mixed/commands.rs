//! Random commands of every kind, through any member and under any leader, leave the same state in
//! etcd and Kelson. `KELSON_MIXED_SECONDS` sets the time for each release (default: 3), and
//! `KELSON_MIXED_SEED` the seed.

use std::time::{Duration, Instant};

use bytes::Bytes;
use fastrand::Rng;
use kelson_api::authpb::Permission;
use kelson_api::etcdserverpb as pb;
use kelson_tests::tools::env_number;
use kelson_tests::{calls, users};
use pb::auth_client::AuthClient;
use pb::compare::TargetUnion;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request;
use tonic::Status;
use tonic::transport::Channel;

use super::{Mixed, chosen_etcd, nested};

/// The member that runs etcd. The others run Kelson.
const ETCD: usize = 2;
const CLIENTS: usize = 6;
/// Commands of each client between two comparisons.
const COMMANDS: usize = 100;

#[test]
fn etcd_3_5_applies_what_kelson_applies() {
    applies_the_same("3.5");
}

#[test]
fn etcd_3_6_applies_what_kelson_applies() {
    applies_the_same("3.6");
}

#[test]
fn etcd_3_7_applies_what_kelson_applies() {
    applies_the_same("3.7");
}

fn applies_the_same(release: &'static str) {
    let mut random = Rng::with_seed(env_number("KELSON_MIXED_SEED").unwrap_or(1));
    let mut mixed = Mixed::start(release, 3, &[]);
    let release = mixed.release;
    users::make(&mixed.cluster.endpoint(0));
    mixed.migrate(0);
    mixed.migrate(1);
    let runtime = kelson_tests::runtime();
    let end = Instant::now() + Duration::from_secs(env_number("KELSON_MIXED_SECONDS").unwrap_or(3));
    let mut rounds = 0;
    let mut succeeded = 0;
    while rounds < 4 || Instant::now() < end {
        let has_users = rounds % 4 >= 2;
        if rounds % 4 == 2 {
            mixed.ctl(random.usize(..3), &["auth", "enable"]);
            mixed.user = vec![users::ROOT];
        }
        mixed.lead(if rounds % 2 == 0 { ETCD } else { random.usize(..ETCD) });
        let one_alarm = random.i32(1..3);
        let clients = (0..CLIENTS).map(|number| {
            let member = number % 3;
            let _entered = runtime.enter();
            // The requests that docs/internals/MIGRATION.md lists must not go to an etcd, but may go to Kelson.
            let to_etcd = member == ETCD;
            let to_old_etcd = member == ETCD && chosen_etcd().is_some();
            let is_root = number < 3 || to_old_etcd;
            let client = Client {
                random: random.fork(),
                channel: mixed.cluster.channel(member),
                token: None,
                revision: 1,
                reuses_deleted: !to_etcd,
                has_deleted_rest: false,
                reads_the_past: !to_etcd || release == "3.7",
                reverses_ranges: !to_etcd || !has_users || is_root,
                levels_max: match (to_old_etcd, to_etcd) {
                    (true, _) => 1,
                    (_, true) => 128,
                    // Kelson refuses more.
                    _ => 32,
                },
                alarms: match release {
                    "3.5" if has_users => Vec::new(),
                    "3.5" if to_etcd => vec![0, one_alarm],
                    "3.5" => vec![0, one_alarm, 3],
                    _ => vec![0, 1, 1, 2, 3],
                },
            };
            let user = if is_root { ("root", "r00t") } else { ("ann", "ann's") };
            runtime.spawn(client.run(has_users.then_some(user)))
        });
        let counts = runtime.block_on(futures::future::try_join_all(clients.collect::<Vec<_>>()));
        succeeded += counts.expect("no client panics").into_iter().sum::<usize>();
        compare(&mixed);
        if rounds % 4 == 3 {
            let rights = |member| users::describe(&mixed.cluster.endpoint(member));
            assert_eq!([rights(0), rights(1)], [rights(ETCD), rights(ETCD)]);
            mixed.ctl(random.usize(..3), &["auth", "disable"]);
            mixed.user.clear();
        }
        rounds += 1;
    }
    let sent = rounds * CLIENTS * COMMANDS;
    println!("etcd {release}: {rounds} comparisons, {sent} commands, {succeeded} succeeded");
    assert!(succeeded > sent / 4);
}

fn compare(mixed: &Mixed) {
    let alarms = |member| {
        mixed.ctl(member, &["get", "x"]);
        mixed.ctl(member, &["alarm", "list"])
    };
    assert_eq!(alarms(0), alarms(ETCD));
    mixed.ctl(0, &["alarm", "disarm"]);
    mixed.assert_same();
}

struct Client {
    random: Rng,
    channel: Channel,
    token: Option<String>,
    /// The newest revision that an answer has named.
    revision: i64,
    /// Whether a put may follow a deletion without an end.
    reuses_deleted: bool,
    /// Whether the present command has a deletion without an end.
    has_deleted_rest: bool,
    reads_the_past: bool,
    levels_max: usize,
    reverses_ranges: bool,
    /// The kinds that it raises: 1 is NOSPACE, 2 is CORRUPT, and the others do not exist.
    alarms: Vec<i32>,
}

impl Client {
    /// Returns how many commands have succeeded. Many are meant to fail.
    async fn run(mut self, user: Option<(&str, &str)>) -> usize {
        let mut succeeded = 0;
        for _ in 0..COMMANDS {
            if let (Some((name, password)), None) = (user, &self.token) {
                self.token = calls::log_in(&self.channel, name, password).await.ok();
            }
            match self.command().await {
                Ok(()) => succeeded += 1,
                Err(status) if status.message().contains("auth") => self.token = None,
                Err(_) => {}
            }
        }
        succeeded
    }

    async fn command(&mut self) -> Result<(), Status> {
        let mut kv = KvClient::new(self.channel.clone());
        let mut leases = LeaseClient::new(self.channel.clone());
        let header = match self.random.u32(..100) {
            0..20 => kv.put(self.request(Self::put)).await?.into_inner().header,
            20..28 => kv.delete_range(self.request(Self::delete)).await?.into_inner().header,
            28 => kv.txn(self.request(Self::deep_txn)).await?.into_inner().header,
            29..76 => {
                let txn = self.request(|client| client.txn(client.levels_max.min(3) - 1));
                kv.txn(txn).await?.into_inner().header
            }
            76..84 => {
                // None expires, so that the lists can be compared.
                let ttl = [100_000, 9_000_000_000, 9_000_000_001][self.random.usize(..3)];
                let id = Some(self.lease()).filter(|id| *id != 0).unwrap_or(1);
                let grant = self.request(|_| pb::LeaseGrantRequest { ttl, id });
                leases.lease_grant(grant).await?.into_inner().header
            }
            84..88 => {
                let revoke = self.request(|client| pb::LeaseRevokeRequest { id: client.lease() });
                leases.lease_revoke(revoke).await?.into_inner().header
            }
            88..90 => {
                let revision = self.some_revision();
                let physical = self.random.bool();
                let compaction = self.request(|_| pb::CompactionRequest { revision, physical });
                kv.compact(compaction).await?.into_inner().header
            }
            90 if !self.alarms.is_empty() => return self.alarm().await,
            _ => return self.change_users().await,
        };
        self.revision = self.revision.max(header.map_or(0, |header| header.revision));
        Ok(())
    }

    fn request<T>(&mut self, make: impl FnOnce(&mut Self) -> T) -> tonic::Request<T> {
        self.has_deleted_rest = false;
        let mut request = tonic::Request::new(make(self));
        request.set_timeout(Duration::from_secs(10));
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().expect("a token"));
        }
        request
    }

    /// Raises an alarm for a moment, while the other clients write.
    async fn alarm(&mut self) -> Result<(), Status> {
        let alarm = self.alarms[self.random.usize(..self.alarms.len())];
        let mut client = MaintenanceClient::new(self.channel.clone());
        for action in [1, 2] {
            client
                .alarm(self.request(|_| pb::AlarmRequest { action, member_id: 7, alarm }))
                .await?;
        }
        Ok(())
    }

    async fn change_users(&mut self) -> Result<(), Status> {
        let mut auth = AuthClient::new(self.channel.clone());
        let name = format!("user{}", self.random.u8(..2));
        let role = format!("role{}", self.random.u8(..2));
        // Ann's rights change while she writes.
        let user = if self.random.bool() { "ann".to_owned() } else { name.clone() };
        let password = self.random.u8(..).to_string();
        let (key, range_end) = self.range();
        macro_rules! call {
            ($method:ident, $request:expr) => {
                auth.$method(self.request(|_| $request)).await.map(drop)
            };
        }
        match self.random.u8(..11) {
            0 => call!(user_add, pb::AuthUserAddRequest { name, password, ..Default::default() }),
            1 => call!(user_delete, pb::AuthUserDeleteRequest { name }),
            2 => call!(
                user_change_password,
                pb::AuthUserChangePasswordRequest { name, password, ..Default::default() }
            ),
            3 | 4 => call!(user_grant_role, pb::AuthUserGrantRoleRequest { user, role }),
            5 => call!(user_revoke_role, pb::AuthUserRevokeRoleRequest { name: user, role }),
            6 => call!(role_add, pb::AuthRoleAddRequest { name: role }),
            7 => call!(role_delete, pb::AuthRoleDeleteRequest { role }),
            8 => call!(
                role_revoke_permission,
                pb::AuthRoleRevokePermissionRequest { role, key, range_end }
            ),
            _ => {
                let perm = Some(Permission { perm_type: self.random.i32(0..3), key, range_end });
                call!(
                    role_grant_permission,
                    pb::AuthRoleGrantPermissionRequest { name: role, perm }
                )
            }
        }
    }

    fn rarely(&mut self) -> bool {
        self.random.u8(..10) == 0
    }

    fn key(&mut self) -> Bytes {
        let prefix = if self.random.u8(..4) == 0 { "bob" } else { "ann" };
        format!("{prefix}/{}", self.random.alphabetic().to_ascii_lowercase()).into()
    }

    fn range(&mut self) -> (Bytes, Bytes) {
        let end = match self.random.u8(..12) {
            0 => Bytes::from_static(b"\0"),
            1..4 => self.key(),
            _ => Bytes::new(),
        };
        let key = self.key();
        let is_reversed = end.len() > 1 && end < key;
        if is_reversed && !self.reverses_ranges { (end, key) } else { (key, end) }
    }

    fn value(&mut self) -> Bytes {
        let most = match self.rarely() {
            true => [1000, 14_000, 14_000, 200_000][self.random.usize(..4)],
            false => 2,
        };
        let mut value = vec![self.random.u8(..3); self.random.usize(..most)];
        // A value compresses the less, the more of it is random.
        let random_len = value.len() * self.random.usize(..3) / 2;
        if value.len() > 1 {
            self.random.fill(&mut value[..random_len]);
        }
        value.into()
    }

    fn lease(&mut self) -> i64 {
        self.random.i64(-1..5)
    }

    fn some_revision(&mut self) -> i64 {
        match self.rarely() {
            true => [i64::MIN, -1, 0, 1, i64::MAX][self.random.usize(..5)],
            false => self.revision + self.random.i64(-60..10),
        }
    }

    fn put(&mut self) -> pb::PutRequest {
        let ignore_value = self.rarely();
        let ignore_lease = self.rarely();
        let has_lease = !ignore_lease && self.random.u8(..4) == 0;
        pb::PutRequest {
            key: self.key(),
            value: if ignore_value { Bytes::new() } else { self.value() },
            lease: if has_lease { self.lease() } else { 0 },
            prev_kv: self.rarely(),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.range();
        self.has_deleted_rest |= range_end == "\0";
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.rarely() }
    }

    fn txn(&mut self, depth: usize) -> pb::TxnRequest {
        let compare = (0..self.random.u8(..3)).map(|_| self.compare()).collect();
        let mut ops = || (0..self.random.u8(..4)).map(|_| self.op(depth)).collect();
        pb::TxnRequest { compare, success: ops(), failure: ops() }
    }

    fn deep_txn(&mut self) -> pb::TxnRequest {
        nested(self.random.usize(1..=self.levels_max), self.op(0))
    }

    fn compare(&mut self) -> pb::Compare {
        let (key, range_end) = self.range();
        let revision = if self.random.bool() { 0 } else { self.some_revision() };
        let (target, with) = match self.random.u8(..5) {
            0 => (0, TargetUnion::Version(self.random.i64(0..3))),
            1 => (1, TargetUnion::CreateRevision(revision)),
            2 => (2, TargetUnion::ModRevision(revision)),
            3 => (3, TargetUnion::Value(self.value())),
            _ => (4, TargetUnion::Lease(self.lease())),
        };
        // Clients may name a result or a target that does not exist, or an operand of another target.
        let target = if self.rarely() { self.random.i32(0..6) } else { target };
        let target_union = (!self.rarely()).then_some(with);
        pb::Compare { result: self.random.i32(0..5), target, key, range_end, target_union }
    }

    fn op(&mut self, depth: usize) -> pb::RequestOp {
        let request = match self.random.u8(..10) {
            0 if depth > 0 => Request::RequestTxn(self.txn(depth - 1)),
            0..6 if self.reuses_deleted || !self.has_deleted_rest => {
                Request::RequestPut(self.put())
            }
            6 => Request::RequestDeleteRange(self.delete()),
            _ => {
                let (key, range_end) = self.range();
                let is_past = self.reads_the_past && self.random.bool();
                let revision = if is_past { self.some_revision() } else { 0 };
                let mut range = pb::RangeRequest {
                    key,
                    range_end,
                    revision,
                    limit: self.random.i64(-1..3),
                    sort_order: self.random.i32(0..3),
                    sort_target: self.random.i32(0..5),
                    count_only: self.rarely(),
                    keys_only: self.rarely(),
                    ..Default::default()
                };
                // Otherwise etcd 3.7 leaves the leases out.
                range.keys_only &= range.sort_target() == pb::range_request::SortTarget::Value;
                Request::RequestRange(range)
            }
        };
        pb::RequestOp { request: Some(request) }
    }
}
