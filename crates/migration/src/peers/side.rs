//! An implementation of the service `Side` for a member that runs etcd. It serves the requests
//! about leases, hashes and the version through that member's peer port.

use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode};
use kelson_api::etcdserverpb::{
    HashKvRequest, HashKvResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, ResponseHeader,
};
use kelson_api::peer::side_server::Side;
use kelson_api::peer::{
    ChainReply, ChainRequest, LeaseRenewReply, LeaseRenewRequest, ReplaceReply, ReplaceRequest,
    ReportReply, ReportRequest, VersionReply, VersionRequest,
};
use kelson_api::{Error, Message};
use prost::encoding::message;
use serde_json::{Value, json};
use tonic::{Request, Response, Status};

use super::link::{EtcdLink, SILENCE};
use crate::etcd_http::Answer;

/// Longest wait for a hash, for which etcd reads all its data.
const HASH_TIMEOUT: Duration = Duration::from_secs(300);

/// etcd's answer about the time of a lease.
#[derive(Clone, PartialEq, prost::Message)]
struct LeaseTime {
    #[prost(message, required, tag = "1")]
    response: LeaseTimeToLiveResponse,
}

pub(super) struct SideStandIn(pub(super) Arc<EtcdLink>);

fn unusable(error: impl ToString) -> Status {
    Status::unavailable(error.to_string())
}

fn json_of(answer: &Answer) -> Result<Value, Status> {
    serde_json::from_slice(&answer.body).map_err(|_| unusable(answer.text()))
}

fn runs_etcd<T>() -> Result<T, Status> {
    Err(Status::unimplemented("it runs etcd"))
}

impl SideStandIn {
    /// `None` if the leader does not know the lease.
    async fn ask_lessor<T: Message + Default>(
        &self,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Option<T>, Status> {
        let answer = self.0.call(Method::POST, path, body, self.0.local.request_timeout).await?;
        match answer.status {
            StatusCode::OK => T::decode(answer.body).map(Some).map_err(unusable),
            // Any other 404 does not prove that the lease has ended.
            StatusCode::NOT_FOUND if answer.text() == "lease not found" => Ok(None),
            _ => Err(unusable(answer.text())),
        }
    }
}

#[tonic::async_trait]
impl Side for SideStandIn {
    async fn lease_renew(
        &self,
        request: Request<LeaseRenewRequest>,
    ) -> Result<Response<LeaseRenewReply>, Status> {
        let body = LeaseKeepAliveRequest { id: request.get_ref().id }.encode_to_vec();
        let renewed = self.ask_lessor::<LeaseKeepAliveResponse>("/leases", body).await?;
        let ttl = renewed.map_or(0, |renewed| renewed.ttl);
        Ok(Response::new(LeaseRenewReply { error: String::new(), ttl }))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let mut body = Vec::new();
        message::encode(1, request.get_ref(), &mut body);
        let time = self.ask_lessor::<LeaseTime>("/leases/internal", body).await?;
        let ended =
            LeaseTimeToLiveResponse { id: request.get_ref().id, ttl: -1, ..Default::default() };
        Ok(Response::new(time.map_or(ended, |time| time.response)))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        let revision = request.get_ref().revision;
        let body = json!({ "revision": revision }).to_string();
        let answer = self.0.call(Method::GET, "/members/hashkv", body, HASH_TIMEOUT).await?;
        if answer.text().contains("future revision") {
            return Err(Error::FutureRevision.into());
        }
        let json = json_of(&answer)?;
        // Go leaves out what is 0.
        let number = |value: &Value| value.as_i64().unwrap_or(0);
        let newest = json["header"]["revision"].as_i64().ok_or_else(|| unusable(answer.text()))?;
        Ok(Response::new(HashKvResponse {
            header: Some(ResponseHeader { revision: newest, ..Default::default() }),
            hash: number(&json["hash"]) as u32,
            compact_revision: number(&json["compact_revision"]),
            hash_revision: revision,
        }))
    }

    async fn version(&self, _: Request<VersionRequest>) -> Result<Response<VersionReply>, Status> {
        let answer = self.0.call(Method::GET, "/version", "", SILENCE).await?;
        let json = json_of(&answer)?;
        let etcd_version =
            json["etcdserver"].as_str().ok_or_else(|| unusable(answer.text()))?.to_owned();
        Ok(Response::new(VersionReply { etcd_version, ..Default::default() }))
    }

    async fn chain(&self, _: Request<ChainRequest>) -> Result<Response<ChainReply>, Status> {
        runs_etcd()
    }

    async fn replace(&self, _: Request<ReplaceRequest>) -> Result<Response<ReplaceReply>, Status> {
        runs_etcd()
    }

    async fn state(&self, _: Request<ReportRequest>) -> Result<Response<ReportReply>, Status> {
        runs_etcd()
    }
}
