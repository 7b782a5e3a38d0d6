//! Checks that the responses of other nodes reach this one.
//!
//! A link can fail in one direction. For example, a node that returns with a new IP address can send to its peers at
//! once, but they answer to the old address for as long as they cache its name.

use crate::clock::MonotonicTime;
use crate::cluster::rpc::router::Router;
use crate::directory::local_topics::{LocalTopics, Target};
use crate::error::{Error, Result};
use crate::group::state_machine::Subscription;
use crate::metadata::state_machine::is_internal;
use crate::protocol::FindControllerRequest;
use crate::runtime::executor::{BoxFuture, join_all, race};
use crate::types::NodeId;
use crate::util::collections::SortedSet;

/// Waits until `node` has answered a request that changes nothing.
pub(super) async fn round_trip(router: &Router, node: NodeId, deadline: MonotonicTime) -> Result<()> {
    let executor = router.executor();
    let mut backoff = router.backoff();
    while executor.now() < deadline {
        // Every node answers this request from memory.
        let response = router.call(node, &FindControllerRequest::default(), deadline).await;
        if response.is_ok() {
            return Ok(());
        }
        executor.sleep_until(deadline.min(executor.now().after(backoff.next_delay()))).await;
    }
    Err(Error::request_timed_out(node))
}

/// Waits until every leader of a subscribed partition has answered. Returns a leader that has not done so by
/// `deadline`, if there is one.
pub(super) async fn find_silent_leader(
    router: &Router,
    topics: &LocalTopics,
    subscription: &Subscription,
    deadline: MonotonicTime,
) -> Option<NodeId> {
    loop {
        let leaders = remote_leaders(topics, subscription);
        let mut round_trips: Vec<BoxFuture<'_, _>> = Vec::new();
        for &leader in &leaders {
            round_trips.push(Box::pin(async move { (leader, round_trip(router, leader, deadline).await) }));
        }
        let finished = async { Some(join_all(round_trips).await) };
        let leaders_changed = async {
            topics.changed().until_true(|| remote_leaders(topics, subscription) != leaders).await;
            None
        };
        if let Some(results) = race(finished, leaders_changed).await {
            let (leader, _) = results.into_iter().find(|(_, result)| result.is_err())?;
            return Some(leader);
        }
    }
}

/// Returns the other nodes that lead a subscribed partition. A pattern counts as matching every topic, because the same
/// few nodes lead all of them.
fn remote_leaders(topics: &LocalTopics, subscription: &Subscription) -> SortedSet<NodeId> {
    let mut leaders = SortedSet::new();
    for topic in topics.snapshot().values() {
        let may_match = subscription.pattern.is_some() && !is_internal(&topic.name);
        if !may_match && !subscription.topics.contains(&*topic.name) {
            continue;
        }
        for route in &topic.routes {
            if let Target::Remote(leader) = route.target() {
                leaders.insert(leader);
            }
        }
    }
    leaders
}
