//! [`Cluster`], the handle for administering a cluster.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::description::{self, ClusterDescription, DataLoss};
use super::operations::ClusterOperations;
use super::reassignment::{self, ReassignmentPlan, ReassignmentProgress};
use crate::cluster::membership::{ClusterMember, Readiness};
#[cfg(doc)]
use crate::config::ClusterConfig;
use crate::error::{Error, Result};
use crate::ids::PartitionId;
use crate::metadata::state_machine::Command;
use crate::node::Node;
use crate::types::{NodeId, TopicPartition};

/// A handle for administering the nodes, leaders, voters and replicas of a cluster, returned by
/// [`Log::cluster`](crate::Log::cluster) on any of its nodes.
///
/// The handle is cheap to clone and can be used from any thread. It does not keep the log open.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// fn print_nodes(log: &taffrail::Log) -> taffrail::Result<()> {
///     let cluster = log.cluster()?;
///     cluster.wait_for_nodes(3, Duration::from_secs(30))?;
///     for node in cluster.describe()?.nodes {
///         println!("node {} is active: {}", node.id, node.is_active);
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone)]
pub struct Cluster {
    node: Arc<Node>,
    member: Arc<ClusterMember>,
}

impl Cluster {
    pub(crate) fn new(node: &Arc<Node>) -> Result<Self> {
        let Some(member) = ClusterMember::of(node.controller()) else {
            let reason =
                "a standalone log is not part of a cluster; call `LogBuilder::convert_to_cluster` first".to_owned();
            return Err(Error::InvalidConfig { setting: "cluster", reason });
        };
        Ok(Self { node: Arc::clone(node), member })
    }

    /// Returns the nodes of the cluster and its unhealthy partitions.
    ///
    /// This uses the node's own metadata, so it works while the controller is down. The metadata may be slightly out of
    /// date, and is empty until the node has registered.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the log is closed.
    #[doc(alias = "describeCluster")]
    pub fn describe(&self) -> Result<ClusterDescription> {
        self.node.check_open()?;
        Ok(description::describe(&self.node, &self.member))
    }

    /// Returns whether this node does its full share of the cluster's work, or the reason why not. In a rolling restart,
    /// stop the next node only when all nodes are ready.
    ///
    /// This uses the node's own metadata, and never waits for the disk or for another node.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the log is closed.
    pub fn readiness(&self) -> Result<Readiness> {
        self.node.check_open()?;
        Ok(self.member.readiness())
    }

    /// Brings an offline partition back by electing a replica that is not in sync. **This can lose committed records.**
    ///
    /// Among the replicas on active nodes, the one with the most recent records is elected. A replica that does not
    /// respond within three times [`ClusterConfig::session_timeout()`], or within the request timeout, is skipped.
    /// Returns the offsets that may be lost, or `None` if the partition has a leader and no such election was needed.
    ///
    /// Equivalent to Kafka's `electLeaders` with `ElectionType.UNCLEAN`. The
    /// [guide](crate::guide::clusters#unclean-elections) describes the consequences.
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if the partition does not exist.
    /// - [`Error::LeaderNotAvailable`] if none of its replicas is available.
    /// - [`Error::Closed`] if the log is closed.
    /// - [`Error::TimedOut`] if the controller does not respond within [`ClusterConfig::api_timeout()`]. The outcome is
    ///   unknown.
    pub fn elect_unclean_leader(&self, partition: impl Into<TopicPartition>) -> Result<Option<DataLoss>> {
        let TopicPartition { topic, partition } = partition.into();
        let deadline = self.node.env().api_deadline();
        let id = self.node.find_topic(&topic, Some(partition), deadline)?.id;
        let election = self.member.elections().elect(PartitionId::new(id, partition), deadline);
        let was_unclean = self.block_on(election)?;
        if !was_unclean {
            return Ok(None);
        }
        let image = self.node.metadata().image();
        Ok(image.topic_by_id(id).and_then(|topic| DataLoss::find(topic, partition)))
    }

    /// Removes `loss` from [`ClusterDescription::possible_loss`] on all nodes. A follower that has
    /// [refused to truncate](crate::guide::clusters#if-too-many-replicas-lose-data) the lost records then does so, and
    /// keeps the old segments as `*.kept` files.
    ///
    /// Does nothing if the partition has had another loss since, so that no loss is dismissed unseen.
    ///
    /// # Errors
    ///
    /// - [`Error::Closed`] if the log is closed.
    /// - [`Error::TimedOut`] if the controller does not respond within [`ClusterConfig::api_timeout()`]. The call can
    ///   be repeated.
    pub fn acknowledge_data_loss(&self, loss: &DataLoss) -> Result<()> {
        self.block_on(self.operations().acknowledge_data_loss(loss))
    }

    /// Moves the leadership of each partition to its first replica, if that replica is in sync (KIP-183). Returns the
    /// number of partitions whose leader changed.
    ///
    /// The nodes also do this by themselves, at every [`ClusterConfig::leader_balance_interval()`].
    ///
    /// # Errors
    ///
    /// - [`Error::Closed`] if the log is closed.
    /// - [`Error::TimedOut`] if the controller does not respond within [`ClusterConfig::api_timeout()`].
    #[doc(alias = "electLeaders")]
    pub fn elect_preferred_leaders(&self) -> Result<usize> {
        self.block_on(self.operations().elect_preferred_leaders())
    }

    /// Makes a running node a voter (KIP-853). Does nothing if it already is one.
    ///
    /// The node first copies the metadata log as a learner, and the call returns once it has been promoted. The node
    /// and the existing voters need the `raft` feature. See [the guide](crate::guide::scaling#changing-the-voters).
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidVoterChange`] if the node is not active, or the quorum cannot change its voters.
    /// - [`Error::TimedOut`] if the controller does not respond, or the change is not complete within
    ///   [`ClusterConfig::api_timeout()`]. It may complete later. [`remove_voter`](Self::remove_voter) cancels it.
    /// - [`Error::Closed`] if the log is closed.
    #[doc(alias = "addRaftVoter")]
    pub fn add_voter(&self, node: NodeId) -> Result<()> {
        self.block_on(self.operations().add_voter(node))
    }

    /// Removes a voter or learner from the quorum (KIP-853). Does nothing if the node is neither.
    ///
    /// The node may be down. It stays in the cluster and keeps its replicas. If it is the active controller, another
    /// voter takes over first. Only [`add_voter`](Self::add_voter) makes it a voter again, even if the
    /// [`ClusterConfig`] still lists it.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidVoterChange`] if the node is the last voter, no majority of the remaining voters is reachable,
    ///   or no node has ever had this id.
    /// - [`Error::TimedOut`] if the controller does not respond, or the change is not complete within
    ///   [`ClusterConfig::api_timeout()`]. It may complete later.
    /// - [`Error::Closed`] if the log is closed.
    #[doc(alias = "removeRaftVoter")]
    pub fn remove_voter(&self, node: NodeId) -> Result<()> {
        self.block_on(self.operations().remove_voter(node))
    }

    /// Blocks until this node has joined the cluster and at least `count` nodes are unfenced. The count includes this
    /// node and [client-only](crate::LogBuilder::client_only) nodes.
    ///
    /// Creating a topic waits for the voters by itself. Call this first if the topic should also be spread over nodes
    /// that are not voters.
    ///
    /// # Errors
    ///
    /// - [`Error::TimedOut`] if `timeout` passes first.
    /// - [`Error::DuplicateNodeId`] if another node stays registered with this node's id for two session timeouts.
    /// - [`Error::InconsistentClusterId`] if the voters belong to another cluster.
    /// - [`Error::InvalidLogDir`] if the voters were formatted again after this node first joined.
    /// - [`Error::Closed`] if the log is closed.
    pub fn wait_for_nodes(&self, count: usize, timeout: Duration) -> Result<()> {
        self.node.check_open()?;
        self.member.wait_for_nodes(count, timeout)
    }
}

/// Moving replicas between the nodes of a cluster. See [Growing and shrinking](crate::guide::scaling).
///
/// These methods work on any node, and are safe to repeat. Besides the errors that they list, they return
/// [`Error::Closed`] if the log is closed, and a retriable error if they need the controller and it does not respond
/// within [`ClusterConfig::api_timeout()`].
impl Cluster {
    /// Starts to move the partitions in `plan` to their new replicas (KIP-455), without waiting for the moves.
    ///
    /// Each partition stays available. Once its new replicas are in sync, the old ones are deleted, and the first
    /// replica of the target becomes the leader if it is in sync. A partition that is already moving gets the plan's
    /// target and throttle.
    ///
    /// Before a replica is deleted, the in-sync replicas that remain read their whole logs, and repair any corruption.
    /// The throttle does not limit those reads.
    ///
    /// # Errors
    ///
    /// If one target is rejected, no partition is changed.
    ///
    /// - [`Error::InvalidReassignment`] if a target has fewer replicas than `min_insync_replicas`, lists a node twice,
    ///   or adds a node that is unknown, client-only or cordoned.
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if a partition does not exist.
    /// - [`Error::InvalidConfig`] if the throttle is zero.
    #[doc(alias = "alterPartitionReassignments")]
    pub fn reassign(&self, plan: &ReassignmentPlan) -> Result<()> {
        self.block_on(self.operations().reassign(plan))
    }

    /// Returns the running reassignments and their progress, sorted by partition. If the controller is unavailable, the
    /// list reflects this node's latest metadata.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the log is closed. Returns [`Error::TimedOut`] if this node has no metadata in
    /// time.
    #[doc(alias = "listPartitionReassignments")]
    pub fn reassignments(&self) -> Result<Vec<ReassignmentProgress>> {
        self.node.wait_for_metadata(self.node.env().api_deadline())?;
        self.block_on(async { Ok(reassignment::list(&self.node).await) })
    }

    /// Blocks until no reassignment is running in the cluster.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TimedOut`] if `timeout` passes first. The reassignments continue.
    pub fn wait_for_reassignments(&self, timeout: Duration) -> Result<()> {
        self.node.check_open()?;
        self.member.wait_for_reassignments(timeout)
    }

    /// Restores the original replicas of `partitions`, and deletes the new ones. Ignores partitions that are not
    /// moving. If a new replica has caught up, the partition keeps moving until the original ones have synced and
    /// verified their logs.
    ///
    /// # Errors
    ///
    /// If one partition is rejected, none is changed.
    ///
    /// - [`Error::InvalidReassignment`] if cancelling would put committed records at risk: a new replica has all of
    ///   them, and fewer than `min_insync_replicas` of the original replicas are in sync.
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if a partition does not exist.
    /// - [`Error::TimedOut`] if the controller does not respond in time.
    pub fn cancel_reassignments(&self, partitions: impl IntoIterator<Item = impl Into<TopicPartition>>) -> Result<()> {
        let targets = partitions.into_iter().map(|partition| (partition.into(), None)).collect();
        self.execute(Command::AlterReassignments { targets, throttle: None })
    }

    /// Computes a plan that spreads each partition over the racks, and evens out the numbers of replicas and preferred
    /// leaders on the nodes that are active and not cordoned. Partition sizes and traffic are not considered.
    ///
    /// Internal topics get up to three replicas. Other topics keep their replication factor.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the log is closed. Returns [`Error::TimedOut`] if the controller does not respond
    /// in time.
    pub fn plan_rebalance(&self) -> Result<ReassignmentPlan> {
        self.block_on(self.operations().plan_rebalance())
    }

    /// Starts the plan of [`Self::plan_rebalance`] without a throttle, elects the preferred leaders, and returns the
    /// plan.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::plan_rebalance`] and [`Self::reassign`].
    pub fn rebalance(&self) -> Result<ReassignmentPlan> {
        let operations = self.operations();
        let plan = self.block_on(operations.plan_rebalance())?;
        self.block_on(operations.reassign(&plan))?;
        self.block_on(operations.elect_preferred_leaders())?;
        Ok(plan)
    }

    /// Computes a plan that changes the replication factor of `topic` to `replicas`, spreading each partition over the
    /// racks.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidReplicationFactor`] if too few nodes can receive replicas.
    /// - [`Error::UnknownTopic`] if the topic does not exist.
    /// - [`Error::TimedOut`] if the controller does not respond in time.
    pub fn plan_replication_factor(&self, topic: &str, replicas: u32) -> Result<ReassignmentPlan> {
        self.block_on(self.operations().plan_replication_factor(topic, replicas))
    }

    /// Starts the plan of [`Self::plan_replication_factor`] without a throttle, and returns it.
    ///
    /// An increased factor appears in the topic's configuration once all partitions have reached it. If the factor was
    /// below three and is now three or more, a `min_insync_replicas` of 1 becomes 2 at the same time. This matches the
    /// default for a new topic. A value that was set explicitly is kept.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::plan_replication_factor`] and [`Self::reassign`].
    pub fn set_replication_factor(&self, topic: &str, replicas: u32) -> Result<ReassignmentPlan> {
        let operations = self.operations();
        let plan = self.block_on(operations.plan_replication_factor(topic, replicas))?;
        self.block_on(operations.reassign(&plan))?;
        Ok(plan)
    }

    /// Computes a plan that moves all replicas off `node`, which may be down. Starting the plan also
    /// [cordons](Self::cordon_node) the node, and moves any replicas that it has received in the meantime.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidReassignment`] if the node is not registered, or if too few nodes would be left for the
    /// replication factor of a topic.
    /// Returns [`Error::TimedOut`] if the controller does not respond in time.
    pub fn plan_drain(&self, node: NodeId) -> Result<ReassignmentPlan> {
        self.block_on(self.operations().plan_drain(node))
    }

    /// Starts the plan of [`Self::plan_drain`] without a throttle, and returns it. The node receives no new replicas
    /// until [`Self::uncordon_node`] is called.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::plan_drain`] and [`Self::reassign`].
    pub fn drain_node(&self, node: NodeId) -> Result<ReassignmentPlan> {
        let operations = self.operations();
        let plan = self.block_on(operations.plan_drain(node))?;
        self.block_on(operations.reassign(&plan))?;
        Ok(plan)
    }

    /// Stops placing new replicas on `node`, even after it restarts (KIP-1066). It keeps the replicas that it has, but
    /// no longer counts towards the default replication factor of the internal topics.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidReassignment`] if the node is not registered.
    /// Returns [`Error::TimedOut`] if the controller does not respond in time.
    pub fn cordon_node(&self, node: NodeId) -> Result<()> {
        self.execute(Command::CordonNode { node, is_cordoned: true })
    }

    /// Lets a cordoned or drained node receive replicas again. Call [`Self::rebalance`] to move existing ones to it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidReassignment`] if the node is not registered.
    /// Returns [`Error::TimedOut`] if the controller does not respond in time.
    pub fn uncordon_node(&self, node: NodeId) -> Result<()> {
        self.execute(Command::CordonNode { node, is_cordoned: false })
    }

    /// Removes a node that was drained and closed. Its id can be used again only with an empty directory.
    ///
    /// A [client-only](crate::LogBuilder::client_only) node does not need this call, because the cluster forgets it.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidReassignment`] if the node is active, holds replicas, is a voter, or is unknown.
    /// Returns [`Error::TimedOut`] if the controller does not respond in time.
    #[doc(alias = "unregisterBroker")]
    pub fn unregister_node(&self, node: NodeId) -> Result<()> {
        self.execute(Command::UnregisterNode { node })
    }

    fn operations(&self) -> ClusterOperations {
        ClusterOperations::new(Arc::clone(&self.member), self.node.env().api_deadline())
    }

    fn block_on<T>(&self, operation: impl Future<Output = Result<T>>) -> Result<T> {
        self.node.check_open()?;
        self.node.scheduler().block_on(operation)?
    }

    fn execute(&self, command: Command) -> Result<()> {
        self.block_on(self.operations().execute(command))
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("node_id", &self.node.env().node_id()).finish_non_exhaustive()
    }
}
