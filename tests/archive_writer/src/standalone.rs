//! A standalone log on a simulated disk, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{GroupConfig, JournalConfig, TieringConfig};
use taffrail::storage::MemoryStorage;
use taffrail::tiering::ObjectStore;
use taffrail::{Log, LogBuilder, Timestamp};

use crate::files::Files;
use crate::workload::Deployment;
use crate::{CLUSTER_ID, Result};

pub(crate) const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// A day before the time at which a `TestCluster` starts, so that a converted log does not see its clock go back.
pub(crate) const START: Timestamp = Timestamp(1_699_913_600_000);

/// Applies the settings that standalone logs and nodes have in common.
pub(crate) fn configure(builder: LogBuilder) -> LogBuilder {
    let groups = GroupConfig::new().offsets_retention(7 * DAY);
    let journal = JournalConfig::new().min_partitions(1).max_bytes(64 << 10);
    builder.background_threads(false).disk_reserve_bytes(16 << 10).groups(groups).journal(journal)
}

/// A disk, a clock, and possibly an object store.
#[derive(Clone)]
pub(crate) struct Machine {
    pub(crate) storage: MemoryStorage,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) store: Option<Arc<dyn ObjectStore>>,
    pub(crate) tiering: TieringConfig,
}

impl Machine {
    pub(crate) fn new() -> Self {
        Self {
            storage: MemoryStorage::new(1),
            clock: Arc::new(ManualClock::at(START)),
            store: None,
            tiering: TieringConfig::new(),
        }
    }

    /// Returns a machine with another boot id and a later time, whose log directory has `files`.
    pub(crate) fn with_copy(files: &Files) -> Result<Self> {
        let storage = MemoryStorage::new(2);
        files.write(&storage, "/log")?;
        Ok(Self { storage, clock: Arc::new(ManualClock::at(START + DAY)), store: None, tiering: TieringConfig::new() })
    }

    pub(crate) fn builder(&self) -> LogBuilder {
        let builder = configure(Log::builder("/log")).storage(self.storage.shared()).clock(self.clock.clone());
        // The logs that follow each other on a disk must not draw the same random ids.
        let builder = builder.seed(self.storage.operation_count());
        match &self.store {
            Some(store) => builder.object_store(Arc::clone(store)).tiering(self.tiering),
            None => builder,
        }
    }

    pub(crate) fn open(self) -> Result<Standalone> {
        let log = self.builder().cluster_id(CLUSTER_ID).open()?;
        Ok(Standalone { machine: self, log })
    }

    pub(crate) fn files(&self) -> Files {
        Files::read(&self.storage, "/log")
    }
}

pub(crate) struct Standalone {
    pub(crate) machine: Machine,
    pub(crate) log: Log,
}

impl Standalone {
    pub(crate) fn close(self) -> Result<Machine> {
        self.log.close()?;
        Ok(self.machine)
    }
}

impl Deployment for Standalone {
    fn log(&self) -> Log {
        self.log.clone()
    }

    fn logs(&self) -> Vec<Log> {
        vec![self.log()]
    }

    fn run_for(&self, duration: Duration) {
        for _ in 0..duration.as_secs() {
            self.machine.clock.advance(Duration::from_secs(1));
            self.log.tick();
        }
    }
}
