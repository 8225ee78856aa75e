//! The checks that every call must pass before its service handles it: a learner answers only a few
//! requests, the client's API version must be valid UTF-8, and a client that requires a leader gets
//! an error if there is none. Admitting a call returns its [`Caller`], whose permissions the
//! service must check. `validate` checks the request messages themselves.

use std::sync::Arc;

use kelson_api::Error;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Status};

use super::caller::Caller;
use crate::app::App;
use crate::auth::authenticator::Credentials;
use crate::clients::budget::Use;
use crate::clients::call::Call;
use crate::net::listen::ClientCommonName;

/// A stream that requires a leader ends after this many election timeouts without a leader.
const MISSES_MAX: u32 = 3;

/// Admits calls to this member.
#[derive(Clone)]
pub(crate) struct Admission {
    app: Arc<App>,
}

impl Admission {
    /// Creates the checks for the member of `app`.
    #[must_use]
    pub(crate) fn new(app: &App) -> Self {
        Self { app: Arc::new(app.clone()) }
    }

    /// Admits a unary call. `learner_serves` says whether a learner answers this request.
    ///
    /// # Errors
    /// `NotSupportedForLearner`, `InvalidClientApiVersion`, `NoLeader`.
    pub(crate) fn admit_unary(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
        learner_serves: bool,
    ) -> Result<Caller, Error> {
        self.admit_call(CallInfo::new(metadata, extensions), learner_serves)
    }

    /// As [`Admission::admit_unary`], for a call whose headers were read before.
    ///
    /// # Errors
    /// As [`Admission::admit_unary`].
    pub(super) fn admit_call(&self, info: CallInfo, learner_serves: bool) -> Result<Caller, Error> {
        self.check_call(&info, learner_serves)?;
        if info.requires_leader && self.app.node.status().leader.is_none() {
            return Err(Error::NoLeader);
        }
        Ok(Caller::new(Arc::clone(&self.app), info.credentials, info.call))
    }

    /// Admits a unary call that learners refuse. Returns its caller and its message.
    ///
    /// # Errors
    /// As [`Admission::admit_unary`].
    pub(crate) fn admit<T>(&self, request: Request<T>) -> Result<(Caller, T), Error> {
        let caller = self.admit_unary(request.metadata(), request.extensions(), false)?;
        Ok((caller, request.into_inner()))
    }

    /// Admits a stream. Returns its caller, and a [`LeaderWatch`] that reports when a required
    /// leader is lost.
    ///
    /// If a new stream requires a leader and there is none, this method waits for as long as an
    /// open stream may go without a leader. etcd refuses such a stream immediately, which ends
    /// watches permanently when leadership moves. When a member stops, its clients reconnect to
    /// another member that may not know the new leader yet, and a missing leader is the only watch
    /// failure after which clients do not retry.
    ///
    /// # Errors
    /// As [`Admission::admit_unary`], and `Stopped` if the server stops while the stream waits.
    /// `ResourceExhausted` if there is no memory for the stream.
    ///
    /// # Cancel safety
    /// Dropping the future has no effect.
    pub(crate) async fn admit_stream(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
        learner_serves: bool,
    ) -> Result<(Caller, LeaderWatch), Status> {
        self.admit_stream_call(CallInfo::new(metadata, extensions), learner_serves, Use::Stream)
            .await
    }

    /// As [`Admission::admit_stream`], for a call whose headers were read before.
    ///
    /// # Errors
    /// As [`Admission::admit_stream`].
    ///
    /// # Cancel safety
    /// Dropping the future has no effect.
    pub(super) async fn admit_stream_call(
        &self,
        info: CallInfo,
        learner_serves: bool,
        purpose: Use,
    ) -> Result<(Caller, LeaderWatch), Status> {
        self.check_call(&info, learner_serves)?;
        let caller = Caller::new(Arc::clone(&self.app), info.credentials, info.call);
        caller.call.open_stream(purpose, caller.has_login().await)?;
        let required = info.requires_leader;
        let needs_disk = purpose != Use::Lease;
        let leader_watch = LeaderWatch { admission: self.clone(), required, needs_disk, misses: 0 };
        if required && !leader_watch.has_leader() {
            self.wait_for_leader(leader_watch.clone()).await?;
        }
        Ok((caller, leader_watch))
    }

    /// Returns once the member knows a leader.
    async fn wait_for_leader(&self, mut leader_watch: LeaderWatch) -> Result<(), Error> {
        let mut status = self.app.node.watch_status();
        tokio::select! {
            known = status.wait_for(|status| status.leader.is_some()) => match known {
                Ok(_) => Ok(()),
                Err(_) => Err(Error::Stopped),
            },
            error = leader_watch.ended() => Err(error),
        }
    }

    /// Runs the admission checks that do not depend on a leader.
    fn check_call(&self, info: &CallInfo, learner_serves: bool) -> Result<(), Error> {
        if self.app.node.is_learner() && !learner_serves {
            return Err(Error::NotSupportedForLearner);
        }
        if info.is_version_text { Ok(()) } else { Err(Error::InvalidClientApiVersion) }
    }
}

/// The details of a call that come from its headers and its connection.
pub(super) struct CallInfo {
    is_version_text: bool,
    /// Whether the client has requested an error if there is no leader.
    requires_leader: bool,
    credentials: Credentials,
    pub(super) call: Arc<Call>,
}

impl CallInfo {
    pub(super) fn new(metadata: &MetadataMap, extensions: &Extensions) -> Self {
        let common_name = extensions.get::<ClientCommonName>().map(|name| &*name.0);
        let call = extensions.get().cloned().unwrap_or_default();
        Self::read(|name| metadata.get(name).map(|value| value.as_bytes()), common_name, call)
    }

    /// Builds the details of a call. `header` looks up a request header by name.
    pub(super) fn read<'a>(
        header: impl Fn(&str) -> Option<&'a [u8]>,
        common_name: Option<&str>,
        call: Arc<Call>,
    ) -> Self {
        let version = header("client-api-version");
        Self {
            is_version_text: version.is_none_or(|text| std::str::from_utf8(text).is_ok()),
            requires_leader: header("hasleader") == Some(b"true"),
            credentials: Credentials::read(header, common_name),
            call,
        }
    }
}

/// Detects when an open stream must end, because the member has been without a leader for too long
/// or the server is stopping.
#[derive(Clone)]
pub(crate) struct LeaderWatch {
    admission: Admission,
    required: bool,
    /// Whether the stream needs the member's Raft status to name a leader. A stalled disk delays
    /// updates of that status. Lease renewals do not need it: for them it is enough that this
    /// member receives messages from a leader.
    needs_disk: bool,
    misses: u32,
}

impl LeaderWatch {
    fn has_leader(&self) -> bool {
        let node = &self.admission.app.node;
        node.status().leader.is_some() || !self.needs_disk && node.heard_leader().is_some()
    }

    /// Returns after three consecutive election timeouts without a leader, if the client requires a
    /// leader. Otherwise this method never returns.
    ///
    /// # Cancel safety
    /// Dropping the future keeps the count of timeouts without a leader, and the next call
    /// continues that count.
    pub(crate) async fn lost(&mut self) {
        if !self.required {
            return std::future::pending().await;
        }
        while self.misses < MISSES_MAX {
            tokio::time::sleep(self.admission.app.limits.election_timeout).await;
            self.misses = if self.has_leader() { 0 } else { self.misses + 1 };
        }
    }

    /// Waits until the stream must end, and returns the reason: `NoLeader` when
    /// [`LeaderWatch::lost`] returns, or `Stopped` when the server stops.
    ///
    /// # Cancel safety
    /// As [`LeaderWatch::lost`].
    pub(crate) async fn ended(&mut self) -> Error {
        let mut stopping = self.admission.app.stopping.clone();
        tokio::select! {
            // A closed channel also means that the server stops.
            _ = stopping.wait_for(|stopping| *stopping) => Error::Stopped,
            () = self.lost() => Error::NoLeader,
        }
    }
}
