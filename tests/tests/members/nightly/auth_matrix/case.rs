//! A member with users, and a client that sends it any request as one of them.

use std::time::Duration;

use kelson_api::authpb::permission::Type;
use kelson_api::{Message, etcdserverpb as pb};
use kelson_testkit::member::Member;
use kelson_tests::start;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::requests::{add_user, allow, grant_role, put};
use super::{DENIED, Who};

/// Time limit for one call.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// A codec that passes encoded messages through unchanged.
#[derive(Clone, Copy, Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        bytes::BufMut::put_slice(out, &item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, input: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        let mut message = vec![0; bytes::Buf::remaining(input)];
        bytes::Buf::copy_to_slice(input, &mut message);
        Ok(Some(message))
    }
}

/// A member with a plain user besides root, and a client that makes calls as one of the [`Who`].
pub(crate) struct Case {
    pub(crate) runtime: tokio::runtime::Runtime,
    pub(crate) channel: Channel,
    pub(crate) token: Option<String>,
    _server: Member,
}

impl Case {
    /// Creates users, leases and keys. Auth stays disabled.
    pub(crate) fn new() -> Case {
        let server = start::member(&["--bcrypt-cost=4"]);
        let runtime = kelson_tests::runtime();
        let channel = runtime.block_on(async { server.channel() });
        let mut case = Case { runtime, channel, token: None, _server: server };
        for name in ["root", "plain", "gone"] {
            case.ok("/etcdserverpb.Auth/UserAdd", add_user(name));
        }
        for role in ["plain", "spare"] {
            case.ok("/etcdserverpb.Auth/RoleAdd", pb::AuthRoleAddRequest { name: role.into() });
        }
        for (role, kind, key) in [
            ("plain", Type::Readwrite, "p"),
            ("plain", Type::Read, "r"),
            ("plain", Type::Write, "w"),
            ("spare", Type::Read, "x"),
        ] {
            case.ok("/etcdserverpb.Auth/RoleGrantPermission", allow(role, kind, key, ""));
        }
        for (user, role) in [("root", "root"), ("plain", "plain"), ("gone", "spare")] {
            case.ok("/etcdserverpb.Auth/UserGrantRole", grant_role(user, role));
        }
        for id in [1, 2] {
            case.ok("/etcdserverpb.Lease/LeaseGrant", pb::LeaseGrantRequest { ttl: 1000, id });
        }
        for key in ["k", "p", "r", "w"] {
            let lease = i64::from(key == "k");
            case.ok("/etcdserverpb.KV/Put", pb::PutRequest { lease, ..put(key) });
        }
        case
    }

    pub(crate) fn enabled() -> Case {
        let mut case = Case::new();
        case.ok("/etcdserverpb.Auth/AuthEnable", pb::AuthEnableRequest {});
        case
    }

    pub(crate) fn become_user(&mut self, who: Who) {
        self.token = None;
        let name = match who {
            Who::WhileOff | Who::NoToken => return,
            Who::WrongToken => {
                self.token = Some("aaaaaaaaaaaaaaaa.1".to_owned());
                return;
            }
            Who::Plain => "plain",
            Who::Root => "root",
        };
        let login = pb::AuthenticateRequest { name: name.into(), password: "secret".into() };
        let answer = self.ok("/etcdserverpb.Auth/Authenticate", login);
        let answer = pb::AuthenticateResponse::decode(&answer[..]).expect("an answer");
        self.token = Some(answer.token);
    }

    /// Makes a call of any kind, unary or streaming, and returns the first message of the answer.
    pub(crate) fn call(&mut self, path: &str, request: Vec<u8>) -> Result<Vec<u8>, Status> {
        let call = async {
            let mut grpc = tonic::client::Grpc::new(self.channel.clone());
            grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            let mut request = Request::new(tokio_stream::iter([request]));
            if let Some(token) = &self.token {
                request.metadata_mut().insert("token", token.parse().expect("ASCII"));
            }
            let path = path.parse().expect("a path");
            let mut answers = grpc.streaming(request, path, Raw).await?.into_inner();
            let first = answers.message().await?;
            first.ok_or_else(|| Status::unknown("the call ended without an answer"))
        };
        let limited = async { tokio::time::timeout(TIMEOUT, call).await };
        let answer = self.runtime.block_on(limited).expect("an answer in time")?;
        if path == "/etcdserverpb.Watch/Watch" {
            return refused_watch(&answer).map_or(Ok(answer), Err);
        }
        Ok(answer)
    }

    pub(crate) fn ok(&mut self, path: &str, request: impl Message) -> Vec<u8> {
        self.call(path, request.encode_to_vec()).unwrap_or_else(|status| panic!("{path}: {status}"))
    }

    /// Makes a call that must fail with "permission denied".
    pub(crate) fn denied(&mut self, path: &str, request: impl Message) {
        let answer = self.call(path, request.encode_to_vec());
        let status = answer.expect_err("it is not allowed");
        assert_eq!((status.code(), status.message()), DENIED, "{path}");
    }

    /// Returns the store revision, the auth revision and whether auth is enabled, to detect
    /// changes.
    pub(crate) fn state(&mut self) -> (i64, u64, i64) {
        let answer = self.ok("/etcdserverpb.Auth/AuthStatus", pb::AuthStatusRequest {});
        let status = pb::AuthStatusResponse::decode(&answer[..]).expect("an answer");
        let header = status.header.as_ref().expect("a header");
        (header.revision, status.auth_revision, i64::from(status.enabled))
    }
}

/// The server refuses a watch with a message in its stream, not with the status of the call.
fn refused_watch(answer: &[u8]) -> Option<Status> {
    let answer = pb::WatchResponse::decode(answer).expect("a watch response");
    assert!(answer.created);
    let reason = answer.cancel_reason.strip_prefix("rpc error: code = ")?;
    let (code, text) = reason.split_once(" desc = ").expect("a status as Go writes it");
    assert_eq!((answer.watch_id, answer.canceled), (-1, true));
    let codes = [Code::InvalidArgument, Code::PermissionDenied, Code::Unauthenticated];
    let code = codes.into_iter().find(|known| format!("{known:?}") == code).expect("a known code");
    Some(Status::new(code, text))
}
