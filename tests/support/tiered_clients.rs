//! Makes the clients of a test read from an object store, by removing the records from the disk before each poll.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock};
use taffrail::consumer::ConsumerRecords;
use taffrail::testkit::LogTestExt as _;
use taffrail::tiering::{MemoryObjectStore, StoreMethod};
use taffrail::{Log, ReadOptions, Result};

/// An object store that counts its downloads.
#[derive(Clone)]
pub(crate) struct ClientTier {
    pub(crate) store: Arc<MemoryObjectStore>,
    downloads: Arc<AtomicUsize>,
    clock: Arc<ManualClock>,
}

impl ClientTier {
    pub(crate) fn new(clock: &Arc<ManualClock>) -> Self {
        let tier = Self { store: Arc::default(), downloads: Arc::default(), clock: Arc::clone(clock) };
        let downloads = Arc::clone(&tier.downloads);
        tier.store.intercept(move |request| {
            if request.method == StoreMethod::Get && request.key.ends_with(".data") {
                downloads.fetch_add(1, Ordering::Relaxed);
            }
            None
        });
        tier
    }

    /// Returns the number of requests for the indexes and chunks of data objects.
    pub(crate) fn downloads(&self) -> usize {
        self.downloads.load(Ordering::Relaxed)
    }

    /// Gives every topic a local retention of zero, uploads the stable records, and removes them from the disk.
    pub(crate) fn evict(&self, log: &Log) {
        if let Err(error) = self.try_evict(log) {
            // Some tests close the log or break its disk.
            eprintln!("the records stay on the disk: {error}");
        }
    }

    fn try_evict(&self, log: &Log) -> Result<()> {
        let mut pending = Vec::new();
        for name in log.known_topics() {
            let config = log.describe_topic(&name)?.config;
            for index in 0..config.get_partitions() {
                let partition = log.partition((name.as_str(), index))?;
                if partition.local_log_start_offset() < partition.last_stable_offset() {
                    pending.push(partition);
                }
            }
            if !config.get_remote_storage() {
                log.set_topic_config(&name, config.remote_storage(true).local_retention_bytes(Some(0)))?;
            }
        }
        if pending.is_empty() {
            return Ok(());
        }
        self.run_due_work(log);
        // The clock stands still, so waiting for an upload that fails would never end.
        let _timed_out = log.upload(Duration::ZERO);
        self.run_due_work(log);
        for partition in pending {
            partition.maintain()?;
            // A segment stays on the disk while it has an open transaction.
            let end = partition.log_end_offset();
            if partition.last_stable_offset() == end {
                assert_eq!(partition.local_log_start_offset(), end, "{:?}", log.background_errors());
            }
        }
        Ok(())
    }

    /// Evicts the records and then downloads them all, so that no poll has to wait for the store.
    pub(crate) fn fill_cache(&self, log: &Log) {
        self.evict(log);
        for name in log.known_topics() {
            for partition in (0..).map_while(|index| log.partition((name.as_str(), index)).ok()) {
                let mut next = partition.log_start_offset();
                while next < partition.local_log_start_offset() {
                    next = partition.read(next, ReadOptions::new()).unwrap().next_offset();
                }
            }
        }
    }

    /// Repeats `poll` for as long as it returns nothing but starts downloads.
    pub(crate) fn poll_with_downloads(
        &self,
        log: &Log,
        mut poll: impl FnMut() -> Result<ConsumerRecords>,
    ) -> Result<ConsumerRecords> {
        loop {
            let records = poll()?;
            if !records.is_empty() {
                return Ok(records);
            }
            let downloads = self.downloads();
            self.run_due_work(log);
            if self.downloads() == downloads {
                return Ok(records);
            }
        }
    }

    fn run_due_work(&self, log: &Log) {
        // The limit keeps a task that is always due from hanging the test.
        for _ in 0..1_000 {
            match log.next_tick() {
                Some(tick) if tick <= self.clock.monotonic() => log.tick(),
                _ => return,
            }
        }
    }
}
