//! Sends requests to the active controller.
//!
//! Each generic `call` method only encodes its request, and passes it to a `_raw` method that is compiled once for all
//! request types.

use std::sync::Arc;
use std::time::Duration;

use super::MemberContext;
use super::locator::ControllerLocator;
use crate::clock::MonotonicTime;
use crate::cluster::rpc::router::{Call, RawCall, RawRequest, Router};
use crate::config::ClusterConfig;
use crate::error::{Error, ErrorKind, OtherError, Result, TimeoutReason};
use crate::protocol::Request;
use crate::runtime::environment::Environment;
use crate::runtime::executor::{Executor, race};
use crate::types::NodeId;
use crate::util::trace::Subject as _;

/// Sends requests to the voter that is believed to be the active controller, which may be this node.
pub(super) struct ControllerConnection {
    config: ClusterConfig,
    router: Arc<Router>,
    locator: ControllerLocator,
}

impl ControllerConnection {
    pub(super) fn new(context: &MemberContext<'_>, config: ClusterConfig, locator: ControllerLocator) -> Self {
        Self { config, router: Arc::clone(context.router), locator }
    }

    pub(super) const fn config(&self) -> &ClusterConfig {
        &self.config
    }

    pub(super) fn env(&self) -> &Arc<Environment> {
        self.router.env()
    }

    pub(super) fn executor(&self) -> &Arc<Executor> {
        self.router.executor()
    }

    pub(super) const fn locator(&self) -> &ControllerLocator {
        &self.locator
    }

    /// Tells the router which metadata log this node follows, if that is known. Call this whenever the feed has grown.
    pub(super) fn update_identity(&self) {
        if let Some(log_id) = self.locator.log_id() {
            self.router.endpoint().join_cluster(log_id);
        }
    }

    /// Keeps track of the active controller until the future is dropped.
    pub(super) async fn track_controller(self: Arc<Self>) {
        self.locator.run().await;
    }

    /// Returns the deadline for a request that starts now.
    pub(super) fn request_deadline(&self) -> MonotonicTime {
        self.router.executor().now().after(self.config.request_timeout)
    }

    /// Sends the request once to the node `to`, which need not be the controller.
    pub(super) fn call_node<R: Request>(&self, to: NodeId, request: &R, timeout: Duration) -> Call<'_, R::Response> {
        self.router.call(to, request, self.router.executor().now().after(timeout))
    }

    /// Sends the request without retrying.
    pub(super) fn call_once<R: Request>(&self, request: &R, deadline: MonotonicTime) -> Call<'_, R::Response> {
        Call::new(&self.router, self.call_once_raw(RawRequest::new(request), deadline))
    }

    fn call_once_raw(&self, request: RawRequest, deadline: MonotonicTime) -> RawCall<'_> {
        Box::pin(async move { self.call_controller_raw(self.locator.controller(), request, deadline).await })
    }

    /// Sends the request to `node`, and fails with `OtherError::NotController` as soon as another node is known to
    /// be the controller.
    pub(super) fn call_controller<R: Request>(
        &self,
        node: NodeId,
        request: &R,
        deadline: MonotonicTime,
    ) -> Call<'_, R::Response> {
        Call::new(&self.router, self.call_controller_raw(node, RawRequest::new(request), deadline))
    }

    fn call_controller_raw(&self, node: NodeId, request: RawRequest, deadline: MonotonicTime) -> RawCall<'_> {
        Box::pin(async move {
            let replaced = async {
                self.locator.until_replaced(node).await;
                Err(Error::Other(OtherError::NotController { node }))
            };
            let deadline = deadline.min(self.request_deadline());
            let result = race(self.router.call_raw(node, request, deadline), replaced).await;
            if matches!(result, Err(Error::Other(OtherError::NotController { .. }))) {
                self.locator.mark_unavailable(node);
            }
            result
        })
    }

    /// Sends the request, and retries until `deadline` while the controller is unavailable. The request may be executed
    /// more than once.
    pub(super) fn call<R: Request>(&self, request: &R, deadline: MonotonicTime) -> Call<'_, R::Response> {
        Call::new(&self.router, self.call_raw(RawRequest::new(request), deadline))
    }

    fn call_raw(&self, request: RawRequest, deadline: MonotonicTime) -> RawCall<'_> {
        Box::pin(async move {
            let mut backoff = self.router.backoff();
            loop {
                let node = self.locator.controller();
                let error = match self.call_controller_raw(node, request.clone(), deadline).await {
                    Err(error) if is_unavailable(&error) => error,
                    result => return result,
                };
                let delay = backoff.after_failure(
                    self.env().event_fields(),
                    format_args!("{} to the controller", request.name()),
                    &error,
                );
                let retry_at = self.router.executor().now().after(delay);
                if retry_at >= deadline {
                    return Err(self.explain_timeout(error));
                }
                self.router.executor().timeout_at(retry_at, self.locator.until_replaced(node)).await;
            }
        })
    }

    /// Returns the timeout of a call whose last error was `error`. If the cluster has not formed yet, or has several
    /// voters but no active controller, the timeout names that cause instead.
    pub(super) fn explain_timeout(&self, error: Error) -> Error {
        if let Some(condition) = self.locator.describe_unformed_cluster() {
            return Error::wait_timed_out(condition);
        }
        let quorum = self.locator.quorum();
        if quorum.voters.len() > 1 && !quorum.is_active {
            Error::TimedOut { reason: TimeoutReason::NoController }
        } else {
            error.at_deadline()
        }
    }
}

/// Returns `true` if `error` is a failure of the controller or the network, rather than the rejection of a command.
pub(crate) fn is_unavailable(error: &Error) -> bool {
    match error {
        Error::Other(OtherError::StaleNodeEpoch { .. }) => false,
        Error::Io { .. } | Error::Closed { .. } => true,
        _ => error.is_transient() || error.kind() == ErrorKind::Poisoned,
    }
}

/// Returns the only result in a response.
pub(super) fn single_result<T>(results: Vec<T>) -> Result<T> {
    let [result] = results.try_into().map_err(|_| invalid_response("expected exactly one result"))?;
    Ok(result)
}

pub(super) fn invalid_response(reason: impl std::fmt::Display) -> Error {
    Error::Other(OtherError::InvalidRequest { reason: format!("invalid response from the controller: {reason}") })
}
