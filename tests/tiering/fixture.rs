//! A standalone log without threads, on a simulated disk, store and clock.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock};
use taffrail::config::TieringConfig;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::bucket::{BucketListing, list_bucket};
use taffrail::tiering::MemoryObjectStore;
use taffrail::{Log, LogBuilder, Offset, ReadOptions, Record, Retention, Timestamp, TopicConfig};

pub(crate) const TOPIC: &str = "events";

/// Returns the configuration of a topic whose records leave the disk as soon as possible.
pub(crate) fn tiered_topic() -> TopicConfig {
    let config = TopicConfig::new().retention(Retention::forever()).segment_bytes(2048);
    config.remote_storage(true).local_retention_bytes(Some(0)).upload_interval(Duration::from_secs(1))
}

pub(crate) struct Fixture {
    pub(crate) storage: Arc<MemoryStorage>,
    pub(crate) store: Arc<MemoryObjectStore>,
    pub(crate) clock: Arc<ManualClock>,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
        Self { storage: Arc::new(MemoryStorage::new(1)), store: Arc::default(), clock }
    }

    /// Returns a builder whose objects hold about six of the records of [`append`], and whose pages list four objects.
    pub(crate) fn builder(&self, directory: &str) -> LogBuilder {
        Log::builder(directory)
            .storage(Arc::clone(&self.storage) as _)
            .clock(Arc::clone(&self.clock) as _)
            .object_store(Arc::clone(&self.store) as _)
            .tiering(TieringConfig::new().object_bytes(1024))
            .disk_reserve_bytes(0)
            .background_threads(false)
            .seed(crc32fast::hash(directory.as_bytes()).into())
    }

    /// Opens the log in `/log`, and creates [`TOPIC`] unless it exists.
    pub(crate) fn open(&self, config: TopicConfig) -> Log {
        let log = self.builder("/log").open().unwrap();
        log.ensure_topic(TOPIC, config).unwrap();
        log
    }

    /// Runs the log's background work for some simulated seconds.
    pub(crate) fn run(&self, log: &Log, seconds: u64) {
        for _ in 0..seconds * 4 {
            self.clock.advance(Duration::from_millis(250));
            while log.next_tick().is_some_and(|tick| tick <= self.clock.monotonic()) {
                log.tick();
            }
        }
    }

    pub(crate) fn listing(&self) -> BucketListing {
        list_bucket(Arc::new(self.store.connect())).unwrap()
    }
}

/// Appends one batch for each number to partition 0 of [`TOPIC`]. The keys repeat after ten records.
pub(crate) fn append(log: &Log, numbers: Range<u64>) {
    let producer = log.producer().open().unwrap();
    for number in numbers {
        let key = (number % 10).to_string();
        let value = format!("{number:0100}");
        let record = Record::new(&value).key(&key).partition(0);
        producer.send(TOPIC, record).unwrap().wait().unwrap();
    }
}

/// Returns the numbers in partition 0 of [`TOPIC`].
pub(crate) fn read_all(log: &Log) -> Vec<u64> {
    let partition = log.partition((TOPIC, 0)).unwrap();
    let mut numbers = Vec::new();
    let mut offset: Offset = partition.log_start_offset();
    while offset < partition.last_stable_offset() {
        let fetched = partition.read(offset, ReadOptions::new()).unwrap();
        assert!(fetched.next_offset() > offset);
        for record in &fetched {
            numbers.push(record.value_str().unwrap().parse().unwrap());
        }
        offset = fetched.next_offset();
    }
    numbers
}
