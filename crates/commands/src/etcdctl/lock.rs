//! `lock`: waits for a lock, and holds it until a signal or for as long as a command runs.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::ExitStatusExt;

use bytes::Bytes;
use clap::Command;
use kelson_api::etcdserverpb::RangeResponse;
use kelson_client::Session;

use super::Invocation;
use super::args::{command, number};
use super::print::Answer;
use super::queue::{self, QueueEntry};
use super::watch::{child, start_reason, status_reason};
use crate::common::failure::{BAD_ARGUMENTS, Failure};
use crate::common::signals::StopSignals;

/// Time to live of the session if the flag has no useful value. Source: etcd's Go client.
const TTL: i64 = 60;

pub(super) fn commands() -> [Command; 1] {
    let lock = command(
        "lock [options] <lockname> [command args...]",
        "Waits for a lock, and holds it until interrupted or until the command exits.",
        &["lock backup", "lock backup -- sh -c 'tar czf backup.tgz data'"],
    );
    let ttl = number("ttl", "seconds until the lock is released if this process dies");
    [lock.arg(ttl.default_value("10"))]
}

pub(super) async fn lock(invocation: Invocation<'_>) -> Result<(), Failure> {
    let words = invocation.words();
    let Some((name, exec)) = words.split_first() else {
        let text = "lock takes a lock name argument and an optional command to execute";
        return Err(Failure::new(BAD_ARGUMENTS, text));
    };
    let (client, printer) = invocation.client().await?;
    let ttl = Some(invocation.number("ttl")).filter(|ttl| *ttl > 0).unwrap_or(TTL);
    let mut session = Session::open(&client, ttl).await?;
    let mut signals = StopSignals::listen()?;
    let waited = queue::wait(&client, name, session.lease, Bytes::new(), &mut signals).await;
    let (entry, own) = match waited {
        Ok(waited) => waited,
        Err(error) => {
            // Closing the session deletes the key, too.
            session.close().await;
            return Err(error.into());
        }
    };
    if own.kvs.is_empty() {
        return Err(Failure::error("mutex: session is expired"));
    }
    if !exec.is_empty() {
        let ended = run(exec, &entry, &own).await;
        let left = entry.leave().await;
        session.close().await;
        ended?;
        return Ok(left?);
    }
    printer.print(&Answer::Range(&own))?;
    tokio::select! {
        () = signals.received() => {
            let left = entry.leave().await;
            session.close().await;
            Ok(left?)
        }
        () = session.expired() => Err(Failure::error("session expired")),
    }
}

/// Runs the command. Its exit code becomes that of this process.
async fn run(words: &[Bytes], entry: &QueueEntry, own: &RangeResponse) -> Result<(), Failure> {
    let words: Vec<OsString> = words.iter().map(|word| OsString::from_vec(word.to_vec())).collect();
    let revision = own.header.map_or(0, |header| header.revision);
    let mut process = child(&words);
    process
        .env("ETCD_LOCK_KEY", OsString::from_vec(entry.key.to_vec()))
        .env("ETCD_LOCK_REV", revision.to_string());
    let ended = tokio::task::spawn_blocking(move || process.status()).await;
    match ended.map_err(Failure::error)? {
        Ok(status) if status.success() => Ok(()),
        // Go has the code -1 for a process that a signal has ended.
        Ok(status) => {
            let code = if status.signal().is_some() { None } else { status.code() };
            let code = code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX);
            Err(Failure::new(code, status_reason(status)))
        }
        Err(error) => Err(Failure::error(start_reason(&words[0], &error))),
    }
}
