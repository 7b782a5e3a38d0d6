//! The rules that decide which replicas are in sync (the ISR), and when records are committed.
//!
//! With every [`Replication`], the controller elects the leaders, and followers fetch their records from those
//! leaders. For a Raft of your own, use a [`Partition`](crate::Partition) as its log instead.
//!
//! A cluster uses [`IsrReplication`], Kafka's rules, by default. To use others, implement [`Replication`], check it
//! with `testkit::replication_suite`, and pass a factory to `LogBuilder::replication` on every node. The
//! `custom_replication` example does this.
//!
//! ```text
//!  follower                               leader                               controller
//!  fetch_position ───── Fetch ──────────▶ on_fetch
//!  on_fetch_response ◀─ FetchResponse ─── poll ───────────── IsrChange ──────▶
//!                                         on_isr_outcome ◀── IsrOutcome ──────
//!  on_metadata                            on_metadata ◀───── PartitionMetadata
//! ```

mod active_nodes;
mod fetch;
mod follower_progress;
mod guarded;
mod isr;
mod log_view;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::types::{LeaderEpoch, NodeId, Offset, PartitionState, TopicPartition};

pub use active_nodes::ActiveNodes;
pub use fetch::{Fetch, FetchDecision, FetchPosition, FetchResponse, FollowerAction};
pub(crate) use guarded::GuardedReplication;
pub use isr::IsrReplication;
pub use log_view::LogView;

/// Decides which replicas are in the ISR and when records are committed.
///
/// The controller elects any in-sync or eligible replica without comparing logs. **Committing on a majority therefore
/// loses acknowledged records**, because the next leader may be outside that majority. Use one of these instead:
///
/// - To stop waiting for a slow follower, remove it from the ISR sooner. Lower
///   [`max_replica_lag`](crate::ClusterConfig::max_replica_lag()), or propose an [`IsrChange`] without the follower,
///   and keep waiting for it until it can no longer be elected. Set the topic's `min_insync_replicas` to a majority, so
///   that every commit still reaches one.
/// - For Raft's commit rule and its elections, run Raft yourself, and use a [`Partition`](crate::Partition) as its
///   [write-ahead log](crate::guide::write_ahead_logs).
///
/// An implementation is a state machine without I/O, with one instance for each replica of each partition. The node
/// owns the log, the network and the fetch sessions, and carries out the decisions. The provided methods implement
/// Kafka's follower, so most implementations only need to write the leader.
///
/// # What the node guarantees
///
/// - [`on_metadata`](Self::on_metadata) is the first call. A new leader's epoch is already in its log, and a leader's
///   log is never truncated.
/// - Fetches and responses belong to the current leader epoch. A follower's fetches arrive in order, and a response
///   arrives only if the follower's log still ends at the offset that it fetched.
/// - Fetch sessions are incremental (KIP-227). The leader is guaranteed a new fetch only after the follower's position,
///   its node epoch (Kafka's broker epoch) or the leader epoch has changed. A follower that sends no fetches has
///   therefore not necessarily failed. The same fetch can also arrive more than once.
/// - Each [`IsrChange`] is sent at most once and gets one [`IsrOutcome`], unless the leader epoch changes first. The
///   outcome may arrive after newer metadata.
/// - `now` and deadlines exclude most of any pause of this node's process, so they are unsuitable for leases.
///
/// # Rules for implementations
///
/// 1. **Commit safely.** Advance the high watermark only over records that are durable on the leader and on every
///    replica that the controller may elect: the ISR, the eligible leader replicas (KIP-966), and the members of any
///    proposed ISR that may have been or may yet be accepted. A fetch that fails [`LogView::check_fetch`] proves
///    nothing about the follower's log, and neither does one from an earlier leader epoch.
/// 2. **Propose safely.** A proposed ISR contains the leader and only assigned replicas. A new member must have shown,
///    under the node epoch in the proposal, that every committed record is durable on it. Any record from an earlier
///    leader epoch might already be committed, even if it is above the local high watermark.
/// 3. **Keep logs identical.** A follower appends only if its log is a prefix of the leader's. Its high watermark and
///    log start offset advance no further than the leader's.
/// 4. **Keep committed records.** A follower never removes a committed record that the leader still has.
/// 5. **Make progress.** While all nodes are healthy, every record is committed, every follower reaches the leader's
///    offsets, and every replica returns to the ISR. The controller removes fenced nodes from the ISR, but only the
///    leader adds them again.
/// 6. **Become idle.** Every deadline that `poll` returns must be in the future. Once there is nothing left to do,
///    there are no deadlines and no proposals.
/// 7. **Never block or panic**, whatever a peer sends. Methods run under the replica's lock.
///
/// # Examples
///
/// A protocol that wraps the default one and counts its ISR changes. The `custom_replication` example implements a
/// protocol of its own.
///
/// ```
/// use std::sync::atomic::{AtomicU64, Ordering};
/// use taffrail::clock::MonotonicTime;
/// use taffrail::cluster::replication::{
///     Fetch, FetchDecision, IsrChange, IsrOutcome, IsrReplication, LeaderOutput, LogView, PartitionMetadata,
///     Replication, ReplicationContext,
/// };
///
/// static ISR_CHANGES: AtomicU64 = AtomicU64::new(0);
///
/// #[derive(Debug)]
/// struct Counting(IsrReplication);
///
/// impl Replication for Counting {
///     fn on_metadata(&mut self, metadata: &PartitionMetadata<'_>, log: &LogView<'_>, now: MonotonicTime) {
///         self.0.on_metadata(metadata, log, now);
///     }
///
///     fn on_fetch(&mut self, fetch: &Fetch, log: &LogView<'_>, now: MonotonicTime) -> FetchDecision {
///         self.0.on_fetch(fetch, log, now)
///     }
///
///     fn on_isr_outcome(&mut self, change: &IsrChange, outcome: IsrOutcome, now: MonotonicTime) {
///         if outcome == IsrOutcome::Accepted {
///             ISR_CHANGES.fetch_add(1, Ordering::Relaxed);
///         }
///         self.0.on_isr_outcome(change, outcome, now);
///     }
///
///     fn poll(&mut self, log: &LogView<'_>, now: MonotonicTime) -> LeaderOutput {
///         self.0.poll(log, now)
///     }
/// }
///
/// // Pass this to `LogBuilder::replication` on every node.
/// fn factory(context: &ReplicationContext) -> Box<dyn Replication> {
///     Box::new(Counting(IsrReplication::new(context)))
/// }
///
/// taffrail::testkit::replication_suite(0..3, &factory);
/// assert!(ISR_CHANGES.load(Ordering::Relaxed) > 0);
/// ```
pub trait Replication: Send + fmt::Debug + 'static {
    /// Applies the partition's metadata, which determines this replica's role. Called whenever any part of it changes.
    fn on_metadata(&mut self, metadata: &PartitionMetadata<'_>, log: &LogView<'_>, now: MonotonicTime);

    /// On the leader, records a follower's progress and decides how to respond to its fetch.
    fn on_fetch(&mut self, fetch: &Fetch, log: &LogView<'_>, now: MonotonicTime) -> FetchDecision;

    /// On the leader, reports the outcome of a change that [`poll`](Self::poll) proposed.
    fn on_isr_outcome(&mut self, change: &IsrChange, outcome: IsrOutcome, now: MonotonicTime);

    /// On the leader, returns what the node should do next.
    ///
    /// Called after each of the methods above, after the log end offset or the durable offset changes, and at
    /// [`LeaderOutput::deadline`].
    fn poll(&mut self, log: &LogView<'_>, now: MonotonicTime) -> LeaderOutput;

    /// On a leader, returns `true` if a slow `follower` could hold back the high watermark. The
    /// [throttle](crate::cluster::ReassignmentPlan::throttle) of a reassignment never applies to such a follower, and
    /// neither does the limit on the share of a slow link that catching up may take.
    ///
    /// The default implementation returns `true`, so nothing is throttled.
    fn waits_for(&self, _follower: NodeId, _now: MonotonicTime) -> bool {
        true
    }

    /// On a follower, returns the position to fetch from. Called after the metadata or the log changes.
    ///
    /// If the offset is below the log end offset, the node truncates the log to it and calls this method again.
    fn fetch_position(&mut self, log: &LogView<'_>) -> FetchPosition {
        log.fetch_position()
    }

    /// On a follower, decides what to do with the leader's response. `log` does not include the response's records.
    fn on_fetch_response(&mut self, response: &FetchResponse, log: &LogView<'_>) -> FollowerAction {
        log.follow(response)
    }
}

/// Identifies the replica that a [`Replication`] instance is created for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicationContext {
    /// The node that holds the replica.
    pub node_id: NodeId,
    /// The partition to replicate.
    pub partition: TopicPartition,
    /// The maximum time that a follower may lack a record and still be in sync (Kafka: `replica.lag.time.max.ms`).
    pub max_lag: Duration,
}

impl ReplicationContext {
    /// Creates a context.
    #[must_use]
    pub fn new(node_id: NodeId, partition: TopicPartition, max_lag: Duration) -> Self {
        Self { node_id, partition, max_lag }
    }
}

/// The cluster metadata that concerns one partition. The controller may already have newer metadata.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct PartitionMetadata<'a> {
    /// The replicas, the ISR, the leader and the epochs.
    pub state: &'a PartitionState,
    /// The minimum size of the ISR (Kafka: `min.insync.replicas`).
    pub min_insync_replicas: usize,
    /// The nodes that can be in an ISR. A leader omits a follower that has stopped answering it.
    pub active_nodes: &'a ActiveNodes,
}

impl<'a> PartitionMetadata<'a> {
    /// Creates the metadata, for example to test an implementation.
    #[must_use]
    pub const fn new(state: &'a PartitionState, min_insync_replicas: usize, active_nodes: &'a ActiveNodes) -> Self {
        Self { state, min_insync_replicas, active_nodes }
    }
}

/// The result of [`Replication::poll`]. The default value requests nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaderOutput {
    /// The offset to advance the high watermark to. Has no effect unless it is above the current high watermark.
    pub high_watermark: Offset,
    /// A change to send to the controller.
    pub isr_change: Option<IsrChange>,
    /// When to poll again if nothing else happens. Replaces the previous deadline.
    pub deadline: Option<MonotonicTime>,
}

impl LeaderOutput {
    /// Creates an output that advances the high watermark, with no ISR change and no deadline.
    #[must_use]
    pub const fn new(high_watermark: Offset) -> Self {
        Self { high_watermark, isr_change: None, deadline: None }
    }
}

/// A request to replace the ISR (Kafka: `AlterPartition`).
///
/// The controller accepts it only if all of its epochs are current, and then increments the partition epoch, even if
/// the ISR is the same. At most one change per partition epoch can therefore succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IsrChange {
    /// The leader epoch of the state to change.
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch of the state to change.
    pub partition_epoch: u32,
    /// The members of the new ISR, with their node epochs (KIP-903).
    pub isr: Vec<(NodeId, u64)>,
}

impl IsrChange {
    /// Creates a request to replace the ISR of the state that has these epochs.
    #[must_use]
    pub const fn new(leader_epoch: LeaderEpoch, partition_epoch: u32, isr: Vec<(NodeId, u64)>) -> Self {
        Self { leader_epoch, partition_epoch, isr }
    }
}

/// The outcome of an [`IsrChange`]. It implies nothing about earlier changes whose outcome is unknown.
///
/// Treat a variant that you do not know like [`Self::Unknown`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum IsrOutcome {
    /// The controller made the change. The new state arrives through [`Replication::on_metadata`].
    Accepted,
    /// The controller has a newer state of the partition, which arrives through [`Replication::on_metadata`].
    Stale,
    /// The controller rejected the change for another reason, such as a fenced member.
    Rejected,
    /// The change may have been made, or may still be made. For example, the request timed out.
    Unknown,
}
