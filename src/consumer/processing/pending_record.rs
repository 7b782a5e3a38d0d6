//! A record that the application marks as done.

use std::fmt;
use std::ops::Deref;
use std::time::Duration;

use super::dispatcher::{Dispatcher, Outcome, Ticket};
use crate::clock::MonotonicTime;
use crate::consumer::consumer_record::ConsumerRecord;
#[cfg(doc)]
use crate::error::Error;
use crate::record::Record;

/// A record for a handler that runs concurrently with others. No commit passes it until it is [done](Self::done).
///
/// [`Consumer::poll_pending`](crate::Consumer::poll_pending) returns these records. A pending record dereferences to a
/// [`ConsumerRecord`], and can be sent to any thread or task. Handlers may finish in any order, and need no bookkeeping
/// of their own:
///
/// - **Order.** At most one record of a key is pending at a time. When it is done, the next poll returns the key's next
///   record. See [`processing_order`](crate::consumer::ConsumerBuilder::processing_order).
/// - **Bounds.** The consumer limits its [unfinished records](crate::consumer::ConsumerBuilder::max_pending_records),
///   so the queue between the poll and the handlers needs no limit.
/// - **Failure.** A record that is dropped is returned again.
/// - **Commits.** A commit stores the offset of each partition's first unfinished record. If the offsets 0, 1 and 3 are
///   done, it stores 2.
///
/// ```
/// # use std::time::Duration;
/// # use taffrail::{Log, Record, TopicConfig};
/// use taffrail::consumer::PendingRecord;
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path())?;
/// # log.ensure_topic("orders", TopicConfig::new())?;
/// # log.producer().open()?.send("orders", Record::new("placed"))?.wait()?;
/// # let mut turns = 0..1;
/// # let mut is_running = || turns.next().is_some();
/// # fn bill(_: &PendingRecord) -> std::io::Result<()> { Ok(()) }
/// fn start_handler(order: PendingRecord) {
///     std::thread::spawn(move || match bill(&order) {
///         Ok(()) => order.done(),
///         Err(error) => eprintln!("attempt {} has failed: {error}", order.attempt()),
///     });
/// }
///
/// let mut consumer = log.consumer("billing").subscribe(["orders"]).auto_commit(Duration::from_secs(1)).open()?;
/// while is_running() {
///     consumer.poll_pending(Duration::from_secs(1))?.into_iter().for_each(start_handler);
/// }
/// consumer.close_gracefully(Duration::from_secs(10), start_handler)?;
/// # assert_eq!(log.describe_group("billing")?.offsets[0].committed.offset.0, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Failures
///
/// A record that is dropped is not done, whether its handler has failed, panicked or was cancelled. A poll returns it
/// again after a [backoff](crate::consumer::ConsumerBuilder::retry_backoff), before any later record of its key.
/// Nothing else is repeated, the other keys continue, and no poll fails.
///
/// To give up, send the record to another topic, and then mark it as done. Do that if the record can never succeed, or
/// has been failing for a [long time](Self::time_since_first_attempt). A limit on attempts would also give up on good
/// records whenever a database is down for a few seconds.
///
/// A record that stays unfinished stops its partition once the partition has used up its share of the limits, or once
/// 10,000 later records are done. The other partitions continue, unless so many are stuck that one or two records of
/// each use up the limits. The consumer reports such a record as a `tracing` warning, and as an
/// [`Error::UnfinishedRecord`] in [`Log::background_errors`](crate::Log::background_errors). It does so once the record
/// has failed ten times, or has been the oldest pending record for
/// [`max_poll_interval`](crate::consumer::ConsumerBuilder::max_poll_interval).
///
/// # Rebalances
///
/// A partition that moves to another member first finishes the work that it has begun, while the member's other
/// partitions continue. Polls return only those of its records that come before one that is pending or done, even if it
/// is paused. Once all of them are done, the consumer commits, even without
/// [`auto_commit`](crate::consumer::ConsumerBuilder::auto_commit). The next owner therefore repeats nothing that was
/// done. If a record is dropped meanwhile, and no later one is pending or done, it goes to the next owner.
///
/// No partition waits for another one. If a partition's first unfinished record stays so for `max_poll_interval`, the
/// consumer reports it, commits up to it, and releases the partition. That partition's pending records are then
/// [lost](Self::is_lost), as they are when the member is removed from its group. As after a crash, the next owner
/// repeats the records from the last commit, even those that were done.
///
/// # Seeks
///
/// A seek discards the records at and after its target, and fetches them again. The unfinished records before its
/// target remain: only `done` skips them.
#[must_use = "a record that is not marked as done is returned again"]
#[doc(alias = "ack")]
#[doc(alias = "nack")]
#[doc(alias = "store_offset")]
pub struct PendingRecord {
    record: ConsumerRecord,
    attempt: u32,
    first_attempt_at: MonotonicTime,
    dispatcher: Dispatcher,
    ticket: Ticket,
    /// The dispatcher receives this when the value is dropped.
    outcome: Outcome,
}

impl PendingRecord {
    /// Takes up to `max_records` of the records that are ready.
    pub(in crate::consumer) fn take_from(dispatcher: &Dispatcher, max_records: usize) -> Vec<Self> {
        let attempts = dispatcher.take(max_records).into_iter();
        let records = attempts.map(|(ticket, attempt)| Self {
            record: attempt.record,
            attempt: attempt.number,
            first_attempt_at: attempt.first_attempt_at,
            dispatcher: dispatcher.clone(),
            ticket,
            outcome: Outcome::Dropped,
        });
        records.collect()
    }

    /// Marks the record as processed, which releases the next record of its key. This does no I/O: the consumer's next
    /// commit stores the progress.
    pub fn done(mut self) {
        self.outcome = Outcome::Done { first_attempt_at: self.first_attempt_at };
    }

    /// Returns the number of this attempt: 1 if the record is returned for the first time, 2 after it was dropped once,
    /// and so on.
    ///
    /// The count is not stored. It starts again after a restart or a seek, and when the partition moves.
    #[must_use]
    #[doc(alias = "delivery_count")]
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the time since a poll first returned this record. Unlike the record's timestamp, it does not include the
    /// time that the record has waited in the log, or behind an earlier record of its key.
    ///
    /// It starts again whenever the count of [`Self::attempt`] does.
    #[must_use]
    pub fn time_since_first_attempt(&self) -> Duration {
        self.dispatcher.now().since(self.first_attempt_at)
    }

    /// Returns `true` if this consumer can no longer vouch for the record, so that its handler should drop it.
    ///
    /// Another member may then be processing the same key. That happens if the consumer has been removed from its
    /// group, has closed, or has given up waiting for a handover. It is also assumed while the consumer has not reached
    /// its coordinator for a session timeout, and after a seek that fetches the record again. Dropping a lost record
    /// skips nothing.
    ///
    /// Check this before a write that must not overwrite a later one. The result can be out of date at once, so only a
    /// conditional write, for example on the record's offset, rules that out completely.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.dispatcher.is_lost(self.ticket)
    }
}

impl Drop for PendingRecord {
    fn drop(&mut self) {
        self.dispatcher.end_attempt(self.ticket, self.outcome);
    }
}

impl Deref for PendingRecord {
    type Target = ConsumerRecord;

    fn deref(&self) -> &ConsumerRecord {
        &self.record
    }
}

/// Copies the key, value and headers, like the conversion from a [`ConsumerRecord`].
impl<'a> From<&'a PendingRecord> for Record<'a> {
    fn from(pending: &'a PendingRecord) -> Self {
        Self::from(&pending.record)
    }
}

impl fmt::Debug for PendingRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingRecord")
            .field("topic", &self.topic())
            .field("partition", &self.partition())
            .field("offset", &self.offset())
            .field("attempt", &self.attempt)
            .finish_non_exhaustive()
    }
}
