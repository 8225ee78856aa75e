//! Writers that behave as etcd's client does, and the check that no acknowledged write is lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{Cluster, once_healthy};
use pb::kv_client::KvClient;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::requests::put_of;

/// Outcome of one write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Acknowledged,
    /// The client received an error; the write may still have been applied.
    Failed,
}

/// Returns whether etcd's own client would retry the write without telling its caller, because the
/// server certainly did not process it.
fn is_unprocessed(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    let mut texts = Vec::new();
    while let Some(error) = cause {
        texts.push(format!("{error:?}"));
        cause = error.source();
    }
    let text = texts.join("\n");
    // Refused connections, streams above the last one of a GOAWAY, and calls that were never sent.
    ["ConnectError", "ConnectionRefused", "GoAway", "REFUSED_STREAM", "Canceled", "ChannelClosed"]
        .iter()
        .any(|known| text.contains(known))
}

/// Concurrent writers that write each key once. They rotate through the members and retry as etcd's
/// client does.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    writers: Vec<tokio::task::JoinHandle<Vec<(String, Fate, String)>>>,
}

impl Load {
    pub(crate) fn start(cluster: &Cluster, writers: usize) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let writers = (0..writers).map(|writer| {
            let channels: Vec<Channel> = (0..3).map(|member| cluster.channel(member)).collect();
            tokio::spawn(write(writer, channels, Arc::clone(&stop)))
        });
        Load { writers: writers.collect(), stop }
    }

    pub(crate) async fn finish(self) -> Vec<(String, Fate, String)> {
        self.stop.store(true, Ordering::Relaxed);
        let mut attempts = Vec::new();
        for writer in self.writers {
            attempts.extend(writer.await.expect("a writer does not panic"));
        }
        attempts
    }
}

async fn write(
    writer: usize,
    channels: Vec<Channel>,
    stop: Arc<AtomicBool>,
) -> Vec<(String, Fate, String)> {
    let mut attempts = Vec::new();
    let mut at = writer;
    while !stop.load(Ordering::Relaxed) {
        let key = format!("load/{writer}/{}", attempts.len());
        let fate = loop {
            at += 1;
            let mut kv = KvClient::new(channels[at % channels.len()].clone());
            match kv.put(put_of(&key, &key, 0)).await {
                Ok(_) => break (key, Fate::Acknowledged, String::new()),
                Err(status) if is_unprocessed(&status) => {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                // Kelson returns this code only if it did not propose the write, so a retry is
                // safe.
                Err(status) if status.code() == Code::DeadlineExceeded => {}
                Err(status) => break (key, Fate::Failed, format!("{status:?}")),
            }
        };
        attempts.push(fate);
    }
    attempts
}

/// Asserts that every acknowledged write is present, and nothing that was not attempted.
pub(crate) async fn judge(cluster: &Cluster, member: usize, attempts: &[(String, Fate, String)]) {
    let ask = || async {
        let kv = KvClient::new(cluster.channel(member));
        let request = pb::RangeRequest {
            key: "load/".into(),
            range_end: "load0".into(),
            keys_only: true,
            ..Default::default()
        };
        kv.max_decoding_message_size(usize::MAX).range(request).await
    };
    let found = once_healthy(ask).await.expect("a range").kvs;
    let attempted: BTreeMap<&[u8], Fate> =
        attempts.iter().map(|(key, fate, _)| (key.as_bytes(), *fate)).collect();
    for kv in &found {
        assert_eq!(kv.version, 1, "{:?} was written twice", kv.key);
        assert!(attempted.contains_key(kv.key.as_ref()), "{:?} was never written", kv.key);
    }
    let found: std::collections::BTreeSet<&[u8]> = found.iter().map(|kv| kv.key.as_ref()).collect();
    for (key, fate) in attempted {
        let key_text = String::from_utf8_lossy(key);
        assert!(fate != Fate::Acknowledged || found.contains(key), "{key_text} is lost");
    }
}
