//! [`Callee`], which serves the calls of other nodes. [`Inbound`] makes its decisions.

use std::sync::Arc;

use super::endpoint::Endpoint;
use super::envelope::{Body, CallId, Envelope, Query, RawRequest, RawResponse, Reply};
use super::handlers::{Handlers, RequestContext};
use super::inbound::{Action, Inbound, Permit};
use crate::clock::MonotonicTime;
use crate::error::{Error, OtherError};
use crate::protocol::encode_error;
use crate::types::NodeId;
use crate::util::collections::SortedSet;
use crate::util::sync::Mutex;

/// Runs each accepted request in a task of its own, and sends the response.
pub(super) struct Callee {
    endpoint: Arc<Endpoint>,
    handlers: Arc<Handlers>,
    inbound: Mutex<Inbound>,
}

impl Callee {
    pub(super) fn new(endpoint: Arc<Endpoint>, handlers: Arc<Handlers>) -> Self {
        let inbound = Mutex::new(Inbound::new(endpoint.incarnation));
        Self { endpoint, handlers, inbound }
    }

    /// Starts the handler of a request, or returns the reply to send, if there is one.
    pub(super) fn on_query(self: &Arc<Self>, from: NodeId, call: CallId, query: Query) -> Option<Envelope> {
        let now = self.endpoint.executor.now();
        let mut inbound = self.inbound.lock();
        match inbound.on_query(from, call, query, now)? {
            Action::Reply(reply) => Some(Envelope { call, body: Body::Reply(reply) }),
            Action::Run { request, timeout, permit } => {
                // Spawning under the lock starts the handlers in the order in which their requests were accepted.
                let context = RequestContext { from, deadline: now.after(timeout) };
                let is_control = self.handlers.is_control(request.api_key);
                let serve = Arc::clone(self).serve(context, call, request, permit);
                if is_control {
                    self.endpoint.executor.spawn_control(serve).detach();
                } else {
                    self.endpoint.executor.spawn_detached(Box::pin(serve));
                }
                None
            }
        }
    }

    async fn serve(self: Arc<Self>, context: RequestContext, call: CallId, request: RawRequest, permit: Permit) {
        // A node that has failed runs no call. It may have failed because another cluster has replaced its own. If it
        // still answered, a new node could join the replaced cluster.
        let handler = match self.endpoint.env.failure() {
            Some(failure) => Err(failure.clone()),
            None => self.handlers.find(&request),
        };
        let result = match handler {
            Ok(handler) => self.handlers.run(&handler, context, request.payload).await,
            Err(error) => Err(error),
        };
        let response: RawResponse = match result {
            Ok(payload) => Ok(payload),
            Err(error) if self.endpoint.env.check_open().is_ok() => Err(encode_error(&error).into()),
            Err(_) => {
                // During shutdown, replace the error with a retriable one. An error such as a missing handler would
                // stop the caller from retrying.
                let unavailable = Error::Other(OtherError::NodeUnavailable { node: self.endpoint.env.node_id() });
                Err(encode_error(&unavailable).into())
            }
        };
        // Send first, so that the reply to a concurrent status query cannot overtake the response.
        self.endpoint.send(context.from, Envelope { call, body: Body::Reply(Reply::Response(response.clone())) });
        self.inbound.lock().complete(context.from, call, permit, response, self.endpoint.executor.now());
    }

    pub(super) fn drop_expired_responses(&self) {
        self.inbound.lock().expire(self.endpoint.executor.now());
    }

    pub(super) fn drop_all_responses(&self) {
        self.inbound.lock().expire(MonotonicTime(u64::MAX));
    }

    /// See [`Inbound::forget_unregistered`].
    pub(super) fn forget_unregistered(&self, registered: &SortedSet<NodeId>) {
        self.inbound.lock().forget_unregistered(registered, self.endpoint.executor.now());
    }

    #[cfg(all(test, not(loom)))]
    pub(super) fn forget_sessions(&self) {
        *self.inbound.lock() = Inbound::new(0);
    }
}
