//! The group APIs: membership in both protocols, committed offsets and administration.

mod admin;
mod classic;
mod consumer;
mod offsets;

pub(super) use admin::{consumer_group_describe, delete_groups, describe_groups, list_groups};
pub(super) use classic::{heartbeat, join_group, leave_group, sync_group};
pub(super) use consumer::consumer_group_heartbeat;
pub(super) use offsets::{offset_commit, offset_delete, offset_fetch, txn_offset_commit};

use std::time::Duration;

use super::codes;
use super::context::RequestContext;
use super::context::user_state::Item;
use super::security::{Operation, Resource};
use crate::error::{Error, Result};
use crate::group::state_machine::{
    ClassicReply, ClassicRequest, Command, GroupCoordinatorShard, Reply, check_group_id,
};
use crate::util::collections::SortedSet;
use crate::util::random::Random;

/// The maximum number of groups or partitions that one request can name. An entry of the response is much larger than
/// one of the request.
const MAX_ENTRIES: usize = 100_000;
/// The longest wait of a join or sync for other members, whatever their rebalance timeouts. The client then rejoins.
const MAX_REBALANCE_WAIT: Duration = Duration::from_secs(30 * 60);

/// Checks that the client may perform `operation` on a group, and that the group id is valid.
fn check_group(context: &RequestContext, operation: Operation, group: &str) -> Result<()> {
    context.authorize(operation, Resource::Group(group))?;
    check_group_id(group).map_err(|_| codes::INVALID_GROUP_ID)
}

async fn execute(context: &RequestContext, command: Command) -> Result<Reply> {
    context.run_step(context.node().groups().local_coordinator().for_clients().execute(command)).await
}

async fn execute_classic(context: &RequestContext, group: &str, request: ClassicRequest) -> Result<ClassicReply> {
    reserve_growth(context, Item::Members, group, |shard| shard.classic_growth(group, &request))?;
    let waits_for_members = matches!(request, ClassicRequest::Join(_) | ClassicRequest::Sync(_));
    let reply = context.node().groups().local_coordinator().for_clients().classic(group, request);
    if !waits_for_members {
        return context.run_step(reply).await;
    }
    let deadline = context.started_at.after(MAX_REBALANCE_WAIT);
    context.executor().timeout_at(deadline, reply).await.unwrap_or(Err(codes::REBALANCE_IN_PROGRESS))
}

/// Counts the growth of a group's members or offsets against the user's limit on stored state (`max_state_bytes`).
/// `estimate` returns the bytes that the request can add, and `item` is `Item::Members` or `Item::Offsets`.
fn reserve_growth(
    context: &RequestContext,
    item: fn(String) -> Item,
    group: &str,
    estimate: impl FnOnce(&mut GroupCoordinatorShard) -> usize,
) -> Result<()> {
    let growth = context.node().groups().local_coordinator().for_clients().inspect(group, estimate);
    if growth == 0 { Ok(()) } else { context.reserve_state(item(group.to_owned()), growth) }
}

/// Returns the error that Kafka's coordinator would return, without its message.
fn to_code(error: &Error) -> Error {
    match error {
        Error::InvalidName { .. } | Error::InvalidConfig { .. } => codes::INVALID_REQUEST,
        other => codes::bare(&codes::for_coordinator(other)),
    }
}

/// Drops repeated group ids, which could multiply the size of a response. Keeps at most [`MAX_ENTRIES`] ids.
fn distinct(groups: Vec<String>) -> Vec<String> {
    let mut seen = SortedSet::new();
    let mut distinct = Vec::new();
    for group in groups {
        if distinct.len() == MAX_ENTRIES {
            break;
        }
        let is_new = seen.insert(group.clone());
        if is_new {
            distinct.push(group);
        }
    }
    distinct
}

/// Generates a member id that starts with `prefix`.
fn new_member_id(context: &RequestContext, prefix: &str) -> String {
    // Mix in the time, because a node can restart with the same seed.
    let node = context.node();
    let seed = node.env().next_seed();
    let time = node.clock().wall().0.cast_unsigned();
    let mut random = Random::seeded(seed ^ time);
    let prefix: String = prefix.chars().take(255).collect();
    format!("{prefix}-{:032x}", u128::from_be_bytes(random.uuid()))
}

/// Returns the client's address as Kafka prints it.
fn client_host(context: &RequestContext) -> String {
    format!("/{}", context.client_host())
}
