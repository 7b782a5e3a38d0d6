//! Tiered storage, which every third seed uses. The rest of the simulator calls the hooks that `no_tiering` lists. They
//! have their own random numbers, and do nothing for the other seeds.
//!
//! `faults` breaks the store, and `checks` compares the bucket with the model. `restores` opens further logs on the
//! same bucket, and `final_phase` ends a run.

mod checks;
mod faults;
mod final_phase;
mod restores;
#[allow(dead_code, reason = "only the cluster simulator uses some of it")]
#[path = "../../support/tier_model.rs"]
mod tier_model;

use std::cell::Cell;
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock};
use taffrail::config::TieringConfig;
use taffrail::partition::FetchData;
use taffrail::storage::MemoryStorage;
use taffrail::{Log, LogBuilder, Offset, Partition, ReadOptions, Result, TopicConfig};

use crate::readers::ReaderActor;
use crate::rng::Rng;
use crate::world::World;
use checks::BucketModel;
use faults::StoreFaults;
use tier_model::FaultyBucket;

/// The number of ticks within which a log must run out of work while the clock stands still.
const MAX_BUSY_TICKS: u32 = 5_000;

/// The additional state of a tiered run.
pub(crate) struct Tier {
    rng: Rng,
    bucket: FaultyBucket,
    faults: StoreFaults,
    model: BucketModel,
    /// Set when a check reads remote records, which also completes the downloads of the clients.
    has_downloaded: Cell<bool>,
    read_replica: Option<Log>,
    /// The log's directory at some earlier step.
    old_directory: Option<MemoryStorage>,
}

#[derive(Clone, Copy)]
enum Action {
    RunBackgroundWork,
    Upload,
    CatchUp,
    Fault,
    LateRequest,
    Reconfigure,
    Copy,
}

impl Tier {
    /// Returns `None` unless the seed is tiered.
    pub(crate) fn for_seed(seed: u64) -> Option<Self> {
        let is_tiered = match crate::counts::env_number("SIM_TIERED") {
            Some(value) => value != 0,
            None => seed % 3 == 2,
        };
        if !is_tiered {
            return None;
        }
        let mut rng = Rng::seeded(!seed);
        let bucket = FaultyBucket::new(rng.next_seed());
        let faults = StoreFaults::new(&bucket, rng.next_seed());
        let model = BucketModel::new(&bucket);
        Some(Self {
            rng,
            bucket,
            faults,
            model,
            has_downloaded: Cell::new(false),
            read_replica: None,
            old_directory: None,
        })
    }

    fn random_config(&mut self) -> TieringConfig {
        TieringConfig::new()
            .object_bytes(self.rng.pick(&[100, 300, 1_000, 4_000]))
            .cache_bytes(self.rng.pick(&[1, 1_000, 3_000, 8_000, 1 << 20]))
            .reader_threads(self.rng.pick(&[1, 2, 10]))
            .copier_threads(self.rng.pick(&[1, 4]))
            .max_copy_bytes_per_second(self.rng.pick(&[None, None, None, Some(5_000)]))
    }
}

impl World {
    pub(crate) fn is_tiered(&self) -> bool {
        self.tier.is_some()
    }

    fn tier(&mut self) -> &mut Tier {
        self.tier.as_mut().expect("the seed is tiered")
    }

    /// Connects the next run of the log to the store.
    pub(crate) fn with_object_store(&mut self, builder: LogBuilder) -> LogBuilder {
        let Some(tier) = &mut self.tier else { return builder };
        let config = tier.random_config();
        self.trace.log(format_args!("{config:?}"));
        let connection = tier.faults.connect(tier.model.listing(), &mut self.trace);
        builder.object_store(connection).tiering(config)
    }

    /// Adds random settings for tiered storage, which are valid whether or not the topic exists.
    pub(crate) fn with_tiering(&mut self, name: &str, config: TopicConfig) -> TopicConfig {
        let Some(Tier { rng, .. }) = &mut self.tier else { return config };
        let compacts = config.get_cleanup_policy().compacts();
        let conflicts = |old: &TopicConfig| old.get_remote_storage() && old.get_cleanup_policy().compacts() != compacts;
        let must_disable = self.model.topic(name).configs.iter().any(conflicts);
        let is_enabled = !rng.one_in(6) && !must_disable;
        let stops_copying = rng.one_in(12) && !compacts;
        let config = config
            .remote_storage(is_enabled)
            .upload_interval(Duration::from_millis(rng.pick(&[1, 1_000, 1_000, 600_000])))
            .set("remote.log.delete.on.disable", "true")
            .and_then(|config| config.set("remote.log.copy.disable", &stops_copying.to_string()))
            .unwrap();
        if stops_copying {
            return config.local_retention_bytes(None).local_retention_age(None);
        }
        config.local_retention_bytes(rng.pick(&[Some(0), Some(0), Some(300), None])).local_retention_age(rng.pick(&[
            None,
            Some(Duration::from_secs(1)),
            Some(Duration::from_secs(60)),
        ]))
    }

    /// Sometimes takes a step that concerns tiered storage. Returns whether it did.
    pub(crate) fn try_step_tier(&mut self) -> bool {
        let Some(tier) = &mut self.tier else { return false };
        if !tier.rng.one_in(5) {
            return false;
        }
        let action = tier.rng.weighted(&[
            (40, Action::RunBackgroundWork),
            (10, Action::Upload),
            (20, Action::CatchUp),
            (15, Action::Fault),
            (10, Action::LateRequest),
            (2, Action::Reconfigure),
            (3, Action::Copy),
        ]);
        match action {
            Action::RunBackgroundWork => self.run_background_work(),
            Action::Upload => {
                let result = self.log().upload(Duration::ZERO);
                self.trace.log(format_args!("starts uploads: {result:?}"));
                self.run_background_work();
            }
            Action::CatchUp => self.catch_up(),
            Action::Fault => tier.faults.change(tier.model.listing(), &mut self.trace),
            Action::LateRequest => {
                tier.bucket.complete_late_request();
            }
            Action::Reconfigure => self.change_tiering(),
            Action::Copy => self.step_copies(),
        }
        true
    }

    /// Lets all delayed requests arrive. The log allows for those that are up to a day late.
    pub(crate) fn complete_late_store_requests(&self) {
        let Some(tier) = &self.tier else { return };
        while tier.bucket.complete_late_request() {}
    }

    /// Lets a second pass. Often stops early, so that the next steps meet unfinished uploads.
    fn run_background_work(&mut self) {
        let max_ticks = self.tier().rng.pick(&[2, 3, 5, 8, 50, 50, 50]);
        self.trace.log(format_args!("clock advances 1000 ms, up to {max_ticks} ticks"));
        self.advance_clock(Duration::from_secs(1));
        self.tick_while_due(max_ticks);
        self.run_read_replica();
    }

    /// Polls a reader or a group several times, and runs the downloads in between.
    fn catch_up(&mut self) {
        let reader_count = self.readers.len();
        let client_count = reader_count + self.groups.len();
        let client = self.tier().rng.index(client_count);
        if client < reader_count && self.tier().rng.one_in(2) {
            self.trace.log(format_args!("reader {client} starts over"));
            self.readers[client] = ReaderActor::new(&mut self.tier().rng);
        }
        for _ in 0..self.tier().rng.between(2, 6) {
            if self.has_crashed() {
                return;
            }
            match client.checked_sub(reader_count) {
                Some(group) => self.poll_all_members(group),
                None => self.poll_reader(client),
            };
            self.tick_while_due(3);
        }
    }

    fn change_tiering(&mut self) {
        let name = self.random_topic_name();
        let Some(topic) = self.observe_topic(name) else { return };
        let config = self.with_tiering(name, topic.config);
        self.set_topic_config(name, &config);
    }

    /// Runs the downloads that polls have started. Returns `false` if none can have ended since the last call.
    pub(crate) fn run_downloads(&mut self) -> bool {
        let Some(tier) = &self.tier else { return false };
        let has_downloaded = tier.has_downloaded.take();
        let has_work = has_due_work(self.log(), &self.clock);
        run_until_idle(self.log(), &self.clock);
        has_downloaded || has_work
    }

    fn tick_while_due(&self, max_ticks: u32) {
        for _ in 0..max_ticks {
            if self.has_crashed() || !has_due_work(self.log(), &self.clock) {
                return;
            }
            self.log().tick();
        }
    }

    /// Reads local or remote records. The faults of the store affect only the clients, so that checks remain strict.
    pub(crate) fn read_for_check(&self, partition: &Partition, offset: u64, options: ReadOptions) -> Result<FetchData> {
        let Some(tier) = &self.tier else { return partition.try_read(Offset(offset), options) };
        if Offset(offset) < partition.local_log_start_offset() {
            tier.has_downloaded.set(true);
        }
        tier.bucket.without_faults(|| partition.read(Offset(offset), options.max_wait(Duration::ZERO)))
    }
}

fn has_due_work(log: &Log, clock: &ManualClock) -> bool {
    log.next_tick().is_some_and(|tick| tick <= clock.monotonic())
}

fn run_until_idle(log: &Log, clock: &ManualClock) {
    for _ in 0..MAX_BUSY_TICKS {
        if !has_due_work(log, clock) {
            return;
        }
        log.tick();
    }
    panic!("the log is still busy after {MAX_BUSY_TICKS} ticks: {:?}", log.background_errors());
}
