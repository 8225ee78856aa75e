//! `-w fields`: one field in each line, in the notation of Go.

use std::fmt::Write as _;

use kelson_api::etcdserverpb::response_op::Response as OpResponse;
use kelson_api::etcdserverpb::*;
use kelson_api::mvccpb::KeyValue;

use super::{Answer, simple};
use crate::etcdctl::go::quote;

/// Writes a line to a string, which cannot fail.
macro_rules! line {
    ($out:expr, $($text:tt)*) => {{
        let _ = writeln!($out, $($text)*);
    }};
}

/// Returns `None` if etcdctl does not print this answer.
pub(super) fn text(is_hex: bool, answer: &Answer<'_>) -> Option<String> {
    let mut fields = Fields { out: String::new(), is_hex };
    fields.write(answer)?;
    Some(fields.out)
}

struct Fields {
    out: String,
    is_hex: bool,
}

impl Fields {
    fn write(&mut self, answer: &Answer<'_>) -> Option<()> {
        match answer {
            Answer::Put(response) => {
                self.header(&response.header);
                self.pairs("Prev", &response.prev_kv);
            }
            Answer::Range(response) => {
                self.header(&response.header);
                self.pairs("", &response.kvs);
                line!(self.out, "\"More\" : {}\n\"Count\" : {}", response.more, response.count);
            }
            Answer::Delete(response) => {
                self.header(&response.header);
                line!(self.out, "\"Deleted\" : {}", response.deleted);
                self.pairs("Prev", &response.prev_kvs);
            }
            Answer::Txn(response) => self.txn(response)?,
            Answer::Watch(response) => {
                self.header(&response.header);
                for event in &response.events {
                    line!(self.out, "\"Type\" : {}", simple::event_type(event));
                    self.pairs("Prev", &event.prev_kv);
                    self.pairs("", &event.kv);
                }
            }
            Answer::LeaseGrant(lease) => {
                self.header(&lease.header);
                self.lease("ID", lease.id);
                line!(self.out, "\"TTL\" : {}", lease.ttl);
            }
            Answer::LeaseKeepAlive(lease) => {
                self.header(&lease.header);
                self.lease("ID", lease.id);
                line!(self.out, "\"TTL\" : {}", lease.ttl);
            }
            Answer::LeaseTimeToLive(lease, _) => {
                self.header(&lease.header);
                self.lease("ID", lease.id);
                line!(self.out, "\"TTL\" : {}\n\"GrantedTTL\" : {}", lease.ttl, lease.granted_ttl);
                lease.keys.iter().for_each(|key| line!(self.out, "\"Key\" : {}", quote(key)));
            }
            Answer::Leases(response) => {
                self.header(&response.header);
                response.leases.iter().for_each(|lease| self.lease("ID", lease.id));
            }
            Answer::Members(response) => self.members(response),
            Answer::Alarms(response) => {
                self.header(&response.header);
                for alarm in &response.alarms {
                    self.id("MemberID", alarm.member_id);
                    line!(self.out, "\"AlarmType\" : {}\n", alarm.alarm().as_str_name());
                }
            }
            Answer::Health(endpoints) => {
                for found in *endpoints {
                    line!(self.out, "\"Endpoint\" : {}", quote(found.endpoint.as_bytes()));
                    line!(self.out, "\"Health\" : {}", found.is_healthy);
                    line!(self.out, "\"Took\" : {}\n\"Error\" : {}\n", found.took, found.error);
                }
            }
            Answer::Status(endpoints) => {
                endpoints.iter().for_each(|(endpoint, status)| self.status(endpoint, status));
            }
            Answer::Hashes(endpoints) => {
                for (endpoint, response) in *endpoints {
                    self.header(&response.header);
                    line!(self.out, "\"Endpoint\" : {}", quote(endpoint.as_bytes()));
                    line!(self.out, "\"Hash\" : {}", response.hash);
                    line!(self.out, "\"HashRevision\" : {}\n", response.hash_revision);
                }
            }
            Answer::Role(_, response) => {
                self.header(&response.header);
                for permission in &response.perm {
                    // etcdctl prints two spaces here.
                    line!(self.out, "\"PermType\" :  {}", permission.perm_type().as_str_name());
                    line!(self.out, "\"Key\" : {}", quote(&permission.key));
                    line!(self.out, "\"RangeEnd\" : {}", quote(&permission.range_end));
                }
            }
            Answer::Roles(response) => {
                self.header(&response.header);
                let names =
                    response.roles.iter().map(|role| format!(" {}", quote(role.as_bytes())));
                line!(self.out, "\"Roles\" :{}", names.collect::<String>());
            }
            Answer::Done(done) => self.header(&Some(*done.header?)),
        }
        Some(())
    }

    fn header(&mut self, header: &Option<ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        if header.revision > 0 {
            line!(self.out, "\"Revision\" : {}", header.revision);
        }
        line!(self.out, "\"RaftTerm\" : {}", header.raft_term);
    }

    fn id(&mut self, name: &str, id: u64) {
        match self.is_hex {
            true => line!(self.out, "\"{name}\" : {id:x}"),
            false => line!(self.out, "\"{name}\" : {id}"),
        }
    }

    fn lease(&mut self, name: &str, id: i64) {
        match self.is_hex {
            true => line!(self.out, "\"{name}\" : {id:016x}"),
            false => line!(self.out, "\"{name}\" : {id}"),
        }
    }

    fn pairs<'a>(&mut self, prefix: &str, kvs: impl IntoIterator<Item = &'a KeyValue>) {
        for kv in kvs {
            line!(self.out, "\"{prefix}Key\" : {}", quote(&kv.key));
            line!(self.out, "\"{prefix}CreateRevision\" : {}", kv.create_revision);
            line!(self.out, "\"{prefix}ModRevision\" : {}", kv.mod_revision);
            line!(self.out, "\"{prefix}Version\" : {}", kv.version);
            line!(self.out, "\"{prefix}Value\" : {}", quote(&kv.value));
            self.lease(&format!("{prefix}Lease"), kv.lease);
        }
    }

    fn txn(&mut self, response: &TxnResponse) -> Option<()> {
        self.header(&response.header);
        line!(self.out, "\"Succeeded\" : {}", response.succeeded);
        for operation in &response.responses {
            match &operation.response {
                Some(OpResponse::ResponseRange(response)) => {
                    self.write(&Answer::Range(response))?
                }
                Some(OpResponse::ResponsePut(response)) => self.write(&Answer::Put(response))?,
                Some(OpResponse::ResponseDeleteRange(response)) => {
                    self.write(&Answer::Delete(response))?;
                }
                Some(OpResponse::ResponseTxn(response)) => self.txn(response)?,
                None => line!(self.out, "\"Unknown\" : \"<nil>\""),
            }
        }
        Some(())
    }

    fn members(&mut self, response: &MemberListResponse) {
        self.header(&response.header);
        for member in &response.members {
            self.id("ID", member.id);
            line!(self.out, "\"Name\" : {}", quote(member.name.as_bytes()));
            for url in &member.peer_ur_ls {
                line!(self.out, "\"PeerURL\" : {}", quote(url.as_bytes()));
            }
            for url in &member.client_ur_ls {
                line!(self.out, "\"ClientURL\" : {}", quote(url.as_bytes()));
            }
            line!(self.out, "\"IsLearner\" : {}\n", member.is_learner);
        }
    }

    fn status(&mut self, endpoint: &str, status: &StatusResponse) {
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        self.header(&status.header);
        line!(self.out, "\"Version\" : {}", quote(status.version.as_bytes()));
        line!(self.out, "\"StorageVersion\" : {}", quote(status.storage_version.as_bytes()));
        line!(self.out, "\"DBSize\" : {}", status.db_size);
        line!(self.out, "\"DBSizeInUse\" : {}", status.db_size_in_use);
        line!(self.out, "\"DBSizeQuota\" : {}", status.db_size_quota);
        line!(self.out, "\"Leader\" : {}", status.leader);
        line!(self.out, "\"IsLearner\" : {}", status.is_learner);
        line!(self.out, "\"RaftIndex\" : {}", status.raft_index);
        line!(self.out, "\"RaftAppliedIndex\" : {}", status.raft_applied_index);
        line!(self.out, "\"Errors\" : [{}]", status.errors.join(" "));
        line!(self.out, "\"Endpoint\" : {}", quote(endpoint.as_bytes()));
        line!(
            self.out,
            "\"DowngradeTargetVersion\" : {}",
            quote(downgrade.target_version.as_bytes())
        );
        line!(self.out, "\"DowngradeEnabled\" : {}\n", downgrade.enabled);
    }
}
