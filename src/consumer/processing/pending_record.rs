//! A record that the application marks as done.

use std::fmt;
use std::ops::Deref;

use super::ProcessingTracker;
use crate::consumer::consumer_record::ConsumerRecord;
#[cfg(doc)]
use crate::error::Error;
use crate::record::Record;

/// A record that no commit passes until you mark it as [done](Self::done).
///
/// [`Consumer::poll_pending`](crate::Consumer::poll_pending) returns these records for handlers that run concurrently.
/// A pending record dereferences to a [`ConsumerRecord`], and does not borrow the consumer. Any thread or task can mark
/// it as done, in any order. A commit stores the offset of each partition's first unfinished record: if the offsets 0,
/// 1 and 3 are done, it stores 2.
///
/// ```
/// # use std::time::Duration;
/// # use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path())?;
/// # log.ensure_topic("orders", TopicConfig::new())?;
/// # log.producer().open()?.send("orders", Record::new("placed"))?.wait()?;
/// let mut consumer = log.consumer("billing").subscribe(["orders"]).auto_commit(Duration::from_secs(1)).open()?;
/// for record in consumer.poll_pending(Duration::from_secs(1))? {
///     let handler = std::thread::spawn(move || {
///         println!("{:?}", record.value_str());
///         record.done();
///     });
/// #   handler.join().unwrap();
/// }
/// consumer.close()?; // Commits what is done by now.
/// # assert_eq!(log.describe_group("billing")?.offsets[0].committed.offset.0, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Records that are not done
///
/// A record that is dropped is not done, whether its handler has failed, panicked or was cancelled. The consumer then
/// stops fetching the record's partition. Once the earlier records are done, polls return
/// [`Error::UnfinishedRecord`] with the record's offset. Seek to that offset to try again, or to the next one to skip
/// the record. The other partitions continue.
///
/// That seek also delivers the partition's later records again, even those that are done. To repeat only one record,
/// keep it in the handler until an attempt succeeds.
///
/// The consumer also stops fetching a partition once it has returned 10,000 records since the first unfinished one, and
/// continues when that number has fallen to 5,000. If one record holds up its partition like this, the consumer emits
/// a `tracing` warning after a second. After
/// [`max_poll_interval`](crate::consumer::ConsumerBuilder::max_poll_interval), polls return the same error until the
/// record is done.
///
/// # Rebalances and seeks
///
/// A rebalance does not wait for pending records. With
/// [`auto_commit`](crate::consumer::ConsumerBuilder::auto_commit), the consumer commits what is done before it releases
/// a partition. The next owner starts at the committed offset, so it can receive a record whose first handler is still
/// running.
///
/// After a partition is revoked, lost or moved by a seek, its earlier pending records no longer count. They do not hold
/// back commits, and it has no effect to drop them or to mark them as done.
#[must_use = "commits do not pass a record until it is marked as done"]
#[doc(alias = "ack")]
#[doc(alias = "store_offset")]
pub struct PendingRecord {
    record: ConsumerRecord,
    tracker: ProcessingTracker,
    /// Identifies the record in `tracker`, until the record is done.
    number: Option<u64>,
}

impl PendingRecord {
    pub(super) const fn new(record: ConsumerRecord, tracker: ProcessingTracker, number: u64) -> Self {
        Self { record, tracker, number: Some(number) }
    }

    /// Marks the record as processed. This does no I/O: the consumer's next commit stores the progress.
    pub fn done(mut self) {
        if let Some(number) = self.number.take() {
            self.tracker.mark_done(number);
        }
    }
}

impl Drop for PendingRecord {
    fn drop(&mut self) {
        if let Some(number) = self.number {
            self.tracker.mark_dropped(number);
        }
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
            .finish_non_exhaustive()
    }
}
