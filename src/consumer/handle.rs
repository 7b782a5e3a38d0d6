//! The public [`Consumer`] type: polling, offset commits, seeking and subscriptions.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use super::committed_offset::{CommittedOffset, fetch_with_topic_ids, to_explicit_offsets};
use super::consumer_records::ConsumerRecords;
use super::core::{ConsumerCore, GracefulStop};
use super::fetcher::{FetchBound, FetchOutcome, Fetcher, Handling};
use super::poll_waiter::{self, Pollable};
use super::position::Position;
use super::processing::PendingRecord;
use super::rebalance::{RebalanceListener, Rebalancer};
use super::subscription_state::PartitionSelector;
use super::waker::PollWaker;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::group::state_machine::Subscription;
use crate::node::close_timer::{CloseTimer, close_timed_out};
use crate::node::fetch::read_service::OffsetSpec;
use crate::types::{Timestamp, TopicPartition};
use crate::util::collections::SortedMap;
use crate::util::sync::ProcessLocal;

/// Reads topics as part of a consumer group, whose committed offsets are stored in the log.
///
/// Create one with [`Log::consumer`](crate::Log::consumer). A consumer is used by one thread at a time.
///
/// Each partition is assigned to at most one member of the group. When members, topics or partition counts change, the
/// group rebalances incrementally and moves as few partitions as possible (KIP-848). A consumer applies these changes
/// during its polls and notifies its [`RebalanceListener`]. Partitions that stay assigned are unaffected.
///
/// The log's background threads send the heartbeats, but the consumer must still poll at least once per
/// [`max_poll_interval`](crate::consumer::ConsumerBuilder::max_poll_interval). Otherwise it is removed from the group
/// and rejoins on its next poll.
///
/// Each poll returns records from all partitions that have some, up to
/// [`max_poll_records`](crate::consumer::ConsumerBuilder::max_poll_records), and advances the positions past them. The
/// partitions take turns, so a busy or failing one cannot starve the others. [`Consumer::commit`] saves the positions,
/// and the next owner of a partition resumes from there, even after a crash.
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
///         println!("{}-{} {} {:?}", record.topic(), record.partition(), record.offset(), record.value_str());
///     }
///     // A commit can fail during an outage. The next poll returns any error that must end the loop.
///     if let Err(error) = consumer.commit() {
///         eprintln!("these records may be repeated: {error}");
///     }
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
/// [`auto_commit`](crate::consumer::ConsumerBuilder::auto_commit) is at-least-once too: it commits the records of a
/// poll only after you have polled again.
///
/// To process records **concurrently**, use [`Consumer::poll_pending`], and mark each record as done when its handler
/// has finished. The records of each key stay in order, and no commit passes an unfinished record.
///
/// For **exactly-once** processing, use [`Consumer::begin_transaction`]. It commits the offsets together with the
/// output, which must go to the same log.
///
/// If the output goes to an external system, store the position there together with the output, and seek to it when the
/// partition is assigned.
#[doc(alias = "KafkaConsumer")]
pub struct Consumer {
    pub(super) core: ProcessLocal<ConsumerCore>,
    pub(super) rebalancer: ProcessLocal<Rebalancer>,
}

/// Keeps a short auto-commit interval from waking an idle poll constantly. If the next automatic commit is due within
/// this time, the poll wakes up for it only if there are offsets to commit. If the commit is due later, the poll always
/// wakes up, which saves checking every partition for such offsets.
///
/// With an interval of 10 ms and nothing to commit, the poll thus keeps sleeping. With 5 s, it wakes up every 5 s.
const MIN_AUTO_COMMIT_WAIT: Duration = Duration::from_millis(100);

/// The time that a graceful stop gives its final commit, even if the handlers have used up its timeout.
const MIN_FINAL_COMMIT_TIME: Duration = Duration::from_secs(1);

/// A graceful stop that ends within this time hands over all partitions together, which takes only one rebalance.
const JOINT_STOP_TIME: Duration = Duration::from_secs(1);

impl Consumer {
    pub(super) fn new(core: ConsumerCore, listener: Option<Box<dyn RebalanceListener>>) -> Self {
        let rebalancer = ProcessLocal::new(Rebalancer::new(listener));
        Self { core: ProcessLocal::new(core), rebalancer }
    }

    /// Returns the available records of all partitions, waiting up to `timeout` for some to become available.
    ///
    /// The result is empty if the timeout expires or the [waker](Self::waker) interrupts the wait. `Duration::MAX`
    /// waits indefinitely.
    ///
    /// The records count as processed once you poll again or commit. If they go to other threads, use
    /// [`Consumer::poll_pending`] instead.
    ///
    /// The first poll joins the group. In a standalone log, it writes the join itself, so even `poll(Duration::ZERO)`
    /// returns any available records. The timeout does not interrupt such disk operations. Partitions owned by other
    /// members arrive only after those members have polled. A blocked poll wakes up for assignment changes and for the
    /// same events as [`Reader::poll`](crate::Reader::poll).
    ///
    /// Every poll applies assignment changes (see [`RebalanceListener`]) and then runs any scheduled
    /// [`auto_commit`](crate::consumer::ConsumerBuilder::auto_commit), including while it waits. A poll never returns
    /// records from a partition that the group could have reassigned to another member. The only exception is if
    /// [`Log::remove_static_member`](crate::Log::remove_static_member) removed this consumer while it was running.
    ///
    /// In a cluster, no poll waits for other nodes beyond `timeout`, so joining can take several polls. No records are
    /// returned from a partition whose revocation waits for a commit, or once the session has expired.
    ///
    /// An outage of other nodes is not an error, however long it lasts. Polls keep waiting, and join the group again
    /// when the nodes return. [`Log::background_errors`](crate::Log::background_errors) reports the outage meanwhile,
    /// and any automatic commit that has failed because of it. The group then receives those records again, unless a
    /// later commit covers them.
    ///
    /// # Errors
    ///
    /// Before a poll repeats an error, it waits for up to a second if the error concerns one partition, and for up to
    /// 100 ms otherwise.
    ///
    /// - The per-partition errors of [`Reader::poll`](crate::Reader::poll); [`Consumer::last_error_partition`]
    ///   identifies the partition. Deleting a subscribed topic is not an error: the group revokes its partitions.
    /// - [`Error::FencedInstanceId`] if another consumer took over the instance id, [`Error::GroupMaxSizeReached`] if
    ///   the group is full, or [`Error::InconsistentGroupProtocol`] if its members use Kafka's classic protocol. These
    ///   persist until [`Consumer::subscribe`] is called.
    /// - A storage error, such as [`Error::Io`], if it keeps the consumer from joining or its session has expired. The
    ///   consumer keeps trying, and the error recurs until it succeeds.
    /// - The error of an earlier automatic commit, such as a storage error, or [`Error::UnknownMemberId`] if processing
    ///   took so long that the group has removed the consumer.
    /// - Any error of the rebalance listener.
    /// - [`Error::Closed`] if the log is closed.
    pub fn poll(&mut self, timeout: Duration) -> Result<ConsumerRecords> {
        self.core.confirm_previous_poll();
        let records = poll_waiter::poll(self, timeout)?;
        self.add_unconfirmed(&records)?;
        Ok(records)
    }

    /// Polls like [`Consumer::poll`], but returns records for handlers that run concurrently. Each one counts as
    /// processed only when you mark it as done.
    ///
    /// The consumer keeps each key's order, limits the unfinished records, and returns a dropped record again. A
    /// waiting poll returns as soon as a handler has released the next record of its key. See [`PendingRecord`] for the
    /// rules and an example, and stop with [`Consumer::close_gracefully`].
    ///
    /// If you switch to [`Consumer::poll`], each partition waits for its pending records, and then continues at its
    /// first unfinished one.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::poll`]. A handler's failure causes none.
    pub fn poll_pending(&mut self, timeout: Duration) -> Result<Vec<PendingRecord>> {
        self.wait_for_ready_records(timeout)?;
        Ok(self.take_ready_records())
    }

    /// Polls until a pending record can be taken from the dispatcher, `timeout` expires or the waker interrupts the
    /// wait.
    pub(super) fn wait_for_ready_records(&mut self, timeout: Duration) -> Result<()> {
        self.core.confirm_previous_poll();
        poll_waiter::poll(&mut ConcurrentPoll { consumer: self, goal: Goal::Records }, timeout)
    }

    fn take_ready_records(&self) -> Vec<PendingRecord> {
        PendingRecord::take_from(self.core.processing.dispatcher(), self.core.fetcher.settings.max_poll_records())
    }

    /// Returns the next records, or `None` once each of this consumer's partitions has been read up to the end that it
    /// had at the start. See [`Reader::poll_to_end`](crate::Reader::poll_to_end).
    ///
    /// This does not finish while other members still hold partitions that the group means to give to this consumer. A
    /// partition that arrives after the first call is read up to the end that it has on arrival.
    ///
    /// The records are also empty if the timeout expires during the backoff after a [failure](Self::seek_to_committed).
    ///
    /// # Errors
    ///
    /// Returns any error of [`Reader::poll_to_end`](crate::Reader::poll_to_end) or [`Consumer::poll`].
    pub fn poll_to_end(&mut self, timeout: Duration) -> Result<Option<ConsumerRecords>> {
        self.core.confirm_previous_poll();
        let Some(records) = poll_waiter::poll_to(self, &FetchBound::EndOffsets, timeout)? else { return Ok(None) };
        self.add_unconfirmed(&records)?;
        Ok(Some(records))
    }

    /// Records that the application receives `records`. They are *unconfirmed*, so no commit covers them, until the
    /// application shows that it has processed them by polling again or committing.
    pub(super) fn add_unconfirmed(&mut self, records: &ConsumerRecords) -> Result<()> {
        let ConsumerCore { fetcher, processing, .. } = &mut *self.core;
        processing.add_unconfirmed(fetcher, records)
    }

    /// Returns the available records, without waiting for records or for an assignment.
    ///
    /// The result is empty if no records are available or no partitions are assigned yet. In a cluster, it is also
    /// empty while records from other nodes have yet to arrive. The same applies to records in an object store.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::poll`].
    pub fn try_poll(&mut self) -> Result<ConsumerRecords> {
        self.core.confirm_previous_poll();
        let records = poll_waiter::try_poll(self)?;
        self.add_unconfirmed(&records)?;
        Ok(records)
    }

    /// Returns a handle that interrupts a blocked poll from another thread.
    #[must_use]
    pub fn waker(&self) -> PollWaker {
        self.core.fetcher.waker().clone()
    }

    /// Brings the metadata, commits, assignment and positions up to date before a fetch.
    fn prepare_fetch(&mut self, handling: Handling) -> Result<()> {
        let core = &mut *self.core;
        core.fetcher.settings.handling = handling;
        core.choose_poll_size(handling);
        core.fetcher.errors.clear_partition();
        core.fetcher.partitions.refresh_metadata()?;
        core.commits.poll_pending(&mut core.fetcher);
        // Do this before the rebalance, so that a member revokes a reset partition before it reads from the new offset.
        if core.fetcher.assignment_mut().take_needs_offset_lookup() {
            core.initializer.schedule_now();
        }
        self.rebalancer.rebalance(core)?;
        core.collect_offset_lookup();
        core.commits.maybe_auto_commit(&mut core.fetcher, &core.session)?;
        core.maybe_initialize_positions()?;
        core.initializer.start_commits.poll(&mut core.fetcher, core.session.group());
        core.processing.update(&mut core.fetcher);
        Ok(())
    }

    /// If the consumer has no partitions, joins the group and takes those that the coordinator can assign at once.
    fn await_assignment(&mut self) -> Result<()> {
        if !self.core.fetcher.assignment().states().is_empty() {
            return Ok(());
        }
        let node = Arc::clone(self.core.fetcher.node());
        let _listener = node.scheduler().listen(self.core.fetcher.signal());
        let started_at = self.core.now();
        loop {
            self.core.fetcher.partitions.refresh_metadata()?;
            self.join_if_unassigned()?;
            self.rebalancer.rebalance(&mut self.core)?;
            let ConsumerCore { fetcher, session, .. } = &*self.core;
            let Some(membership) = session.membership() else { return Ok(()) };
            if !session.is_joining() {
                return Ok(());
            }
            membership.check_heartbeats(membership.coordinator_timeout())?;
            let deadline = started_at.after(membership.coordinator_timeout());
            if fetcher.now() >= deadline {
                return Err(Error::wait_timed_out(format!("an assignment from group {:?}", session.group())));
            }
            node.scheduler().wait(fetcher.signal(), deadline);
        }
    }

    /// If the consumer has no partitions, joins the group. A standalone log completes the join on this thread.
    fn join_if_unassigned(&mut self) -> Result<()> {
        let ConsumerCore { fetcher, session, .. } = &mut *self.core;
        if !fetcher.assignment().states().is_empty() {
            return Ok(());
        }
        fetcher.errors.clear_partition();
        fetcher.node().check_open()?;
        if let Some(membership) = session.ensure_joined(fetcher)? {
            membership.wait_for_responses();
        }
        Ok(())
    }
}

impl Pollable for Consumer {
    type Records = ConsumerRecords;

    fn fetcher(&mut self) -> &mut Fetcher {
        &mut self.core.fetcher
    }

    fn begin_poll(&mut self) -> Result<()> {
        self.join_if_unassigned()
    }

    fn poll_once(&mut self, bound: Option<&FetchBound>) -> Result<FetchOutcome> {
        self.prepare_fetch(Handling::Sequential)?;
        let ConsumerCore { fetcher, processing, .. } = &mut *self.core;
        let mut outcome = processing.fetch(fetcher, bound)?;
        if let FetchOutcome::Records(records) = &mut outcome {
            self.core.record_poll(records);
        }
        if matches!(outcome, FetchOutcome::BoundReached) {
            // `poll_to_end` must also read the partitions that other members have yet to release to this consumer.
            let has_all_partitions = self.core.poll_has_target_assignment()?;
            if !has_all_partitions {
                outcome = FetchOutcome::Idle;
            }
        } else {
            // Cancel any request that `poll_has_target_assignment` has sent to the coordinator. The answer could be out
            // of date by the time that the bound is reached.
            self.core.group_description = None;
        }
        if matches!(outcome, FetchOutcome::Idle) {
            self.core.check_heartbeats()?;
        }
        Ok(outcome)
    }

    fn is_backing_off(&self) -> bool {
        self.core.processing.is_backing_off(self.core.now())
    }

    fn next_wakeup(&self, deadline: MonotonicTime) -> MonotonicTime {
        let now = self.core.now();
        let ConsumerCore { fetcher, session, commits, processing, initializer, .. } = &*self.core;
        let mut wake_at = deadline;
        // Wake up in time to report a poll to the group, so that waiting does not exceed `max_poll_interval`.
        if let Some(interval) = session.max_poll_interval() {
            wake_at = wake_at.min(now.after(interval / 2));
        }
        if let Some(due) = commits.next_auto_commit()
            && due < deadline
        {
            let is_due_soon = due <= now.after(MIN_AUTO_COMMIT_WAIT);
            if !is_due_soon || commits.has_offsets_to_commit(fetcher.assignment()) {
                wake_at = wake_at.min(due);
            }
        }
        if let Some(next_check) = processing.next_check() {
            wake_at = wake_at.min(next_check);
        }
        if let Some(next_attempt) = initializer.next_attempt() {
            wake_at = wake_at.min(next_attempt);
        }
        wake_at
    }
}

/// A poll for concurrent handlers. It returns no records itself, but leaves them in the *dispatcher*, which queues the
/// fetched records. A record there is *ready* if it waits neither for an earlier record of its key nor for a retry.
struct ConcurrentPoll<'a> {
    consumer: &'a mut Consumer,
    goal: Goal,
}

/// What a [`ConcurrentPoll`] waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// The poll fetches, and ends when a record is ready.
    Records,
    /// For a graceful stop. The poll fetches nothing, and ends when a record is ready or none is left to wait for.
    Handover,
}

impl Pollable for ConcurrentPoll<'_> {
    type Records = ();

    fn fetcher(&mut self) -> &mut Fetcher {
        self.consumer.fetcher()
    }

    fn begin_poll(&mut self) -> Result<()> {
        self.consumer.begin_poll()
    }

    fn poll_once(&mut self, _: Option<&FetchBound>) -> Result<FetchOutcome<()>> {
        // Whether the previous poll has returned a partition's error. `prepare_fetch` clears that information.
        let follows_error = self.consumer.last_error_partition().is_some();
        self.consumer.prepare_fetch(Handling::Concurrent)?;
        let core = &mut *self.consumer.core;
        let should_fetch_again = match self.goal {
            // Nothing is left to wait for. This poll has no bound, but that outcome ends it without records.
            Goal::Handover if core.awaited_record().is_none() => return Ok(FetchOutcome::BoundReached),
            Goal::Handover => false,
            // Skip the fetch, so that the ready records are returned below. If a partition failed in every fetch, each
            // poll would otherwise return its error, and never the records of the other partitions. If the records stop
            // being ready meanwhile, for example because the lease expires, the skipped fetch is still needed.
            Goal::Records if follows_error && core.processing.dispatcher().has_ready() => true,
            Goal::Records => {
                let outcome = core.processing.fill_queues(&mut core.fetcher)?;
                matches!(outcome, FetchOutcome::Retry)
            }
        };
        if core.processing.dispatcher().has_ready() {
            return Ok(FetchOutcome::Records(()));
        }
        if should_fetch_again {
            return Ok(FetchOutcome::Retry);
        }
        core.check_heartbeats()?;
        Ok(FetchOutcome::Idle)
    }

    fn next_wakeup(&self, deadline: MonotonicTime) -> MonotonicTime {
        self.consumer.next_wakeup(deadline)
    }
}

/// Offset commits.
impl Consumer {
    /// Commits the records that polls have returned, so that the group continues after them.
    ///
    /// If a partition has a [`PendingRecord`] that is not done, the commit stops before that record.
    ///
    /// Waits for earlier asynchronous commits, then blocks until the offsets are durable according to the durability
    /// setting of `__consumer_offsets` ([`Durability::Sync`](crate::config::Durability::Sync) by default).
    /// In a cluster, it also waits for the in-sync replicas, and retries for up to
    /// [`api_timeout`](crate::config::ClusterConfig::api_timeout()).
    ///
    /// Positions set by a seek or resolved from the start offset are committed too, even if no record was read. The
    /// next owner of the partition starts there. A start offset is left out if its leader does not report it within a
    /// second.
    ///
    /// If no position has changed, nothing is sent and group membership is not checked.
    ///
    /// Equivalent to Kafka's `commitSync`.
    ///
    /// # Errors
    ///
    /// After these errors the offsets are not committed, and the next owner reads the records again. In a cluster, an
    /// earlier attempt whose response was lost may still have committed them.
    ///
    /// - [`Error::UnknownMemberId`] or [`Error::FencedMemberEpoch`] if the consumer was removed from the
    ///   group or has not joined yet. The next poll rejoins.
    /// - [`Error::UnknownMemberId`] if partitions are assigned manually and the group has members.
    /// - [`Error::FencedInstanceId`] if another consumer took over the instance id.
    /// - [`Error::OffsetsReset`] if the group was [reset](crate::Log::reset_running_group) in a partition that has
    ///   progress from before. That partition continues at its new offset, and the next commit covers the others.
    ///
    /// Other errors:
    ///
    /// - [`Error::UnknownTopic`] if a topic was deleted concurrently. The next commit covers the remaining topics.
    /// - [`Error::Io`] or [`Error::Poisoned`] if storage fails. The outcome is unknown, and the next commit sends the
    ///   offsets again.
    /// - [`Error::StaleMemberEpoch`] if the member epoch keeps changing and the automatic retries run out.
    /// - A [retriable](crate::ErrorKind::Retriable) error if the coordinator stays unavailable. The outcome is unknown.
    /// - An [unknown outcome](crate::ErrorKind::OutcomeUnknown) if the ISR shrank during the commit. Committing again
    ///   is safe.
    /// - [`Error::Closed`] if the log is closed.
    #[doc(alias = "commitSync")]
    pub fn commit(&mut self) -> Result<()> {
        self.core.confirm_previous_poll();
        self.core.commit()
    }

    /// Commits like [`Consumer::commit`], but does not wait for the result.
    ///
    /// `callback` receives the result during a later poll or commit, [`Consumer::begin_transaction`],
    /// [`Consumer::seek_to_committed`] or [`Consumer::close`]. It is not called if the consumer is dropped first.
    ///
    /// If the commit fails, the next commit includes its partitions again. A partition is revoked only after the
    /// commits that contain it have finished.
    ///
    /// One commit is in flight at a time. Commits made meanwhile are merged, and the log's background threads send
    /// them, even if the consumer is idle or dropped. [`Log::close`](crate::Log::close) waits for them. This call
    /// blocks only if 100,000 commits are waiting.
    #[doc(alias = "commitAsync", alias = "commit_async")]
    pub fn commit_with_callback(&mut self, callback: impl FnOnce(Result<()>) + Send + 'static) {
        let core = &mut *self.core;
        core.confirm_previous_poll();
        core.collect_offset_lookup();
        core.commits.commit_with_callback(&mut core.fetcher, &core.session, Box::new(callback));
    }

    /// Commits explicit offsets, given as an [`Offset`](crate::Offset), a [`Position`] or a
    /// [`CommittedOffset`] with metadata.
    ///
    /// Each offset is that of the next record to read, and may be lower than the current committed offset. An
    /// out-of-range offset is accepted here and detected when a consumer fetches from it.
    ///
    /// A group member can commit only the partitions in its [`assignment`](Consumer::assignment), because a partition's
    /// progress belongs to its current owner. Kafka does not check this.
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
    /// assert_eq!(offsets.first().map(|(_, committed)| committed.offset), Some(Offset(7)));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if a partition does not exist. Nothing is committed.
    /// - [`Error::NotAssigned`] if the consumer is a group member and a partition is not assigned to it, for example
    ///   because it has moved to another member. Nothing is committed.
    /// - [`Error::TopicIdMismatch`] if a topic was created again after the position was taken, or after the last poll.
    /// - [`Error::OffsetMetadataTooLarge`] if the metadata exceeds the size limit.
    /// - [`Error::InvalidRecord`] if an offset is 2^63 or greater.
    /// - [`Error::OffsetsReset`] if the group was reset in a partition, and the first commit since then has an offset
    ///   that is not between the new offset and the fetch position. Nothing is committed. If you keep a map of offsets,
    ///   remove the partitions that the error names.
    /// - [`Error::UnfinishedRecord`] if an offset is past a [`PendingRecord`] that is not done.
    /// - Any error of [`Consumer::commit`].
    #[doc(alias = "commitSync")]
    pub fn commit_offsets(
        &mut self,
        offsets: impl IntoIterator<Item = (impl Into<TopicPartition>, impl Into<CommittedOffset>)>,
    ) -> Result<()> {
        self.core.commit_offsets(to_explicit_offsets(offsets))
    }

    /// Returns the group's committed offsets for `partitions`, which need not be assigned to this consumer. The
    /// result is sorted by partition.
    ///
    /// Partitions without a committed offset are omitted. Offsets pending in an open transaction are ignored. In a
    /// cluster, they stay pending until the commit marker arrives, which can be shortly after the commit returns.
    /// [`Consumer::seek_to_committed`] and new assignments wait for that marker before reading.
    ///
    /// # Errors
    ///
    /// Returns a [retriable](crate::ErrorKind::Retriable) error if the coordinator is not ready, [`Error::Closed`] if
    /// the log is closed, or [`Error::Io`] or [`Error::CorruptCoordinatorState`] if the offsets cannot be loaded. In a
    /// cluster, returns [`Error::TimedOut`] if the coordinator stays unavailable for
    /// [`api_timeout`](crate::config::ClusterConfig::api_timeout()).
    pub fn committed(
        &self,
        partitions: impl IntoIterator<Item = impl Into<TopicPartition>>,
    ) -> Result<Vec<(TopicPartition, CommittedOffset)>> {
        let node = self.core.fetcher.node();
        node.check_open()?;
        let partitions: Vec<_> = partitions.into_iter().map(Into::into).collect();
        let offsets =
            fetch_with_topic_ids(node, self.core.session.group(), Some(&partitions), node.env().api_deadline())?;
        let mut sorted = SortedMap::new();
        for (partition, commit, topic_id) in offsets {
            sorted.insert(partition, CommittedOffset::from_stored(commit.value, topic_id));
        }
        Ok(sorted.into_iter().collect())
    }
}

/// Seeking and pausing.
///
/// These methods apply to the partitions of this consumer, not to those of other members. To move a whole group, use
/// [`Log::reset_running_group`](crate::Log::reset_running_group).
///
/// If the consumer has not joined its group yet, all but `seek_to_committed`, `resume` and `paused` join it first,
/// which can fail like [`Consumer::poll`]. In a cluster, they also fail with [`Error::TimedOut`] after
/// [`api_timeout`](crate::config::ClusterConfig::api_timeout()). They do not wait for other members to release
/// partitions.
///
/// If the consumer was removed from its group since its last poll, a seek fails like [`Consumer::commit`], because the
/// next poll discards the positions. Poll, and then seek again.
impl Consumer {
    /// Returns the position of the next fetch from a partition, looking up the committed offset if necessary.
    ///
    /// # Errors
    ///
    /// - [`Error::UnstableOffsetCommit`] if the position is not known yet because a transactional offset commit is
    ///   pending.
    /// - Any error of [`Reader::position`](crate::Reader::position).
    /// - Any error from looking up the committed offset or resolving the start offset.
    pub fn position(&mut self, partition: impl Into<TopicPartition>) -> Result<Position> {
        let TopicPartition { topic, partition } = partition.into();
        let deadline = self.core.fetcher.node().env().api_deadline();
        self.await_assignment()?;
        self.core.position(&topic, partition, deadline)
    }

    /// Sets a partition's fetch position to an [`Offset`](crate::Offset) or a saved [`Position`].
    ///
    /// The next fetch checks that the position is in range, and the next commit includes it. The position is discarded
    /// if the partition is unassigned first.
    ///
    /// No seek skips an unfinished [`PendingRecord`] before its target: commits still stop at that record.
    ///
    /// The last poll's records from other partitions still count as processed when you poll again. To repeat a whole
    /// poll after a handler has failed, use [`Consumer::seek_to_committed`].
    ///
    /// # Errors
    ///
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if the partition does not exist.
    /// - [`Error::NotAssigned`] if it is not currently assigned to this consumer.
    /// - [`Error::OffsetOutOfRange`] if the offset is 2^63 or greater.
    /// - [`Error::TopicIdMismatch`] if the position is from another topic, such as an earlier one with this name.
    /// - [`Error::Closed`] if the log is closed.
    pub fn seek(&mut self, partition: impl Into<TopicPartition>, position: impl Into<Position>) -> Result<()> {
        let TopicPartition { topic, partition } = partition.into();
        self.await_assignment()?;
        self.core.session.check_assignment_not_lost()?;
        self.core.fetcher.partitions.seek(&topic, partition, position.into())
    }

    /// Seeks to the current log start offset of each selected partition. The next commit rewinds the group.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::seek_to_end`].
    #[doc(alias = "seekToBeginning")]
    pub fn seek_to_beginning<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.seek_to_current(partitions.into(), OffsetSpec::Earliest)
    }

    /// Seeks past the last visible record of each selected partition, so that only new records are read.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NothingAssigned`] if the consumer has no partitions, or any error of
    /// [`Reader::seek_to_end`](crate::Reader::seek_to_end).
    #[doc(alias = "seekToEnd")]
    pub fn seek_to_end<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.seek_to_current(partitions.into(), OffsetSpec::Latest)
    }

    /// Seeks to the first record whose timestamp is at or after `timestamp` (milliseconds since the Unix epoch).
    ///
    /// # Errors
    ///
    /// Returns [`Error::NothingAssigned`] if the consumer has no partitions, or any error of
    /// [`Reader::seek_to_time`](crate::Reader::seek_to_time).
    #[doc(alias = "offsetsForTimes")]
    pub fn seek_to_time<'a>(
        &mut self,
        partitions: impl Into<PartitionSelector<'a>>,
        timestamp: Timestamp,
    ) -> Result<()> {
        self.seek_to_current(partitions.into(), OffsetSpec::Time(timestamp))
    }

    fn seek_to_current(&mut self, partitions: PartitionSelector<'_>, spec: OffsetSpec) -> Result<()> {
        let deadline = self.core.fetcher.node().env().api_deadline();
        self.await_assignment()?;
        self.core.session.check_assignment_not_lost()?;
        self.core.fetcher.partitions.seek_to_current(partitions, spec, deadline)
    }

    /// Seeks to the group's committed offsets, or to the
    /// [`start_offset`](crate::consumer::ConsumerBuilder::start_offset) for partitions that have none.
    ///
    /// Use this to read records again after a handler has failed. If the same records keep failing, the consumer backs
    /// off and narrows them down, as it does for a [transaction](super::ConsumerTransaction#failures). A loop that
    /// commits after each poll then stops exactly at the failing record. So does a loop with automatic commits, because
    /// this call first commits its earlier polls.
    ///
    /// A partition with a pending transactional offset commit is not read until that transaction ends.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::seek_to_beginning`](crate::Reader::seek_to_beginning).
    pub fn seek_to_committed<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.core.seek_to_committed(partitions.into())
    }

    /// Stops fetching from the selected partitions until [`Consumer::resume`] is called.
    ///
    /// They stay assigned and keep their positions. [`PartitionSelector::All`] also pauses the partitions that the
    /// group assigns before the next `resume`, so the consumer can poll to stay in its group without receiving records.
    /// With any other selector, a partition that is revoked and assigned again is no longer paused.
    ///
    /// Such polls confirm the earlier records like any others. Receive records that you are still working on with
    /// [`Consumer::poll_pending`]. That call returns records of a paused partition only if the partition must finish
    /// them before it [moves to another member](PendingRecord#rebalances).
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Reader::pause`](crate::Reader::pause).
    pub fn pause<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.await_assignment()?;
        self.core.fetcher.partitions.pause(partitions.into())
    }

    /// Resumes fetching from the selected partitions.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Consumer::pause`].
    pub fn resume<'a>(&mut self, partitions: impl Into<PartitionSelector<'a>>) -> Result<()> {
        self.core.fetcher.partitions.resume(partitions.into())
    }

    /// Returns the paused partitions, sorted by topic and partition.
    #[must_use]
    pub fn paused(&self) -> Vec<TopicPartition> {
        self.core.fetcher.partitions.paused()
    }
}

/// Subscription and group membership.
impl Consumer {
    /// Returns the partitions assigned as of the last poll, sorted by topic and partition.
    #[must_use]
    pub fn assignment(&self) -> Vec<TopicPartition> {
        self.core.fetcher.assignment().partitions()
    }

    /// Returns the partition that caused the last poll's error, so that you can seek or pause it.
    ///
    /// Returns `None` if the poll succeeded or the error was not specific to a partition.
    #[must_use]
    pub fn last_error_partition(&self) -> Option<&TopicPartition> {
        self.core.fetcher.errors.partition()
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
    pub fn subscribe(&mut self, topics: impl IntoIterator<Item = impl AsRef<str>>) -> Result<()> {
        let topics = topics.into_iter().map(|name| name.as_ref().to_owned()).collect();
        self.resubscribe(Subscription { topics, ..Subscription::default() })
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
        self.core.session.subscribe(subscription)
    }

    /// Leaves the group like [`Consumer::close`], but keeps the consumer usable.
    ///
    /// Afterwards, no partitions are assigned, polls return no records, and there is nothing to commit. After
    /// [`Consumer::subscribe`], the next poll joins the group again and resumes from the committed offsets.
    ///
    /// As in Kafka, a static member's partitions stay reserved for one session timeout. To release them earlier, call
    /// [`Log::remove_static_member`](crate::Log::remove_static_member).
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidConfig`] if partitions are assigned manually, or [`Error::Closed`] if the log is closed.
    ///   Nothing changes.
    /// - Any error of [`Consumer::close`]. The consumer is unsubscribed regardless.
    pub fn unsubscribe(&mut self) -> Result<()> {
        self.core.fetcher.node().check_open()?;
        if self.core.session.is_manual() {
            let reason = "a consumer with manually assigned partitions has no subscription; pause or close it instead";
            return Err(Error::InvalidConfig { setting: "unsubscribe", reason: reason.to_owned() });
        }
        let result = self.close_in_place();
        self.core.unassign_all();
        self.core.commits.end_revocation();
        let core = &mut *self.core;
        core.session.unsubscribe(&mut core.fetcher);
        result
    }

    /// Returns the member id, or `None` if the consumer is not currently a group member.
    ///
    /// A consumer with a manual assignment is never a member. A consumer that rejoins after being removed gets a new
    /// id.
    #[must_use]
    pub fn member_id(&self) -> Option<String> {
        let membership = self.core.session.membership()?;
        let identity = membership.identity()?;
        Some(identity.member_id)
    }

    /// Closes the consumer and leaves the group.
    ///
    /// Waits for pending commits and invokes their callbacks, commits if auto-commit is enabled, and notifies the
    /// listener that all partitions are revoked. Other members can take them over immediately, except that a static
    /// member's partitions stay reserved for one session timeout.
    ///
    /// Closing does not show that the records of the last poll were processed, so neither the automatic commit nor the
    /// listener's includes them. [`Consumer::commit`] does.
    ///
    /// This does not wait for [`PendingRecord`]s. It commits up to each partition's first unfinished one, and the next
    /// owner repeats all later records. [`Consumer::close_gracefully`] waits, and repeats nothing.
    ///
    /// If too few nodes of a cluster are left, this gives up after
    /// [`shutdown_timeout`](crate::config::ClusterConfig::shutdown_timeout()). That is an error only if a commit is
    /// unfinished.
    ///
    /// Dropping a consumer also leaves the group, but makes no new commit and does not notify the listener. The member
    /// leaves after its pending commits have finished. A standalone log syncs them during the drop, and a cluster sends
    /// them in the background.
    ///
    /// # Errors
    ///
    /// Returns the first error from the automatic commit (see [`Consumer::commit`]), the listener or the leave request.
    /// The consumer leaves the group regardless, at the latest when its session expires.
    pub fn close(mut self) -> Result<()> {
        self.close_in_place()
    }

    /// Finishes the work of the concurrent handlers, commits it, and closes the consumer. The next owners of its
    /// partitions then repeat no record that was done.
    ///
    /// The consumer fetches nothing more, and waits for its [`PendingRecord`]s. A commit stores only one offset for
    /// each partition, so a record must also be finished if it comes before one that is pending or done. Such a record
    /// may be waiting for its key, or for another attempt. When it becomes ready, this call passes it to `dispatch`,
    /// which must start its handler just as the poll loop did. Keep the handlers running until this returns.
    ///
    /// After a second, the partitions whose work has ended move to other members without waiting for the rest, unless
    /// the consumer is a static member.
    ///
    /// The records of one key are finished one after another. If a busy key has 300 such records, and its handler takes
    /// 50 ms, the stop takes 15 s. [`max_pending_records`](super::ConsumerBuilder::max_pending_records) limits that.
    ///
    /// The call returns within `timeout`, plus at most a second for the final commit to reach other nodes. See
    /// [`PendingRecord`] for an example.
    ///
    /// # Errors
    ///
    /// The consumer commits what it can, and closes, after any error.
    ///
    /// - [`Error::UnfinishedRecord`] if `timeout` has expired first. The pending records are then
    ///   [lost](PendingRecord::is_lost), and each partition's next owner starts at its first unfinished record.
    /// - [`Error::UnknownMemberId`] if the group has removed the consumer meanwhile, with records left to commit.
    /// - Any error of [`Consumer::poll`] or [`Consumer::close`].
    #[doc(alias = "drain")]
    #[doc(alias = "shutdown")]
    pub fn close_gracefully(mut self, timeout: Duration, mut dispatch: impl FnMut(PendingRecord)) -> Result<()> {
        self.begin_stop(self.core.now().after(timeout));
        while let Some(records) = self.poll_stop() {
            records.into_iter().for_each(&mut dispatch);
        }
        self.finish_stop()
    }

    /// Begins a *graceful stop*, which is the work of [`Self::close_gracefully`].
    ///
    /// No partition is fetched any more, not even one that the group assigns from now on.
    pub(super) fn begin_stop(&mut self, deadline: MonotonicTime) {
        let core = &mut *self.core;
        core.stop = Some(GracefulStop { deadline, revoke_at: Some(core.now().after(JOINT_STOP_TIME)), result: Ok(()) });
        core.commits.begin_stop();
        core.fetcher.assignment_mut().leave_all();
        core.fetcher.settings.handling = Handling::Concurrent;
    }

    /// Waits for the next records that a graceful stop must finish. Returns `None` once there is nothing to wait for.
    pub(super) fn poll_stop(&mut self) -> Option<Vec<PendingRecord>> {
        let time_left = self.core.stop.as_ref()?.deadline.since(self.core.now());
        let is_open = self.core.fetcher.node().check_open().is_ok();
        if time_left.is_zero() || !is_open || self.core.awaited_record().is_none() {
            return None;
        }
        let time_until_revocation = self.core.request_revocation_if_due();
        let timeout = time_left.min(time_until_revocation);
        let result = poll_waiter::poll(&mut ConcurrentPoll { consumer: self, goal: Goal::Handover }, timeout);
        if let Err(error) = result {
            let core = &mut *self.core;
            core.stop.as_mut()?.record_error(error);
            // The poll may have failed before it has told the queues that their partitions are leaving.
            core.processing.update(&mut core.fetcher);
        }
        Some(self.take_ready_records())
    }

    /// Ends a graceful stop by closing the consumer. Fails if a record that the stop had to wait for is unfinished.
    pub(super) fn finish_stop(&mut self) -> Result<()> {
        let Some(stop) = self.core.stop.take() else { return self.close_in_place() };
        let awaited = self.core.awaited_record();
        let deadline = stop.deadline.max(self.core.now().after(MIN_FINAL_COMMIT_TIME));
        self.close_with(CloseTimer::new(self.core.fetcher.node()).until(deadline))?;
        if let Some(awaited) = awaited {
            let reason = "the timeout of `close_gracefully` has expired, so the next owner starts at or before it";
            return Err(awaited.into_error(reason));
        }
        stop.result
    }

    /// Like [`Self::close`]. Afterwards, the consumer must be unsubscribed or dropped.
    pub(super) fn close_in_place(&mut self) -> Result<()> {
        self.close_with(CloseTimer::new(self.core.fetcher.node()))
    }

    fn close_with(&mut self, timer: CloseTimer) -> Result<()> {
        let timer = Arc::new(timer);
        self.core.session.close_timer = Some(Arc::clone(&timer));
        // Remove the timer even if a callback panics. After a panic in `unsubscribe`, the application can still use
        // the consumer, and the timer would limit its later commits.
        let outcome = catch_unwind(AssertUnwindSafe(|| self.commit_and_leave(&timer)));
        self.core.session.close_timer = None;
        outcome.unwrap_or_else(|panic| resume_unwind(panic))
    }

    fn commit_and_leave(&mut self, timer: &CloseTimer) -> Result<()> {
        // Finish the pending commits first, because the coordinator rejects commits once the member has left.
        self.core.wait_for_pending_commits();
        let has_abandoned_commits = timer.has_expired();
        self.rebalancer.leave_group(&mut self.core, timer)?;
        if has_abandoned_commits {
            return Err(close_timed_out(&format!("commit the offsets of group {:?}", self.core.session.group())));
        }
        Ok(())
    }
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("group", &self.core.session.group())
            .field("assigned_partitions", &self.core.fetcher.assignment().len())
            .finish_non_exhaustive()
    }
}
