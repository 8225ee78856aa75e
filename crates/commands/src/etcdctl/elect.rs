//! `elect`: takes part in an election, or shows who leads.

use bytes::Bytes;
use clap::Command;
use kelson_api::etcdserverpb::{RangeResponse, WatchCreateRequest};
use kelson_api::mvccpb::event::EventType;
use kelson_client::{CallError, Client, Session, Watch, WatchEnd};

use super::Invocation;
use super::args::{command, switch};
use super::keys::prefix_end;
use super::print::{Answer, Printer};
use super::queue::{self, oldest};
use crate::common::failure::{BAD_ARGUMENTS, Failure};
use crate::common::signals::StopSignals;

/// TTL of a candidate's lease. Unit: seconds. Source: etcd's Go client.
const TTL: i64 = 60;

pub(super) fn commands() -> [Command; 1] {
    let elect = command(
        "elect [options] <election-name> [proposal]",
        "Campaigns for leadership and holds it until interrupted, or shows the leader.",
        &["elect scheduler $(hostname)", "elect scheduler --listen"],
    );
    [elect.arg(switch("listen", "show each new leader").short('l'))]
}

pub(super) async fn elect(invocation: Invocation<'_>) -> Result<(), Failure> {
    let words = invocation.words();
    let bad = |text: &str| Err(Failure::new(BAD_ARGUMENTS, text));
    if words.is_empty() || words.len() > 2 {
        return bad("elect takes one election name argument and an optional proposal argument");
    }
    let (client, printer) = invocation.client().await?;
    match (words.get(1), invocation.is_set("listen")) {
        (None, false) => bad("no proposal argument but -l not set"),
        (Some(_), true) => bad("proposal given but -l is set"),
        (None, true) => {
            let mut signals = StopSignals::listen()?;
            tokio::select! {
                () = signals.received() => Ok(()),
                ended = observe(&client, &printer, &words[0]) => ended,
            }
        }
        (Some(proposal), false) => campaign(&client, &printer, &words[0], proposal.clone()).await,
    }
}

async fn campaign(
    client: &Client,
    printer: &Printer,
    name: &Bytes,
    proposal: Bytes,
) -> Result<(), Failure> {
    let mut session = Session::open(client, TTL).await?;
    let mut signals = StopSignals::listen()?;
    let waited = queue::wait(client, name, session.lease, proposal, &mut signals).await;
    let (entry, own) = match waited {
        Ok(waited) => waited,
        Err(error) => {
            // Closing the session deletes the key, too.
            session.close().await;
            return Err(error.into());
        }
    };
    printer.print(&Answer::Range(&own))?;
    tokio::select! {
        () = signals.received() => {}
        () = session.expired() => return Err(Failure::error("elect: session expired")),
    }
    let left = entry.leave().await;
    session.close().await;
    Ok(left?)
}

/// Prints the leader, each change of its proposal, and then the next leader.
async fn observe(client: &Client, printer: &Printer, name: &Bytes) -> Result<(), Failure> {
    loop {
        let found = client.call(oldest(name)).await?;
        let revision = found.header.map_or(0, |header| header.revision);
        let Some(leader) = found.kvs.first() else {
            wait_for_candidate(client, name, revision + 1).await?;
            continue;
        };
        printer.print(&Answer::Range(&RangeResponse {
            header: found.header,
            kvs: vec![leader.clone()],
            ..RangeResponse::default()
        }))?;
        let create = WatchCreateRequest {
            key: leader.key.clone(),
            start_revision: revision + 1,
            ..WatchCreateRequest::default()
        };
        let mut watch = Watch::new(client.clone(), create);
        'leads: loop {
            let response = match watch.next().await {
                Ok(response) => response,
                Err(end) if is_compacted(&end) => break,
                Err(end) => return Err(CallError::from(end).into()),
            };
            for event in &response.events {
                if event.r#type() == EventType::Delete {
                    break 'leads;
                }
                printer.print(&Answer::Range(&RangeResponse {
                    header: response.header,
                    kvs: event.kv.clone().into_iter().collect(),
                    ..RangeResponse::default()
                }))?;
            }
        }
    }
}

async fn wait_for_candidate(client: &Client, name: &Bytes, revision: i64) -> Result<(), Failure> {
    let prefix = Bytes::from([name, &b"/"[..]].concat());
    let create = WatchCreateRequest {
        range_end: prefix_end(&prefix),
        key: prefix,
        start_revision: revision,
        ..WatchCreateRequest::default()
    };
    let mut watch = Watch::new(client.clone(), create);
    loop {
        match watch.next().await {
            Ok(response) => {
                if response.events.iter().any(|event| event.r#type() == EventType::Put) {
                    return Ok(());
                }
            }
            Err(end) if is_compacted(&end) => return Ok(()),
            Err(end) => return Err(CallError::from(end).into()),
        }
    }
}

/// Whether a watch has ended because its start revision is compacted. The caller then reads the
/// latest state.
fn is_compacted(end: &WatchEnd) -> bool {
    matches!(end, WatchEnd::Canceled(response) if response.compact_revision > 0)
}
