//! Decides whether a node that has just started may write to the bucket. It must not if it belongs to an old copy of
//! the log, such as a restored backup, and the original has uploaded more records since.
//!
//! An idle partition of an old copy still matches its *manifest*, the bucket's list of its uploads, so no partition can
//! decide this alone. Each leader compares its log with its manifest, without writing to the bucket. If they contradict
//! each other, the leader stores a *conflict* in the metadata before it reports that it is done. A node that has heard
//! from all leaders, and then fetches the metadata, therefore knows all conflicts.

use std::sync::Weak;
use std::time::Duration;

use super::catalog::{ControllerLink, check_last_writer};
use crate::directory::tier::catalog_gate::{LeaderProgress, Leaders, MAX_AGE, lists};
use crate::directory::tier::trust::startup_barrier::{BarrierState, COMPARISON_BUDGET};
use crate::error::{Error, Result};
use crate::metadata::state_machine::{MetadataImage, TopicImage};
use crate::node::fetch::partition_client::{PartitionClient, RetryPolicy};
use crate::node::fetch::read_service::PartitionQuery;
use crate::runtime::executor::BoxFuture;
use crate::tiering::bucket::is_fault;
use crate::tiering::format::{Catalog, PartitionPrefix};
use crate::tiering::retries::StoreBackoff;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Limits one call of [`query_comparisons`]. The limit is the same however little of [`COMPARISON_BUDGET`] remains, so
/// that the last call can still finish.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs until it has opened the node's *startup barrier*, for which the node's writes to the bucket wait.
pub(super) async fn run(controller: ControllerLink) {
    let gate = &controller.gate;
    let executor = gate.remote.executor();
    let mut remaining_time = COMPARISON_BUDGET;
    let mut backoff = StoreBackoff::default();
    loop {
        let result = wait_for_comparisons(&controller, &mut remaining_time).await;
        if result.is_ok() {
            break;
        }
        // The uploaders and the catalog's writer meet the same error, and report it.
        let delay = backoff.next_delay(gate.remote.env().next_seed());
        executor.timeout_at(executor.now().after(delay), gate.startup.progress.wait()).await;
    }
    gate.set_startup_state(BarrierState::Open);
}

/// Whether every manifest has been compared with this log.
#[derive(PartialEq, Eq)]
enum Comparisons {
    Complete,
    Pending,
}

/// Waits until the comparisons are complete or `remaining_time` is used up, and fails if there is a conflict. Only the
/// time in which the store responds counts.
async fn wait_for_comparisons(controller: &ControllerLink, remaining_time: &mut Duration) -> Result<()> {
    let gate = &controller.gate;
    let executor = gate.remote.executor();
    let image = controller.latest_image().await?;
    if image.bucket().is_none() || !image.may_write_to_bucket() {
        return Ok(());
    }
    let catalog = loop {
        gate.remote.check_no_conflict()?;
        let Some(catalog) = gate.cached_catalog(MAX_AGE).await? else { return Ok(()) };
        let started = executor.now();
        let outcome = executor.timeout_at(started.after(QUERY_TIMEOUT), query_comparisons(controller, &catalog)).await;
        let comparisons = match outcome {
            Some(Ok(comparisons)) => comparisons,
            Some(Err(error)) => {
                gate.set_startup_state(BarrierState::Failed(error.clone()));
                return Err(error);
            }
            None => Comparisons::Pending,
        };
        if comparisons == Comparisons::Complete || remaining_time.is_zero() {
            break catalog;
        }
        executor.timeout_at(executor.now().after(POLL_INTERVAL), gate.startup.progress.wait()).await;
        *remaining_time = remaining_time.saturating_sub(executor.now().since(started));
    };
    let latest = controller.latest_image().await?;
    gate.check_not_ahead(&catalog, &latest)?;
    gate.remote.check_no_conflict()
}

/// Asks the leaders for their progress. A deleted topic has no leaders, so this node checks it itself.
/// Fails only if the bucket contradicts the log.
async fn query_comparisons(controller: &ControllerLink, catalog: &Catalog) -> Result<Comparisons> {
    let gate = &controller.gate;
    let image = gate.metadata.image();
    let progress = gate.leader_progress(&listed_partitions(catalog, &image)).await;
    let mut comparisons = match progress {
        LeaderProgress::Pending => Comparisons::Pending,
        // After an unclean election or an acknowledged loss, a replica writes the manifest before it leads, and then
        // makes its log match. That write waits for the barrier, so the barrier must not wait for the replica.
        LeaderProgress::MayAdopt | LeaderProgress::Compared => Comparisons::Complete,
    };
    for &tier in image.retired_tiers() {
        match check_last_writer(&gate.remote, tier).await {
            Ok(()) => {}
            Err(error) if is_fault(&error) => return Err(error),
            Err(_) => comparisons = Comparisons::Pending,
        }
    }
    Ok(comparisons)
}

/// Returns the partitions that can have a manifest.
fn listed_partitions<'a>(catalog: &Catalog, image: &'a MetadataImage) -> Vec<(&'a TopicImage, u32)> {
    let mut partitions = Vec::new();
    for topic in image.topics() {
        let Some(tier) = topic.tier else { continue };
        for partition in 0..topic.config.partitions {
            if lists(catalog, PartitionPrefix { tier, partition }) {
                partitions.push((topic, partition));
            }
        }
    }
    partitions
}

impl Leaders for Weak<dyn PartitionClient> {
    fn progress<'a>(&'a self, partitions: &'a [(&'a TopicImage, u32)]) -> BoxFuture<'a, LeaderProgress> {
        Box::pin(async move {
            let Some(leaders) = self.upgrade() else { return LeaderProgress::Pending };
            let queries: Vec<_> =
                partitions.iter().map(|(topic, index)| PartitionQuery::new(topic.id, *index, None)).collect();
            let responses = leaders.stats(&queries, RetryPolicy::BestEffort).await;
            let progress = partitions.iter().zip(responses).map(|((topic, index), response)| match response {
                Ok(leader) if !leader.awaits_manifest => LeaderProgress::Compared,
                Err(Error::NotLeader { .. }) if topic.accepted_loss_epoch(*index).is_some() => LeaderProgress::MayAdopt,
                _ => LeaderProgress::Pending,
            });
            progress.min().unwrap_or(LeaderProgress::Compared)
        })
    }
}
