//! A record together with its topic and partition, in an owned and a borrowed form.

use std::ops::Deref;
use std::sync::Arc;

use crate::record::{OwnedRecord, Record, RecordView};

/// An [`OwnedRecord`] with the topic and partition that it was read from (Kafka: `ConsumerRecord`).
///
/// It dereferences to the record. To get one, iterate over [`ConsumerRecords`](super::ConsumerRecords) by value:
///
/// ```
/// # use std::time::Duration;
/// # use taffrail::{Log, Record, TopicConfig};
/// # let directory = tempfile::tempdir()?;
/// # let log = Log::open(directory.path())?;
/// # log.ensure_topic("orders", TopicConfig::new())?;
/// # log.producer().open()?.send("orders", Record::new("placed"))?.wait()?;
/// let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
/// for record in consumer.poll(Duration::from_secs(1))? {
///     let worker = std::thread::spawn(move || println!("{} {:?}", record.topic(), record.value_str()));
/// #   worker.join().unwrap();
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerRecord {
    pub(super) topic: Arc<str>,
    pub(super) partition: u32,
    pub(super) record: OwnedRecord,
}

impl ConsumerRecord {
    /// See [`OwnedRecord::into_copy`].
    pub(super) fn into_copy(self) -> Self {
        Self { record: self.record.into_copy(), ..self }
    }

    /// Returns the topic name.
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns the partition index.
    #[must_use]
    pub fn partition(&self) -> u32 {
        self.partition
    }
}

impl Deref for ConsumerRecord {
    type Target = OwnedRecord;

    fn deref(&self) -> &OwnedRecord {
        &self.record
    }
}

/// Copies the key, value and headers, like the conversion from a [`ConsumerRecordView`].
impl<'a> From<&'a ConsumerRecord> for Record<'a> {
    fn from(record: &'a ConsumerRecord) -> Self {
        copy_for_sending(record.record.view())
    }
}

/// A [`RecordView`] with the topic and partition that it was read from: the borrowed form of [`ConsumerRecord`].
///
/// It dereferences to the record. To get one, iterate over [`ConsumerRecords`](super::ConsumerRecords) by reference.
#[derive(Clone, Copy, Debug)]
pub struct ConsumerRecordView<'a> {
    pub(super) topic: &'a str,
    pub(super) partition: u32,
    pub(super) record: RecordView<'a>,
}

impl<'a> ConsumerRecordView<'a> {
    /// Returns the topic name.
    #[inline]
    #[must_use]
    pub const fn topic(&self) -> &'a str {
        self.topic
    }

    /// Returns the partition index.
    #[inline]
    #[must_use]
    pub const fn partition(&self) -> u32 {
        self.partition
    }
}

impl<'a> Deref for ConsumerRecordView<'a> {
    type Target = RecordView<'a>;

    #[inline]
    fn deref(&self) -> &RecordView<'a> {
        &self.record
    }
}

/// Copies the key, value and headers. The copy gets a new timestamp when it is sent, because retention would delete it
/// at once if it kept an old one.
impl<'a> From<ConsumerRecordView<'a>> for Record<'a> {
    fn from(record: ConsumerRecordView<'a>) -> Self {
        copy_for_sending(record.record)
    }
}

impl<'a> From<&ConsumerRecordView<'a>> for Record<'a> {
    fn from(record: &ConsumerRecordView<'a>) -> Self {
        copy_for_sending(record.record)
    }
}

fn copy_for_sending(record: RecordView<'_>) -> Record<'_> {
    let mut copy = Record::from(record);
    copy.timestamp = None;
    copy
}
