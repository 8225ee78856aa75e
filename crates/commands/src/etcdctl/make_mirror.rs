//! `make-mirror`: copies all keys under a prefix to another cluster, and then each change.

use std::time::Duration;

use bytes::Bytes;
use clap::Command;
use kelson_api::Error;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchResponse,
};
use kelson_api::mvccpb::event::EventType;
use kelson_client::{Client, TlsOptions, Watch, WatchEnd};
use tokio::time::{Instant, interval_at};

use super::Invocation;
use super::args::{command, number, switch, text};
use super::keys::{ZERO, prefix_end};
use super::settings::{connector, login};
use crate::common::failure::{BAD_ARGUMENTS, Failure};
use crate::common::progress::{Progress, Unit};

/// Keys in one response. Source: etcd's Go client.
const PAGE: i64 = 1000;
/// The number of copied keys is printed at this interval. Source: etcdctl.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

pub(super) fn commands() -> [Command; 1] {
    let mirror = command(
        "make-mirror [options] <destination>",
        "Copies all keys to another cluster, and then each change until it is stopped.",
        &["make-mirror 10.1.0.1:2379 --prefix=config/ --dest-prefix=copy/"],
    );
    [mirror
        .arg(text("prefix", "PREFIX", "copy only keys with this prefix"))
        .arg(number("rev", "copy only the changes from this revision on"))
        .arg(number("max-txn-ops", "maximum changes per transaction").default_value("128"))
        .arg(text("dest-prefix", "PREFIX", "replace --prefix with this prefix"))
        .arg(switch("no-dest-prefix", "remove --prefix"))
        .arg(text("dest-cert", "FILE", "client certificate for the destination"))
        .arg(text("dest-key", "FILE", "private key of that certificate"))
        .arg(text("dest-cacert", "FILE", "CAs of the destination"))
        .arg(
            switch("dest-insecure-transport", "no TLS to a destination without https://")
                .default_value("true"),
        )
        .arg(text("dest-user", "NAME[:PASSWORD]", "the user at the destination"))
        .arg(text("dest-password", "PASSWORD", "password of --dest-user"))]
}

/// A copy in progress.
struct Mirror {
    target: Client,
    prefix: Bytes,
    target_prefix: Bytes,
    operations_max: usize,
    /// Number of copied changes.
    copied: u64,
    progress: Progress,
}

pub(super) async fn make_mirror(invocation: Invocation<'_>) -> Result<(), Failure> {
    let bad = |text: &str| Failure::new(BAD_ARGUMENTS, text);
    let [destination] = &invocation.texts()?[..] else {
        return Err(bad("make-mirror takes one destination argument"));
    };
    let option = |name: &str| invocation.text(name);
    let prefix = option("prefix");
    let target_prefix = option("dest-prefix");
    let drops_prefix = invocation.is_set("no-dest-prefix");
    if drops_prefix && !target_prefix.is_empty() {
        return Err(bad(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
        ));
    }
    let cert = option("dest-cert");
    let key = option("dest-key");
    let cacert = option("dest-cacert");
    let names_files = [&cert, &key, &cacert].iter().any(|file| !file.is_empty());
    let is_default = names_files || !invocation.is_set("dest-insecure-transport");
    let tls = TlsOptions { cert, key, cacert, is_default, ..TlsOptions::default() };
    let mut settings = invocation.settings().await?;
    let source = settings.client(None).await?;
    settings.connector = connector(&tls)?;
    settings.options.tls = tls;
    settings.options.login = login(&option("dest-user"), option("dest-password"), String::new())?;
    let target = settings.client_of(vec![destination.clone()], None).await?;
    let keeps_prefix = target_prefix.is_empty() && !drops_prefix;
    let operations_max = usize::try_from(invocation.number("max-txn-ops")).unwrap_or(0).max(1);
    let mut mirror = Mirror {
        target,
        target_prefix: if keeps_prefix { prefix.clone() } else { target_prefix }.into(),
        prefix: prefix.into(),
        operations_max,
        copied: 0,
        progress: Progress::new("copying", Unit::Keys),
    };
    let from = invocation.number("rev");
    let next = if from > 1 { from } else { mirror.copy_all(&source).await? + 1 };
    mirror.follow(&source, next).await
}

impl Mirror {
    /// Copies all keys as they are now, and returns their revision.
    async fn copy_all(&mut self, source: &Client) -> Result<i64, Failure> {
        let (mut key, range_end) = match self.prefix.is_empty() {
            true => (ZERO, ZERO),
            false => (self.prefix.clone(), prefix_end(&self.prefix)),
        };
        let mut revision = 0;
        loop {
            let request = RangeRequest {
                key,
                range_end: range_end.clone(),
                limit: PAGE,
                revision,
                ..RangeRequest::default()
            };
            let page = source.call(request).await?;
            if revision == 0 {
                revision = page.header.map_or(0, |header| header.revision);
            }
            let total = self.copied + page.count.unsigned_abs();
            for kv in &page.kvs {
                let key = self.renamed(&kv.key);
                let put = PutRequest { key, value: kv.value.clone(), ..PutRequest::default() };
                self.target.call_idempotent(put).await?;
                self.copied += 1;
                self.progress.set(self.copied, total);
            }
            match page.kvs.last() {
                Some(last) if page.more => key = [&last.key[..], b"\0"].concat().into(),
                _ => return Ok(revision),
            }
        }
    }

    async fn follow(&mut self, source: &Client, next: i64) -> Result<(), Failure> {
        let (key, range_end) = match self.prefix.is_empty() {
            true => (ZERO, ZERO),
            false => (self.prefix.clone(), prefix_end(&self.prefix)),
        };
        let create =
            WatchCreateRequest { key, range_end, start_revision: next, ..Default::default() };
        let mut watch = Watch::new(source.clone(), create);
        let mut reports = interval_at(Instant::now() + REPORT_INTERVAL, REPORT_INTERVAL);
        loop {
            tokio::select! {
                _ = reports.tick() => println!("{}", self.copied),
                received = watch.next() => match received {
                    Ok(response) => self.copy(response).await?,
                    Err(WatchEnd::Canceled(response)) if response.compact_revision > 0 => {
                        return Err(Failure::error(Error::Compacted));
                    }
                    Err(end) => return Err(kelson_client::CallError::from(end).into()),
                },
            }
        }
    }

    /// Copies changes. Those of one revision stay together if their number allows it.
    async fn copy(&mut self, response: WatchResponse) -> Result<(), Failure> {
        let mut operations = Vec::new();
        let mut revision = 0;
        for event in response.events {
            let kind = event.r#type();
            let Some(kv) = event.kv else { continue };
            if kv.mod_revision != revision || operations.len() == self.operations_max {
                self.send(std::mem::take(&mut operations)).await?;
            }
            revision = kv.mod_revision;
            let key = self.renamed(&kv.key);
            let request = match kind {
                EventType::Put => Request::RequestPut(PutRequest {
                    key,
                    value: kv.value,
                    ..PutRequest::default()
                }),
                EventType::Delete => Request::RequestDeleteRange(DeleteRangeRequest {
                    key,
                    ..DeleteRangeRequest::default()
                }),
            };
            operations.push(RequestOp { request: Some(request) });
        }
        self.send(operations).await
    }

    async fn send(&mut self, success: Vec<RequestOp>) -> Result<(), Failure> {
        if success.is_empty() {
            return Ok(());
        }
        self.copied += success.len() as u64;
        // The request may be repeated: it writes the same values again.
        self.target.call_idempotent(TxnRequest { success, ..TxnRequest::default() }).await?;
        self.progress.set(self.copied, 0);
        Ok(())
    }

    fn renamed(&self, key: &Bytes) -> Bytes {
        match key.strip_prefix(&self.prefix[..]) {
            Some(rest) => [&self.target_prefix[..], rest].concat().into(),
            None => key.clone(),
        }
    }
}
