//! What the handlers of this folder share.

use std::sync::Arc;

use crate::directory::local_topics::Topic;
use crate::error::Result;
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::operator::messages::{OperatorRequest, Response};
use crate::wire::security::{Operation, Resource};

pub(in crate::wire) trait Handle: OperatorRequest {
    fn handle(self, context: &RequestContext) -> impl Future<Output = Result<Self::Value>> + Send;
}

pub(in crate::wire) async fn respond<R: Handle>(context: RequestContext, request: R) -> Response<R::Value> {
    Response::new(request.handle(&context).await)
}

/// Like [`RequestContext::authorize`], with a message that names the missing permission.
pub(super) fn authorize(context: &RequestContext, operation: Operation, resource: Resource<'_>) -> Result<()> {
    context.authorize(operation, resource).map_err(|error| {
        let resource = match resource {
            Resource::Topic(name) => format!("topic {name:?}"),
            Resource::Group(name) => format!("group {name:?}"),
            Resource::TransactionalId(_) | Resource::Cluster => format!("{resource:?}"),
        };
        let user = context.principal();
        codes::with_message(&error, format!("user {user} lacks the permission {operation:?} on {resource}"))
    })
}

pub(super) fn may_describe(context: &RequestContext, topic: &str) -> bool {
    context.is_allowed(Operation::Describe, Resource::Topic(topic))
}

/// Authorizes `operation`, and returns the topic. It must have the partition `index`, if one is given.
pub(super) async fn find_topic(
    context: &RequestContext,
    operation: Operation,
    name: &str,
    index: Option<u32>,
) -> Result<Arc<Topic>> {
    authorize(context, operation, Resource::Topic(name))?;
    context.run_step(context.node().find_topic_async(name, index, context.deadline())).await
}
