//! A fixture with one topic, `orders`, and a view of what its leaders have stored.

use std::ops::Deref;
use std::time::Duration;

use taffrail::config::{Durability, Retention};
use taffrail::error::TimeoutReason;
use taffrail::partition::FetchData;
use taffrail::producer::ProducerBuilder;
use taffrail::{BatchBuilder, Error, Offset, Partition, Producer, ReadOptions, Record, TopicConfig};

use crate::support::clients::{ClientFixture, Mode};

pub(super) const HOUR: Duration = Duration::from_secs(3600);
pub(super) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Fixture(ClientFixture);

impl Fixture {
    pub(super) fn new(mode: Mode, partitions: u32, config: TopicConfig) -> Self {
        let fixture = ClientFixture::new(mode);
        fixture.log.create_topic("orders", config.partitions(partitions).retention(Retention::forever())).unwrap();
        Self(fixture)
    }

    /// Creates a fixture whose topic acknowledges appends without an fsync.
    pub(super) fn unsynced(mode: Mode, partitions: u32) -> Self {
        Self::new(mode, partitions, unsynced_config())
    }

    pub(super) fn builder(&self) -> ProducerBuilder {
        self.log.producer().seed(7).delivery_timeout(DELIVERY_TIMEOUT)
    }

    /// Returns a producer whose batches stay open for an hour.
    pub(super) fn lingering_producer(&self) -> Producer {
        self.builder().linger(HOUR).open().unwrap()
    }

    /// Asserts that a batch failed on a full disk. In a cluster, the batch is retried until the delivery timeout, so
    /// the I/O error is wrapped in a delivery timeout.
    #[track_caller]
    pub(super) fn assert_disk_full(&self, error: &Error) {
        let cause = match error {
            Error::TimedOut { reason: TimeoutReason::Delivery { cause, .. }, .. } if self.is_remote() => cause,
            _ => error,
        };
        assert!(matches!(cause, Error::Io { .. }), "{error:?}");
    }

    /// Returns the keys and values of the committed records in a partition.
    pub(super) fn records(&self, index: u32) -> Vec<(String, String)> {
        let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
        self.evict();
        let reads = read_all(&self.partition("orders", index));
        reads.iter().flatten().map(|record| (text(record.key()), text(record.value()))).collect()
    }

    pub(super) fn values(&self, index: u32) -> Vec<String> {
        self.records(index).into_iter().map(|(_, value)| value).collect()
    }

    /// Returns the number of records in each partition.
    pub(super) fn record_counts(&self) -> Vec<u64> {
        self.partitions("orders").iter().map(|partition| partition.log_end_offset().0).collect()
    }
}

impl Deref for Fixture {
    type Target = ClientFixture;

    fn deref(&self) -> &ClientFixture {
        &self.0
    }
}

pub(super) fn synced_config() -> TopicConfig {
    TopicConfig::new().durability(Durability::Sync)
}

pub(super) fn unsynced_config() -> TopicConfig {
    TopicConfig::new().durability(Durability::Os)
}

pub(super) fn records_per_batch(partition: &Partition) -> Vec<u32> {
    read_all(partition).iter().flat_map(FetchData::batches).map(|batch| batch.header().record_count()).collect()
}

/// Reads up to the high watermark, which takes several reads if the records are in several objects.
fn read_all(partition: &Partition) -> Vec<FetchData> {
    let mut reads = Vec::new();
    let mut next = Offset(0);
    while next < partition.high_watermark() {
        let fetched = partition.read(next, ReadOptions::new()).unwrap();
        assert!(fetched.next_offset() > next);
        next = fetched.next_offset();
        reads.push(fetched);
    }
    reads
}

/// Returns the size of an uncompressed batch of `count` copies of `record`.
pub(super) fn batch_size(record: &Record<'_>, count: usize) -> usize {
    let mut batch = BatchBuilder::new();
    (0..count).for_each(|_| batch.push(record).unwrap());
    batch.size_bytes()
}
