//! Handles the client's create, cancel and progress requests.

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::etcdserverpb::watch_request::RequestUnion;
use kelson_api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};

use super::{NO_WATCH_ID, WatchStream};
use crate::clients::budget::Use;
use crate::clients::job::Job;
use crate::watch::read_notices::Topic;
use crate::watch::subscription::{HubRequest, ProgressOrigin};
use crate::watch::watchers::{CreateError, WatcherState};
use crate::watch::{WatchReply, WatchSource, WatcherKey};

/// The memory of a watcher in its stream and in the hub, not counting its keys. Unit: bytes.
const WATCHER_BYTES: usize = 512;

impl<S: WatchSource, R> WatchStream<S, R> {
    pub(super) async fn answer(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(&request).await,
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id),
            Some(RequestUnion::ProgressRequest(_)) => {
                self.subscription.send(HubRequest::Progress(ProgressOrigin::Client));
            }
            None => {}
        }
    }

    async fn create(&mut self, request: &WatchCreateRequest) {
        // A request with a negative start revision is refused anyway, so its permissions are not
        // checked.
        let forbidden = match &self.authorizer {
            Some(authorizer) if request.start_revision >= 0 => {
                let key = match request.key.is_empty() {
                    true => Bytes::from_static(b"\0"),
                    false => request.key.clone(),
                };
                Job::run(authorizer(key, request.range_end.clone())).await.flatten().err()
            }
            _ => None,
        };
        let forbidden = match forbidden.map(denial).transpose() {
            Ok(forbidden) => forbidden,
            Err(error) => return self.end(Err(error.into())),
        };
        let revision = self.source.revision();
        let header = Some(self.source.header(revision));
        let created = WatchResponse { header, created: true, ..Default::default() };
        let watcher_key = match forbidden {
            Some(reason) => Err(reason),
            None => self.add_watcher(request, revision).map_err(|error| error.to_string()),
        };
        let watcher_key = match watcher_key {
            Ok(watcher_key) => watcher_key,
            Err(cancel_reason) => {
                return self.ready.push_back(WatchReply::bare(WatchResponse {
                    watch_id: NO_WATCH_ID,
                    canceled: true,
                    cancel_reason,
                    ..created
                }));
            }
        };
        self.subscription.hub.stats.move_watchers(1);
        self.subscription.hub.stats.move_listeners(i64::from(request.progress_notify));
        if request.progress_notify && self.watchers.progress_notify_count() == 1 {
            self.progress_timer.reset();
        }
        let watch_id =
            self.watchers.get(watcher_key).map_or(NO_WATCH_ID, |watcher| watcher.watch_id);
        self.ready.push_back(WatchReply::bare(WatchResponse { watch_id, ..created }));
        let compacted = self.source.compacted();
        let is_gone = request.start_revision != 0 && request.start_revision < compacted;
        if is_gone {
            self.cancel_compacted(watcher_key, compacted);
        } else {
            self.resume(&[watcher_key], 0);
        }
    }

    fn add_watcher(
        &mut self,
        request: &WatchCreateRequest,
        revision: i64,
    ) -> Result<WatcherKey, CreateError> {
        let bytes = WATCHER_BYTES + request.key.len() + request.range_end.len();
        self.connection_budget.note_prefix(&request.key);
        let Some(reservation) = self.connection_budget.try_reserve(Use::Stream, bytes) else {
            self.connection_budget.refuse();
            return Err(CreateError::TooMany);
        };
        let watcher_key = self.watchers.create(request, revision)?;
        if let Some(watcher) = self.watchers.get_mut(watcher_key) {
            watcher.reservation = Some(reservation);
            let topics =
                || [Topic::of_connection(&self.connection_budget), Topic::of_key(&request.key)];
            watcher.interest.topics = request.progress_notify.then(topics);
        }
        Ok(watcher_key)
    }

    fn cancel(&mut self, watch_id: i64) {
        let Some(watcher_key) = self.watchers.key_of(watch_id) else { return };
        self.remove_watcher(watcher_key);
        let header = Some(self.source.header(self.source.revision()));
        let canceled = WatchResponse { header, watch_id, canceled: true, ..Default::default() };
        self.ready.push_back(WatchReply::bare(canceled));
        self.subscription.send(HubRequest::Leave(watcher_key));
    }

    /// Cancels a watcher because history that it needs is compacted. The watcher must not be in the
    /// hub.
    pub(super) fn cancel_compacted(&mut self, watcher_key: WatcherKey, compact_revision: i64) {
        let Some(watch_id) = self.remove_watcher(watcher_key) else { return };
        self.ready.push_back(WatchReply::bare(WatchResponse {
            header: Some(self.source.header(0)),
            watch_id,
            canceled: true,
            compact_revision,
            ..Default::default()
        }));
    }

    fn remove_watcher(&mut self, watcher_key: WatcherKey) -> Option<i64> {
        let watcher = self.watchers.remove(watcher_key)?;
        let was_waiting = self.lagging.remove(&(watcher.interest.next, watcher_key));
        let is_read = watcher.state == WatcherState::Lagging && !was_waiting;
        if let Some(slice) = self.slice.as_ref().filter(|_| is_read) {
            slice.canceled.lock().insert(watcher_key);
        }
        self.subscription.hub.stats.move_watchers(-1);
        self.subscription.hub.stats.move_listeners(-i64::from(watcher.progress_notify));
        Some(watcher.watch_id)
    }
}

/// Converts a failed permission check into the cancel reason of a watcher, which is the text of a
/// gRPC status in Go's format.
///
/// # Errors
/// If this member could not complete the check, returns the error that ends the stream. Clients
/// give up a refused watcher permanently, but reopen a stream after any `Unavailable` error except
/// `no leader`.
fn denial(error: Error) -> Result<String, Error> {
    let shown = match error {
        Error::InvalidAuthToken | Error::AuthOldRevision | Error::UserEmpty => error,
        Error::PermissionDenied | Error::UserNotFound => Error::PermissionDenied,
        _ => return Err(Error::Timeout),
    };
    Ok(format!("rpc error: code = {:?} desc = {}", shown.code(), shown.text()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_decision_about_the_user_refuses_a_watcher() {
        let invalid = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
        assert_eq!(denial(Error::InvalidAuthToken).as_deref(), Ok(invalid));
        let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        assert_eq!(denial(Error::PermissionDenied).as_deref(), Ok(denied));
        assert_eq!(denial(Error::UserNotFound).as_deref(), Ok(denied));
        for unknown in [Error::NoLeader, Error::Timeout, Error::TooManyRequests, Error::Stopped] {
            let error = denial(unknown).expect_err("nobody could look up the token");
            assert!(error.code() == kelson_api::Code::Unavailable && error != Error::NoLeader);
        }
    }
}
