//! The RPCs of a replay, with the same retries and logins as etcd's Go client.

use std::time::Duration;

use kelson_api::Message;
use kelson_client::Call;
use tonic::Code;

use super::channel::{Channel, Failure, Head, Responses};
use super::state::{CALL_MAX, Replay};
use crate::bench::refusal::Refusal;

const RETRY_PAUSE: Duration = Duration::from_millis(25);

pub(super) fn timed_out() -> Refusal {
    Refusal { code: Code::DeadlineExceeded, text: "context deadline exceeded".to_owned() }
}

impl Replay {
    pub(super) fn head(&self, path: &'static str) -> Head {
        Head { path, token: self.client.token(), is_watch: false, items: None }
    }

    /// Makes a call, and notes its failure.
    pub(super) async fn call<C: Call>(&self, channel: &Channel, request: C) -> Option<C::Response> {
        self.try_call(channel, request).await.inspect_err(|error| self.fail(&error.text)).ok()
    }

    pub(super) async fn try_call<C: Call>(
        &self,
        channel: &Channel,
        request: C,
    ) -> Result<C::Response, Refusal> {
        let attempts = async {
            loop {
                let mut responses = channel.open(self.head(C::PATH), request.clone());
                match only_message(&mut responses).await {
                    Ok(response) => return Ok(response),
                    Err(why) => self.recover(channel, &responses, why, C::IS_REPEATABLE).await?,
                }
            }
        };
        tokio::time::timeout(CALL_MAX, attempts).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Prepares a retry.
    ///
    /// # Errors
    /// A retry cannot help, or could apply a write twice.
    pub(super) async fn recover(
        &self,
        channel: &Channel,
        responses: &Responses,
        failure: Failure,
        is_repeatable: bool,
    ) -> Result<(), Refusal> {
        match failure {
            Failure::NotSent => {}
            Failure::Refused(refusal) if self.client.needs_login(&refusal.text) => {
                self.client.log_in().await.map_err(Refusal::broken)?;
            }
            Failure::Refused(refusal) => {
                let is_learner = refusal.text == kelson_api::Error::NotSupportedForLearner.text();
                let is_unavailable = matches!(refusal.code, Code::Unavailable | Code::Internal);
                if is_learner || is_unavailable {
                    channel.leave(responses);
                }
                if !(is_learner && self.endpoints > 1 || is_unavailable && is_repeatable) {
                    return Err(refusal);
                }
            }
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        Ok(())
    }
}

async fn only_message<M: Message + Default>(responses: &mut Responses) -> Result<M, Failure> {
    let mut last = None;
    while let Some(message) = responses.next().await? {
        last = Some(message);
    }
    last.ok_or_else(|| Failure::Refused(Refusal::broken("a call without a response")))
}
