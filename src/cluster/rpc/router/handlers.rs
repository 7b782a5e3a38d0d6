//! [`Handlers`], the functions that serve requests.

use std::sync::Arc;

use super::endpoint::{Endpoint, check_size};
use super::envelope::RawRequest;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::protocol::{DecodeError, Encoded};
use crate::runtime::executor::BoxFuture;
use crate::types::NodeId;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Mutex;

/// Finds and runs the handler of a request, whether it comes from this node or from another.
pub(super) struct Handlers {
    endpoint: Arc<Endpoint>,
    /// The handlers by API key and version.
    by_api: Mutex<SortedMap<(i16, i16), Handler>>,
    /// The API keys whose handlers run as *control tasks*, which keep running while ordinary tasks wait for the disk.
    control_apis: Mutex<SortedSet<i16>>,
}

/// The sender and deadline of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestContext {
    pub(crate) from: NodeId,
    /// The time at which the handler's future is dropped. By then the caller has stopped waiting.
    pub(crate) deadline: MonotonicTime,
}

/// Decodes a request and starts to handle it. Fails if the request is malformed.
type HandlerFn = dyn Fn(RequestContext, &Encoded) -> std::result::Result<Handling, DecodeError> + Send + Sync;
type Handler = Arc<HandlerFn>;
type Handling = BoxFuture<'static, Result<Encoded>>;

impl Handlers {
    pub(super) fn new(endpoint: Arc<Endpoint>) -> Self {
        Self { endpoint, by_api: Mutex::default(), control_apis: Mutex::default() }
    }

    pub(super) fn insert(&self, api_key: i16, version: i16, handler: Box<HandlerFn>) {
        let previous = self.by_api.lock().insert((api_key, version), Arc::from(handler));
        debug_assert!(previous.is_none(), "API key {api_key} has two handlers");
    }

    /// Makes the handlers of `api_key` run as control tasks.
    pub(super) fn mark_as_control(&self, api_key: i16) {
        self.control_apis.lock().insert(api_key);
    }

    pub(super) fn is_control(&self, api_key: i16) -> bool {
        self.control_apis.lock().contains(&api_key)
    }

    /// Removes all handlers, and returns them so that they are dropped outside the lock.
    pub(super) fn take_all(&self) -> SortedMap<(i16, i16), Handler> {
        std::mem::take(&mut *self.by_api.lock())
    }

    pub(super) fn find(&self, request: &RawRequest) -> Result<Handler> {
        let key = request.api_key;
        let version = request.api_version;
        let handlers = self.by_api.lock();
        if let Some(handler) = handlers.get(&(key, version)) {
            return Ok(Arc::clone(handler));
        }
        self.endpoint.count_rejected();
        Err(Error::UnsupportedProtocol {
            node: self.endpoint.env.node_id(),
            feature: format!("version {version} of API key {key}"),
        })
    }

    /// Runs `handler` until it has a response, or until the request's deadline.
    pub(super) async fn run(&self, handler: &Handler, context: RequestContext, payload: Encoded) -> Result<Encoded> {
        let handling = handler(context, &payload).map_err(|error| self.endpoint.malformed(error.into()))?;
        drop(payload);
        let Some(result) = self.endpoint.executor.timeout_at(context.deadline, handling).await else {
            return Err(Error::request_timed_out(self.endpoint.env.node_id()));
        };
        let response = result?;
        check_size(&response)?;
        Ok(response)
    }
}
