//! The reads of a replay: lists, watches, and reads of the current revision. The results are
//! checked for order and completeness.

use bytes::Bytes;
use kelson_api::etcdserverpb::watch_request::RequestUnion;
use kelson_api::etcdserverpb::{
    RangeRequest, RangeResponse, RangeStreamResponse, WatchCreateRequest, WatchProgressRequest,
    WatchRequest, WatchResponse,
};
use kelson_api::mvccpb::Event;
use kelson_api::mvccpb::event::EventType;
use kelson_client::Call;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tonic::Code;

use super::calls::timed_out;
use super::channel::{Channel, Failure, Head, Responses};
use super::model::{PODS, object_of};
use super::state::{CALL_MAX, Replay};
use super::timeline::{PAGED_LIST, WATCH_DELAY};
use crate::bench::refusal::Refusal;
use crate::bench::work::{RANGE_STREAM, WATCH};

/// Number of the field `kvs` of a `RangeResponse`.
const KVS: u32 = 2;
/// Number of objects in a page of a list.
const PAGE: i64 = 10_000;

/// How far a list has come.
#[derive(Clone, Default)]
struct ListProgress {
    last: Bytes,
    count: i64,
    /// What the store says that the list has.
    announced: i64,
    revision: i64,
    has_more: bool,
}

impl Replay {
    fn all(&self, kind: usize) -> RangeRequest {
        let kind = &self.model.kinds[kind];
        let key = kind.prefix.clone().into();
        let range_end = kind.end().into();
        RangeRequest { key, range_end, ..RangeRequest::default() }
    }

    fn take(&self, kind: usize, part: &RangeResponse, listed: &mut ListProgress) {
        for kv in &part.kvs {
            self.expect(kv.key > listed.last, "a list is out of order");
            self.check(kind, kv);
            listed.last = kv.key.clone();
            listed.count += 1;
        }
        listed.announced = listed.announced.max(part.count);
        listed.has_more = part.more;
        if listed.revision == 0 {
            listed.revision = part.header.map_or(0, |header| header.revision);
        }
    }

    fn end_list(&self, kind: usize, listed: &ListProgress, name: &'static str, planned: Instant) {
        self.expect(listed.count == listed.announced, "a list lacks objects");
        if kind == PODS {
            self.time(name, planned);
        }
    }

    /// Lists a kind in pages, as the check of an apiserver's cache does. Returns the revision.
    pub(super) async fn list_pages(&self, channel: &Channel, kind: usize) -> Option<i64> {
        let planned = Instant::now();
        let mut listed = ListProgress::default();
        let mut request = RangeRequest { limit: PAGE, ..self.all(kind) };
        loop {
            let page = timeout(CALL_MAX, self.page(channel, kind, &request, &listed)).await;
            let page = page.unwrap_or_else(|_| Err(timed_out()));
            listed = page.inspect_err(|error| self.fail(&error.text)).ok()?;
            if !listed.has_more {
                self.end_list(kind, &listed, PAGED_LIST, planned);
                return Some(listed.revision);
            }
            request.key = [&listed.last, [0].as_slice()].concat().into();
            request.revision = listed.revision;
        }
    }

    /// Checks the objects of a page as they arrive, because a page of pods has 100 MB.
    async fn page(
        &self,
        channel: &Channel,
        kind: usize,
        request: &RangeRequest,
        before: &ListProgress,
    ) -> Result<ListProgress, Refusal> {
        loop {
            let head = Head { items: Some(KVS), ..self.head(RangeRequest::PATH) };
            let mut responses = channel.open(head, request.clone());
            let mut listed = before.clone();
            let failure = loop {
                match responses.next().await {
                    Ok(Some(part)) => self.take(kind, &part, &mut listed),
                    Ok(None) => return Ok(listed),
                    Err(failure) => break failure,
                }
            };
            self.recover(channel, &responses, failure, true).await?;
        }
    }

    /// Lists a kind as a starting apiserver does, before anything changes. Returns the revision.
    pub(super) async fn list_first(&self, channel: &Channel, kind: usize) -> Option<i64> {
        let planned = Instant::now();
        match self.stream(channel, kind).await {
            // etcd has no RangeStream before 3.7.
            Err(refusal) if refusal.code == Code::Unimplemented => {
                self.list_pages(channel, kind).await
            }
            Err(refusal) => {
                self.fail(refusal.text);
                None
            }
            Ok(mut listed) => {
                listed.announced = self.model.kinds[kind].count.cast_signed();
                self.end_list(kind, &listed, "all pods as a stream", planned);
                Some(listed.revision)
            }
        }
    }

    async fn stream(&self, channel: &Channel, kind: usize) -> Result<ListProgress, Refusal> {
        let given_up = Instant::now() + CALL_MAX;
        while Instant::now() < given_up {
            let mut responses = channel.open(self.head(RANGE_STREAM), self.all(kind));
            let mut listed = ListProgress::default();
            let failure = loop {
                match timeout(CALL_MAX, responses.next()).await.map_err(|_| timed_out())? {
                    Ok(Some(RangeStreamResponse { range_response })) => {
                        self.take(kind, &range_response.unwrap_or_default(), &mut listed);
                    }
                    Ok(None) => return Ok(listed),
                    Err(failure) => break failure,
                }
            };
            self.recover(channel, &responses, failure, false).await?;
        }
        Err(timed_out())
    }

    /// Reads the store's revision, as an apiserver does for a consistent read from its cache.
    pub(super) async fn read_revision(&self, channel: &Channel, kind: usize) -> Option<i64> {
        let request = RangeRequest { range_end: Bytes::new(), ..self.all(kind) };
        self.call(channel, request).await?.header.map(|header| header.revision)
    }

    /// Watches a kind after a revision, until the future is dropped. Asks for progress when `behind`
    /// is notified.
    pub(super) async fn watch(
        &self,
        channel: &Channel,
        kind: usize,
        mut revision: i64,
        behind: &Notify,
    ) {
        loop {
            let RangeRequest { key, range_end, .. } = self.all(kind);
            let create = RequestUnion::CreateRequest(WatchCreateRequest {
                key,
                range_end,
                start_revision: revision + 1,
                prev_kv: true,
                progress_notify: true,
                ..WatchCreateRequest::default()
            });
            let head = Head { is_watch: true, ..self.head(WATCH) };
            let mut responses = channel.open(head, WatchRequest { request_union: Some(create) });
            let failure = self.follow(&mut responses, kind, &mut revision, behind).await;
            if self.recover(channel, &responses, failure, true).await.is_err() {
                return self.fail("a watch was canceled");
            }
        }
    }

    /// Checks the events of one stream until it ends.
    async fn follow(
        &self,
        responses: &mut Responses,
        kind: usize,
        revision: &mut i64,
        behind: &Notify,
    ) -> Failure {
        loop {
            let response = tokio::select! {
                response = responses.next::<WatchResponse>() => response,
                () = behind.notified() => {
                    let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
                    responses.send(WatchRequest { request_union: Some(progress) });
                    continue;
                }
            };
            let response = match response {
                Ok(Some(response)) if response.canceled => {
                    // The reason is a gRPC status as Go prints it.
                    let reason = response.cancel_reason.rsplit("desc = ").next();
                    let text = reason.unwrap_or_default().to_owned();
                    return Failure::Refused(Refusal { code: Code::Cancelled, text });
                }
                Ok(Some(response)) => response,
                Ok(None) => return Failure::Refused(Refusal::broken("the watch has ended")),
                Err(failure) => return failure,
            };
            for event in &response.events {
                self.see(kind, event, revision);
            }
            if response.events.is_empty() && !response.created {
                *revision = response.header.unwrap_or_default().revision.max(*revision);
            }
        }
    }

    /// `revision` is the last one that the watcher knows of. Each write has one of its own.
    fn see(&self, kind: usize, event: &Event, revision: &mut i64) {
        let Some(kv) = &event.kv else { return self.expect(false, "an event has no key") };
        self.expect(kv.mod_revision > *revision, "an event comes twice, late or after progress");
        *revision = kv.mod_revision;
        let is_put = event.r#type() == EventType::Put;
        if is_put {
            self.check(kind, kv);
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
        self.time(WATCH_DELAY, *planned);
        *watchers -= 1;
        if *watchers == 0 {
            unseen.remove(&write);
        }
    }
}
