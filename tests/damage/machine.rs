//! A machine with a disk and a clock, which runs one process at a time.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use fastrand::Rng;
use taffrail::clock::ManualClock;
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::CleanerConfig;
use taffrail::{Log, LogBuilder, Result, Timestamp};

use crate::disk::{Disk, Files, SimulatedDisk};
use crate::plan::{InternalTopics, Plan, Stop, Workload};
use crate::process::Process;
use crate::support::bad_blocks::BadBlocks;
use crate::voter;

pub(crate) const START: Timestamp = Timestamp(1_700_000_000_000);

/// A standalone log has small internal topics only if it was restored from the backup of a cluster.
pub(crate) static LOG_WITH_SMALL_INTERNAL_TOPICS: LazyLock<Files> = LazyLock::new(|| {
    let plan = Plan { workload: Workload::SoleVoter, ..Plan::small(0) };
    let machine = Machine::new(plan, Box::new(SimulatedDisk::new(0)));
    let log = machine.create(&machine.path("node"));
    log.transactional_producer("unused").open().unwrap();
    log.create_topic("unused", taffrail::TopicConfig::new()).unwrap();
    log.reset_group_offsets("unused", "unused", taffrail::admin::OffsetResetTarget::Earliest).unwrap();
    log.delete_topic("unused").unwrap();
    log.backup(machine.path("backup")).unwrap();
    machine.builder(&machine.path("backup")).open_read_only().unwrap().restore_backup(machine.path("log")).unwrap();
    machine.disk.files(&machine.path("log"))
});

pub(crate) struct Machine {
    pub(crate) plan: Plan,
    pub(crate) disk: Box<dyn Disk>,
    pub(crate) bad_blocks: BadBlocks,
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) process: Process,
    pub(crate) network: InProcessNetwork,
    boot: u32,
    last_number: Cell<u32>,
    is_full: Cell<bool>,
}

impl Machine {
    pub(crate) fn new(plan: Plan, disk: Box<dyn Disk>) -> Self {
        let bad_blocks = BadBlocks::new(disk.storage());
        let clock = Arc::new(ManualClock::at(START));
        let process = Process::new(bad_blocks.shared(), 0, preallocation(&plan, &*disk));
        let network = InProcessNetwork::new();
        Self { plan, disk, bad_blocks, clock, process, network, boot: 0, last_number: 0.into(), is_full: false.into() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.disk.root().join(name)
    }

    pub(crate) fn unique_number(&self) -> u32 {
        self.last_number.set(self.last_number.get() + 1);
        self.last_number.get()
    }

    pub(crate) fn new_path(&self, prefix: &str) -> PathBuf {
        self.path(&format!("{prefix}{}", self.unique_number()))
    }

    pub(crate) fn builder(&self, directory: &Path) -> LogBuilder {
        let builder = Log::builder(directory)
            .storage(self.process.shared())
            .clock(self.clock.clone())
            .background_threads(false)
            .seed(self.plan.seed << 16 | u64::from(self.unique_number()))
            .cleaner(CleanerConfig::new().dedupe_buffer_size(64 << 10))
            .journal(self.plan.journal)
            .corruption_policy(self.plan.corruption_policy);
        if is_real(&*self.disk) || self.plan.internal_topics == InternalTopics::Default {
            builder
        } else {
            builder.disk_reserve_bytes(256 << 10)
        }
    }

    pub(crate) fn create(&self, directory: &Path) -> Log {
        if self.plan.is_cluster() {
            voter::format(self.builder(directory));
        } else if self.plan.internal_topics == InternalTopics::Small {
            for (name, bytes) in &*LOG_WITH_SMALL_INTERNAL_TOPICS {
                self.disk.write(&directory.join(name), bytes);
            }
        }
        self.open(directory).unwrap()
    }

    pub(crate) fn open(&self, directory: &Path) -> Result<Log> {
        let builder = self.builder(directory);
        if self.plan.is_cluster() { voter::open(self, builder) } else { builder.open() }
    }

    pub(crate) fn pass_time(&self, log: &Log, duration: Duration) {
        self.clock.advance(duration);
        log.tick();
    }

    /// Starts the next process. The previous one must have dropped its log.
    pub(crate) fn restart(&mut self, stop: Stop, rng: &mut Rng) {
        self.process.stop();
        if stop == Stop::PowerLoss {
            self.disk.lose_power(rng);
            self.boot += 1;
        }
        self.bad_blocks = self.bad_blocks.wrapping(self.disk.storage());
        self.network = InProcessNetwork::new();
        let preallocation = preallocation(&self.plan, &*self.disk);
        self.process = Process::new(self.bad_blocks.shared(), self.boot, preallocation);
    }

    pub(crate) fn boot(&self) -> u32 {
        self.boot
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full.get()
    }

    pub(crate) fn fill_disk(&self) {
        self.disk.fill();
        self.is_full.set(true);
    }

    pub(crate) fn free_disk(&self) {
        self.disk.free();
        self.is_full.set(false);
    }
}

fn is_real(disk: &dyn Disk) -> bool {
    disk.storage().as_file_storage().is_some()
}

fn preallocation(plan: &Plan, disk: &dyn Disk) -> Option<u64> {
    disk.preallocation().filter(|_| plan.seed.is_multiple_of(2))
}
