//! Consumer configuration and its validation.

pub(super) mod read_config;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use self::read_config::{ReadConfig, read_setters};
use super::commit_manager::CommitManager;
use super::core::ConsumerCore;
use super::fetcher::poll_size::PollSize;
use super::fetcher::{FetchOptions, Fetcher};
use super::group_session::{GroupSession, with_validated_subscription};
use super::handle::Consumer;
use super::position::{OffsetResetPolicy, StartOffset};
use super::position_initializer::PositionInitializer;
use super::position_initializer::group_start::GroupStart;
use super::processing::{PendingOptions, ProcessingOrder, RetryBackoff};
use super::processing_manager::ProcessingManager;
use super::rebalance::RebalanceListener;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::group::state_machine::{
    Assignor, DEFAULT_MAX_POLL_INTERVAL, MemberConfig, MemberDetails, Subscription, check_group_id,
};
use crate::node::Node;
use crate::runtime::clients::call_order::Subject;
use crate::runtime::clients::turn::Turn;
use crate::types::{IsolationLevel, TopicPartition};
use crate::util::collections::SortedSet;

/// Builder for a [`Consumer`], created by [`Log::consumer`](crate::Log::consumer).
///
/// ```
/// use std::time::Duration;
/// use taffrail::consumer::{Assignor, OffsetResetPolicy};
/// use taffrail::{Log, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path().join("data"))?;
/// # log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
/// let mut consumer = log
///     .consumer("billing")
///     .subscribe(["orders"])
///     .instance_id("billing-1")
///     .assignor(Assignor::Range)
///     .max_poll_interval(Duration::from_secs(60))
///     .offset_reset_policy(OffsetResetPolicy::Earliest)
///     .open()?;
/// consumer.poll(Duration::ZERO)?;
/// assert_eq!(consumer.assignment().len(), 4);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use]
pub struct ConsumerBuilder {
    pub(super) node: Arc<Node>,
    pub(super) group: String,
    pub(super) details: MemberDetails,
    pub(super) max_poll_interval: Duration,
    /// The manual assignment. It is empty if the group assigns the partitions.
    partitions: SortedSet<(String, u32)>,
    pub(super) auto_commit: bool,
    pub(super) auto_commit_interval: Duration,
    pub(super) read: ReadConfig,
    pending: PendingOptions,
    listener: Option<Box<dyn RebalanceListener>>,
}

impl ConsumerBuilder {
    pub(crate) fn new(node: Arc<Node>, group: String) -> Self {
        Self {
            node,
            group,
            details: MemberDetails::default(),
            max_poll_interval: DEFAULT_MAX_POLL_INTERVAL,
            partitions: SortedSet::new(),
            auto_commit: false,
            auto_commit_interval: Duration::from_secs(5),
            read: ReadConfig::new(FetchOptions::for_consumer()),
            pending: PendingOptions::default(),
            listener: None,
        }
    }

    /// Adds `topics` to the subscription. The group distributes their partitions among its members.
    ///
    /// The topics need not exist yet. Topics and partitions that are created later are assigned automatically. The
    /// first poll emits a `tracing` warning for each unknown topic.
    pub fn subscribe(mut self, topics: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.details.subscription.topics.extend(topics.into_iter().map(|name| name.as_ref().to_owned()));
        self
    }

    /// Subscribes to all current and future topics whose full name matches the regular expression `pattern`, in
    /// addition to those passed to [`subscribe`](Self::subscribe).
    ///
    /// Internal topics never match. The syntax is that of the `regex-lite` crate. For example, `orders-.*` matches
    /// `orders-paid` but not `reorders-paid`.
    pub fn subscribe_pattern(mut self, pattern: impl Into<String>) -> Self {
        self.details.subscription.pattern = Some(pattern.into());
        self
    }

    /// Adds `(topic, partition)` pairs to the manual assignment.
    ///
    /// A consumer with a manual assignment does not join its group or take part in rebalances. It starts from the
    /// group's committed offsets, and can commit while the group has no members. If those offsets are
    /// [reset](crate::Log::reset_running_group), its next commit fails, and it continues at the new offsets.
    pub fn assign(mut self, partitions: impl IntoIterator<Item = impl Into<TopicPartition>>) -> Self {
        for partition in partitions {
            let TopicPartition { topic, partition } = partition.into();
            self.partitions.insert((topic, partition));
        }
        self
    }

    /// Makes the consumer a static member with the given instance id (KIP-345).
    ///
    /// When a static member is closed or dropped, its partitions stay reserved for one session timeout, and the next
    /// consumer with the same id receives them immediately.
    ///
    /// If a consumer joins while another with the same id is still in the group, the older one is replaced and fails
    /// with [`Error::FencedInstanceId`]. The new consumer receives the partitions once the older one has noticed that,
    /// or its session has timed out. It does not wait for a consumer whose
    /// [process is known to have ended][crate::guide::concepts#consumer-groups].
    ///
    /// [`Log::remove_static_member`](crate::Log::remove_static_member) ends a reservation or that wait early.
    ///
    /// Default: none. Kafka: `group.instance.id`.
    #[cfg_attr(
        not(feature = "cluster"),
        doc = "",
        doc = "[crate::guide::concepts#consumer-groups]: crate#cargo-features"
    )]
    #[doc(alias = "group.instance.id")]
    pub fn instance_id(mut self, id: impl Into<String>) -> Self {
        self.details.instance_id = Some(id.into());
        self
    }

    /// Sets the consumer's rack, so that the assignor can prefer partitions with a replica in that rack. [Fetching from
    /// followers](crate::config::ClusterConfig::fetch_from_followers()) does not depend on this setting: it uses the
    /// rack of the node.
    ///
    /// Default: none. Kafka: `client.rack`.
    #[doc(alias = "client.rack")]
    pub fn rack(mut self, rack: impl Into<String>) -> Self {
        self.details.rack = Some(rack.into());
        self
    }

    /// Sets the name shown for this consumer in group descriptions.
    ///
    /// Default: empty. Kafka: `client.id`.
    #[doc(alias = "client.id")]
    pub fn client_id(mut self, id: impl Into<String>) -> Self {
        self.details.client_id = id.into();
        self
    }

    /// Sets the preferred partition assignor.
    ///
    /// Default: no preference. The group uses [`Assignor::Uniform`] if no member has a preference. Kafka:
    /// `group.remote.assignor`.
    #[doc(alias = "group.remote.assignor")]
    pub fn assignor(mut self, assignor: Assignor) -> Self {
        self.details.assignor = Some(assignor);
        self
    }

    /// Sets how long the coordinator waits for a heartbeat before it removes the consumer from the group.
    ///
    /// The log's background threads send at least three heartbeats per timeout, so the timeout expires only if the
    /// process crashes or stalls, or cannot reach the coordinator. With a short timeout, a brief stall under load can
    /// get the consumer removed.
    ///
    /// Default: 10 seconds in a cluster, or three times the
    /// [cluster's session timeout][crate::ClusterConfig::session_timeout()] if that is longer. In a standalone log, the
    /// default is the maximum, which is
    /// [`GroupConfig::session_timeout`](crate::config::GroupConfig::session_timeout()). Kafka: `session.timeout.ms`.
    #[cfg_attr(
        not(feature = "cluster"),
        doc = "",
        doc = "[crate::ClusterConfig::session_timeout()]: crate#cargo-features"
    )]
    #[doc(alias = "session.timeout.ms")]
    #[doc(alias = "group.consumer.session.timeout.ms")]
    pub fn session_timeout(mut self, timeout: Duration) -> Self {
        self.details.session_timeout = Some(timeout);
        self
    }

    /// Sets the maximum time between polls. A consumer that exceeds it is removed from the group and loses its
    /// partitions.
    ///
    /// Time spent blocked in a poll does not count. The consumer must also release revoked partitions within
    /// `interval`. A poll that has [grown](Self::max_poll_records) gets this much time for every 500 of its records.
    ///
    /// Default: 5 minutes. Kafka: `max.poll.interval.ms`.
    #[doc(alias = "max.poll.interval.ms")]
    pub fn max_poll_interval(mut self, interval: Duration) -> Self {
        self.max_poll_interval = interval;
        self
    }

    /// Enables automatic commits of the records that the application has processed.
    ///
    /// The consumer commits at the start of a poll once `interval` has elapsed, before partitions are revoked, and in
    /// [`Consumer::close`]. A periodic commit runs in the background, and a later poll returns its error, unless an
    /// outage has caused it. Partitions are released, and `close` returns, only after their commit has finished.
    ///
    /// The records of [`Consumer::poll`] count as processed once you poll again, and those of
    /// [`Consumer::poll_pending`] once you mark them as done. Closing does not count, because the handler may have
    /// failed, so the group receives the last poll's records again unless you [commit](Consumer::commit) them. Kafka's
    /// `close` would skip them.
    ///
    /// Default: disabled. Kafka: `enable.auto.commit` and `auto.commit.interval.ms` (default: every 5 seconds).
    #[doc(alias = "enable.auto.commit")]
    #[doc(alias = "auto.commit.interval.ms")]
    pub fn auto_commit(mut self, interval: Duration) -> Self {
        self.auto_commit = true;
        self.auto_commit_interval = interval;
        self
    }

    read_setters! {
        /// Sets where a new group starts. A committed offset always takes precedence.
        ///
        /// With [`StartOffset::Latest`] or [`StartOffset::Offset`], [`open`](Self::open) creates the group and commits
        /// its start, so the group receives every later record even if this consumer never polls. If the group exists,
        /// these two values have no effect. It then reads each partition without a committed offset from the beginning,
        /// such as those of a recreated topic, or of a topic that is added to the subscription. Kafka would skip their
        /// records. To skip them, seek or call
        /// [`Log::reset_group_offsets`](crate::Log::reset_group_offsets). To start at the end in every run, use a
        /// [`Reader`](crate::Reader).
        ///
        /// With the other values, the first poll commits each partition's start before it returns records from there.
        /// The group therefore gets an error if retention deletes records that it has not processed, even before its
        /// own first commit. [`StartOffset::Time`] applies to every partition without a committed offset, including
        /// those of a topic that is added to the subscription.
        ///
        /// A group starts at offset 0 in a partition that is [added](crate::Log::increase_partitions_to) to one of its
        /// topics. Only a [`StartOffset::Time`] that is later than the group's last commit applies there.
        ///
        /// Default: [`StartOffset::Earliest`]. Kafka: `auto.offset.reset` (default: `latest`).
        start_offset;

        /// Sets the maximum total size in bytes of the batches returned by one poll. The first batch is returned even
        /// if it is larger.
        ///
        /// This also limits the memory of the decoded batches that wait for a later poll, but not to less than 16 MiB.
        /// If one batch of each busy partition does not fit, [`Consumer::poll`] finishes some batches before it moves
        /// on to the next partition, and [`Consumer::poll_pending`] reads some batches several times.
        ///
        /// Default: 50 MiB. Kafka: `fetch.max.bytes`.
        max_bytes;

        /// Sets the maximum number of records that one poll returns. Must be at least 1.
        ///
        /// Set it if processing 500 records can take longer than [`max_poll_interval`](Self::max_poll_interval), or if
        /// the application needs a fixed limit, for example because it passes each poll to one bulk insert.
        ///
        /// The position advances only past the returned records, even in the middle of a batch. The rest of the fetch
        /// stays in memory until the partition's next turn (see [`max_bytes`](Self::max_bytes)). Until those records
        /// are returned or a seek discards them, they keep their segment's files from being removed, like
        /// [`ConsumerRecords`](super::ConsumerRecords).
        ///
        /// Without this setting, the polls grow if the application's loop mostly waits for its commits. They double in
        /// size until processing one takes four times as long as its commit, or a second. The group allows one
        /// `max_poll_interval` for every 500 records, so a handler that slows down keeps its partitions. A handler that
        /// hangs must still lose them, so polls stop growing at 5,500 records, or at 55 minutes if the interval is
        /// longer than the default. Polls in a transaction and for concurrent handlers do not grow.
        ///
        /// Default: 500, growing as described above. Kafka: `max.poll.records` (default: 500).
        max_poll_records;
    }

    /// Sets which [`PendingRecord`](super::PendingRecord)s may be processed at the same time. The order applies within
    /// each partition.
    ///
    /// Default: [`ProcessingOrder::Key`].
    pub fn processing_order(mut self, order: ProcessingOrder) -> Self {
        self.pending.order = order;
        self
    }

    /// Sets the maximum number of unfinished records that [`Consumer::poll_pending`] keeps, over all partitions. Must
    /// be at least 1.
    ///
    /// A record is *unfinished* from its fetch until it is marked as done. It is either *pending*, which means that the
    /// application has it, or it waits in the consumer, for example for an earlier record of its key or for a retry.
    ///
    /// Each partition is guaranteed an equal part of half the limit. The rest is a pool. A partition may borrow an
    /// equal part of the pool, or half of what the others have left of it, whichever is more. With a limit of 1,000 and
    /// 200 partitions, each is guaranteed 2 records, and the pool has 600. If only one partition is busy, it can have
    /// 302.
    ///
    /// A partition that the consumer gains gets its guaranteed part even if stuck partitions have used up the limit.
    /// The unfinished records then exceed the limit for a while, but the pending ones never do.
    ///
    /// Raise it to keep more than a few hundred handlers busy. Lower it if the handlers need longer for this many
    /// records than [`max_poll_interval`](Self::max_poll_interval) or a [graceful stop](Consumer::close_gracefully)
    /// allows. If one key has most of them, its handler processes them one after another.
    ///
    /// Default: 1,000.
    pub fn max_pending_records(mut self, count: usize) -> Self {
        self.pending.limit.records = count;
        self
    }

    /// Sets the maximum total size in bytes of the keys, values and headers of the records that
    /// [`max_pending_records`](Self::max_pending_records) counts. Must be at least 1. The last record may exceed it.
    ///
    /// The size is that after decompression. The batches from which the next records will come count towards
    /// [`max_bytes`](Self::max_bytes) instead.
    ///
    /// Default: 64 MiB.
    pub fn max_pending_bytes(mut self, bytes: usize) -> Self {
        self.pending.limit.bytes = bytes;
        self
    }

    /// Sets the delay before a [`PendingRecord`](super::PendingRecord) that was dropped is returned again. The delay
    /// starts at `initial`, which must be at least 1 ms, and doubles with each attempt up to `max`.
    ///
    /// The same delays apply to a [failed poll](super::ConsumerTransaction#failures), from its second retry on.
    ///
    /// While a partition moves to another member, or the consumer [stops](Consumer::close_gracefully), its delays are
    /// at most a second.
    ///
    /// Default: from 100 ms up to 5 seconds.
    pub fn retry_backoff(mut self, initial: Duration, max: Duration) -> Self {
        self.pending.backoff = RetryBackoff { initial, max };
        self
    }

    /// Sets a listener that is called when partitions are assigned, revoked or lost. Default: none.
    pub fn rebalance_listener(mut self, listener: impl RebalanceListener + 'static) -> Self {
        self.listener = Some(Box::new(listener));
        self
    }

    /// Opens the consumer. It joins the group on its first poll, seek or pause.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`] if the group id or a topic name is invalid, or the instance id or rack is empty.
    /// - [`Error::InvalidPattern`] if the pattern is empty or not a valid regular expression.
    /// - [`Error::InvalidConfig`] if the consumer has both a subscription and a manual assignment or has neither, if a
    ///   timeout is not between 1 ms and 2^31 ms, if `max_poll_records`, `max_pending_records` or `max_pending_bytes`
    ///   is 0, or if `retry_backoff` starts below 1 ms or above its maximum.
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if a manually assigned partition does not exist.
    /// - [`Error::InvalidConfig`] if a new group would start beyond the end of a partition.
    /// - With [`StartOffset::Latest`] or [`StartOffset::Offset`], [`Error::Io`] or [`Error::CorruptCoordinatorState`]
    ///   if the group cannot be read or created.
    /// - In a cluster, [`Error::TimedOut`] if such a start or a manual assignment needs a node that stays unavailable
    ///   for [`api_timeout`](crate::config::ClusterConfig::api_timeout()).
    /// - [`Error::Closed`] if the log is closed.
    pub fn open(self) -> Result<Consumer> {
        let turn = self.take_turn()?;
        self.open_in(&turn)
    }

    /// Returns this open's *turn*: its place in the order of the calls that change the group. An earlier call can still
    /// be running if its future was dropped. The open waits for its turn, so that no such call takes effect after it.
    pub(super) fn take_turn(&self) -> Result<Turn> {
        Turn::take(self.node.scheduler(), Subject::Group(self.group.clone()))
    }

    /// Returns the group if its next consumer must wait for the calls that still run after this consumer is dropped.
    ///
    /// With a manual assignment, a late commit could overwrite the next consumer's offsets. With an instance id, a late
    /// join could replace the next consumer. An ordinary member needs no such wait, because it owns its partitions
    /// until it has left the group.
    #[cfg(feature = "async")]
    pub(super) fn group_to_wait_for(&self) -> Option<Subject> {
        let is_ordinary_member = self.partitions.is_empty() && self.details.instance_id.is_none();
        if is_ordinary_member { None } else { Some(Subject::Group(self.group.clone())) }
    }

    pub(super) fn open_in(self, turn: &Turn) -> Result<Consumer> {
        self.read.options.validate()?;
        self.pending.validate()?;
        self.read.start_offset.validate()?;
        check_group_id(&self.group)?;
        let deadline = self.node.env().api_deadline();
        let mut fetcher = Fetcher::new(Arc::clone(&self.node), self.read.options);
        let is_manual = !self.partitions.is_empty();
        let settings = if is_manual {
            self.assign_manually(&mut fetcher, deadline)?;
            None
        } else {
            Some(self.member_settings()?)
        };
        turn.wait()?;
        let start_without_commit = self.start_group(turn, deadline)?;
        let mut initializer = PositionInitializer::new(start_without_commit);
        if is_manual {
            initializer.schedule_now();
        }
        let commits = CommitManager::new(&fetcher, &self.group, self.enabled_auto_commit_interval());
        let keep_alive = self.node.groups().keep_alive(&self.group);
        let session = GroupSession::new(self.group, settings, keep_alive);
        let processing = ProcessingManager::new(&fetcher, session.group(), self.pending, self.max_poll_interval);
        let poll_size = PollSize::new(self.max_poll_interval);
        let core = ConsumerCore {
            fetcher,
            session,
            commits,
            processing,
            initializer,
            poll_size,
            group_description: None,
            stop: None,
        };
        Ok(Consumer::new(core, self.listener))
    }

    fn assign_manually(&self, fetcher: &mut Fetcher, deadline: MonotonicTime) -> Result<()> {
        self.check_no_subscription()?;
        for (topic, partition) in &self.partitions {
            let topic = self.node.find_topic(topic, Some(*partition), deadline)?;
            fetcher.assignment_mut().assign_uninitialized(&topic, *partition)?;
        }
        Ok(())
    }

    /// Stores the start of a new group if necessary. Returns the start offset for the partitions that still have no
    /// committed offset.
    fn start_group(&self, turn: &Turn, deadline: MonotonicTime) -> Result<StartOffset> {
        let offset = match self.read.start_offset {
            StartOffset::Earliest | StartOffset::Time(_) => return Ok(self.read.start_offset),
            StartOffset::Latest => None,
            StartOffset::Offset(offset) => Some(offset),
        };
        let start = GroupStart {
            node: &self.node,
            group: &self.group,
            subscription: &self.details.subscription,
            manual_assignment: &self.partitions,
            isolation: self.read.options.isolation,
            offset,
        };
        self.node.scheduler().block_on(turn.run(start.store(deadline)))??;
        // The group now exists. A partition without an offset is new to it, so none of its records may be skipped.
        Ok(StartOffset::Earliest)
    }

    /// Returns `None` if auto-commit is disabled.
    fn enabled_auto_commit_interval(&self) -> Option<Duration> {
        if self.auto_commit { Some(self.auto_commit_interval) } else { None }
    }

    fn member_settings(&self) -> Result<MemberConfig> {
        let requested = MemberDetails { rebalance_timeout: self.max_poll_interval, ..self.details.clone() };
        let details = with_validated_subscription(&requested, requested.subscription.clone())?;
        let mut settings = MemberConfig::new(self.group.clone(), details);
        settings.max_poll_interval = self.max_poll_interval;
        Ok(settings)
    }

    fn check_no_subscription(&self) -> Result<()> {
        if self.details.subscription == Subscription::default() {
            return Ok(());
        }
        let reason = "manual assignment cannot be combined with a subscription".to_owned();
        Err(Error::InvalidConfig { setting: "assign", reason })
    }
}

impl fmt::Debug for ConsumerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerBuilder")
            .field("group", &self.group)
            .field("details", &self.details)
            .field("partitions", &self.partitions)
            .field("auto_commit", &self.enabled_auto_commit_interval())
            .field("start_offset", &self.read.start_offset)
            .field("options", &self.read.options)
            .field("pending", &self.pending)
            .finish_non_exhaustive()
    }
}
