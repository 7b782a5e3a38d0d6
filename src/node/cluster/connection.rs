//! Finds the active controller among the voters and sends requests to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::config::ClusterConfig;
use crate::error::{Error, ErrorKind, Result};
use crate::node::executor::Executor;
use crate::node::router::Router;
use crate::protocol::Request;
use crate::types::NodeId;

/// Sends requests to the voter that is believed to be the active controller, which may be this node.
pub(super) struct ControllerConnection {
    config: ClusterConfig,
    executor: Arc<Executor>,
    router: Arc<Router>,
    /// The index in `config.voters` of the voter that receives the next request.
    active: AtomicUsize,
}

impl ControllerConnection {
    pub(super) const fn new(config: ClusterConfig, executor: Arc<Executor>, router: Arc<Router>) -> Self {
        Self { config, executor, router, active: AtomicUsize::new(0) }
    }

    pub(super) const fn config(&self) -> &ClusterConfig {
        &self.config
    }

    pub(super) const fn executor(&self) -> &Arc<Executor> {
        &self.executor
    }

    pub(super) fn controller(&self) -> NodeId {
        self.config.voters[self.active.load(Ordering::Relaxed)]
    }

    /// Returns the deadline for a request that starts now.
    pub(super) fn request_deadline(&self) -> MonotonicTime {
        self.executor.now().after(self.config.request_timeout)
    }

    pub(super) async fn call_voter<R: Request>(
        &self,
        to: NodeId,
        request: &R,
        timeout: Duration,
    ) -> Result<R::Response> {
        self.router.call(to, request, self.executor.now().after(timeout)).await
    }

    /// Sends the request without retrying. If the voter is unavailable, later requests go to the next voter.
    pub(super) async fn call_once<R: Request>(&self, request: &R, deadline: MonotonicTime) -> Result<R::Response> {
        let (index, voters) = (self.active.load(Ordering::Relaxed), &self.config.voters);
        let result = self.router.call(voters[index], request, deadline.min(self.request_deadline())).await;
        if result.as_ref().is_err_and(is_unavailable) {
            // A concurrent request may already have switched to another voter.
            let _ =
                self.active.compare_exchange(index, (index + 1) % voters.len(), Ordering::Relaxed, Ordering::Relaxed);
        }
        result
    }

    /// Retries until `deadline` while the controller is unavailable. The request may be executed more than once.
    pub(super) async fn call<R: Request>(&self, request: &R, deadline: MonotonicTime) -> Result<R::Response> {
        let mut backoff = self.router.backoff();
        loop {
            let result = self.call_once(request, deadline).await;
            let retry_at = self.executor.now().after(backoff.next_delay());
            if retry_at >= deadline || !result.as_ref().is_err_and(is_unavailable) {
                return result;
            }
            self.executor.sleep_until(retry_at).await;
        }
    }
}

/// Returns `true` if `error` is a failure of the controller or the network, rather than the rejection of a command.
pub(in crate::node) fn is_unavailable(error: &Error) -> bool {
    match error {
        Error::StaleNodeEpoch { .. } => false,
        Error::Io { .. } | Error::Closed { .. } => true,
        _ => matches!(error.kind(), ErrorKind::Retriable | ErrorKind::Poisoned),
    }
}

/// Returns the only result in a response.
pub(super) fn only<T>(results: Vec<T>) -> Result<T> {
    let [result] = results.try_into().map_err(|_| invalid_response("expected exactly one result"))?;
    Ok(result)
}

/// Converts the error field of a response.
pub(super) fn check(error: Option<Error>) -> Result<()> {
    error.map_or(Ok(()), Err)
}

pub(super) fn invalid_response(reason: impl std::fmt::Display) -> Error {
    Error::InvalidRequest { reason: format!("invalid response from the controller: {reason}") }
}
