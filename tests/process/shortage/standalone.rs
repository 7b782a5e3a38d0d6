//! A standalone log that lacks descriptors, in virtual time.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{CleanerConfig, JournalConfig};
use taffrail::storage::{MemoryStorage, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::{Log, LogBuilder, Result, Timestamp, TopicConfig};

use super::workload::{self, Workload};
use super::{Call, Shortage, Subject, assert_transient, retry, try_shortages};
use crate::support::wal;

const SECOND: Duration = Duration::from_secs(1);

pub(super) struct Standalone {
    workload: Workload,
    shortage: Arc<Shortage>,
    storage: Arc<dyn Storage>,
    /// The disk behind `storage`, if it is simulated.
    memory: Option<MemoryStorage>,
    clock: Arc<ManualClock>,
    root: PathBuf,
    #[cfg(feature = "slow-tests")]
    store: Option<Arc<taffrail::tiering::MemoryObjectStore>>,
}

fn builder(root: &Path, storage: &Arc<dyn Storage>, clock: &Arc<ManualClock>) -> LogBuilder {
    Log::builder(root.join("data"))
        .storage(Arc::clone(storage))
        .clock(Arc::clone(clock) as _)
        .background_threads(false)
        .seed(1)
        .disk_reserve_bytes(0)
        .journal(JournalConfig::new().min_partitions(2).max_bytes(64 << 10))
        .cleaner(CleanerConfig::new().backoff(SECOND).dedupe_buffer_size(1 << 20))
        .scrub_interval(Some(5 * SECOND))
}

fn topic_config() -> TopicConfig {
    TopicConfig::new().checkpoint_interval(2 * SECOND).index_idle_timeout(2 * SECOND)
}

impl Standalone {
    pub(super) fn on(storage: Arc<dyn Storage>, root: PathBuf, shortage: Arc<Shortage>) -> Self {
        let clock = Arc::new(ManualClock::at(Timestamp(1_000_000)));
        let log = builder(&root, &storage, &clock).open().unwrap();
        Self {
            workload: Workload::start(log, topic_config()),
            shortage,
            storage,
            memory: None,
            clock,
            root,
            #[cfg(feature = "slow-tests")]
            store: None,
        }
    }

    fn in_memory() -> Self {
        let memory = MemoryStorage::new(1);
        let shortage = Arc::new(Shortage::new());
        let storage = shortage.limit_descriptors(memory.shared());
        Self { memory: Some(memory), ..Self::on(storage, "/".into(), shortage) }
    }

    pub(super) fn calls() -> Vec<Call<Self>> {
        let mut calls = workload::calls::<Self>();
        calls.push(("compact", |this| this.workload.compact()));
        calls.push(("run the background jobs", Self::run_background_jobs));
        calls.push(("restart", Self::restart));
        calls
    }

    fn builder(&self, storage: &Arc<dyn Storage>) -> LogBuilder {
        let builder = builder(&self.root, storage, &self.clock);
        #[cfg(feature = "slow-tests")]
        if let Some(store) = &self.store {
            return builder.object_store(Arc::clone(store) as _);
        }
        builder
    }

    fn run_for(&self, seconds: u32) {
        for _ in 0..seconds {
            self.clock.advance(SECOND);
            self.workload.log.tick();
        }
    }

    /// Runs long enough for a job to give up, if it counts its failures.
    fn run_background_jobs(&mut self) -> Result<()> {
        let result = self.workload.update_table();
        self.run_for(30);
        result
    }

    fn restart(&mut self) -> Result<()> {
        if let Err(error) = self.workload.log.clone().close() {
            assert_transient(&error);
        }
        let log = self.builder(&self.storage).open()?;
        self.workload = Workload::resume(log, self.workload.model.clone())?;
        self.workload.send_orders()
    }

    fn lose_power(&mut self) -> Result<()> {
        let memory = self.memory.as_ref().unwrap().crash(1);
        self.storage = self.shortage.limit_descriptors(memory.shared());
        self.memory = Some(memory);
        let log = self.builder(&self.storage).open()?;
        self.workload = Workload::resume(log, self.workload.durable_model())?;
        self.workload.send_orders()
    }

    fn back_up(&mut self) -> Result<()> {
        let backup = self.root.join("backup");
        self.workload.send_orders()?;
        self.workload.log.backup(backup)?;
        Ok(())
    }
}

impl AsMut<Workload> for Standalone {
    fn as_mut(&mut self) -> &mut Workload {
        &mut self.workload
    }
}

impl Subject for Standalone {
    fn begin_shortage(&self, first: u64, length: u64) {
        self.shortage.begin(first, length);
    }

    fn end_shortage(&self) -> bool {
        self.shortage.end()
    }

    fn wait(&mut self, attempt: u32) -> bool {
        self.run_for(1);
        attempt < 3
    }

    fn check_durability(&self, seed: u64) {
        let Some(memory) = &self.memory else { return };
        #[cfg(feature = "slow-tests")]
        if self.store.is_some() {
            // A copy of the log would take over the bucket.
            return;
        }
        let log = self.builder(&memory.snapshot().crash(seed).shared()).open().unwrap();
        self.workload.durable_model().check(&log).unwrap();
        for (partition, report) in log.recovery_problems() {
            assert!(report.lost_offsets.is_none() && report.corrupt_ranges.is_empty(), "{partition}: {report:?}");
        }
    }

    fn check_recovered(&mut self) {
        self.run_for(2);
        let stats = self.workload.log.stats().unwrap();
        assert_eq!((stats.poisoned_partitions, stats.stalled_partitions), (0, 0), "poisoned and stalled partitions");
        for error in self.workload.log.background_errors() {
            assert!(!error.to_string().contains("until the log is opened again"), "{error}");
        }
        retry(self, |this| this.workload.check());
    }
}

#[test]
fn log_outlasts_any_shortage_of_descriptors() {
    try_shortages(&Standalone::calls(), /* stride */ 3, Standalone::in_memory);
}

#[test]
fn recovery_and_backups_outlast_any_shortage_of_descriptors() {
    let calls: [Call<Standalone>; 2] = [("recover", Standalone::lose_power), ("back up", Standalone::back_up)];
    try_shortages(&calls, /* stride */ 11, Standalone::in_memory);
}

#[cfg(feature = "slow-tests")]
#[test]
fn tiered_log_outlasts_any_shortage_of_descriptors() {
    let upload: Call<Standalone> = ("upload and evict", |this| {
        this.workload.send_orders()?;
        this.workload.log.upload(30 * SECOND)?;
        this.run_for(3);
        this.workload.check()
    });
    try_shortages(&[upload, ("restart", Standalone::restart)], /* stride */ 11, || {
        let mut this = Standalone { store: Some(Arc::default()), ..Standalone::in_memory() };
        this.restart().unwrap();
        let log = &this.workload.log;
        let config = log.describe_topic(workload::ORDERS).unwrap().config;
        log.set_topic_config(workload::ORDERS, config.remote_storage(true).local_retention_bytes(Some(0))).unwrap();
        this
    });
}

#[test]
fn sync_that_a_shortage_prevents_is_repeated_before_the_flush_interval() {
    let shortage = Arc::new(Shortage::new());
    let clock = Arc::new(ManualClock::at(Timestamp(0)));
    let builder = Log::builder("/log").storage(shortage.limit_descriptors(MemoryStorage::new(1).shared()));
    let log = builder.clock(Arc::clone(&clock) as _).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new().flush_interval(Duration::from_secs(3600))).unwrap();
    let partition = log.raw_partition("t", 0).unwrap();
    let synced_after_a_second = || {
        clock.advance(Duration::from_secs(1));
        log.tick();
        partition.synced_offset().0
    };
    wal::append_unsynced(&partition, 1, "value");
    shortage.begin(0, u64::MAX);
    partition.sync().unwrap_err();
    shortage.end();
    assert_eq!(synced_after_a_second(), 1);

    wal::append_unsynced(&partition, 1, "value");
    assert_eq!(synced_after_a_second(), 1);
}
