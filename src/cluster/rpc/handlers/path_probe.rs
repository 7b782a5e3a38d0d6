//! Handles the probes with which other nodes measure the links that their producers' batches take.

use std::sync::Arc;

use crate::cluster::rpc::router::{RequestContext, Router};
use crate::error::Result;
use crate::log::runtime::executor::{BoxFuture, join_all};
use crate::protocol::{PathProbeRequest, PathProbeResponse};

pub(crate) fn register(router: &Arc<Router>) {
    let forwarder = Arc::clone(router);
    router.register(move |context, request| forward(Arc::clone(&forwarder), context, request));
}

async fn forward(router: Arc<Router>, context: RequestContext, request: PathProbeRequest) -> Result<PathProbeResponse> {
    let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
    for follower in request.followers {
        calls.push(Box::pin(router.call(follower, &PathProbeRequest::default(), context.deadline)));
    }
    // Only the time matters. The error of a node that does not know this request has crossed the link too.
    join_all(calls).await;
    Ok(PathProbeResponse {})
}
