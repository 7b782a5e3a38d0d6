//! Plans for moving replicas, and the progress of running reassignments.

use std::fmt;
use std::num::NonZeroU64;

use crate::metadata::state_machine::Targets;
use crate::node::Node;
use crate::node::fetch::partition_client::RetryPolicy;
use crate::node::fetch::read_service::{LocateSpec, PartitionQuery};
use crate::types::{NodeId, TopicPartition};

/// The replicas that partitions should have. [`Cluster::reassign`](crate::cluster::Cluster::reassign) carries out a
/// plan.
///
/// Build one by hand, or get one from a method such as
/// [`Cluster::plan_rebalance`](crate::cluster::Cluster::plan_rebalance).
///
/// # Examples
///
/// ```
/// use taffrail::cluster::ReassignmentPlan;
/// use taffrail::NodeId;
///
/// let plan = ReassignmentPlan::new().assign(("orders", 0), [2, 3, 4].map(NodeId)).throttle(10 << 20);
/// assert_eq!(plan.to_string(), "orders-0 -> [2, 3, 4]\n");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReassignmentPlan {
    pub(crate) targets: Targets,
    /// The limit in bytes per second.
    pub(crate) throttle: Option<u64>,
    /// The node that the plan moves all replicas off, if any. Starting the plan cordons that node, so that it receives
    /// no new replicas.
    pub(crate) drained_node: Option<NodeId>,
}

impl ReassignmentPlan {
    /// Creates an empty plan without a throttle.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the replicas of a partition, starting with the preferred leader. Their number may differ from the current
    /// replication factor.
    #[must_use]
    pub fn assign(mut self, partition: impl Into<TopicPartition>, replicas: impl IntoIterator<Item = NodeId>) -> Self {
        self.targets.insert(partition.into(), replicas.into_iter().collect());
        self
    }

    /// Limits the bytes per second that each node sends to new replicas, in total (Kafka:
    /// `leader.replication.throttled.rate`). Must not be zero. Default: unlimited.
    ///
    /// The limit stops applying to a new replica once that replica is about to join the ISR. It never applies to the
    /// original replicas. A reassignment may never finish if producers write faster than the limit.
    #[must_use]
    #[doc(alias = "leader.replication.throttled.rate")]
    pub const fn throttle(mut self, bytes_per_second: u64) -> Self {
        self.throttle = Some(bytes_per_second);
        self
    }

    /// Returns the new replicas of each partition in the plan, in partition order.
    pub fn targets(&self) -> impl Iterator<Item = (&TopicPartition, &[NodeId])> {
        self.targets.iter().map(|(partition, replicas)| (partition, replicas.as_slice()))
    }

    /// Returns `true` if the plan moves no partition.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.targets.is_empty()
    }

    pub(super) const fn computed(targets: Targets, drained_node: Option<NodeId>) -> Self {
        Self { targets, throttle: None, drained_node }
    }
}

/// Prints one line per partition.
impl fmt::Display for ReassignmentPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, target) in &self.targets {
            let ids: Vec<_> = target.iter().map(|node| node.0).collect();
            writeln!(f, "{name} -> {ids:?}")?;
        }
        Ok(())
    }
}

/// A running reassignment, returned by [`Cluster::reassignments`](crate::cluster::Cluster::reassignments).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReassignmentProgress {
    /// The partition that is moving.
    pub partition: TopicPartition,
    /// The replicas before the reassignment. Cancelling it restores them.
    pub original: Vec<NodeId>,
    /// The replicas after the reassignment.
    pub target: Vec<NodeId>,
    /// The [throttle](ReassignmentPlan::throttle) in bytes per second.
    pub throttle: Option<u64>,
    /// The number of offsets that the slowest target replica has yet to copy, or `None` if the leader is unavailable. A
    /// replica that has not fetched from the current leader is assumed to have copied nothing.
    pub remaining_offsets: Option<u64>,
    /// The approximate size of the records that remain to be copied, up to the last stable offset, or `None` if the
    /// leader is unavailable.
    pub remaining_bytes: Option<u64>,
}

/// Lists the running reassignments, and asks their leaders for the progress.
pub(crate) async fn list(node: &Node) -> Vec<ReassignmentProgress> {
    // After a failure, the list reflects the metadata that this node already has.
    let _ = node.controller().try_sync_metadata(node.env().api_deadline()).await;
    let mut listed = Vec::new();
    let mut queries = Vec::new();
    for topic in node.metadata().image().topics() {
        for (index, partition) in (0..).zip(&topic.partitions) {
            let Some(reassignment) = &partition.reassignment else { continue };
            queries.push(PartitionQuery::new(topic.id, index, None));
            listed.push(ReassignmentProgress {
                partition: (&topic.name, index).into(),
                original: partition.assigned_replicas().to_vec(),
                target: reassignment.target.clone(),
                throttle: reassignment.throttle.map(NonZeroU64::get),
                remaining_offsets: None,
                remaining_bytes: None,
            });
        }
    }
    add_progress(node, &mut listed, &queries).await;
    listed
}

/// Fills in the remaining offsets and bytes of each reassignment. `queries` names their partitions, in the same order.
///
/// The leaders are asked twice: for the offset that the new replicas have reached, and then for the bytes after it.
async fn add_progress(
    node: &Node,
    listed: &mut [ReassignmentProgress],
    queries: &[PartitionQuery<Option<LocateSpec>>],
) {
    let results = node.partitions().stats(queries, RetryPolicy::BestEffort).await;
    // The reassignments whose progress is known, and a query for the remaining bytes of each.
    let mut with_progress = Vec::new();
    let mut size_queries = Vec::new();
    for ((progress, query), result) in listed.iter_mut().zip(queries).zip(results) {
        let Ok(leader) = result else { continue };
        let Some(offset) = leader.copied_offset else { continue };
        progress.remaining_offsets = Some(leader.stats.log_end_offset.0.saturating_sub(offset.0));
        with_progress.push(progress);
        // Setting `cached_offset` makes the leader skip the timestamp lookup, which is not needed here.
        let spec = Some(LocateSpec { offset, last_epoch: None, cached_offset: Some(offset), lists_segments: false });
        size_queries.push(PartitionQuery { spec, ..*query });
    }
    let size_results = node.partitions().stats(&size_queries, RetryPolicy::BestEffort).await;
    for (progress, result) in with_progress.into_iter().zip(size_results) {
        progress.remaining_bytes = result.ok().map(|leader| leader.location.lag_bytes);
    }
}
