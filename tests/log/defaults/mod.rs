//! Tests that a log loses nothing under its default settings, and that a named age is kept in both directions.

mod ages;
mod clocks;
mod settings;

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock as _, ManualClock};
use taffrail::storage::MemoryStorage;
use taffrail::{Log, Record, Retention, Timestamp, TopicConfig};

const START: Timestamp = Timestamp(1_700_000_000_000);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);
const WEEK: Duration = Duration::from_hours(7 * 24);

fn with_age(age: Duration) -> TopicConfig {
    TopicConfig::new().retention(Retention::forever().age(age))
}

/// A standalone log with the topic `t`. Each run has a monotonic clock of its own, as a process does.
struct Machine {
    log: Log,
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
}

impl Machine {
    fn new(config: TopicConfig) -> Self {
        Self::starting_at(START, config)
    }

    fn starting_at(time: Timestamp, config: TopicConfig) -> Self {
        let machine = Self::open(MemoryStorage::new(1), time);
        machine.log.create_topic("t", config).unwrap();
        machine
    }

    fn open(storage: MemoryStorage, time: Timestamp) -> Self {
        let clock = Arc::new(ManualClock::at(time));
        let builder = Log::builder("data").storage(storage.shared()).clock(clock.clone()).disk_reserve_bytes(0);
        Self { log: builder.background_threads(false).seed(1).open().unwrap(), storage, clock }
    }

    fn now(&self) -> Timestamp {
        self.clock.wall()
    }

    fn restart_at(self, time: Timestamp) -> Self {
        self.log.close().unwrap();
        Self::open(self.storage, time)
    }

    fn restart_after(self, downtime: Duration) -> Self {
        let time = self.now() + downtime;
        self.restart_at(time)
    }

    fn send(&self, record: Record<'_>) {
        self.log.producer().open().unwrap().send("t", record).unwrap().wait().unwrap();
    }

    /// Runs the log in ten steps.
    fn run_for(&self, duration: Duration) {
        for _ in 0..10 {
            self.clock.advance(duration / 10);
            self.log.tick();
            self.log.tick();
        }
    }

    /// Returns the value of each record of the topic, with `None` for a tombstone.
    fn values(&self) -> Vec<Option<String>> {
        let mut reader = self.log.reader().topics(["t"]).open().unwrap();
        let mut values = Vec::new();
        while let Some(records) = reader.poll_to_end(SECOND).unwrap() {
            values.extend(records.iter().map(|record| record.value_str().map(str::to_owned)));
        }
        values
    }

    fn has(&self, value: &str) -> bool {
        self.values().contains(&Some(value.to_owned()))
    }
}

/// Returns whether a segment on `storage` has `text`.
fn is_in_segments(storage: &MemoryStorage, text: &str) -> bool {
    let paths = storage.paths().into_iter().filter(|path| path.to_string_lossy().contains(".log"));
    let mut files = paths.filter_map(|path| storage.contents(path));
    files.any(|bytes| bytes.windows(text.len()).any(|window| window == text.as_bytes()))
}
