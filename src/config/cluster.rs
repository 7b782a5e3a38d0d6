//! Cluster membership and timeouts.

use std::time::Duration;

use super::{Durability, invalid_setting};
use crate::error::Result;
use crate::types::NodeId;
use crate::util::collections::SortedSet;

/// Identifies a cluster and sets its timeouts. Use the same configuration on every node.
///
/// ```
/// use std::time::Duration;
/// use taffrail::{ClusterConfig, NodeId};
/// let cluster = ClusterConfig::new("shop", [NodeId(1)]).session_timeout(Duration::from_secs(6));
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[must_use]
pub struct ClusterConfig {
    pub(crate) id: String,
    pub(crate) voters: Vec<NodeId>,
    pub(crate) election_timeout: Duration,
    pub(crate) metadata_snapshot_interval: u64,
    pub(crate) heartbeat_interval: Duration,
    pub(crate) session_timeout: Duration,
    pub(crate) max_replica_lag: Duration,
    pub(crate) max_fetch_wait: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) api_timeout: Duration,
    pub(crate) retry_backoff: Duration,
    pub(crate) shutdown_timeout: Duration,
    pub(crate) offsets_topic_partitions: u32,
    pub(crate) transaction_topic_partitions: u32,
    pub(crate) internal_topic_durability: Option<Durability>,
    pub(crate) fetch_from_followers: bool,
    pub(crate) io_threads: Option<usize>,
    pub(crate) leader_balance_interval: Option<Duration>,
    /// Replaces the limit on the replicas that a node creates in one round. Only tests set this.
    pub(crate) max_new_replicas_per_round: Option<usize>,
}

impl ClusterConfig {
    /// The largest `max_message_bytes` that a topic in a cluster can have.
    pub(crate) const MAX_BATCH_BYTES: usize = 64 << 20;

    /// The default `metadata_snapshot_interval`, in entries of the metadata log.
    pub(crate) const DEFAULT_SNAPSHOT_INTERVAL: u64 = 1000;
    pub(crate) const DEFAULT_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
    pub(crate) const DEFAULT_SESSION_TIMEOUT: Duration = Duration::from_secs(3);
    pub(crate) const DEFAULT_MAX_FETCH_WAIT: Duration = Duration::from_millis(500);
    pub(crate) const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
    pub(crate) const DEFAULT_API_TIMEOUT: Duration = Duration::from_secs(60);
    /// The lower limit of [`Self::member_session_timeout`].
    pub(crate) const MIN_MEMBER_SESSION_TIMEOUT: Duration = Duration::from_secs(10);

    /// Creates a configuration with the default timeouts.
    ///
    /// `id` is the cluster id (Kafka: `cluster.id`). Requests from other clusters are rejected.
    ///
    /// `voters` are the nodes that form the initial controller quorum. They create the cluster, and a new node finds it
    /// through them (Kafka: `controller.quorum.bootstrap.servers`). Other nodes need not be listed: they register with
    /// the controller when they start. A longer list adds voters to an existing cluster, but a shorter one removes
    /// none. A node whose list differs from the cluster's voters reports a background error.
    ///
    /// A cluster with more than one voter requires the `raft` feature. Three voters tolerate the failure of one, and
    /// five tolerate two.
    pub fn new(id: impl Into<String>, voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            id: id.into(),
            voters: voters.into_iter().collect(),
            election_timeout: Duration::from_secs(1),
            metadata_snapshot_interval: Self::DEFAULT_SNAPSHOT_INTERVAL,
            heartbeat_interval: Self::DEFAULT_HEARTBEAT_INTERVAL,
            session_timeout: Self::DEFAULT_SESSION_TIMEOUT,
            max_replica_lag: Duration::from_secs(30),
            max_fetch_wait: Self::DEFAULT_MAX_FETCH_WAIT,
            request_timeout: Self::DEFAULT_REQUEST_TIMEOUT,
            api_timeout: Self::DEFAULT_API_TIMEOUT,
            retry_backoff: Duration::from_millis(100),
            shutdown_timeout: Duration::from_secs(5),
            offsets_topic_partitions: 50,
            transaction_topic_partitions: 50,
            internal_topic_durability: None,
            fetch_from_followers: false,
            io_threads: None,
            leader_balance_interval: Some(Duration::from_secs(300)),
            max_new_replicas_per_round: None,
        }
    }

    /// Replaces the voters that were passed to [`new`](Self::new).
    #[doc(alias = "controller.quorum.bootstrap.servers")]
    pub fn voters(mut self, voters: impl IntoIterator<Item = NodeId>) -> Self {
        self.voters = voters.into_iter().collect();
        self
    }

    /// Sets how long the active controller may be silent before the voters elect another one. It should be several
    /// times as long as a network round trip plus an fsync, and must be at least 10 ms. After an election fails, the
    /// next one gets three times as long, up to nine times this timeout.
    /// Default: 1 s. Kafka: `controller.quorum.election.timeout.ms`.
    #[doc(alias = "controller.quorum.election.timeout.ms")]
    pub const fn election_timeout(mut self, duration: Duration) -> Self {
        self.election_timeout = duration;
        self
    }

    /// Sets the number of entries after which a voter replaces its metadata log with a snapshot. A node that is further
    /// behind than this downloads a snapshot. Must not be zero.
    /// Default: 1,000. Kafka: `metadata.log.max.record.bytes.between.snapshots`, which counts bytes.
    #[doc(alias = "metadata.log.max.record.bytes.between.snapshots")]
    pub const fn metadata_snapshot_interval(mut self, entries: u64) -> Self {
        self.metadata_snapshot_interval = entries;
        self
    }

    /// Sets the interval between this node's heartbeats to the controller. It is shortened if necessary, so that a
    /// session spans at least six heartbeats.
    /// Default: 500 ms. Kafka: `broker.heartbeat.interval.ms`.
    #[doc(alias = "broker.heartbeat.interval.ms")]
    pub const fn heartbeat_interval(mut self, duration: Duration) -> Self {
        self.heartbeat_interval = duration;
        self
    }

    /// Sets how long the controller waits for a heartbeat before it fences a node and elects other leaders. It waits
    /// only a third of this time if the node refuses connections from a majority of the voters.
    /// A follower that has not answered this node for a little longer than this is removed from the ISR.
    /// Default: 3 s. Kafka: `broker.session.timeout.ms`.
    #[doc(alias = "broker.session.timeout.ms")]
    pub const fn session_timeout(mut self, duration: Duration) -> Self {
        self.session_timeout = duration;
        self
    }

    /// Sets how long a follower may lag behind this node before it is removed from the ISR. If the disk of this node
    /// blocks for two thirds of this time, the node asks to be fenced.
    /// Default: 30 s. Kafka: `replica.lag.time.max.ms`.
    #[doc(alias = "replica.lag.time.max.ms")]
    pub const fn max_replica_lag(mut self, duration: Duration) -> Self {
        self.max_replica_lag = duration;
        self
    }

    /// Sets how long a leader without new records may delay its response to a fetch from this node.
    /// Default: 500 ms. Kafka: `replica.fetch.wait.max.ms`.
    #[doc(alias = "replica.fetch.wait.max.ms")]
    pub const fn max_fetch_wait(mut self, duration: Duration) -> Self {
        self.max_fetch_wait = duration;
        self
    }

    /// Sets how long this node waits for the response to one request.
    /// Default: 30 s. Kafka: `request.timeout.ms`.
    #[doc(alias = "request.timeout.ms")]
    pub const fn request_timeout(mut self, duration: Duration) -> Self {
        self.request_timeout = duration;
        self
    }

    /// Sets how long a blocking call keeps retrying, unless the call has a timeout of its own. The steps of a call
    /// share this time, including the wait of a starting node for its peers.
    /// Default: 60 s. Kafka: `default.api.timeout.ms`.
    #[doc(alias = "default.api.timeout.ms")]
    pub const fn api_timeout(mut self, duration: Duration) -> Self {
        self.api_timeout = duration;
        self
    }

    /// Sets the initial delay before a failed request is retried. A producer retries sooner while a leader changes.
    /// Default: 100 ms. Kafka: `retry.backoff.ms`.
    #[doc(alias = "retry.backoff.ms")]
    pub const fn retry_backoff(mut self, duration: Duration) -> Self {
        self.retry_backoff = duration;
        self
    }

    /// Sets how long closing a producer, a consumer or the log waits without progress during an outage: while there is
    /// no active controller, or a topic that it writes to lacks the replicas to commit records. Default: 5 s.
    ///
    /// At other times, such as during a failover, a close waits for [`api_timeout`](Self::api_timeout()) without
    /// progress. This setting also limits each optional step of [`Log::close`](crate::Log::close).
    pub const fn shutdown_timeout(mut self, duration: Duration) -> Self {
        self.shutdown_timeout = duration;
        self
    }

    /// Sets the partition count of `__consumer_offsets`. Has no effect once the topic exists.
    /// Default: 50. Kafka: `offsets.topic.num.partitions`.
    #[doc(alias = "offsets.topic.num.partitions")]
    pub const fn offsets_topic_partitions(mut self, count: u32) -> Self {
        self.offsets_topic_partitions = count;
        self
    }

    /// Sets the partition count of `__transaction_state`. Has no effect once the topic exists.
    /// Default: 50. Kafka: `transaction.state.log.num.partitions`.
    #[doc(alias = "transaction.state.log.num.partitions")]
    pub const fn transaction_topic_partitions(mut self, count: u32) -> Self {
        self.transaction_topic_partitions = count;
        self
    }

    /// Sets the durability of `__consumer_offsets` and `__transaction_state` when they are created.
    /// Default: [`Durability::Sync`].
    ///
    /// With a weaker one, a power loss on several nodes at once can undo committed offsets and tear transactions. If
    /// you set `Sync`, but the topics already exist with another durability, the node reports a background error until
    /// you change them with `Log::set_topic_config`.
    pub const fn internal_topic_durability(mut self, durability: Durability) -> Self {
        self.internal_topic_durability = Some(durability);
        self
    }

    /// Sets whether the consumers and readers on this node fetch from the closest in-sync replica (KIP-392): one on
    /// this node, or else one in this node's rack, or else the leader.
    /// Default: `false`. Kafka: `replica.selector.class`.
    ///
    /// This saves traffic between racks, but records become visible about 10 ms later on a follower.
    #[doc(alias = "replica.selector.class")]
    pub const fn fetch_from_followers(mut self, enabled: bool) -> Self {
        self.fetch_from_followers = enabled;
        self
    }

    /// Sets the number of threads that append and replicate records in parallel, from 1 to 1,024. Threads that wait for
    /// the disk do not count towards it.
    /// Default: the number of cores. Kafka: `num.io.threads` and `num.replica.fetchers`.
    #[doc(alias = "num.io.threads")]
    #[doc(alias = "num.replica.fetchers")]
    pub const fn io_threads(mut self, count: usize) -> Self {
        self.io_threads = Some(count);
        self
    }

    /// Sets how often this node takes back the leadership of up to 1,000 partitions whose preferred replica it holds.
    /// The interval must be at least 1 ms, and `None` disables this.
    /// Default: 5 minutes. Kafka: `auto.leader.rebalance.enable` and `leader.imbalance.check.interval.seconds`.
    ///
    /// The replica must be in sync, writable and not known to be corrupt. Nothing moves to a node that is being
    /// drained, during a partition's reassignment, or while its ISR is below the minimum size.
    #[doc(alias = "auto.leader.rebalance.enable", alias = "leader.imbalance.check.interval.seconds")]
    pub const fn leader_balance_interval(mut self, interval: Option<Duration>) -> Self {
        self.leader_balance_interval = interval;
        self
    }

    pub(crate) fn validate(&self) -> Result<()> {
        if !self.has_valid_voters() {
            let reason = format!("expected 1 to 255 different node ids of at most {}", i32::MAX);
            return Err(invalid_setting("voters", reason));
        }
        if self.election_timeout < Duration::from_millis(10) {
            return Err(invalid_setting("election_timeout", "must be at least 10 ms"));
        }
        if self.leader_balance_interval.is_some_and(|interval| interval < Duration::from_millis(1)) {
            return Err(invalid_setting("leader_balance_interval", "must be at least 1 ms"));
        }
        if self.io_threads.is_some_and(|count| !(1..=1024).contains(&count)) {
            return Err(invalid_setting("io_threads", "must be from 1 to 1,024"));
        }
        if self.metadata_snapshot_interval == 0 {
            return Err(invalid_setting("metadata_snapshot_interval", "must not be zero"));
        }
        if self.offsets_topic_partitions == 0 {
            return Err(invalid_setting("offsets_topic_partitions", "must be at least 1"));
        }
        if self.transaction_topic_partitions == 0 {
            return Err(invalid_setting("transaction_topic_partitions", "must be at least 1"));
        }
        check_shorter_than("heartbeat_interval", self.heartbeat_interval, "session_timeout", self.session_timeout)?;
        check_shorter_than("max_fetch_wait", self.max_fetch_wait, "max_replica_lag", self.max_replica_lag)?;
        check_shorter_than("max_fetch_wait", self.max_fetch_wait, "request_timeout", self.request_timeout)?;
        check_shorter_than("retry_backoff", self.retry_backoff, "api_timeout", self.api_timeout)
    }

    fn has_valid_voters(&self) -> bool {
        let distinct_ids: SortedSet<_> = self.voters.iter().collect();
        let has_valid_count = (1..=usize::from(u8::MAX)).contains(&self.voters.len());
        let has_duplicates = distinct_ids.len() < self.voters.len();
        let ids_fit_in_i32 = self.voters.iter().all(|id| i32::try_from(id.0).is_ok());
        has_valid_count && !has_duplicates && ids_fit_in_i32
    }
}

/// The timeouts that follow from the settings.
impl ClusterConfig {
    /// Returns the time between heartbeats, which is at most a sixth of the session timeout.
    ///
    /// The controller waits only a third of the session timeout for a node that refuses connections. Two heartbeats
    /// still fit into that time.
    pub(crate) fn effective_heartbeat_interval(&self) -> Duration {
        self.heartbeat_interval.min(self.session_timeout / 6)
    }

    /// Returns the default session timeout of a consumer. It is several times a node's session timeout, so that the
    /// cluster can replace a failed coordinator while the group's members continue to read.
    pub(crate) fn member_session_timeout(&self) -> Duration {
        self.session_timeout.saturating_mul(3).max(Self::MIN_MEMBER_SESSION_TIMEOUT)
    }

    /// Returns the interval at which a node reads its clock to detect pauses of its process.
    ///
    /// The timeouts for other nodes count a pause as at most two intervals. With the default settings, the interval is
    /// 200 ms, so even a pause of a minute uses only 400 ms of the election timeout of 1 s.
    pub(crate) fn pause_check_interval(&self) -> Duration {
        let shortest_timeout = self.election_timeout.min(self.session_timeout).min(self.max_replica_lag);
        (shortest_timeout / 5).max(Duration::from_millis(2))
    }

    /// Returns how long a stopping node waits for a step that it can do without.
    pub(crate) const fn stop_timeout(&self) -> Duration {
        self.heartbeat_interval.saturating_mul(4)
    }

    /// Returns the timeout of a request whose receiver must use its disk to respond. It allows more than a session
    /// timeout, because a disk can be slow. It is usually less than `request_timeout`, because the receiver may be
    /// down.
    pub(crate) fn disk_request_timeout(&self) -> Duration {
        self.session_timeout.saturating_mul(3).min(self.request_timeout)
    }
}

/// Checks that the `value` of `setting` is at least 1 ms, and less than the value `limit` of `limit_setting`.
fn check_shorter_than(setting: &'static str, value: Duration, limit_setting: &str, limit: Duration) -> Result<()> {
    if value < Duration::from_millis(1) || value >= limit {
        let reason = format!("must be at least 1 ms and less than `{limit_setting}` ({limit:?})");
        return Err(invalid_setting(setting, reason));
    }
    Ok(())
}
