//! The rate, the schedule and the findings of scrubbing in a standalone log.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, FileStorage, MemoryStorage, OperationKind, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Error, Log, Offset, Record, Timestamp, TopicConfig};

use crate::support::damage::Damage;
use crate::support::hooked_storage::{HookPoint, HookedStorage};

const BATCH_BYTES: u64 = 16 << 10;
const SECOND_SEGMENT: &str = "/log/t-0/00000000000000000008.log";

/// A log that scrubs one batch per second, starting with its 60th second.
struct Fixture {
    log: Log,
    clock: Arc<ManualClock>,
}

impl Fixture {
    fn open(storage: Arc<dyn Storage>, directory: impl AsRef<std::path::Path>) -> Self {
        let clock = Arc::new(ManualClock::at(Timestamp(1_000)));
        let builder = Log::builder(directory.as_ref()).storage(storage).clock(clock.clone()).background_threads(false);
        let fixture = Self { log: builder.scrub_bytes_per_second(BATCH_BYTES).open().unwrap(), clock };
        fixture.run(59);
        fixture
    }

    /// Writes two sealed segments of eight batches, and four batches to the active one.
    fn fill(self) -> Self {
        let config = TopicConfig::new().retention(taffrail::Retention::forever()).segment_bytes(128 << 10);
        self.log.create_topic("t", config).unwrap();
        for _ in 0..20 {
            self.append();
        }
        assert_eq!(self.log.stats().unwrap().bytes, 20 * BATCH_BYTES);
        self
    }

    fn append(&self) {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&[7; (16 << 10) - 72])).unwrap();
        self.log.raw_partition("t", 0).unwrap().append(&mut batch).unwrap().wait().unwrap();
    }

    /// Returns the total numbers of scrubbed batches and of passes.
    fn run(&self, seconds: u32) -> (u64, u64) {
        for _ in 0..seconds {
            self.clock.advance(Duration::from_secs(1));
            self.log.tick();
        }
        let stats = self.log.stats().unwrap();
        (stats.scrubbed_bytes / BATCH_BYTES, stats.scrub_passes)
    }

    fn corrupt_offsets(&self) -> Vec<(u64, u64)> {
        let offsets = |error| match error {
            Error::Corrupt { offsets, .. } => (offsets.start.0, offsets.end.0),
            other => panic!("{other}"),
        };
        self.log.background_errors().into_iter().map(offsets).collect()
    }
}

#[test]
fn pass_keeps_its_rate_ends_despite_appends_and_leaves_the_log_idle() {
    let storage = MemoryStorage::new(1);
    let fixture = Fixture::open(storage.shared(), "/log").fill();
    for second in 1..=20 {
        assert_eq!(fixture.run(1), (second, 0));
        fixture.append();
    }
    assert_eq!(fixture.run(200), (20, 1));
    let operations = storage.operation_count();
    fixture.run(100);
    assert_eq!(storage.operation_count(), operations);
    fixture.clock.advance(Duration::from_hours(7 * 24));
    assert_eq!(fixture.run(50), (60, 2));
}

#[test]
fn restart_continues_the_pass_and_the_pause() {
    let mut storage = MemoryStorage::new(1);
    let mut fixture = Fixture::open(storage.shared(), "/log").fill();
    assert_eq!(fixture.run(11), (11, 0));
    for expected in [(9, 1), (0, 0)] {
        storage = storage.kill();
        fixture = Fixture::open(storage.shared(), "/log");
        assert_eq!(fixture.run(30), expected);
    }
    fixture.log.close().unwrap();
    Damage::Halve.apply(&storage, "/log/scrub.taffrail");
    assert_eq!(Fixture::open(storage.shared(), "/log").run(30), (20, 1));
}

#[test]
fn corruption_is_listed_until_it_is_acknowledged_and_the_partition_stays_online() {
    let storage = MemoryStorage::new(1);
    let mut fixture = Fixture::open(storage.shared(), "/log").fill();
    Damage::Flip(20_000).apply(&storage, SECOND_SEGMENT);
    fixture.run(60);
    assert_eq!(fixture.corrupt_offsets(), [(9, 10)]);
    fixture.append();

    fixture.log.close().unwrap();
    fixture = Fixture::open(storage.shared(), "/log");
    fixture.run(60);
    assert_eq!(fixture.corrupt_offsets(), [(9, 10)]);
    let partition = fixture.log.partition(("t", 0)).unwrap();
    partition.verify().unwrap();
    partition.acknowledge_corruption().unwrap();
    fixture.run(20);
    assert_eq!(fixture.corrupt_offsets(), []);
}

#[test]
fn unreadable_segment_is_listed_and_skipped() {
    let storage = MemoryStorage::new(1);
    let fixture = Fixture::open(storage.shared(), "/log").fill();
    storage.fail_when(|operation| {
        let is_unreadable = operation.kind == OperationKind::Read && operation.path.ends_with(SECOND_SEGMENT);
        is_unreadable.then_some(Fault::Io)
    });
    assert_eq!(fixture.run(60), (20, 1));
    assert!(
        matches!(&fixture.log.background_errors()[..], [Error::Corrupt { path, .. }] if path.ends_with(SECOND_SEGMENT))
    );
}

#[test]
fn records_that_are_removed_during_a_read_are_not_reported() {
    for is_truncation in [false, true] {
        let storage = HookedStorage::new(MemoryStorage::new(1).shared());
        let fixture = Fixture::open(storage.shared(), "/log").fill();
        fixture.run(8);
        let mut partition = fixture.log.raw_partition("t", 0).ok();
        storage.set_non_reentrant_hook(HookPoint::BeforeRead, move |_| {
            let Some(partition) = partition.take() else { return };
            if is_truncation {
                partition.truncate_to(Offset(8), TruncateMode::Force).unwrap();
            } else {
                partition.delete_records(Offset(16)).unwrap();
            }
        });
        assert_eq!(fixture.run(12).1, 1);
        assert_eq!(fixture.corrupt_offsets(), []);
    }
}

#[test]
#[cfg(unix)]
fn truncated_file_is_reported_without_touching_its_memory_map() {
    let directory = tempfile::tempdir().unwrap();
    let fixture = Fixture::open(Arc::new(FileStorage::new()), directory.path().join("log")).fill();
    assert_eq!(fixture.log.partition(("t", 0)).unwrap().verify().unwrap(), []);
    fixture.run(1);
    std::fs::write(directory.path().join(&SECOND_SEGMENT[1..]), []).unwrap();
    assert_eq!(fixture.run(30), (12, 1));
    assert_eq!(fixture.corrupt_offsets(), [(8, 16)]);
}

#[test]
fn uncached_reads_need_no_alignment() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    let bytes: Vec<u8> = (0..251).cycle().take(10_000).collect();
    std::fs::write(&path, &bytes).unwrap();
    let file = FileStorage::new().open_uncached(&path).unwrap();
    for (start, end) in [(0, 4096), (1, 2), (4095, 8193), (9_000, 20_000)] {
        assert_eq!(file.read(start as u64..end as u64).unwrap(), bytes[start..end.min(10_000)]);
    }
}
