//! Removes the group members of this node's earlier processes, so that nobody waits for their sessions to expire.
//!
//! The node does not know which groups those processes had joined, so it tells every coordinator of its restart. If a
//! coordinator is not told, those sessions expire as usual.

use std::sync::Arc;

use super::groups;
use crate::cluster::process::LocalProcess;
use crate::cluster::rpc::router::Router;
use crate::directory::leader::Leader;
use crate::directory::local_topics::Topic;
use crate::group::coordinator::GroupCoordinator;
use crate::group::state_machine::Restart;
use crate::metadata::state_machine::OFFSETS_TOPIC;
use crate::runtime::executor::{BoxFuture, join_all};
use crate::util::trace;

pub(crate) async fn release(router: Arc<Router>, coordinator: Arc<GroupCoordinator>, process: Arc<LocalProcess>) {
    let restart = process.restart().await;
    let topics = coordinator.runtime().topics();
    let topic = topics.changed().until(|| topics.get(OFFSETS_TOPIC).ok()).await;
    let mut shards: Vec<BoxFuture<'_, ()>> = Vec::new();
    for index in 0..topic.partition_count() {
        shards.push(Box::pin(release_in_shard(&router, &coordinator, &restart, &topic, index)));
    }
    join_all(shards).await;
}

/// Tries until the coordinator of one partition of the offsets topic has answered.
async fn release_in_shard(
    router: &Router,
    coordinator: &GroupCoordinator,
    restart: &Restart,
    topic: &Topic,
    index: u32,
) {
    let env = router.env();
    let attempt = |leader: Leader| async move {
        match leader.replica {
            Some(_) => coordinator.release_members(index, restart).await,
            None => groups::release_members(router, leader.node, index, restart, env.request_deadline()).await,
        }
    };
    let mut backoff = router.backoff();
    while env.check_open().is_ok() {
        match coordinator.runtime().call_coordinator(topic, index, env.api_deadline(), attempt).await {
            Ok(()) => return,
            Err(error) if error.is_transient() => router.executor().sleep(backoff.next_delay()).await,
            Err(error) => {
                trace::debug!(env, error = &error, "failed to tell {OFFSETS_TOPIC}-{index} of this node's restart");
                return;
            }
        }
    }
}
