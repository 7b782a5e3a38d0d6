//! Tests the periodic work of a log that is never open for as long as its intervals.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock as _, ManualClock};
use taffrail::config::{CleanupPolicy, DiskQuota, QuotaPolicy};
use taffrail::storage::{MemoryStorage, OperationKind};
use taffrail::{
    ClusterConfig, InProcessNetwork, Log, LogBuilder, NodeId, Offset, Partition, PartitionConfig, Record, Retention,
    Timestamp, TopicConfig,
};

use crate::support::cluster::TestCluster;

const DAY: Duration = Duration::from_hours(24);
const RECORD_BYTES: usize = 100_000;
const NODE: NodeId = NodeId(1);

#[derive(Clone, Copy, Debug)]
enum Ending {
    Close,
    Drop,
    Exit,
}

struct Machine {
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
}

impl Machine {
    fn new() -> Self {
        Self { storage: MemoryStorage::new(1), clock: Arc::new(ManualClock::at(Timestamp(1_700_000_000_000))) }
    }

    fn builder(&self) -> LogBuilder {
        let builder = Log::builder("data").storage(self.storage.shared()).clock(Arc::clone(&self.clock) as _);
        builder.background_threads(false).disk_reserve_bytes(0)
    }

    fn run_half_a_second(&self, log: &Log) {
        for _ in 0..10 {
            self.clock.advance(Duration::from_millis(50));
            log.tick();
        }
    }

    /// Ends a run, and waits for the next day.
    fn end(&mut self, log: Log, ending: Ending) {
        match ending {
            Ending::Close => log.close().unwrap(),
            Ending::Drop => drop(log),
            Ending::Exit => {
                self.run_half_a_second(&log);
                self.storage = self.storage.kill();
            }
        }
        self.clock.advance(DAY);
    }

    /// Returns the number of records that fit in the files of the topic.
    fn stored_records(&self) -> usize {
        let paths = self.storage.paths().into_iter().filter(|path| path.starts_with("data/t-0"));
        let files = paths.filter_map(|path| self.storage.contents(path));
        files.map(|bytes| bytes.len() / RECORD_BYTES).sum()
    }
}

fn send(log: &Log, config: &TopicConfig) {
    log.ensure_topic("t", config.clone()).unwrap();
    let producer = log.producer().open().unwrap();
    producer.send("t", Record::new(&vec![1; RECORD_BYTES]).key("key")).unwrap().wait().unwrap();
}

fn check_daily_runs(retention: Retention, customize: fn(LogBuilder) -> LogBuilder) {
    let config = TopicConfig::new().retention(retention);
    for ending in [Ending::Close, Ending::Drop, Ending::Exit] {
        let mut machine = Machine::new();
        for _ in 0..35 {
            let log = customize(machine.builder()).open().unwrap();
            send(&log, &config);
            machine.end(log, ending);
        }
        let records = machine.stored_records();
        assert!((3..=16).contains(&records), "{ending:?} left {records} records");
    }
}

#[test]
fn short_runs_apply_the_age_limit() {
    check_daily_runs(Retention::forever().age(7 * DAY), |builder| builder);
}

#[test]
fn short_runs_apply_the_size_limit() {
    check_daily_runs(Retention::forever().bytes(400_000), |builder| builder);
}

#[test]
fn short_runs_apply_the_disk_quota() {
    check_daily_runs(Retention::forever(), |builder| {
        builder.disk_quota(DiskQuota::new(1 << 20, QuotaPolicy::DeleteOldest))
    });
}

#[test]
fn short_runs_expire_their_producers() {
    const BYTES_PER_PRODUCER: usize = 46;
    for ending in [Ending::Close, Ending::Drop, Ending::Exit] {
        let mut machine = Machine::new();
        for ending in [ending; 12].into_iter().chain([Ending::Close]) {
            let log = machine.builder().open().unwrap();
            send(&log, &TopicConfig::new());
            machine.end(log, ending);
        }
        let snapshot = machine.storage.contents("data/t-0/00000000000000000013.snapshot").unwrap();
        let producers = snapshot.len() / BYTES_PER_PRODUCER;
        assert!(producers <= 3, "{ending:?} left {producers} producers");
    }
}

#[test]
fn short_runs_keep_records_that_are_pinned_until_just_before_closing() {
    let mut machine = Machine::new();
    for ending in [Ending::Close, Ending::Drop].repeat(10) {
        let log = machine.builder().open().unwrap();
        send(&log, &TopicConfig::new().retention(Retention::forever().age(DAY)));
        let pin = log.partition(("t", 0)).unwrap().pin(Offset::ZERO).unwrap();
        machine.run_half_a_second(&log);
        drop(pin);
        machine.end(log, ending);
    }
    assert_eq!(machine.stored_records(), 20);
}

#[test]
fn short_runs_keep_held_records_until_they_are_read() {
    let config = TopicConfig::new().retention(Retention::forever().age(DAY).hold_for_groups(["billing"], 1 << 30));
    let mut machine = Machine::new();
    for ending in [Ending::Exit, Ending::Close].repeat(6) {
        let log = machine.builder().open().unwrap();
        send(&log, &config);
        machine.end(log, ending);
    }
    assert_eq!(machine.stored_records(), 12);

    let log = machine.builder().open().unwrap();
    send(&log, &config);
    let mut consumer = log.consumer("billing").subscribe(["t"]).open().unwrap();
    let mut count = 0;
    for _ in 0..20 {
        log.tick();
        count += consumer.poll(Duration::ZERO).unwrap().len();
    }
    assert_eq!(count, 13);
    consumer.commit().unwrap();
    log.close().unwrap();
    assert!(machine.stored_records() < 13, "nothing was deleted");
}

#[test]
fn short_runs_of_a_cluster_apply_the_age_limit() {
    let mut machine = Machine::new();
    let config = ClusterConfig::new("test", [NODE]);
    machine.builder().format(NODE, &config).unwrap();
    for _ in 0..20 {
        let transport = InProcessNetwork::new().join(NODE);
        let log = machine.builder().cluster(NODE, config.clone(), transport).open().unwrap();
        machine.run_half_a_second(&log);
        send(&log, &TopicConfig::new().retention(Retention::forever().age(7 * DAY)));
        machine.end(log, Ending::Close);
    }
    assert!((8..=15).contains(&machine.stored_records()), "{} records", machine.stored_records());
}

#[test]
fn node_compacts_soon_after_it_has_joined_its_cluster() {
    let cluster = TestCluster::new(1);
    cluster.run_for(Duration::from_secs(30));
    let config = TopicConfig::new().cleanup_policy(CleanupPolicy::Compact);
    for _ in 0..3 {
        send(&cluster.log(1), &config);
    }
    cluster.log(1).partition(("t", 0)).unwrap().roll().unwrap();
    cluster.stop(1);
    cluster.restart(1);
    cluster.run_for(Duration::from_millis(500));
    assert_eq!(cluster.values(1, "t", 0).len(), 1);
}

#[test]
fn closing_keeps_new_records_with_old_timestamps() {
    let machine = Machine::new();
    let log = machine.builder().open().unwrap();
    log.create_topic("t", TopicConfig::new().retention(Retention::forever().age(DAY))).unwrap();
    let producer = log.producer().open().unwrap();
    producer.send("t", Record::new(&vec![1; RECORD_BYTES]).timestamp(Timestamp(1))).unwrap().wait().unwrap();
    log.close().unwrap();
    machine.builder().open().unwrap().close().unwrap();
    assert_eq!(machine.stored_records(), 1);
}

/// At this rate, reading the backlog once takes 400 seconds.
#[cfg(feature = "slow-tests")]
#[test]
fn compaction_finishes_a_backlog_that_no_run_can_read_completely() {
    let mut machine = Machine::with_compaction_backlog();
    let cleaner = taffrail::config::CleanerConfig::new().max_io_bytes_per_second(Some(10_000));
    for _ in 0..8 {
        let log = machine.builder().cleaner(cleaner).open().unwrap();
        for _ in 0..300 {
            machine.clock.advance(Duration::from_secs(1));
            log.tick();
        }
        machine.end(log, Ending::Exit);
    }
    assert!(machine.stored_records() <= 3, "{} records are left", machine.stored_records());
}

/// Each record fills a segment.
fn compacted() -> TopicConfig {
    TopicConfig::new().cleanup_policy(CleanupPolicy::Compact).segment_bytes(150_000)
}

impl Machine {
    /// Returns a machine whose topic has 40 values of one key.
    fn with_compaction_backlog() -> Self {
        let mut machine = Self::new();
        let log = machine.builder().open().unwrap();
        send(&log, &compacted());
        let pin = log.partition(("t", 0)).unwrap().pin(Offset::ZERO).unwrap();
        for _ in 1..40 {
            send(&log, &compacted());
        }
        // A pin holds even if it is dropped just before the log closes.
        drop(pin);
        machine.end(log, Ending::Close);
        assert_eq!(machine.stored_records(), 40);
        machine
    }

    /// Makes each read of a whole record take `delay`.
    fn slow_down_reads(&self, delay: Duration) {
        let clock = Arc::clone(&self.clock);
        self.storage.fail_when(move |operation| {
            if operation.kind == OperationKind::Read && operation.range.end - operation.range.start > 90_000 {
                clock.advance(delay);
            }
            None
        });
    }

    /// Sends a record, and returns the time that closing takes if the disk is slow.
    fn run_with_slow_close(&self, delay: Duration) -> Duration {
        let log = self.builder().open().unwrap();
        send(&log, &compacted());
        self.slow_down_reads(delay);
        let started = self.clock.monotonic();
        log.close().unwrap();
        self.storage.clear_faults();
        self.clock.monotonic().since(started)
    }
}

#[test]
fn short_run_compacts_unless_it_only_reads() {
    for ending in [Ending::Close, Ending::Drop] {
        let mut machine = Machine::with_compaction_backlog();
        machine.end(machine.builder().open().unwrap(), ending);
        assert_eq!(machine.stored_records(), 40);

        let log = machine.builder().open().unwrap();
        send(&log, &compacted());
        machine.end(log, ending);
        assert_eq!(machine.stored_records(), 2);
    }
}

#[test]
fn short_runs_compact_a_backlog_that_is_too_large_for_one_close() {
    let machine = Machine::with_compaction_backlog();
    while machine.stored_records() > 3 {
        let before = machine.stored_records();
        assert!(machine.run_with_slow_close(Duration::from_millis(200)) < Duration::from_secs(5));
        assert!(machine.stored_records() < before, "a run made no progress with {before} records");
    }
}

#[test]
fn close_abandons_compaction_that_takes_too_long() {
    let machine = Machine::with_compaction_backlog();
    let delay = Duration::from_secs(6);
    assert_eq!(machine.run_with_slow_close(delay), delay);
    assert_eq!(machine.stored_records(), 41);
}

#[test]
fn short_run_that_only_consumes_compacts_the_offsets() {
    let mut machine = Machine::new();
    let log = machine.builder().open().unwrap();
    for _ in 0..10 {
        send(&log, &TopicConfig::new());
    }
    machine.end(log, Ending::Close);

    let log = machine.builder().open().unwrap();
    let mut consumer = log.consumer("billing").subscribe(["t"]).open().unwrap();
    while consumer.poll(Duration::from_secs(1)).unwrap().is_empty() {}
    for offset in (0..10).cycle().take(2000) {
        consumer.commit_offsets([(("t", 0), Offset(offset))]).unwrap();
    }
    machine.end(log, Ending::Close);
    let mut paths = machine.storage.paths();
    paths.retain(|path| path.to_string_lossy().contains("__consumer_offsets"));
    let bytes: usize = paths.iter().filter_map(|path| machine.storage.contents(path)).map(|bytes| bytes.len()).sum();
    assert!(bytes < 50_000, "the offsets take {bytes} bytes");
}

#[test]
fn closing_a_partition_finishes_the_compaction_that_it_has_begun() {
    let machine = Machine::with_compaction_backlog();
    let config = PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact);
    let builder = Partition::builder("data/t-0").storage(machine.storage.shared());
    let partition = builder.clock(Arc::clone(&machine.clock) as _).config(config).open().unwrap();
    partition.compact(1).unwrap();
    partition.close().unwrap();
    assert_eq!(machine.stored_records(), 2);
}
