//! Tests that committed offsets survive restarts, crashes and reassignment, and that uncommitted records are
//! redelivered.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.
//! `fixture.send(topic, partition, count)` writes `count` records. `fixture.poll_for(consumers, seconds)` polls for
//! that much virtual time and returns the records of each consumer.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use taffrail::clock::{Clock, MonotonicTime, SystemClock};
use taffrail::consumer::{CommittedOffset, OffsetResetPolicy, Position, StartOffset};
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::testkit::LogTestExt as _;
use taffrail::types::LeaderEpoch;
use taffrail::{Consumer, Error, Log, Offset, Record, Timestamp, TopicConfig};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::committed_offset;
use crate::support::sample;

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    committed_offset_survives_close_and_crash,
    unchanged_offsets_are_not_rewritten,
    commits_explicit_offsets_with_metadata,
    out_of_range_commit_is_detected_by_poll,
    group_does_not_skip_records_that_retention_has_deleted,
    start_offset_applies_only_until_first_commit,
    async_commit_callbacks_run_in_later_calls,
    auto_commit_covers_only_earlier_polls,
    auto_commit_is_off_by_default,
    recreated_topic_has_no_committed_offset,
    start_offset_error_affects_only_its_partition,
    rejects_offsets_above_i64_max
);

fn offsets(received: &[(String, u64)]) -> Vec<u64> {
    received.iter().map(|(_, offset)| *offset).collect()
}

fn committed_offset_survives_close_and_crash(mode: Mode) {
    for crashes in [false, true] {
        let fixture = ClientFixture::with_topic(mode, "orders", 1);
        fixture.send("orders", 0, 5);
        let mut consumer = fixture.member("orders").max_bytes(1).open().unwrap();
        let records = fixture.poll(&mut consumer).unwrap();
        assert_eq!(records.iter().count(), 1);
        fixture.try_poll(&mut consumer).unwrap();
        consumer.commit().unwrap();
        fixture.try_poll(&mut consumer).unwrap();
        let fixture = if crashes {
            let fixture = fixture.crash_and_reopen(1);
            fixture.expire_crashed_members();
            fixture
        } else {
            drop(consumer);
            fixture.reopen()
        };
        let mut consumer = fixture.member("orders").open().unwrap();
        assert_eq!(offsets(&fixture.join_and_drain(&mut consumer)), [2, 3, 4], "crashes: {crashes}");
        // The new leader epoch after the restart does not invalidate the offset.
        assert_eq!(consumer.position(("orders", 0)).unwrap().offset, Offset(5));
    }
}

#[test]
fn commit_is_durable_on_return() {
    let fixture = ClientFixture::with_topic(Mode::Local, "orders", 1);
    fixture.send("orders", 0, 2);
    let mut consumer = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    consumer.commit().unwrap();
    for seed in sample(0..20) {
        let recovered = ClientFixture::standalone(fixture.storage.crash(seed));
        let consumer = recovered.member("orders").open().unwrap();
        assert_eq!(committed_offset(&consumer, "orders", 0), Some(2), "{seed}");
    }
}

fn unchanged_offsets_are_not_rewritten(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 3);
    fixture.send("orders", 0, 1);
    let mut consumer = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    let written = |fixture: &ClientFixture| -> u64 {
        fixture.partitions("__consumer_offsets").iter().map(|partition| partition.log_end_offset().0).sum()
    };
    let before = written(&fixture);
    consumer.commit().unwrap();
    let after_first = written(&fixture);
    // The first commit also includes the start offsets of the two empty partitions.
    assert_eq!((after_first - before, committed_offset(&consumer, "orders", 1)), (3, Some(0)));
    consumer.commit().unwrap();
    assert_eq!(written(&fixture), after_first);
    fixture.send("orders", 2, 1);
    fixture.drain(&mut consumer);
    consumer.commit().unwrap();
    assert_eq!(written(&fixture), after_first + 1);
    // A position initialized from the committed offset is not rewritten either.
    drop(consumer);
    fixture.tick();
    let mut next = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut next);
    let before = written(&fixture);
    next.commit().unwrap();
    assert_eq!(written(&fixture), before);
}

fn commits_explicit_offsets_with_metadata(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 2);
    fixture.send("orders", 0, 5);
    let mut consumer = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    let with_metadata =
        CommittedOffset::from(Position::from(Offset(2)).leader_epoch(Some(LeaderEpoch(0)))).metadata("as far as May");
    consumer.commit_offsets([(("orders", 0), with_metadata.clone())]).unwrap();
    assert_eq!(
        consumer.committed([("orders", 0), ("orders", 1)]).unwrap(),
        [(("orders", 0).into(), with_metadata.clone()), (("orders", 1).into(), Offset(0).into())]
    );
    // The fetch position is unchanged, and the next commit overwrites the explicit offset.
    assert_eq!(consumer.position(("orders", 0)).unwrap().offset, Offset(5));
    consumer.commit().unwrap();
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(5));
    let oversized = CommittedOffset::from(Offset(1)).metadata("m".repeat(4097));
    let error = consumer.commit_offsets([(("orders", 0), oversized)]).unwrap_err();
    assert!(matches!(error, Error::OffsetMetadataTooLarge { size: 4097, limit: 4096, .. }), "{error}");
    consumer.commit_offsets([(("orders", 0), CommittedOffset::from(Offset(1)).metadata("m".repeat(4096)))]).unwrap();
    // A commit that names an unknown partition is rejected as a whole.
    let result = consumer.commit_offsets([(("orders", 0), Offset(2)), (("a/b", 0), Offset(1))]);
    assert!(matches!(result, Err(Error::UnknownTopic { name, .. }) if name == "a/b"));
    let result = consumer.commit_offsets([(("orders", 0), Offset(2)), (("orders", 9), Offset(1))]);
    assert!(matches!(result, Err(Error::UnknownPartition { partition: 9, .. })));
    let commits = consumer.committed([("orders", 0)]).unwrap();
    assert_eq!(commits.iter().map(|(_, commit)| commit.offset).collect::<Vec<_>>(), [Offset(1)]);
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(1));
    consumer.close().unwrap();
    let mut next = fixture.member("orders").open().unwrap();
    assert_eq!(offsets(&fixture.join_and_drain(&mut next)), [1, 2, 3, 4]);
}

/// An out-of-range offset can be committed. The next consumer to fetch from it applies its reset policy.
fn out_of_range_commit_is_detected_by_poll(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 5);
    fixture.partition("orders", 0).delete_records(Offset(2)).unwrap();
    for offset in [1, 9] {
        let mut consumer = fixture.member("orders").open().unwrap();
        fixture.poll(&mut consumer).unwrap();
        consumer.commit_offsets([(("orders", 0), Offset(offset))]).unwrap();
        consumer.close().unwrap();
        let mut strict = fixture.member("orders").open().unwrap();
        let error = fixture.poll(&mut strict).unwrap_err();
        let is_out_of_range = matches!(error, Error::OffsetOutOfRange { requested, .. } if requested == Offset(offset));
        assert!(is_out_of_range, "{error}");
        assert_eq!(strict.last_error_partition().unwrap().to_string(), "orders-0");
        strict.seek_to_beginning("orders").unwrap();
        assert_eq!(offsets(&fixture.drain(&mut strict)), [2, 3, 4]);
        strict.close().unwrap();
        let mut lenient = fixture.member("orders").offset_reset_policy(OffsetResetPolicy::Latest).open().unwrap();
        assert!(fixture.join_and_drain(&mut lenient).is_empty());
        lenient.commit().unwrap();
        assert_eq!(committed_offset(&lenient, "orders", 0), Some(5));
        lenient.close().unwrap();
    }
}

/// The committed leader epoch reveals the truncation even after the log has grown again.
#[test]
fn committed_epoch_detects_truncation() {
    let fixture = ClientFixture::with_topic(Mode::Local, "orders", 1);
    fixture.send("orders", 0, 5);
    let mut consumer = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    consumer.commit().unwrap();
    consumer.close().unwrap();
    let partition = fixture.log.raw_partition("orders", 0).unwrap();
    partition.truncate_to(Offset(2), taffrail::partition::TruncateMode::Force).unwrap();
    partition.begin_leader_epoch(LeaderEpoch(7)).unwrap();
    fixture.send("orders", 0, 8);
    let mut consumer = fixture.member("orders").offset_reset_policy(OffsetResetPolicy::Latest).open().unwrap();
    let error = consumer.poll(Duration::ZERO).unwrap_err();
    assert!(matches!(error, Error::LogTruncation { position: Offset(5), divergent_offset: Offset(2), .. }), "{error}");
    consumer.seek(("orders", 0), Offset(2)).unwrap();
    assert_eq!(fixture.drain(&mut consumer).len(), 8);
}

fn start_offset_applies_only_until_first_commit(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 3);
    let latest = || fixture.member("orders").start_offset(StartOffset::Latest).open().unwrap();
    let mut consumer = latest();
    assert!(fixture.join_and_drain(&mut consumer).is_empty());
    // The resolved start offset is committed, so the next consumer starts there rather than at the new end.
    consumer.commit().unwrap();
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(3));
    consumer.close().unwrap();
    fixture.send("orders", 0, 2);
    assert_eq!(offsets(&fixture.join_and_drain(&mut latest())), [3, 4]);
    let since =
        |time| fixture.log.consumer("other").subscribe(["orders"]).start_offset(StartOffset::Time(Timestamp(time)));
    assert_eq!(fixture.join_and_drain(&mut since(0).open().unwrap()).len(), 5);
}

fn async_commit_callbacks_run_in_later_calls(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 4);
    let mut consumer = fixture.member("orders").max_bytes(1).open().unwrap();
    let results: Arc<Mutex<Vec<(u32, bool)>>> = Arc::default();
    let commit = |consumer: &mut Consumer, id| {
        let results = Arc::clone(&results);
        consumer.commit_with_callback(move |result| results.lock().unwrap().push((id, result.is_ok())));
    };
    let count = || results.lock().unwrap().len();
    fixture.poll(&mut consumer).unwrap();
    fixture.settle();
    commit(&mut consumer, 1);
    fixture.try_poll(&mut consumer).unwrap();
    assert_eq!(count(), 0, "the commit is not durable yet");
    commit(&mut consumer, 2);
    commit(&mut consumer, 3); // No position has changed since commit 2.
    for _ in 0..5 {
        fixture.advance(Duration::from_millis(10));
    }
    fixture.settle();
    assert_eq!(count(), 0, "tick should not run callbacks");
    fixture.try_poll(&mut consumer).unwrap();
    assert_eq!(*results.lock().unwrap(), [(1, true), (2, true), (3, true)]);
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(2));
    // Both `commit` and `close` wait for earlier asynchronous commits.
    commit(&mut consumer, 4);
    consumer.commit().unwrap();
    assert_eq!((count(), committed_offset(&consumer, "orders", 0)), (4, Some(3)));
    fixture.try_poll(&mut consumer).unwrap();
    commit(&mut consumer, 5);
    consumer.close().unwrap();
    assert_eq!(count(), 5);
}

#[test]
fn next_commit_resends_failed_offsets() {
    let fixture = ClientFixture::with_topic(Mode::Local, "orders", 1);
    fixture.send("orders", 0, 2);
    let mut consumer = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    let succeeded: Arc<Mutex<Option<bool>>> = Arc::default();
    fixture.storage.fail_from(fixture.storage.operation_count(), Fault::NoSpace);
    let callback_succeeded = Arc::clone(&succeeded);
    consumer.commit_with_callback(move |result| *callback_succeeded.lock().unwrap() = Some(result.is_ok()));
    assert!(consumer.commit().is_err());
    assert_eq!(*succeeded.lock().unwrap(), Some(false));
    fixture.storage.clear_faults();
    consumer.commit().unwrap();
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(2));
}

/// Auto-commit runs before the fetch, so it covers only the records of earlier polls.
fn auto_commit_covers_only_earlier_polls(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 4);
    let mut consumer = fixture.member("orders").max_bytes(1).auto_commit(Duration::from_secs(5)).open().unwrap();
    fixture.poll(&mut consumer).unwrap();
    fixture.try_poll(&mut consumer).unwrap();
    fixture.settle();
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(0));
    fixture.clock.advance(Duration::from_secs(5));
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(0), "auto-commit runs only during a poll");
    fixture.try_poll(&mut consumer).unwrap();
    fixture.settle();
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(2), "the current poll's records are not committed");
    fixture.try_poll(&mut consumer).unwrap();
    fixture.settle();
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(2), "the interval has not elapsed again");
    consumer.close().unwrap();
    let other = fixture.member("orders").open().unwrap();
    assert_eq!(committed_offset(&other, "orders", 0), Some(3));
}

fn auto_commit_is_off_by_default(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 1);
    let mut consumer = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    fixture.poll_for(&mut [&mut consumer], 20);
    consumer.close().unwrap();
    assert_eq!(committed_offset(&fixture.member("orders").open().unwrap(), "orders", 0), Some(0));
}

fn recreated_topic_has_no_committed_offset(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 5);
    let mut consumer = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    fixture.log.delete_topic("orders").unwrap();
    fixture.create_topic("orders", 1);
    fixture.send("orders", 0, 3);
    // The position in the deleted topic is not committed.
    consumer.commit().unwrap();
    assert_eq!(committed_offset(&consumer, "orders", 0), None);
    let received = fixture.poll_for(&mut [&mut consumer], 10);
    assert_eq!(offsets(&received[0]), [0, 1, 2]);
    consumer.commit().unwrap();
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(3));
}

/// A system clock that counts its reads.
#[derive(Debug, Default)]
struct CountingClock(AtomicU64);

impl Clock for CountingClock {
    fn wall(&self) -> Timestamp {
        SystemClock.wall()
    }

    fn monotonic(&self) -> MonotonicTime {
        self.0.fetch_add(1, Ordering::Relaxed);
        SystemClock.monotonic()
    }
}

/// A poll that has nothing to commit must sleep rather than spin, however short the auto-commit interval is.
#[test]
fn zero_auto_commit_interval_does_not_spin() {
    let clock = Arc::new(CountingClock::default());
    let builder = Log::builder("data").storage(MemoryStorage::new(1).shared()).clock(Arc::clone(&clock) as _);
    let log = builder.background_threads(false).seed(1).open().unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    log.producer().open().unwrap().send("orders", Record::new("v")).unwrap().wait().unwrap();
    let mut consumer = log.consumer("g").subscribe(["orders"]).auto_commit(Duration::ZERO).open().unwrap();
    assert_eq!(consumer.poll(Duration::ZERO).unwrap().iter().count(), 1);
    clock.0.store(0, Ordering::Relaxed);
    assert!(consumer.poll(Duration::from_millis(400)).unwrap().is_empty());
    assert!(clock.0.load(Ordering::Relaxed) < 5_000, "{clock:?}");
    assert_eq!(committed_offset(&consumer, "orders", 0), Some(1));
}

/// The error repeats on every attempt to resolve the start offset, unless the partition is paused.
fn start_offset_error_affects_only_its_partition(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode.without_tier(), "orders", 2);
    (0..2).for_each(|partition| fixture.send("orders", partition, 3));
    let segment_path = format!("{}/orders-1/00000000000000000000.log", fixture.directory());
    fixture.corrupt_all_replicas("orders", &segment_path, 16, 0); // The magic byte of the first batch.
    let mut consumer = fixture.member("orders").start_offset(StartOffset::Time(Timestamp(0))).open().unwrap();
    for _ in 0..2 {
        let mut result = fixture.poll(&mut consumer);
        if fixture.is_remote() && result.is_ok() {
            // The other partition's records arrived first.
            result = fixture.poll(&mut consumer);
        }
        let error = result.unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "{error}");
        assert_eq!(consumer.last_error_partition().unwrap().to_string(), "orders-1");
        for _ in 0..4 {
            fixture.settle();
            // Only in a cluster can this poll fail: there, `settle` advances the clock, so the lookup is retried and
            // fails again.
            assert!(consumer.try_poll().is_ok() || fixture.is_remote());
        }
        assert_eq!(consumer.position(("orders", 0)).unwrap().offset, Offset(3));
        fixture.clock.advance(Duration::from_millis(100));
    }
    consumer.pause(("orders", 1)).unwrap();
    fixture.clock.advance(Duration::from_millis(100));
    assert!(fixture.poll(&mut consumer).unwrap().is_empty());
}

/// A fetch position above `i64::MAX` cannot be encoded as a committed offset, so accepting one would make every later
/// commit fail.
fn rejects_offsets_above_i64_max(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    let mut consumer = fixture.member("orders").open().unwrap();
    fixture.join_and_drain(&mut consumer);
    for too_large in [Offset(1 << 63), Offset(u64::MAX)] {
        let result = consumer.seek(("orders", 0), too_large);
        assert!(matches!(result, Err(Error::OffsetOutOfRange { requested, .. }) if requested == too_large));
        consumer.commit().unwrap();
        let result = consumer.commit_offsets([(("orders", 0), too_large)]);
        assert!(matches!(result, Err(Error::InvalidRecord { .. })), "{result:?}");
    }
    consumer.seek(("orders", 0), Offset(i64::MAX as u64)).unwrap();
    consumer.commit().unwrap();
}

fn group_does_not_skip_records_that_retention_has_deleted(mode: Mode) {
    let fixture = ClientFixture::new(mode.without_tier());
    let config = TopicConfig::new().segment_bytes(100).retention(taffrail::Retention::forever().bytes(200));
    fixture.log.create_topic("orders", config).unwrap();
    fixture.send("orders", 0, 1);
    let mut consumer = fixture.member("orders").open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 1);
    consumer.commit().unwrap();
    consumer.close().unwrap();

    fixture.send("orders", 0, 10);
    fixture.advance(Duration::from_secs(2));
    let mut consumer = fixture.log.consumer("g").assign([("orders", 0)]).open().unwrap();
    for _ in 0..2 {
        let error = consumer.poll(Duration::from_secs(30)).unwrap_err();
        assert!(matches!(error, Error::OffsetOutOfRange { requested: Offset(1), .. }), "{error}");
    }
}
