//! The reads of a replay: lists, watches, and the reads of the revision. All that arrives is checked.

use bytes::Bytes;
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest};
use kelson_api::mvccpb::Event;
use kelson_api::mvccpb::event::EventType;
use kelson_client::{Client, Watch};
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::model::{PODS, object_of};
use super::state::{CALL_MAX, Replay};

/// Number of objects in a page of a list.
const PAGE: i64 = 10_000;

/// How far a list has come.
#[derive(Default)]
struct Listed {
    last: Bytes,
    count: i64,
    /// What the store says that the list has.
    announced: i64,
    revision: i64,
}

impl Replay {
    fn all(&self, kind: usize) -> RangeRequest {
        let kind = &self.model.kinds[kind];
        let (key, range_end) = (kind.prefix.clone().into(), kind.end().into());
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }

    fn take(&self, kind: usize, part: &RangeResponse, listed: &mut Listed) {
        for kv in &part.kvs {
            self.expect(kv.key > listed.last, "a list is out of order");
            self.check(kind, kv);
            listed.last = kv.key.clone();
            listed.count += 1;
        }
        listed.announced = listed.announced.max(part.count);
        if listed.revision == 0 {
            listed.revision = part.header.map_or(0, |header| header.revision);
        }
    }

    fn end_list(&self, kind: usize, listed: &Listed, name: &'static str, planned: Instant) {
        self.expect(listed.count == listed.announced, "a list lacks objects");
        if kind == PODS {
            self.time(name, planned);
        }
    }

    /// Lists a kind in pages, as the check of an apiserver's cache does. Returns the revision.
    pub(super) async fn list_pages(&self, client: &Client, kind: usize) -> Option<i64> {
        let (planned, mut listed) = (Instant::now(), Listed::default());
        let mut request = RangeRequest { limit: PAGE, ..self.all(kind) };
        loop {
            let page = self.call(client, request.clone()).await?;
            self.take(kind, &page, &mut listed);
            if !page.more {
                self.end_list(kind, &listed, "all pods in pages", planned);
                return Some(listed.revision);
            }
            request.key = [&listed.last, [0].as_slice()].concat().into();
            request.revision = listed.revision;
        }
    }

    /// Lists a kind as a starting apiserver does, before anything changes. Returns the revision.
    pub(super) async fn list_first(&self, client: &Client, kind: usize) -> Option<i64> {
        let (planned, mut listed) = (Instant::now(), Listed::default());
        match self.stream(client, kind, &mut listed).await {
            // etcd has no RangeStream before 3.7.
            Err(status) if status.code() == Code::Unimplemented => {
                self.list_pages(client, kind).await
            }
            Err(status) => {
                self.fail(status.message());
                None
            }
            Ok(()) => {
                listed.announced = self.model.kinds[kind].count.cast_signed();
                self.end_list(kind, &listed, "all pods as a stream", planned);
                Some(listed.revision)
            }
        }
    }

    async fn stream(
        &self,
        client: &Client,
        kind: usize,
        listed: &mut Listed,
    ) -> Result<(), Status> {
        let silent = |_| Status::deadline_exceeded("a list is not answered");
        let opened = async {
            let kv = KvClient::new(client.connected().await);
            kv.max_decoding_message_size(client.receive_max()).range_stream(self.all(kind)).await
        };
        let mut parts = tokio::time::timeout(CALL_MAX, opened).await.map_err(silent)??.into_inner();
        while let Some(part) =
            tokio::time::timeout(CALL_MAX, parts.message()).await.map_err(silent)??
        {
            self.take(kind, &part.range_response.unwrap_or_default(), listed);
        }
        Ok(())
    }

    /// Reads the store's revision, as an apiserver does for a consistent read from its cache.
    pub(super) async fn read_revision(&self, client: &Client, kind: usize) -> Option<i64> {
        let request = RangeRequest { range_end: Bytes::new(), ..self.all(kind) };
        self.call(client, request).await?.header.map(|header| header.revision)
    }

    /// Watches a kind after a revision, until the future is dropped. Asks for progress when `behind`
    /// is notified.
    pub(super) async fn watch(
        &self,
        client: &Client,
        kind: usize,
        mut revision: i64,
        behind: &Notify,
    ) {
        let RangeRequest { key, range_end, .. } = self.all(kind);
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: revision + 1,
            prev_kv: true,
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        let mut watch = Watch::new(client.clone(), create);
        loop {
            let response = tokio::select! {
                response = watch.next() => response,
                () = behind.notified() => {
                    watch.request_progress();
                    continue;
                }
            };
            let Ok(response) = response else { return self.fail("a watch was canceled") };
            for event in &response.events {
                self.see(kind, event, &mut revision);
            }
            if response.events.is_empty() && !response.created {
                revision = revision.max(response.header.unwrap_or_default().revision);
            }
        }
    }

    /// `revision` is the last one that the watcher knows of. Each write has one of its own.
    fn see(&self, kind: usize, event: &Event, revision: &mut i64) {
        let kv = event.kv.clone().unwrap_or_default();
        self.expect(kv.mod_revision > *revision, "an event comes twice, late or after progress");
        *revision = kv.mod_revision;
        let is_put = event.r#type() == EventType::Put;
        if is_put {
            self.check(kind, &kv);
        }
        match &event.prev_kv {
            Some(before) => {
                self.check(kind, before);
                self.expect(!is_put || before.version + 1 == kv.version, "a wrong previous value");
            }
            None => self.expect(is_put && kv.version == 1, "an event lacks its previous value"),
        }
        let write = (kind, object_of(&kv.key).unwrap_or(u64::MAX), kv.version);
        let mut unseen = self.unseen.lock();
        // A write that has failed may have taken effect.
        let Some((planned, watchers)) = unseen.get_mut(&write) else { return };
        self.time("watch delay", *planned);
        *watchers -= 1;
        if *watchers == 0 {
            unseen.remove(&write);
        }
    }
}
