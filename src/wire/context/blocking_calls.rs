//! Runs the library's blocking calls for a request. They can wait for other nodes and for a group's members, which the
//! thread that polls a connection must never do.

use std::sync::Arc;

use crate::error::Result;
use crate::node::Node;
use crate::runtime::request_pool::RequestPool;
use crate::wire::pool::{Pool, Reservation};

/// The number of calls that can run at once. This also bounds the batches that they decompress.
const MAX_CALLS: usize = 16;

/// A server's threads for blocking calls, which start on demand.
pub(in crate::wire) struct BlockingCalls {
    /// A call needs a permit, and there is one for each thread. The pool gives every user a share of them.
    pub(super) permits: Arc<Pool>,
    threads: Arc<RequestPool>,
}

impl BlockingCalls {
    pub(in crate::wire) fn new(node: &Node) -> Self {
        Self { permits: Pool::new(MAX_CALLS), threads: RequestPool::new(node.scheduler(), "taffrail-admin", MAX_CALLS) }
    }

    /// Runs `call`, which keeps its `permit` until it returns, even if the client disconnects.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        node: &Arc<Node>,
        permit: Reservation,
        call: impl FnOnce(&Arc<Node>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        if !node.scheduler().has_background_threads() {
            // A log without background threads must not start one here either. In such a log, a blocking call itself
            // runs the work that it waits for.
            return call(node);
        }
        let node = Arc::clone(node);
        let job = move || {
            let result = call(&node);
            drop(permit);
            result
        };
        self.threads.call(job).await
    }
}
