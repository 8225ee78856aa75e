//! Checks the authorization of every call that the proto files define, for every kind of caller. A
//! call without a row in the table fails the test, and so does a row for a call that does not
//! exist.
//!
//! In addition, there is one test for each way around the authorization checks that etcd had to
//! close.

mod case;
mod requests;
mod rows;

use std::collections::BTreeSet;

use case::{Case, TIMEOUT};
use kelson_api::{Message, etcdserverpb as pb};
use kelson_tests::binaries::root;
use kelson_tests::request::{get, with_token};
use pb::request_op::Request as Operation;
use requests::{IntoOp, KV, delete, put, then, watch};
use rows::{Rule, rows};
use tonic::{Code, Status};

/// The kinds of callers, which are the columns of the matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Who {
    /// Any caller while auth is disabled.
    WhileOff,
    NoToken,
    WrongToken,
    /// A user without permission for the keys of the requests.
    Plain,
    Root,
}

const EMPTY: (Code, &str) = (Code::InvalidArgument, "etcdserver: user name is empty");
const WRONG: (Code, &str) = (Code::Unauthenticated, "etcdserver: invalid auth token");
const DENIED: (Code, &str) = (Code::PermissionDenied, "etcdserver: permission denied");

/// Returns the error that a caller gets under a rule; `None` if the call is authorized.
fn refusal(rule: Rule, who: Who) -> Option<(Code, &'static str)> {
    if rule == Rule::Contest {
        let refusal = refusal(Rule::Key, who);
        return refusal.map(|(_, text)| (Code::Unknown, text));
    }
    match (who, rule) {
        (Who::WhileOff | Who::Root, _) | (_, Rule::Open) => None,
        (Who::WrongToken, _) => Some(WRONG),
        (_, Rule::Anybody) => None,
        (Who::NoToken, _) => Some(EMPTY),
        (Who::Plain, Rule::User) => None,
        (Who::Plain, Rule::Key | Rule::Root | Rule::Contest) => Some(DENIED),
    }
}

/// Returns the paths of all calls in the proto files for clients.
fn calls() -> BTreeSet<String> {
    let proto = root().join("proto");
    let files = std::fs::read_dir(proto.join("etcd")).expect("proto files");
    let names = files.map(|file| file.expect("a file").file_name().into_string().expect("text"));
    let names: Vec<String> = names.map(|name| format!("etcd/{name}")).collect();
    let compiled = protox::compile(names, [&proto]).expect("the proto files compile");
    let mut calls = BTreeSet::new();
    for file in &compiled.file {
        for service in &file.service {
            let service_name = format!("{}.{}", file.package(), service.name());
            let methods = service.method.iter();
            calls.extend(methods.map(|method| format!("/{service_name}/{}", method.name())));
        }
    }
    calls
}

/// Makes all calls as `who`. Returns those that did not end as expected.
fn differences(case: &mut Case, who: Who) -> Vec<String> {
    case.become_user(who);
    let mut found = Vec::new();
    let mut rows = rows();
    if who == Who::WhileOff {
        // The last two rows enable and disable auth. Swap them, so that auth stays disabled until
        // the last call.
        let last = rows.len() - 1;
        rows.swap(last - 1, last);
    }
    for row in rows {
        let answer = case.call(&row.path, row.request.clone());
        let came = answer.as_ref().map_or_else(Status::code, |_| Code::Ok);
        let text =
            answer.as_ref().map_or_else(|status| status.message().to_owned(), |_| String::new());
        let is_login = row.path.ends_with("/Authenticate");
        let fits = match refusal(row.rule, who) {
            Some((code, refusal)) => came == code && text == refusal,
            None if is_login && who == Who::WhileOff => came == Code::FailedPrecondition,
            // An authorized call may fail, but not with one of the refusals.
            None => came == row.passed && ![EMPTY.1, WRONG.1, DENIED.1].contains(&text.as_str()),
        };
        if !fits {
            found.push(format!("{who:?} {} {}: {came:?} {text}", row.path, row.what));
        }
    }
    found
}

#[test]
fn every_call_has_a_row() {
    let rows: BTreeSet<String> = rows().iter().map(|row| row.path.clone()).collect();
    assert_eq!(rows, calls());
}

#[test]
fn everybody_may_do_everything_while_auth_is_off() {
    let found = differences(&mut Case::new(), Who::WhileOff);
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn without_a_right_token_nothing_is_told_or_changed() {
    let mut case = Case::enabled();
    let before = case.state();
    let mut found = differences(&mut case, Who::NoToken);
    found.extend(differences(&mut case, Who::WrongToken));
    case.become_user(Who::NoToken);
    assert_eq!(case.state(), before, "{}", found.join("\n"));
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn a_plain_user_may_do_what_is_his() {
    let mut case = Case::enabled();
    let before = case.state();
    let found = differences(&mut case, Who::Plain);
    let after = case.state();
    // Two permitted writes, a put and a transaction, each created a revision.
    assert_eq!((after.0, after.1, after.2), (before.0 + 2, before.1, before.2));
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn root_may_do_everything() {
    let mut case = Case::enabled();
    let found = differences(&mut case, Who::Root);
    assert!(found.is_empty(), "{}", found.join("\n"));
    case.token = None;
    assert_eq!(case.state().2, 0, "it ended with auth off");
}

/// The permission check covers the keys of nested transactions.
#[test]
fn nesting_hides_no_operation() {
    let mut case = Case::enabled();
    case.become_user(Who::Plain);
    let mut request = then(put("k").into_op());
    for _ in 0..8 {
        case.denied(KV[4], request.clone());
        let read = then(Operation::RequestRange(get("k")));
        let beside = pb::RequestOp { request: Some(Operation::RequestTxn(read)) };
        case.denied(KV[4], pb::TxnRequest { failure: vec![beside], ..Default::default() });
        request = then(Operation::RequestTxn(request));
    }
    let mut own = then(put("w").into_op());
    for _ in 0..8 {
        case.ok(KV[4], own.clone());
        own = then(Operation::RequestTxn(own));
    }
}

/// A user who may write a key but not read it must not get its old value.
#[test]
fn prev_kv_is_a_read() {
    let mut case = Case::enabled();
    case.become_user(Who::Plain);
    case.ok(KV[2], put("w"));
    let with_prev = pb::PutRequest { prev_kv: true, ..put("w") };
    case.denied(KV[2], with_prev.clone());
    case.denied(KV[4], then(with_prev.into_op()));
    let deletion = pb::DeleteRangeRequest { prev_kv: true, ..delete("w") };
    case.denied(KV[3], deletion.clone());
    case.denied(KV[4], then(Operation::RequestDeleteRange(deletion)));
    case.ok(KV[2], pb::PutRequest { prev_kv: true, ..put("p") });
    case.ok(KV[3], delete("w"));
}

/// A user cannot use a lease if a key is attached to it that the user may not write.
#[test]
fn no_key_is_attached_to_a_lease_of_others() {
    let mut case = Case::enabled();
    case.become_user(Who::Plain);
    let with = |lease| pb::PutRequest { lease, ..put("w") };
    case.denied(KV[2], with(1));
    case.denied(KV[4], then(with(1).into_op()));
    case.denied(KV[4], then(Operation::RequestTxn(then(with(1).into_op()))));
    case.denied("/etcdserverpb.Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 1 });
    case.denied("/etcdserverpb.Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: 1 });
    case.ok(KV[2], with(2));
    case.ok("/etcdserverpb.Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: 2 });
}

/// A watch of one key must not become a watch of all keys from that key on.
#[test]
fn a_watch_of_one_key_shows_one_key() {
    let mut case = Case::enabled();
    case.become_user(Who::Plain);
    let token = case.token.clone().expect("a token");
    for end in ["\0", "q", "z"] {
        case.denied("/etcdserverpb.Watch/Watch", watch("p", end));
    }
    case.denied("/etcdserverpb.Watch/Watch", watch("", ""));
    let channel = case.channel.clone();
    let mut events = case.runtime.block_on(async {
        let mut client = pb::watch_client::WatchClient::new(channel);
        let requests = futures::StreamExt::chain(
            tokio_stream::iter([watch("p", "")]),
            tokio_stream::pending(),
        );
        let request = with_token(&token, requests);
        let mut events = client.watch(request).await.expect("a stream").into_inner();
        let created = events.message().await.expect("an answer").expect("a message");
        assert!(created.created && !created.canceled);
        events
    });
    case.become_user(Who::Root);
    for key in ["k", "q", "p\0", "z", "p"] {
        case.ok(KV[2], put(key));
    }
    let message = async { tokio::time::timeout(TIMEOUT, events.message()).await };
    let message = case.runtime.block_on(message).expect("in time").expect("an answer");
    let keys: Vec<_> =
        message.expect("a message").events.into_iter().flat_map(|it| it.kv).collect();
    assert_eq!(keys.len(), 1);
    assert_eq!(&keys[0].key[..], b"p");
}

/// Only users may see the members and alarms of the cluster.
#[test]
fn members_and_alarms_are_for_users() {
    let mut case = Case::enabled();
    let list = pb::MemberListRequest { linearizable: false };
    for who in [Who::NoToken, Who::WrongToken] {
        case.become_user(who);
        let expected = refusal(Rule::User, who).expect("a refusal");
        for (path, request) in [
            ("/etcdserverpb.Cluster/MemberList", list.encode_to_vec()),
            ("/etcdserverpb.Maintenance/Alarm", pb::AlarmRequest::default().encode_to_vec()),
            ("/etcdserverpb.Maintenance/Status", Vec::new()),
        ] {
            let status = case.call(path, request).expect_err("refused");
            assert_eq!((status.code(), status.message()), expected, "{path}");
        }
    }
    case.become_user(Who::Plain);
    case.ok("/etcdserverpb.Cluster/MemberList", list);
    case.ok("/etcdserverpb.Maintenance/Alarm", pb::AlarmRequest::default());
    let raise = pb::AlarmRequest { action: 1, member_id: 1, alarm: 1 };
    case.denied("/etcdserverpb.Maintenance/Alarm", raise);
}
