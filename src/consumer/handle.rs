//! The public [`Consumer`] type: polling, offset commits and subscriptions.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::builder::with_validated_subscription;
use super::commit_manager::CommittedOffset;
use super::consumer_records::ConsumerRecords;
use super::core::ConsumerCore;
use super::fetcher::{FetchOutcome, Fetcher};
use super::poll_waiter::{self, Pollable};
use super::rebalance::{RebalanceListener, to_partition_offsets};
use super::subscription_state::TopicPartitionState;
use super::waker::PollWaker;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::group::Subscription;
use crate::types::TopicPartition;

/// Reads topics as part of a consumer group, whose committed offsets are stored in the log.
///
/// Create one with [`Log::consumer`](crate::Log::consumer). A consumer is used by one thread at a time.
///
/// Each partition is assigned to at most one member of the group. When members, topics or partition counts change, the
/// group rebalances incrementally and moves as few partitions as possible (KIP-848). A consumer applies these changes
/// during its polls and notifies its [`RebalanceListener`]. Partitions that stay assigned are unaffected.
///
/// The log's background threads send the heartbeats, but the consumer must still poll at least once per
/// [`max_poll_interval`](crate::consumer::ConsumerBuilder::max_poll_interval). Otherwise it is removed from the group and rejoins
/// on its next poll.
///
/// Each poll returns records from one partition and advances the position past them. Partitions are polled in
/// round-robin order, including those that return errors. [`Consumer::commit`] saves the positions, and the next owner
/// of a partition resumes from there, even after a crash.
///
/// ```
/// use std::time::Duration;
/// use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path().join("data"))?;
/// # log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
/// # log.producer().open()?.send("orders", Record::new("placed").key("customer-7"))?.wait()?;
/// let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
/// loop {
///     let records = consumer.poll(Duration::from_secs(1))?;
///     for record in &records {
///         println!("{}-{} {} {:?}", records.topic(), records.partition(), record.offset(), record.value_str());
///     }
///     consumer.commit()?;
///     # break;
/// }
/// consumer.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Delivery semantics
///
/// For **at-least-once** delivery, commit after processing. Uncommitted records are delivered again after a crash or
/// rebalance, so processing must tolerate duplicates:
///
/// ```
/// # use std::time::Duration;
/// # use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let path = directory.path().join("data");
/// # fn process(_: &str) {}
/// let log = Log::open(&path)?;
/// log.ensure_topic("orders", TopicConfig::new())?;
/// log.producer().open()?.send("orders", Record::new("placed"))?.wait()?;
///
/// let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
/// let records = consumer.poll(Duration::from_secs(1))?;
/// records.iter().filter_map(|record| record.value_str()).for_each(process);
/// drop(consumer); // Simulate a crash before the commit.
///
/// let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
/// let redelivered = consumer.poll(Duration::from_secs(1))?;
/// assert_eq!(redelivered.iter().count(), 1);
/// redelivered.iter().filter_map(|record| record.value_str()).for_each(process);
/// consumer.commit()?;
/// assert_eq!(consumer.committed([("orders", 0)])?.len(), 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// For **at-most-once** delivery, commit before processing. Records that were committed but not processed are never
/// delivered again:
///
/// ```
/// # use std::time::Duration;
/// # use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let path = directory.path().join("data");
/// let log = Log::open(&path)?;
/// log.ensure_topic("readings", TopicConfig::new())?;
/// log.producer().open()?.send("readings", Record::new("21.5"))?.wait()?;
///
/// let mut consumer = log.consumer("display").subscribe(["readings"]).open()?;
/// let records = consumer.poll(Duration::from_secs(1))?;
/// consumer.commit()?;
/// drop((records, consumer)); // Simulate a crash before processing.
///
/// let mut consumer = log.consumer("display").subscribe(["readings"]).open()?;
/// assert!(consumer.poll(Duration::from_millis(10))?.is_empty());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// [`auto_commit`](crate::consumer::ConsumerBuilder::auto_commit) is at-least-once if all records are processed before the next
/// poll. It gives neither guarantee if records are passed to other threads, because an offset may then be committed
/// before its record is processed.
///
/// **Exactly-once** processing is possible when the output goes to the same log. Commit the offsets in the transaction
/// that writes the output, so that both take effect atomically:
///
/// ```
/// # use std::time::Duration;
/// # use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let path = directory.path().join("data");
/// let log = Log::open(&path)?;
/// log.ensure_topic("orders", TopicConfig::new())?;
/// log.ensure_topic("invoices", TopicConfig::new())?;
/// log.producer().open()?.send("orders", Record::new("placed").key("customer-7"))?.wait()?;
///
/// for crash_before_commit in [true, false] {
///     // Fences any earlier producer with this transactional id.
///     let mut producer = log.transactional_producer("billing-1").open()?;
///     let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
///     let orders = consumer.poll(Duration::from_secs(1))?;
///     let transaction = producer.begin()?;
///     for order in &orders {
///         transaction.send("invoices", Record::new("12.50").key(order.key().unwrap_or_default()))?;
///     }
///     transaction.send_offsets(consumer.transaction_offsets())?;
///     if !crash_before_commit {
///         transaction.commit()?;
///     }
/// }
///
/// let mut invoices = log.reader().topics(["invoices"]).open()?;
/// assert_eq!(invoices.poll(Duration::from_secs(1))?.iter().count(), 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// A transaction may span several polls. If a later poll revokes a partition that an earlier one read,
/// [`Transaction::send_offsets`](crate::producer::Transaction::send_offsets) returns [`Error::RevokedBeforeCommit`]. Abort the
/// transaction and call [`Consumer::seek_to_committed`].
///
/// If the output goes to an external system, store the position there together with the output, and seek to it when the
/// partition is assigned.
#[doc(alias = "KafkaConsumer")]
pub struct Consumer {
    pub(super) core: ConsumerCore,
    pub(super) listener: Option<Box<dyn RebalanceListener>>,
    /// Whether the first poll has finished waiting to join the group.
    initial_join_done: bool,
    max_poll_interval: Duration,
}

/// Maximum time the first poll waits to join the group, in addition to its own timeout.
const INITIAL_JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which a blocked poll checks for completed asynchronous commits.
const ASYNC_COMMIT_CHECK_INTERVAL: Duration = Duration::from_millis(10);

impl Consumer {
    pub(super) fn new(
        core: ConsumerCore,
        listener: Option<Box<dyn RebalanceListener>>,
        max_poll_interval: Duration,
    ) -> Self {
        Self { core, listener, initial_join_done: false, max_poll_interval }
    }

    /// Returns records from one partition, waiting up to `timeout` for some to become available.
    ///
    /// The result is empty if the timeout expires or the [waker](Self::waker) interrupts the wait. `Duration::MAX`
    /// waits indefinitely.
    ///
    /// The first poll joins the group. It waits up to 30 seconds for the initial assignment before `timeout` starts, so
    /// even `poll(Duration::ZERO)` returns any available records. Partitions owned by other members arrive only after
    /// those members have polled. A blocked poll wakes up for assignment changes and for the same events as
    /// [`Reader::poll`](crate::Reader::poll).
    ///
    /// Every poll applies assignment changes (see [`RebalanceListener`]) and then runs any scheduled
    /// [`auto_commit`](crate::consumer::ConsumerBuilder::auto_commit), including while it waits. It never returns records from a
    /// partition that another member may own.
    ///
    /// # Errors
    ///
    /// - The per-partition errors of [`Reader::poll`](crate::Reader::poll); [`Consumer::last_error_partition`]
    ///   identifies the partition. Deleting a subscribed topic is not an error: the group revokes its partitions.
    /// - [`Error::FencedInstanceId`] if another consumer took over the instance id, or [`Error::GroupMaxSizeReached`]
    ///   if the group is full. Both persist until [`Consumer::subscribe`] is called.
    /// - Any error from an automatic commit (see [`Consumer::commit`]) or from the rebalance listener.
    /// - [`Error::Closed`] if the log is closed.
    pub fn poll(&mut self, timeout: Duration) -> Result<ConsumerRecords> {
        if !self.wait_for_initial_join()? {
            return Ok(ConsumerRecords::default());
        }
        poll_waiter::poll(self, timeout)
    }

    /// Returns records from one partition without waiting for records or for an assignment.
    ///
    /// The result is empty if no records are available or no partitions are assigned yet.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::poll`].
    pub fn try_poll(&mut self) -> Result<ConsumerRecords> {
        poll_waiter::try_poll(self)
    }

    /// Returns a handle that interrupts a blocked poll from another thread.
    #[must_use]
    pub fn waker(&self) -> PollWaker {
        self.core.fetcher.waker().clone()
    }

    /// Brings the metadata, commits, assignment and positions up to date before a fetch.
    fn prepare_fetch(&mut self) -> Result<()> {
        self.core.fetcher.clear_error_partition();
        self.core.fetcher.refresh_metadata()?;
        self.core.poll_pending_commits();
        self.rebalance()?;
        self.core.maybe_auto_commit()?;
        self.core.maybe_initialize_positions()
    }

    /// Waits for the initial assignment on the first poll. Returns `false` if the waker interrupted the wait.
    fn wait_for_initial_join(&mut self) -> Result<bool> {
        let deadline = self.core.now().after(INITIAL_JOIN_TIMEOUT);
        while !self.initial_join_done {
            self.prepare_fetch()?;
            let Some(membership) = self.core.ensure_joined()? else { break };
            if membership.identity().is_some() || self.core.now() >= deadline {
                break;
            }
            membership.wait_for_responses();
            if membership.identity().is_none() {
                if self.core.fetcher.waker().take_wakeup() {
                    return Ok(false);
                }
                self.core.fetcher.node().wait(self.core.fetcher.signal(), self.next_wakeup(deadline));
            }
        }
        self.initial_join_done = true;
        Ok(true)
    }
}

impl Pollable for Consumer {
    fn fetcher(&self) -> &Fetcher {
        &self.core.fetcher
    }

    fn poll_once(&mut self) -> Result<FetchOutcome> {
        self.prepare_fetch()?;
        self.core.fetcher.poll_once()
    }

    fn next_wakeup(&self, deadline: MonotonicTime) -> MonotonicTime {
        let now = self.core.now();
        let ConsumerCore { commits, initializer, subscription, .. } = &self.core;
        let keep_alive = subscription.as_ref().map(|_| now.after(self.max_poll_interval / 2));
        let commit_check = commits.has_pending().then(|| now.after(ASYNC_COMMIT_CHECK_INTERVAL));
        let auto_commit = commits.next_auto_commit().filter(|_| self.core.has_uncommitted_offsets());
        [keep_alive, commit_check, auto_commit, initializer.next_attempt()]
            .into_iter()
            .flatten()
            .fold(deadline, MonotonicTime::min)
    }
}

/// Offset commits.
impl Consumer {
    /// Commits the position of every assigned partition where it has changed since the last commit.
    ///
    /// Waits for earlier asynchronous commits, then blocks until the offsets are durable under the setting of
    /// `__consumer_offsets` ([`Durability::Auto`](crate::config::Durability::Auto) by default).
    ///
    /// Positions set by a seek or resolved from the start offset are committed too, even if no record was read. The
    /// next owner of the partition starts there.
    ///
    /// Equivalent to Kafka's `commitSync`.
    ///
    /// # Errors
    ///
    /// After these errors the offsets are not committed, and the next owner reads the records again:
    ///
    /// - [`Error::UnknownMemberId`] or [`Error::FencedMemberEpoch`] if the consumer was removed from the group or has
    ///   not joined yet. The next poll rejoins.
    /// - [`Error::UnknownMemberId`] if partitions are assigned manually and the group has members.
    /// - [`Error::FencedInstanceId`] if another consumer took over the instance id.
    ///
    /// Other errors:
    ///
    /// - [`Error::UnknownTopic`] if a topic was deleted concurrently. The next commit covers the remaining topics.
    /// - [`Error::Io`] or [`Error::Poisoned`] if storage fails. The outcome is unknown, and the next commit sends the
    ///   offsets again.
    /// - [`Error::StaleMemberEpoch`] if the member epoch keeps changing and the automatic retries run out.
    /// - [`Error::Closed`] if the log is closed.
    #[doc(alias = "commitSync")]
    pub fn commit(&mut self) -> Result<()> {
        self.core.commit()
    }

    /// Commits like [`Consumer::commit`], but does not wait for the result.
    ///
    /// `callback` receives the result during a later poll or commit, [`Consumer::transaction_offsets`],
    /// [`Consumer::seek_to_committed`] or [`Consumer::close`]. It is not called if the consumer is dropped first.
    ///
    /// If the commit fails, the next commit includes its partitions again. A poll waits for pending commits before it
    /// revokes partitions.
    #[doc(alias = "commitAsync")]
    pub fn commit_async(&mut self, callback: impl FnOnce(Result<()>) + Send + 'static) {
        self.core.commit_async(Box::new(callback));
    }

    /// Commits explicit offsets, given as an [`Offset`](crate::Offset), a [`Position`](crate::consumer::Position) or a
    /// [`CommittedOffset`] with metadata.
    ///
    /// Each offset is that of the next record to read, and may be lower than the current committed offset. An
    /// out-of-range offset is accepted here and detected when a consumer fetches from it.
    ///
    /// Fetch positions do not change, so the next [`commit`](Consumer::commit) overwrites these offsets for assigned
    /// partitions even if nothing was read in between.
    ///
    /// ```
    /// use std::time::Duration;
    /// use taffrail::consumer::CommittedOffset;
    /// use taffrail::{Log, Offset, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path().join("data"))?;
    /// # log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
    /// let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
    /// consumer.poll(Duration::ZERO)?;
    /// consumer.commit_offsets([(("orders", 2), CommittedOffset::from(Offset(7)).metadata("manual"))])?;
    /// let offsets = consumer.committed([("orders", 2)])?;
    /// assert_eq!(offsets.values().next().map(|committed| committed.offset), Some(Offset(7)));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if a partition does not exist. Nothing is committed.
    /// - [`Error::OffsetMetadataTooLarge`] if the metadata exceeds the size limit.
    /// - [`Error::InvalidRecord`] if an offset is 2^63 or greater.
    /// - Any error of [`Consumer::commit`].
    #[doc(alias = "commitSync")]
    pub fn commit_offsets(
        &mut self,
        offsets: impl IntoIterator<Item = (impl Into<TopicPartition>, impl Into<CommittedOffset>)>,
    ) -> Result<()> {
        self.core.commit_offsets(to_partition_offsets(offsets))
    }

    /// Returns the group's committed offsets for `partitions`, which need not be assigned to this consumer.
    ///
    /// Partitions without a committed offset are omitted. Offsets pending in an open transaction are ignored.
    ///
    /// # Errors
    ///
    /// Returns [`Error::CoordinatorLoading`] if the coordinator is not ready, [`Error::Closed`] if the log is closed,
    /// or a storage error if the offsets cannot be loaded.
    pub fn committed(
        &self,
        partitions: impl IntoIterator<Item = impl Into<TopicPartition>>,
    ) -> Result<BTreeMap<TopicPartition, CommittedOffset>> {
        let node = self.core.fetcher.node();
        node.check_open()?;
        let partitions = partitions.into_iter().map(Into::into).collect();
        let offsets = node.fetch_offsets(&self.core.group, Some(partitions), false)?;
        Ok(offsets.into_iter().map(|(partition, committed)| (partition, committed.value.into())).collect())
    }
}

/// Subscription and group membership.
impl Consumer {
    /// Returns the partitions assigned as of the last poll, sorted by topic and partition.
    #[must_use]
    pub fn assignment(&self) -> Vec<TopicPartition> {
        self.core.fetcher.assignment().states().iter().map(TopicPartitionState::topic_partition).collect()
    }

    /// Returns the partition that caused the last poll's error, so that you can seek or pause it.
    ///
    /// Returns `None` if the poll succeeded or the error was not specific to a partition.
    #[must_use]
    pub fn last_error_partition(&self) -> Option<&TopicPartition> {
        self.core.fetcher.last_error_partition()
    }

    /// Replaces the subscription with `topics`, which triggers a rebalance.
    ///
    /// Partitions of other topics are still read until a poll revokes them. The topics need not exist yet.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidName`] if a topic name is invalid.
    /// - [`Error::InvalidConfig`] if `topics` is empty or partitions are assigned manually.
    /// - [`Error::Closed`] if the log is closed.
    pub fn subscribe(&mut self, topics: impl IntoIterator<Item = impl Into<String>>) -> Result<()> {
        let topics = topics.into_iter().map(Into::into).collect();
        self.resubscribe(Subscription { topics, pattern: None })
    }

    /// Replaces the subscription with all topics whose full name matches `pattern`.
    ///
    /// See [`ConsumerBuilder::subscribe_pattern`](crate::consumer::ConsumerBuilder::subscribe_pattern) for the syntax.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidPattern`] if the pattern is empty or invalid, or any error of [`Consumer::subscribe`].
    pub fn subscribe_pattern(&mut self, pattern: impl Into<String>) -> Result<()> {
        self.resubscribe(Subscription { pattern: Some(pattern.into()), ..Subscription::default() })
    }

    fn resubscribe(&mut self, subscription: Subscription) -> Result<()> {
        self.core.fetcher.node().check_open()?;
        let Some(group_subscription) = &mut self.core.subscription else {
            let reason = "a consumer with manually assigned partitions cannot subscribe to topics".to_owned();
            return Err(Error::InvalidConfig { setting: "subscribe", reason });
        };
        let details = with_validated_subscription(&group_subscription.settings.details, subscription)?;
        if let Some(membership) = group_subscription.membership() {
            membership.subscribe(details.subscription.clone());
        }
        group_subscription.settings.details = details;
        Ok(())
    }

    /// Returns the member id, or `None` if the consumer is not currently a group member.
    ///
    /// A consumer with a manual assignment is never a member. A consumer that rejoins after being removed gets a new
    /// id.
    #[must_use]
    pub fn member_id(&self) -> Option<String> {
        let membership = self.core.subscription.as_ref().and_then(|subscription| subscription.membership());
        membership.and_then(|membership| membership.identity()).map(|identity| identity.member_id)
    }

    /// Closes the consumer and leaves the group.
    ///
    /// Waits for pending commits and invokes their callbacks, commits if auto-commit is enabled, and notifies the
    /// listener that all partitions are revoked. Other members can take them over immediately, except that a static
    /// member's partitions stay reserved for one session timeout.
    ///
    /// Dropping a consumer also leaves the group, but does not commit, wait or notify the listener.
    ///
    /// # Errors
    ///
    /// Returns the first error from the automatic commit, the listener or the leave request. The consumer leaves the
    /// group regardless, at the latest when its session expires.
    pub fn close(mut self) -> Result<()> {
        // Commits are rejected once the member has left.
        self.core.wait_for_pending_commits();
        self.leave_group()
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("group", &self.core.group)
            .field("assignment", self.core.fetcher.assignment())
            .finish_non_exhaustive()
    }
}
