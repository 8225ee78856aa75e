//! Script commands for one member and for the list of members.

use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_api::health::{HealthCheckRequest, HealthListRequest, health_client::HealthClient};
use pb::cluster_client::ClusterClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::Status;
use tonic::transport::Channel;

use super::auth::AuthChannel;
use super::{Lines, Session};
use crate::format;
use crate::parse::{self, Words};

impl Session {
    pub(super) async fn other_command(&mut self, name: &str, words: &mut Words) -> Lines {
        let mut maintenance = MaintenanceClient::new(self.auth_channel());
        Ok(match name {
            "status" => {
                let answer = maintenance.status(pb::StatusRequest {}).await?.into_inner();
                let errors: Vec<_> = answer.errors.iter().map(|error| strip_ids(error)).collect();
                vec![format!(
                    "{} leader={} learner={} index={} applied={} quota={} size={} errors={errors:?} \
                     downgrade={:?}",
                    format::header(answer.header.as_ref()),
                    answer.leader != 0,
                    answer.is_learner,
                    answer.raft_index > 0,
                    answer.raft_applied_index > 0,
                    answer.db_size_quota,
                    answer.db_size >= answer.db_size_in_use,
                    answer.downgrade_info.map(|info| (info.enabled, info.target_version)),
                )]
            }
            "alarm" => alarm(&mut maintenance, words).await?,
            "hashkv" => {
                let revision = if words.is_empty() { 0 } else { words.number() };
                let answer =
                    maintenance.hash_kv(pb::HashKvRequest { revision }).await?.into_inner();
                vec![format!(
                    "{} hash={} compact={} at={}",
                    format::header(answer.header.as_ref()),
                    answer.hash,
                    answer.compact_revision,
                    answer.hash_revision
                )]
            }
            "hash" => {
                let answer = maintenance.hash(pb::HashRequest {}).await?.into_inner();
                vec![format!(
                    "{} nonzero={}",
                    format::header(answer.header.as_ref()),
                    answer.hash != 0
                )]
            }
            "defrag" => {
                let answer = maintenance.defragment(pb::DefragmentRequest {}).await?.into_inner();
                vec![format::header(answer.header.as_ref())]
            }
            "moveleader" => {
                let target_id = match words.string().as_deref() {
                    Some("self") => {
                        let status = maintenance.status(pb::StatusRequest {}).await?.into_inner();
                        status.header.map_or(0, |header| header.member_id)
                    }
                    id => id.and_then(|id| id.parse().ok()).expect("moveleader ID|self"),
                };
                let request = pb::MoveLeaderRequest { target_id };
                let answer = maintenance.move_leader(request).await?.into_inner();
                vec![format::header(answer.header.as_ref())]
            }
            "downgrade" => {
                let action = words.number() as i32;
                let version = words.string().unwrap_or_default();
                let request = pb::DowngradeRequest { action, version };
                let answer = maintenance.downgrade(request).await?.into_inner();
                vec![format::header(answer.header.as_ref())]
            }
            "snapshot" => snapshot(&mut maintenance).await?,
            "health" => {
                let service = words.string().unwrap_or_default();
                let mut health = HealthClient::new(self.auth_channel());
                let answer = health.check(HealthCheckRequest { service }).await?.into_inner();
                vec![format!("{:?}", answer.status())]
            }
            "healthlist" => {
                let answer =
                    HealthClient::new(self.auth_channel()).list(HealthListRequest {}).await?;
                let statuses = answer.into_inner().statuses.into_iter();
                statuses.map(|(service, it)| format!("{service:?} {:?}", it.status())).collect()
            }
            "members" => {
                let linearizable = words.is_empty();
                let request = pb::MemberListRequest { linearizable };
                let mut cluster = ClusterClient::new(self.auth_channel());
                let answer = cluster.member_list(request).await?.into_inner();
                let mut lines = vec![format::header(answer.header.as_ref())];
                lines.extend(format::members(&answer.members));
                lines
            }
            "memberadd" | "memberremove" | "memberpromote" | "memberupdate" => {
                member_change(&mut ClusterClient::new(self.auth_channel()), name, words).await?
            }
            "sleep" => {
                tokio::time::sleep(Duration::from_millis(words.number() as u64)).await;
                vec![]
            }
            "pings" => {
                let authority = self.authority.clone();
                let most = words.number().unsigned_abs();
                let told = crate::pings::idle_pings(&authority, most).await;
                vec![told.unwrap_or_else(|error| format!("the connection ended: {error}"))]
            }
            "unknown" => unknown(&self.channel, words).await?,
            other => panic!("no command is named {other:?}"),
        })
    }
}

fn strip_ids(text: &str) -> String {
    let words = text.split_whitespace().map(|word| match word.split_once(':') {
        Some(("memberID", _)) => "memberID:ID",
        _ => word,
    });
    words.collect::<Vec<_>>().join(" ")
}

async fn alarm(client: &mut MaintenanceClient<AuthChannel>, words: &mut Words) -> Lines {
    let action = match words.string().as_deref() {
        Some("get") => 0,
        Some("activate") => 1,
        Some("deactivate") => 2,
        other => panic!("alarm get|activate|deactivate, not {other:?}"),
    };
    let mut request = pb::AlarmRequest { action, ..Default::default() };
    while let Some(word) = words.string() {
        let (name, value) = parse::option(&word);
        let number = || value.parse::<u64>().expect("the option takes a number");
        match name {
            "alarm" => request.alarm = number() as i32,
            "member" => request.member_id = number(),
            other => panic!("alarm knows no option {other:?}"),
        }
    }
    let mut answer = client.alarm(request).await?.into_inner();
    // etcd keeps alarms in a map, so their order is random.
    answer.alarms.sort_by_key(|row| (row.member_id, row.alarm));
    let mut lines = vec![format::header(answer.header.as_ref())];
    lines.extend(
        answer
            .alarms
            .iter()
            .map(|row| format!("  member={} {}", row.member_id, row.alarm().as_str_name())),
    );
    Ok(lines)
}

async fn snapshot(client: &mut MaintenanceClient<AuthChannel>) -> Lines {
    let mut stream = client.snapshot(pb::SnapshotRequest {}).await?.into_inner();
    let mut total = 0;
    let mut last = 0;
    let mut remaining = 0;
    let mut largest = 0;
    while let Some(part) = stream.message().await? {
        total += part.blob.len();
        last = part.blob.len();
        largest = largest.max(last);
        remaining = part.remaining_bytes;
        if let Some(header) = part.header {
            return Ok(vec![format!("unexpected {}", format::header(Some(&header)))]);
        }
    }
    Ok(vec![format!(
        "size%512={} chunks at most 32768: {} last={last} remaining={remaining}",
        total % 512,
        largest <= 32768
    )])
}

async fn member_change(
    client: &mut ClusterClient<AuthChannel>,
    name: &str,
    words: &mut Words,
) -> Lines {
    let header = match name {
        "memberadd" => {
            let mut request = pb::MemberAddRequest::default();
            while let Some(word) = words.string() {
                match word.as_str() {
                    "learner" => request.is_learner = true,
                    url => request.peer_ur_ls.push(url.into()),
                }
            }
            client.member_add(request).await?.into_inner().header
        }
        "memberremove" => {
            let request = pb::MemberRemoveRequest { id: words.number() as u64 };
            client.member_remove(request).await?.into_inner().header
        }
        "memberpromote" => {
            let request = pb::MemberPromoteRequest { id: words.number() as u64 };
            client.member_promote(request).await?.into_inner().header
        }
        _ => {
            let id = words.number() as u64;
            let peer_ur_ls = std::iter::from_fn(|| words.string()).collect();
            let request = pb::MemberUpdateRequest { id, peer_ur_ls };
            client.member_update(request).await?.into_inner().header
        }
    };
    Ok(vec![format::header(header.as_ref())])
}

/// `unknown /package.Service/Method`: calls a method that no server implements.
async fn unknown(channel: &Channel, words: &mut Words) -> Lines {
    let path = words.string().expect("unknown PATH");
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.map_err(|e| Status::unavailable(e.to_string()))?;
    let path = path.parse().map_err(|_| Status::internal("the path is malformed"))?;
    let request = tonic::Request::new(pb::StatusRequest {});
    let codec = tonic_prost::ProstCodec::<_, pb::StatusResponse>::default();
    grpc.unary(request, path, codec).await?;
    Ok(vec!["answered".into()])
}
