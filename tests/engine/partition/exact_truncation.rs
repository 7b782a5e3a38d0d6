//! Truncation inside a batch, and restarting a partition at another offset.
//!
//! The value of each record is its offset. `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power
//! loss. Both return the storage as the next process finds it.
//!
//! `storage.snapshot()` returns a copy of the storage as a process crash would leave it. The original stays usable.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use taffrail::config::{CleanupPolicy, Durability, HighWatermarkMode};
use taffrail::partition::{CompactionStatus, ReadLimit, TruncateMode};
use taffrail::record::TransactionResult;
use taffrail::storage::{Fault, FileStorage, MemoryStorage};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::types::{Compression, IsolationLevel, LeaderEpoch, ProducerEpoch, ProducerId, Sequence};
use taffrail::{
    BatchBuilder, Error, Log, Offset, Partition, PartitionConfig, ReadOptions, Record, Result, TopicConfig,
};

use crate::support::clients::ClientFixture;
use crate::support::compacted::{self, append_marker, batch_layout, headers};
use crate::support::damage::assert_verifies;
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::pipeline::{read_values, values_below};
use crate::support::wal::{
    DIRECTORY, append_as_follower, config, far_future, leader_batch, open, read_all, read_from, try_open,
};
use crate::support::{counts, fault_stride, sample};

fn batch(offsets: Range<u64>) -> BatchBuilder {
    push_records(BatchBuilder::new(), offsets)
}

fn push_records(mut batch: BatchBuilder, offsets: Range<u64>) -> BatchBuilder {
    offsets.for_each(|offset| batch.push(&Record::new(&offset.to_string()).key("k").header("h", "v")).unwrap());
    batch
}

fn append(partition: &Partition, offsets: Range<u64>) {
    partition.append_at(Offset(offsets.start), &mut batch(offsets)).unwrap().wait().unwrap();
}

fn producer_batch(offsets: Range<u64>, sequence: i32, is_transactional: bool) -> BatchBuilder {
    let mut batch = batch(offsets);
    batch.set_producer(ProducerId(1), ProducerEpoch(0), Sequence(sequence));
    batch.set_transactional(is_transactional);
    batch
}

fn records(offsets: Range<u64>) -> Vec<(u64, String)> {
    offsets.map(|offset| (offset, offset.to_string())).collect()
}

/// Appends batches of ten records at offsets 0 to 59. Segments start at 0, 20 and 50.
fn fill(partition: &Partition) {
    for start in (0..60).step_by(10) {
        if [20, 50].contains(&start) {
            partition.roll().unwrap();
        }
        append(partition, start..start + 10);
    }
}

/// Forces a truncation, and asserts that the log then ends exactly at `offset`.
fn truncate(partition: &Partition, offset: u64) -> Result<()> {
    partition.truncate_to(Offset(offset), TruncateMode::Force).map(|end| assert_eq!(end, Offset(offset)))
}

#[test]
fn keeps_the_start_of_a_batch_with_every_codec_on_disk() {
    let codecs = [
        (Compression::None, true),
        (Compression::Gzip, cfg!(feature = "gzip")),
        (Compression::Snappy, cfg!(feature = "snappy")),
        (Compression::Lz4, cfg!(feature = "lz4")),
        (Compression::Zstd, cfg!(feature = "zstd")),
    ];
    for (codec, _) in codecs.into_iter().filter(|(_, is_enabled)| *is_enabled) {
        let directory = tempfile::tempdir().unwrap();
        let partition = Partition::open(directory.path(), PartitionConfig::new()).unwrap();
        for offsets in [0..1000, 1000..2000] {
            partition
                .append(&mut push_records(BatchBuilder::new().compression(codec), offsets))
                .unwrap()
                .wait()
                .unwrap();
        }
        let mapped = partition.read(Offset(0), ReadOptions::new()).unwrap();
        for end in [1007, 1003, 7] {
            truncate(&partition, end).unwrap();
            assert_eq!(read_all(&partition).unwrap(), records(0..end));
            assert_eq!(headers(&partition).pop().unwrap().compression(), codec);
        }
        let kept = partition.read(Offset(0), ReadOptions::new()).unwrap();
        for (kept, original) in kept.records().zip(&mapped) {
            assert_eq!((kept.timestamp(), kept.key()), (original.timestamp(), original.key()));
            assert!(kept.headers().eq(original.headers()));
        }
        assert_eq!(mapped.records().last().unwrap().value_str(), Some("1999"), "fetched records must not change");
        append(&partition, 7..12);
        drop((mapped, kept));
        partition.close().unwrap();
        assert_eq!(Verifier::new(directory.path()).verify().unwrap().problems, []);
        let partition = Partition::open(directory.path(), PartitionConfig::new()).unwrap();
        assert_eq!(read_all(&partition).unwrap(), records(0..12));
    }
}

/// Interrupts `operation` at each of its storage operations in turn, with a power loss, an I/O error and a process
/// crash. Each run uses a fresh copy of `original`. Passes each recovered partition to `check`, with a description of
/// the interruption.
fn interrupt_everywhere(
    original: &MemoryStorage,
    config: &PartitionConfig,
    operation: impl Fn(&Partition) -> Result<()>,
    check: impl Fn(&Partition, &str),
) {
    let start = || {
        let storage = original.snapshot();
        let partition = open(&storage, config.clone());
        let first = storage.operation_count();
        (storage, partition, first)
    };
    let recover = |storage: &MemoryStorage, context: &str| {
        assert_verifies(storage, DIRECTORY, context);
        let partition = open(storage, config.clone());
        assert!(partition.recovery().is_intact(), "{context}: {:?}", partition.recovery());
        check(&partition, context);
        let end = partition.log_end_offset();
        partition.close().unwrap();
        assert_verifies(storage, DIRECTORY, &format!("{context}, then recovered"));
        end
    };
    let (storage, partition, first) = start();
    storage.record_history();
    operation(&partition).unwrap();
    let history = storage.history();
    let final_end = partition.log_end_offset();
    let seeds = 0..counts::CRASH_OUTCOMES.get();
    let stride = counts::CRASH_STRIDE.get();
    for seed in seeds.clone() {
        assert_eq!(recover(&storage.crash(seed), "after completion"), final_end);
    }
    for (step, interrupted) in (first..).zip(history).step_by(fault_stride()) {
        let context = &format!("{interrupted:?}");
        let (storage, partition, _) = start();
        storage.crash_at(step);
        // The injected fault may make the operation fail.
        let _ = operation(&partition);
        for seed in seeds.clone() {
            recover(&storage.crash(step * 100 + seed), &format!("power loss {seed} at {context}"));
        }

        let (storage, partition, _) = start();
        storage.fail_at(step, if step % 2 == 0 { Fault::Io } else { Fault::SyncFailure });
        // The injected fault may make the operation fail.
        let _ = operation(&partition);
        storage.clear_faults();
        partition.reopen().unwrap();
        check(&partition, &format!("reopened after an error at {context}"));
        let end = partition.log_end_offset();
        assert_eq!(recover(&storage.crash(step), &format!("power loss after an error at {context}")), end);

        if !interrupted.kind.is_mutating() {
            continue;
        }
        let (storage, partition, _) = start();
        storage.kill_at(step);
        // The injected fault may make the operation fail.
        let _ = operation(&partition);
        let killed = storage.kill();
        recover(&killed.snapshot(), &format!("killed at {context}"));
        // A `.log.swap` file means that recovery has to complete the replacement of a batch. In that case, also
        // interrupt the recovery, at one in every `stride` of its operations.
        let is_swapping = killed.paths().iter().any(|path| path.to_string_lossy().ends_with(".log.swap"));
        for recovery_step in (0..).take_while(|_| is_swapping).filter(|other| (step + other).is_multiple_of(stride)) {
            let storage = killed.snapshot();
            storage.crash_at(recovery_step);
            let opened = try_open(&storage, DIRECTORY, config.clone());
            recover(&storage.crash(recovery_step), &format!("killed at {context}, power loss at {recovery_step}"));
            if opened.is_ok() {
                break;
            }
        }
    }
}

/// Returns the storage of a closed partition that has the batches from `fill` and a log start offset of 3.
fn filled_storage(config: PartitionConfig) -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config);
    fill(&partition);
    partition.delete_records(Offset(3)).unwrap();
    partition.close().unwrap();
    storage
}

/// The targets are inside the first, a middle and the last batch of a sealed segment, and inside the only batch of the
/// active segment.
#[test]
fn truncation_survives_a_crash_at_every_operation() {
    let storage = filled_storage(config());
    for target in [7, 37, 47, 57] {
        interrupt_everywhere(
            &storage,
            &config(),
            |partition| truncate(partition, target),
            |partition, context| {
                let end = partition.log_end_offset().0;
                assert!(end == target || end > target && end % 10 == 0, "{context}: the log ends at {end}");
                assert_eq!(read_all(partition).unwrap(), records(3..end), "{context}");
            },
        );
    }
}

/// Truncating inside a batch splits its segment. Here the first part of that segment lies entirely below the log start
/// offset, so recovery deletes that part.
#[test]
fn transactions_survive_a_crash_at_every_operation() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    partition.append(&mut producer_batch(0..9, 0, /* is_transactional */ true)).unwrap().wait().unwrap();
    partition.roll().unwrap();
    append_marker(&partition, 1, TransactionResult::Aborted, 1);
    append(&partition, 10..20);
    partition.append(&mut producer_batch(20..29, 9, /* is_transactional */ true)).unwrap().wait().unwrap();
    append_marker(&partition, 1, TransactionResult::Aborted, 1);
    partition.delete_records(Offset(12)).unwrap();
    partition.close().unwrap();
    for target in [17, 27] {
        interrupt_everywhere(
            &storage,
            &config(),
            |partition| truncate(partition, target),
            |partition, context| {
                let end = partition.log_end_offset().0;
                assert!(end >= target, "{context}: the log ends at {end}");
                let last_stable = if end == 30 { 30 } else { end.min(20) };
                assert_eq!(partition.last_stable_offset().0, last_stable, "{context}");
                let committed = compacted::read(partition, IsolationLevel::ReadCommitted);
                assert!(committed.iter().map(|record| record.0).eq(12..end.min(20)), "{context}: {committed:?}");
            },
        );
    }
}

#[test]
fn reset_survives_a_crash_at_every_operation() {
    let storage = filled_storage(config());
    for target in [0, 37, 1000] {
        interrupt_everywhere(
            &storage,
            &config(),
            |partition| partition.reset_to(Offset(target)),
            |partition, context| {
                let start = partition.log_start_offset().0;
                let end = partition.log_end_offset().0;
                assert!((start, end) == (target, target) || start == 3, "{context}: the log is {start}..{end}");
                assert_eq!(read_all(partition).unwrap(), records(start..end), "{context}");
            },
        );
    }
}

/// Truncating inside the second batch starts a new segment, which leaves the first one below the log start offset.
#[test]
fn reset_survives_a_crash_with_a_segment_below_the_log_start_offset() {
    let prepare = |storage: &MemoryStorage| {
        let partition = open(storage, config());
        append(&partition, 0..1);
        append(&partition, 1..4);
        partition.delete_records(Offset(2)).unwrap();
        truncate(&partition, 3).unwrap();
        partition
    };
    for step in 0.. {
        let storage = MemoryStorage::new(1);
        let partition = prepare(&storage);
        storage.crash_at(storage.operation_count() + step);
        let is_complete = partition.reset_to(Offset(100)).is_ok();
        for seed in 0..4 {
            let context = format!("step {step}, seed {seed}");
            let storage = storage.crash(seed);
            let recovered = open(&storage.snapshot(), config());
            assert!(recovered.recovery().is_intact(), "{context}: {:?}", recovered.recovery());
            let offsets = recovered.log_start_offset().0..recovered.log_end_offset().0;
            assert!([2..3, 2..2, 100..100].contains(&offsets), "{context}: {offsets:?}");
            assert_verifies(&storage, DIRECTORY, &context);
        }
        if is_complete {
            break;
        }
    }
}

/// The batch to shorten follows a gap, so the offset at which it starts is not the end of another batch.
#[test]
fn truncation_after_a_gap_survives_a_crash_at_every_operation() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    append(&partition, 0..5);
    let mut after_gap = batch(10..20);
    after_gap.set_base_offset(Offset(10));
    after_gap.set_leader_epoch(LeaderEpoch(0));
    append_as_follower(&partition, after_gap.encode().unwrap()).unwrap();
    partition.close().unwrap();
    interrupt_everywhere(
        &storage,
        &config(),
        |partition| truncate(partition, 15),
        |partition, context| {
            let expected = [records(0..5), records(10..partition.log_end_offset().0.max(15))].concat();
            assert_eq!(read_all(partition).unwrap(), expected, "{context}");
        },
    );
}

#[test]
fn repair_after_an_interrupted_truncation_reports_no_lost_records() {
    let original = filled_storage(config());
    for step in sample(0..) {
        let storage = original.snapshot();
        let partition = open(&storage, config());
        storage.kill_at(storage.operation_count() + step);
        if truncate(&partition, 37).is_ok() {
            break;
        }
        let storage = storage.kill();
        storage.set_contents(format!("{DIRECTORY}/cleaner-offset-checkpoint"), b"0\nnot a count\n").unwrap();
        let report = Verifier::new(DIRECTORY).storage(storage.shared()).repair(RepairMode::Write).unwrap();
        assert_eq!(report.repaired.len(), 1, "step {step}");
        let partition = open(&storage, config());
        assert_eq!(read_all(&partition).unwrap(), records(3..partition.log_end_offset().0.max(37)), "step {step}");
    }
}

/// Reads before and after every file operation of the truncation, through memory maps.
#[test]
fn readers_never_miss_a_remaining_record() {
    for target in [27, 37] {
        let directory = tempfile::tempdir().unwrap();
        let storage = HookedStorage::new(Arc::new(FileStorage::new()));
        let partition = Partition::builder(directory.path()).storage(storage.shared()).open().unwrap();
        fill(&partition);
        let reads = Arc::new(AtomicUsize::new(0));
        let is_reading = Arc::new(Mutex::new(()));
        for point in [HookPoint::BeforeCreate, HookPoint::BeforeSync, HookPoint::AfterSync] {
            let reader = partition.clone();
            let reads = Arc::clone(&reads);
            let is_reading = Arc::clone(&is_reading);
            storage.set_hook(point, move |path| {
                // Do not read during operations on an index, because the writer creates an index under a lock that a
                // read may need.
                let is_index = path.to_string_lossy().contains("index");
                if !is_index && let Ok(_guard) = is_reading.try_lock() {
                    let (found, _) = read_from(&reader, Offset(0), ReadLimit::HighWatermark).unwrap();
                    assert!(found.starts_with(&records(0..target)), "{found:?}");
                    reads.fetch_add(1, Ordering::Relaxed);
                }
                Ok(())
            });
        }
        truncate(&partition, target).unwrap();
        storage.clear_hooks();
        assert!(reads.load(Ordering::Relaxed) > 10);
    }
}

#[test]
fn concurrent_readers_never_miss_a_remaining_record() {
    let partition = open(&MemoryStorage::new(1), config().durability(Durability::Os));
    append(&partition, 0..10);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for end in (7..300).step_by(3) {
                truncate(&partition, end).unwrap();
                append(&partition, end..end + 2);
                append(&partition, end + 2..end + 6);
            }
        });
        while !writer.is_finished() {
            // A truncation removes at most the last three records.
            let kept = partition.log_end_offset().0 - 3;
            let fetched = partition.read(Offset(kept - 1), ReadOptions::new()).unwrap();
            assert_eq!(fetched.records().next().unwrap().value_str().unwrap(), (kept - 1).to_string());
        }
    });
}

#[test]
fn read_only_logs_and_backups_never_miss_a_remaining_record() {
    for (target, has_gap) in [(27, false), (37, false), (67, true)] {
        let original = ClientFixture::standalone(MemoryStorage::new(1));
        original.log.create_topic("t", TopicConfig::new()).unwrap();
        let partition = original.partition("t", 0);
        fill(&partition);
        let mut expected: Vec<_> = (0..target).map(|offset| offset.to_string()).collect();
        if has_gap {
            let mut batch = batch(65..70);
            batch.set_base_offset(Offset(65));
            batch.set_leader_epoch(partition.leader_epoch());
            append_as_follower(&partition, batch.encode().unwrap()).unwrap();
            expected.drain(60..65);
        }
        original.log.close().unwrap();
        for step in (0..).step_by(fault_stride()) {
            let writer = ClientFixture::standalone(original.storage.snapshot());
            writer.storage.kill_at(writer.storage.operation_count() + step);
            let is_complete = truncate(&writer.partition("t", 0), target).is_ok() && !writer.storage.is_killed();
            let storage = writer.storage.kill();
            let builder = |path| Log::builder(path).storage(storage.shared()).background_threads(false);
            let log = builder("data").open_read_only().unwrap();
            let mut reader = log.partition(("t", 0)).unwrap();
            let everything = ReadOptions::new().up_to(ReadLimit::LogEnd);
            let fetched = reader.read(everything).unwrap();
            let values: Vec<_> = fetched.records().map(|record| record.value_str().unwrap().to_owned()).collect();
            assert!(values.starts_with(&expected), "step {step}: {values:?}");
            log.backup("backup").unwrap();
            let restored = builder("backup").disk_reserve_bytes(0).restore_backup_in_place().unwrap();
            assert_eq!(values_below(&restored, "t", 0, Offset::MAX), values, "step {step}");
            if is_complete {
                assert_eq!(read_values(&mut log.partition(("t", 0)).unwrap(), 1).unwrap(), expected);
                break;
            }
        }
    }
}

#[test]
fn producer_continues_after_the_last_remaining_record() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    partition.append(&mut producer_batch(0..10, 0, /* is_transactional */ false)).unwrap().wait().unwrap();
    truncate(&partition, 7).unwrap();
    for partition in [open(&storage.snapshot(), config()), partition] {
        let error = partition.append(&mut producer_batch(7..9, 10, /* is_transactional */ false)).unwrap_err();
        assert!(matches!(error, Error::OutOfOrderSequence { .. }), "{error}");
        assert!(partition.append(&mut producer_batch(0..7, 0, /* is_transactional */ false)).unwrap().duplicate);
        assert_eq!(
            partition.append(&mut producer_batch(7..9, 7, /* is_transactional */ false)).unwrap().offsets,
            Offset(7)..Offset(9)
        );
    }
}

#[test]
fn removed_records_are_never_acknowledged_or_committed() {
    for mode in [HighWatermarkMode::Automatic, HighWatermarkMode::Manual] {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage, config().high_watermark_mode(mode));
        let kept = partition.append(&mut batch(0..3)).unwrap();
        let split = partition.append(&mut batch(3..10)).unwrap();
        assert_eq!(partition.truncate_to(Offset(7), TruncateMode::UncommittedOnly).unwrap(), Offset(7));
        kept.wait().unwrap();
        let result = split.wait();
        let Err(Error::DeliveryUnknown { cause, .. }) = result else { panic!("{result:?}") };
        assert!(matches!(*cause, Error::LogChanged { .. }), "{cause}");
        let committed = if mode == HighWatermarkMode::Manual { 0 } else { 7 };
        assert_eq!((partition.high_watermark().0, partition.synced_offset().0), (committed, 7));
        assert_eq!(partition.leader_epoch(), LeaderEpoch(0), "no committed record was removed");
        assert_eq!(read_all(&open(&storage.crash(1), config())).unwrap(), records(0..7));
    }
}

#[test]
fn truncation_never_moves_the_log_start_offset() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    append(&partition, 0..10);
    append_as_follower(&partition, &leader_batch(19, "19", 0)).unwrap();
    for (start, target) in [(15, 17), (5, 5)] {
        let storage = storage.snapshot();
        let partition = open(&storage, config());
        partition.delete_records(Offset(start)).unwrap();
        let error = partition.truncate_to(Offset(start - 1), TruncateMode::Force).unwrap_err();
        assert!(matches!(error, Error::OffsetOutOfRange { log_end_offset: Offset(20), .. }), "{error}");
        assert_eq!(partition.truncate_to(Offset(target), TruncateMode::Force).unwrap(), Offset(start));
        append(&partition, start..start + 1);
        assert_eq!(read_all(&open(&storage.crash(1), config())).unwrap(), records(start..start + 1));
    }
}

#[test]
fn full_disk_leaves_the_log_unchanged_and_writable() {
    let storage = filled_storage(config());
    let partition = open(&storage, config());
    let files = storage.paths();
    storage.set_disk_full();
    assert!(truncate(&partition, 37).unwrap_err().is_disk_full());
    storage.clear_disk_full();
    assert_eq!((read_all(&partition).unwrap(), storage.paths()), (records(3..60), files));
    truncate(&partition, 37).unwrap();
}

#[test]
fn truncation_abandons_a_compaction_in_progress() {
    let config = || config().cleanup_policy(CleanupPolicy::Compact);
    let storage = filled_storage(config());
    let partition = open(&storage, config());
    let has_output = || storage.paths().iter().any(|path| path.to_string_lossy().ends_with(".cleaned"));
    while !has_output() {
        assert!(matches!(partition.compact_at(far_future(), 1).unwrap(), CompactionStatus::InProgress { .. }));
    }
    truncate(&partition, 57).unwrap();
    partition.compact_all_at(far_future()).unwrap();
    // Compaction has left only the record at offset 49 in the batch that starts at 40. Truncating to 47 removes that
    // record and leaves an empty batch.
    truncate(&partition, 47).unwrap();
    assert_eq!(batch_layout(&partition).pop(), Some((40, 46, 0)));
    append(&partition, 47..48);
    assert_eq!(read_all(&open(&storage.crash(1), config())).unwrap(), records(47..48));
}

#[test]
fn reset_starts_a_partition_at_any_offset_on_disk() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Partition::open(directory.path(), PartitionConfig::new()).unwrap();
    for start in [1, 1 << 40, (1 << 40) + 1, 0] {
        let partition = open();
        let epoch = partition.leader_epoch();
        partition.reset_to(Offset(start)).unwrap();
        assert_eq!((partition.log_start_offset().0, partition.high_watermark().0), (start, start));
        assert!(partition.leader_epoch() > epoch, "consumers detect the reset by the new epoch");
        append(&partition, start..start + 3);
        partition.close().unwrap();
        assert_eq!(read_all(&open()).unwrap(), records(start..start + 3));
    }
    let partition = open();
    assert!(matches!(partition.reset_to(Offset(u64::MAX)), Err(Error::InvalidRecord { .. })));
    assert_eq!(read_all(&partition).unwrap(), records(0..3));
}
