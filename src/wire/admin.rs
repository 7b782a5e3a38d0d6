//! Helpers shared by the handlers of admin requests.
//!
//! They send commands to the controller, bring this node's metadata up to date, and deal with the many entries that one
//! request can have.

use std::sync::atomic::{AtomicU32, Ordering};

use super::codes;
use super::context::RequestContext;
use super::context::audit::{Change, Scope};
use super::context::user_state::{Item, topic_bytes};
use super::security::{Operation, Resource};
use crate::cluster::membership::ClusterMember;
use crate::config::TopicConfig;
use crate::error::{Error, ErrorKind, OtherError, Result, TierProblem};
use crate::metadata::state_machine::{Command, MetadataImage, Reply, SettingChange};
use crate::runtime::executor::{BoxFuture, join_all};
use crate::state_machine::StateMachine as _;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Arc;

/// The number of a request's entries that are handled at once.
const MAX_CONCURRENT_ENTRIES: usize = 32;

/// Handles the entries of a request, and returns the results in order. The entries start in order too, but wait for
/// other nodes at the same time, so that their commands share replication rounds and syncs.
pub(super) async fn concurrently<'a, T, F: Future + Send>(
    context: &RequestContext,
    entries: &'a [T],
    handle: impl Fn(&'a T) -> F,
) -> Vec<F::Output> {
    let mut results = Vec::with_capacity(entries.len());
    for chunk in entries.chunks(MAX_CONCURRENT_ENTRIES) {
        let mut futures: Vec<BoxFuture<'_, _>> = Vec::new();
        for entry in chunk {
            futures.push(Box::pin(handle(entry)));
        }
        results.extend(join_all(futures).await);
        context.yield_if_due().await;
    }
    results
}

/// A limit that the entries of one request share, such as the number of partitions that they may create.
pub(super) struct Budget(AtomicU32);

impl Budget {
    pub(super) const fn new(amount: u32) -> Self {
        Self(AtomicU32::new(amount))
    }

    /// Subtracts `amount`, or returns `false` if less than that remains.
    pub(super) fn try_take(&self, amount: u32) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |remaining| remaining.checked_sub(amount)).is_ok()
    }
}

/// Runs a controller command for `topic`, and waits until this node has applied it.
pub(super) async fn execute(context: &RequestContext, topic: &str, command: Command) -> Result<()> {
    call(context, topic, command).await?;
    Ok(())
}

/// Like [`execute`], but returns the controller's reply.
///
/// The command counts against the user's limit on the state of topics, and is recorded in the audit log.
pub(super) async fn call(context: &RequestContext, topic: &str, command: Command) -> Result<Reply> {
    context.check_deadline()?;
    let growth = reserve_growth(context, topic, &command)?;
    let scope = if matches!(command, Command::ChangeSettings { .. }) { Scope::Cluster } else { Scope::Topic(topic) };
    let change = Change::start(context, scope, describe(topic, &command));
    let result = context.node().admin().execute_async(topic, command, context.deadline()).await;
    if matches!(result, Ok(Reply::Conflict)) {
        change.fail("another request changed the topic first");
    } else {
        change.finish(&result);
    }
    // After an error such as a timeout, the controller may still apply the command, so its growth must stay reserved.
    // Otherwise the outcome is final, and measuring the topic shows its real size.
    let may_apply_later = result.as_ref().is_err_and(|error| error.kind() != ErrorKind::NonRetriable);
    if let Some(growth) = growth
        && !may_apply_later
    {
        context.session.server.user_state.release(context.principal(), &growth);
    }
    result.map_err(|error| error_for_client(error.last_attempt().clone()))
}

/// Replaces the errors of a command to whose codes clients would react wrongly.
fn error_for_client(error: Error) -> Error {
    match error {
        // The code of this error is BROKER_NOT_AVAILABLE, after which Kafka's Java client does not retry.
        Error::Other(OtherError::NodeUnavailable { .. }) => codes::with_message(&codes::REQUEST_TIMED_OUT, error),
        // The topic enables remote storage, but the log has no object store. Report an invalid setting, because clients
        // would retry after a storage error.
        Error::Tier { problem: TierProblem::NoStore, detail, .. } => {
            Error::InvalidConfig { setting: "remote.storage.enable", reason: detail }
        }
        other => other,
    }
}

/// Describes the actions of a command for the audit log.
fn describe(topic: &str, command: &Command) -> Vec<String> {
    let action = match command {
        Command::CreateTopic { .. } => format!("create topic {topic:?}"),
        Command::DeleteTopic { .. } | Command::DeleteTopicById { .. } => format!("delete topic {topic:?}"),
        Command::AddPartitions { total, .. } => format!("extend topic {topic:?} to {total} partitions"),
        Command::UpdateTopicConfig { config, .. } => format!("configure topic {topic:?} with {:?}", config.settings()),
        Command::ChangeSettings { changes } => return changes.iter().map(describe_setting).collect(),
        other => format!("{other:?}"),
    };
    vec![action]
}

/// Omits the value, which can be secret.
fn describe_setting(change: &SettingChange) -> String {
    let verb = if change.value.is_some() { "set" } else { "remove" };
    format!("{verb} {:?}", change.key)
}

/// Counts the memory that `command` adds to a topic against the user's limit (`max_state_bytes`). Returns the item that
/// stands for this growth until the command's outcome is known, or `None` if the command adds nothing.
fn reserve_growth(context: &RequestContext, topic: &str, command: &Command) -> Result<Option<Item>> {
    let image = context.node().metadata().image();
    let current = image.topic(topic).map(|topic| &topic.config);
    let bytes = added_bytes(command, current);
    if bytes == 0 {
        return Ok(None);
    }
    let growth = Item::TopicChange { id: context.node().env().next_seed(), bytes };
    let creates_existing_topic = current.is_some() && matches!(command, Command::CreateTopic { .. });
    // The user is charged for two items. `Item::Topic` counts with the size that the topic has whenever the user's
    // state is measured. That size does not include the command until it is applied, so `growth` covers it until then.
    for item in [Item::Topic(topic.to_owned()), growth.clone()] {
        if let Err(limit_error) = context.reserve_state(item, /* growth */ 0) {
            if creates_existing_topic {
                // Clients that create a topic unless it exists expect `TOPIC_ALREADY_EXISTS`, which this returns.
                validate(context, command.clone())?;
            }
            return Err(limit_error);
        }
    }
    Ok(Some(growth))
}

/// Estimates the memory that `command` adds to a topic. `current` is `None` if the topic does not exist.
fn added_bytes(command: &Command, current: Option<&TopicConfig>) -> usize {
    let current_bytes = current.map_or(0, topic_bytes);
    match command {
        // Even a topic that exists counts in full, because it may be deleted before the command runs.
        Command::CreateTopic { config, .. } => topic_bytes(config),
        Command::UpdateTopicConfig { config, .. } => topic_bytes(config).saturating_sub(current_bytes),
        Command::AddPartitions { total, .. } => {
            let grown = current.cloned().unwrap_or_default().partitions(*total);
            topic_bytes(&grown).saturating_sub(current_bytes)
        }
        _ => 0,
    }
}

/// Checks a command against a copy of this node's metadata, without running it.
pub(super) fn validate(context: &RequestContext, command: Command) -> Result<()> {
    context.check_deadline()?;
    let node = context.node();
    let mut image = MetadataImage::clone(&node.metadata().image());
    let decision = image.decide(node.clock().now(), command);
    decision.reply?;
    Ok(())
}

/// Changes settings of users, clients or nodes, or only checks that the controller would accept that.
pub(super) async fn change_settings(
    context: &RequestContext,
    changes: Vec<SettingChange>,
    validate_only: bool,
) -> Result<()> {
    if changes.is_empty() {
        return Ok(());
    }
    let command = Command::ChangeSettings { changes };
    if validate_only {
        validate(context, command)
    } else {
        execute(context, /* topic */ "", command).await
    }
}

/// Catches up with the controller, because the client may have changed a topic through another node. If the controller
/// is unavailable, the request continues with this node's metadata.
pub(super) async fn sync_metadata(context: &RequestContext) {
    let node = context.node();
    let deadline = node.env().request_deadline().min(node.env().api_deadline());
    // Stale metadata is better than failing the request.
    let _ = context.run_step(node.controller().try_sync_metadata(deadline)).await;
}

/// Returns metadata that includes everything committed before the call.
pub(super) async fn latest_image(context: &RequestContext) -> Result<Arc<MetadataImage>> {
    let Some(member) = ClusterMember::of(context.node().controller()) else {
        return Ok(context.node().metadata().image());
    };
    let image = member.latest_image(context.deadline()).await;
    image.map_err(|_| codes::with_message(&codes::REQUEST_TIMED_OUT, "the controller does not respond"))
}

/// Authorizes `operation`, and returns the topic's configuration.
pub(super) fn topic_config(context: &RequestContext, operation: Operation, name: &str) -> Result<TopicConfig> {
    context.authorize(operation, Resource::Topic(name))?;
    let image = context.node().metadata().image();
    let topic = image.topic(name).ok_or(codes::UNKNOWN_TOPIC_OR_PARTITION)?;
    Ok(topic.config.clone())
}

/// Merges the entries of a request by topic and removes duplicates, so that a small request cannot cause a huge
/// response.
pub(super) fn distinct_partitions(
    topics: impl Iterator<Item = (String, Vec<u32>)>,
) -> SortedMap<String, SortedSet<u32>> {
    let mut distinct: SortedMap<String, SortedSet<u32>> = SortedMap::new();
    for (name, indexes) in topics {
        distinct.entry(name).or_default().extend(indexes);
    }
    distinct
}

/// Returns the keys that occur more than once.
pub(super) fn duplicates<K: Ord + Copy>(keys: impl Iterator<Item = K>) -> SortedSet<K> {
    let mut seen = SortedSet::new();
    let mut duplicates = SortedSet::new();
    for key in keys {
        let is_new = seen.insert(key);
        if !is_new {
            duplicates.insert(key);
        }
    }
    duplicates
}

pub(super) fn reject_duplicate<K: Ord>(duplicates: &SortedSet<K>, key: &K) -> Result<()> {
    if duplicates.contains(key) {
        return Err(Error::invalid_request("the request has duplicate entries"));
    }
    Ok(())
}
