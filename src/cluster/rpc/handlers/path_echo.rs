//! Handles the echo requests with which other nodes measure the links that their producers' batches take.

use std::sync::Arc;

use crate::cluster::rpc::router::{RequestContext, Router};
use crate::error::Result;
use crate::log::runtime::executor::{BoxFuture, join_all};
use crate::protocol::{PathEchoRequest, PathEchoResponse};

pub(crate) fn register(router: &Arc<Router>) {
    let forwarder = Arc::clone(router);
    router.register(move |context, request| forward(Arc::clone(&forwarder), context, request));
}

async fn forward(router: Arc<Router>, context: RequestContext, request: PathEchoRequest) -> Result<PathEchoResponse> {
    let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
    for follower in request.followers {
        calls.push(Box::pin(router.call(follower, &PathEchoRequest::default(), context.deadline)));
    }
    // Only the time matters. The error of a node that does not know this request has crossed the link too.
    join_all(calls).await;
    Ok(PathEchoResponse {})
}
