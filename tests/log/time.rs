//! Tests how downtime, jumps of the wall clock and future timestamps affect retention and expiry. Nothing may be
//! deleted or expired because of a jump until the jump has lasted for an hour.

use std::sync::Arc;
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::clock::{Clock, ManualClock};
use taffrail::config::{GroupConfig, TimestampType};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Error, Log, Offset, Partition, ReadOptions, Record, Result, Timestamp, TopicConfig};

use crate::support::cluster::TestCluster;
use crate::support::compacted;

const START: Timestamp = Timestamp(1_700_000_000_000);
/// `START` in microseconds. Read as milliseconds, it is a timestamp in the distant future.
const START_IN_MICROS: Timestamp = Timestamp(START.0 * 1000);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(86_400);

/// Moves the wall clock, but not the monotonic clock.
fn jump(clock: &ManualClock, days: i64) {
    clock.set_wall(Timestamp(clock.wall().0 + days * 86_400_000));
}

/// Commits an offset for the group `g`.
fn commit(log: &Log) {
    log.reset_group_offsets("g", "t", OffsetResetTarget::Latest).unwrap();
}

fn has_offsets(log: &Log) -> bool {
    match log.describe_group("g") {
        Err(Error::UnknownGroup { .. }) => false,
        group => !group.unwrap().offsets.is_empty(),
    }
}

/// A standalone log with the topic `t`.
struct Fixture {
    log: Log,
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
}

impl Fixture {
    fn new(config: TopicConfig) -> Self {
        let fixture = Self::open(MemoryStorage::new(1), Arc::new(ManualClock::at(START)));
        fixture.log.create_topic("t", config).unwrap();
        fixture
    }

    fn open(storage: MemoryStorage, clock: Arc<ManualClock>) -> Self {
        let builder = Log::builder("data").storage(storage.shared()).clock(clock.clone());
        let builder = builder.groups(GroupConfig::new().offsets_retention(7 * DAY));
        Self { log: builder.background_threads(false).seed(1).open().unwrap(), storage, clock }
    }

    fn reopen_after(self, downtime: Duration) -> Self {
        self.log.close().unwrap();
        self.clock.advance(downtime);
        Self::open(self.storage, self.clock)
    }

    fn partition(&self) -> Partition {
        self.log.raw_partition("t", 0).unwrap()
    }

    fn append(&self, timestamp: Timestamp) -> Result<()> {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("v").key("k").timestamp(timestamp))?;
        self.partition().append(&mut batch)?.wait().map(drop)
    }

    fn advance(&self, duration: Duration) {
        self.clock.advance(duration);
        for _ in 0..3 {
            self.log.tick();
        }
    }
}

#[test]
fn offsets_outlast_downtime_until_the_clock_has_lasted() {
    let fixture = Fixture::new(TopicConfig::new());
    commit(&fixture.log);
    let fixture = fixture.reopen_after(8 * DAY);
    for uptime in [Duration::ZERO, 59 * MINUTE] {
        fixture.advance(uptime);
        assert!(has_offsets(&fixture.log));
    }
    fixture.advance(15 * MINUTE);
    assert!(!has_offsets(&fixture.log));
}

#[test]
fn offsets_of_a_held_group_do_not_expire() {
    let fixture = Fixture::new(TopicConfig::new());
    let hold = taffrail::Retention::forever().hold_for_groups(["g"], 1 << 20);
    fixture.log.create_topic("held", TopicConfig::new().retention(hold)).unwrap();
    commit(&fixture.log);
    fixture.advance(31 * DAY);
    assert!(has_offsets(&fixture.log));

    fixture.log.delete_topic("held").unwrap();
    fixture.advance(HOUR);
    assert!(!has_offsets(&fixture.log));
}

#[test]
fn new_coordinator_does_not_expire_offsets() {
    const OFFSETS: &str = "__consumer_offsets";
    let cluster = TestCluster::builder(3)
        .config(|config| config.offsets_topic_partitions(1))
        .customize(|_, builder| builder.groups(GroupConfig::new().offsets_retention(7 * DAY)))
        .start();
    cluster.create_topic("t", TopicConfig::new());
    commit(&cluster.log(0));
    let coordinator = cluster.leader(OFFSETS, 0);
    cluster.kill(coordinator);
    jump(&cluster.clock(), 8);
    cluster.wait_for_new_leader(OFFSETS, 0, coordinator);
    for _ in 0..2 {
        cluster.run_for(2 * SECOND);
        assert!(has_offsets(&cluster.log(0)));
    }
}

#[test]
fn only_a_lasting_jump_expires_records_offsets_and_transactional_ids() {
    for (duration, expires) in [(2 * SECOND, false), (2 * HOUR, true)] {
        let fixture = Fixture::new(TopicConfig::new().retention(taffrail::Retention::forever().age(7 * DAY)));
        let producer_id = || fixture.log.transactional_producer("tx").open().unwrap().producer_id();
        fixture.append(fixture.clock.wall()).unwrap();
        // The records of the last hour would move with the clock.
        fixture.advance(HOUR);
        commit(&fixture.log);
        let first_id = producer_id();
        jump(&fixture.clock, 365);
        // The log first sees the jump at the end of this advance, which also makes all periodic checks due. From the
        // log's point of view, the jump therefore lasts only for `duration`.
        fixture.advance(2 * HOUR);
        fixture.advance(duration);
        jump(&fixture.clock, -365);
        fixture.advance(2 * HOUR);
        let is_deleted = fixture.partition().log_start_offset() == Offset(1);
        assert_eq!([is_deleted, !has_offsets(&fixture.log), producer_id() != first_id], [expires; 3]);
    }
}

#[test]
fn offsets_and_transactional_ids_used_during_a_backward_jump_do_not_expire() {
    let fixture = Fixture::new(TopicConfig::new());
    let producer_id = || fixture.log.transactional_producer("tx").open().unwrap().producer_id();
    producer_id();
    commit(&fixture.log);
    fixture.advance(8 * DAY);
    jump(&fixture.clock, -365);
    commit(&fixture.log);
    let id = producer_id();
    jump(&fixture.clock, 365);
    fixture.advance(2 * HOUR);
    assert_eq!((has_offsets(&fixture.log), producer_id()), (true, id));
}

#[test]
fn repeated_forward_jumps_do_not_postpone_retention_forever() {
    let fixture = Fixture::new(TopicConfig::new().retention(taffrail::Retention::forever().age(7 * DAY)));
    fixture.append(START).unwrap();
    fixture.advance(HOUR);
    for expected_start in [0, 0, 0, 1] {
        jump(&fixture.clock, 8);
        fixture.advance(20 * MINUTE);
        assert_eq!(fixture.partition().log_start_offset(), Offset(expected_start));
    }
}

#[test]
fn only_a_lasting_jump_expires_tombstones_and_producers() {
    let clock = Arc::new(ManualClock::at(START));
    let partition =
        compacted::builder(&MemoryStorage::new(1), &clock, compacted::config().delete_retention(DAY)).open().unwrap();
    // Advances the clock by `duration`, and then runs compaction and maintenance. Returns whether the tombstone still
    // exists, and the number of producers that have expired.
    let clean_after = |duration| {
        compacted::put(&partition, &[(Some("other"), Some("v"), START.0)]);
        partition.roll().unwrap();
        clock.advance(duration);
        partition.compact_all().unwrap();
        let fetched = partition.read(Offset(0), ReadOptions::new()).unwrap();
        let has_tombstone = fetched.records().any(|record| record.offset() == Offset(0));
        (has_tombstone, partition.maintain().unwrap().producers_expired)
    };
    jump(&clock, -365);
    compacted::put_from_producer(
        &partition,
        7,
        0,
        /* transactional */ false,
        &[(Some("k"), None, clock.wall().0)],
    );
    for _ in ["a year behind", "correct", "a year ahead"] {
        assert_eq!(clean_after(20 * MINUTE), (true, 0));
        jump(&clock, 365);
    }
    assert_eq!(clean_after(HOUR), (false, 1));
}

#[test]
fn topics_reject_timestamps_more_than_an_hour_ahead() {
    let fixture = Fixture::new(TopicConfig::new());
    jump(&fixture.clock, 365);
    fixture.append(START).unwrap();
    jump(&fixture.clock, -365);
    fixture.advance(SECOND);
    let limit = fixture.clock.wall().0 + 3_600_000;
    fixture.append(Timestamp(limit)).unwrap();
    let producer = fixture.log.producer().open().unwrap();
    for timestamp in [Timestamp(limit + 1), START_IN_MICROS] {
        assert!(matches!(fixture.append(timestamp), Err(Error::InvalidTimestamp { .. })));
        let sent = producer.send("t", Record::new("v").timestamp(timestamp));
        assert!(matches!(sent, Err(Error::InvalidTimestamp { .. })));
    }
    Fixture::new(TopicConfig::new().timestamp_type(TimestampType::LogAppendTime)).append(START_IN_MICROS).unwrap();
}

#[test]
fn batch_builder_uses_partition_clock() {
    let (partition, _storage, clock) = compacted::new_partition(compacted::config());
    let mut batch = partition.batch_builder();
    for time in [Timestamp(2_000), Timestamp(3_000)] {
        clock.set_wall(time);
        batch.push(&Record::new("v").key("k")).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
        assert_eq!(partition.last().unwrap().unwrap().timestamp(), Some(time));
    }
}
