//! Appends that write to a pending segment, because a roll on another thread is still syncing the previous one.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;

use taffrail::partition::{AppendInfo, TruncateMode};
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::types::{ProducerEpoch, ProducerId, Sequence};
use taffrail::{Offset, Partition, Result};

use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::wal;

/// Appends the batch for `offset`. A segment holds three of them.
fn append(partition: &Partition, offset: u64) -> Result<AppendInfo<'_>> {
    let mut batch = wal::batch(1, &format!("{offset:400}"));
    batch.set_producer(ProducerId(1), ProducerEpoch(0), Sequence(offset.try_into().unwrap()));
    partition.append(&mut batch)
}

fn has_pending_file(memory: &MemoryStorage) -> bool {
    memory.paths().iter().any(|path| path.to_string_lossy().ends_with(".pending"))
}

/// Checks that the partition has no holes, knows its producer and accepts appends. Returns the end that it had.
fn check(partition: &Partition) -> u64 {
    let report = partition.recovery();
    assert!(report.corrupt_ranges.is_empty() && report.lost_offsets.is_none(), "{report:?}");
    let end = partition.log_end_offset().0;
    assert!(append(partition, end - 1).unwrap().duplicate);
    append(partition, end).unwrap().wait().unwrap();
    let offsets = partition.log_start_offset().0..=end;
    let expected: Vec<_> = offsets.map(|offset| (offset, format!("{offset:400}"))).collect();
    assert_eq!(wal::read_all(partition).unwrap(), expected);
    end
}

fn recover(memory: &MemoryStorage) -> u64 {
    let partition = wal::open(memory, wal::config());
    assert!(!has_pending_file(memory));
    check(&partition)
}

/// A partition with a full segment, of which only the first batch is synced.
struct Fixture {
    memory: MemoryStorage,
    storage: HookedStorage,
    partition: Partition,
}

impl Fixture {
    fn new() -> Self {
        let memory = MemoryStorage::new(1);
        let storage = HookedStorage::new(memory.shared());
        let builder = Partition::builder(wal::DIRECTORY).config(wal::config());
        let partition = builder.storage(storage.shared()).open().unwrap();
        append(&partition, 0).unwrap().wait().unwrap();
        for offset in 1..3 {
            let _unsynced = append(&partition, offset).unwrap();
        }
        Self { memory, storage, partition }
    }

    /// Blocks the next fsync until another thread has run `action`.
    fn during_next_sync(&self, action: impl FnOnce(&Partition) + Send + 'static) {
        let partition = self.partition.clone();
        let mut task = Some(move || action(&partition));
        self.storage.set_non_reentrant_hook(HookPoint::BeforeSync, move |_| {
            let Some(task) = task.take() else { return };
            let (finished, receiver) = mpsc::channel();
            let thread = thread::spawn(move || {
                task();
                finished.send(()).unwrap();
            });
            receiver.recv_timeout(std::time::Duration::from_secs(120)).expect("the other thread did not finish");
            thread.join().unwrap();
        });
    }
}

#[test]
fn append_completes_while_a_roll_syncs() {
    for is_explicit in [true, false] {
        let fixture = Fixture::new();
        fixture.during_next_sync(|partition| {
            assert_eq!(append(partition, 3).unwrap().offsets.start, Offset(3));
            assert_eq!(wal::offsets(partition).unwrap(), [0, 1, 2, 3]);
            assert_eq!(partition.high_watermark(), Offset(1));
        });
        if is_explicit {
            fixture.partition.roll().unwrap();
        } else {
            assert!(append(&fixture.partition, 3).unwrap().duplicate);
        }
        assert!(!has_pending_file(&fixture.memory));
        assert_eq!(fixture.partition.stats().segments, 2);
        assert_eq!(check(&fixture.partition), 4);
        assert_eq!(recover(&fixture.memory.crash(1)), 5);
    }
}

#[test]
fn crash_at_any_step_leaves_no_hole() {
    for step in 0.. {
        let fixture = Fixture::new();
        let written_end = Arc::new(AtomicU64::new(3));
        let reported_end = Arc::clone(&written_end);
        fixture.during_next_sync(move |partition| {
            if append(partition, 3).is_ok() {
                reported_end.store(4, Ordering::SeqCst);
            }
        });
        let Fixture { memory, storage, partition } = fixture;
        memory.kill_at(memory.operation_count() + step);
        let result = partition.roll().and_then(|()| partition.sync());
        storage.clear_hooks();

        let killed = memory.kill();
        for seed in 0..8 {
            let end = recover(&killed.snapshot().crash(seed));
            assert!(end >= partition.synced_offset().0, "step {step}, seed {seed}");
        }
        assert!(recover(&killed) >= written_end.load(Ordering::SeqCst), "step {step}");
        if result.is_ok() {
            break;
        }
    }
}

#[test]
fn power_loss_during_recovery_leaves_no_hole() {
    let fixture = Fixture::new();
    let memory = fixture.memory.clone();
    let (sender, receiver) = mpsc::channel();
    fixture.during_next_sync(move |partition| {
        let _unsynced = append(partition, 3).unwrap();
        sender.send(memory.snapshot().kill()).unwrap();
    });
    fixture.partition.roll().unwrap();
    let killed = receiver.recv().unwrap();
    assert!(has_pending_file(&killed));

    for step in 0.. {
        let memory = killed.snapshot();
        memory.kill_at(memory.operation_count() + step);
        let result = wal::try_open(&memory, wal::DIRECTORY, wal::config());
        let interrupted = memory.kill();
        for seed in 0..3 {
            recover(&interrupted.snapshot().crash(3 * step + seed));
        }
        assert_eq!(recover(&interrupted), 4, "step {step}");
        if result.is_ok() {
            break;
        }
    }
}

#[test]
fn failed_sync_of_the_previous_segment_acknowledges_nothing() {
    let fixture = Fixture::new();
    fixture.during_next_sync(|partition| {
        let _unsynced = append(partition, 3).unwrap();
    });
    let Fixture { memory, partition, .. } = fixture;
    memory.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
    partition.roll().unwrap_err();
    memory.clear_faults();
    partition.sync().unwrap_err();
    assert_eq!(partition.high_watermark(), Offset(1));

    partition.reopen().unwrap();
    assert_eq!(append(&partition, 1).unwrap().offsets.start, Offset(1));
    let end = check(&partition);
    assert_eq!(recover(&memory.crash(1)), end + 1);
}

#[test]
fn other_operations_install_the_pending_segment_first() {
    type Operation = fn(Partition) -> Result<()>;
    let cases: [(Operation, u64); 5] = [
        (|partition| partition.sync(), 4),
        (|partition| partition.roll(), 4),
        (|partition| partition.truncate_to(Offset(2), TruncateMode::Force).map(drop), 2),
        (|partition| partition.delete_records(Offset(3)).and_then(|_| partition.sync()), 4),
        (Partition::close, 4),
    ];
    for (operation, expected_end) in cases {
        let fixture = Fixture::new();
        // The roll then syncs outside the group commit, so that another sync can overlap with it.
        fixture.partition.sync().unwrap();
        let memory = fixture.memory.clone();
        let (sender, receiver) = mpsc::channel();
        fixture.during_next_sync(move |partition| {
            let _unsynced = append(partition, 3).unwrap();
            let handle = partition.clone();
            sender.send(thread::spawn(move || operation(handle))).unwrap();
            // This only gives an operation that does not wait for the roll's sync the time to finish.
            thread::sleep(std::time::Duration::from_millis(50));
            assert!(has_pending_file(&memory), "the roll's sync can still fail");
            assert_eq!(partition.synced_offset(), Offset(3));
        });
        let rolled = fixture.partition.roll();
        assert!(matches!(rolled, Ok(()) | Err(taffrail::Error::Closed { .. })), "{rolled:?}");
        receiver.recv().unwrap().join().unwrap().unwrap();

        let crashed = fixture.memory.crash(1);
        assert!(!has_pending_file(&crashed));
        assert_eq!(recover(&crashed), expected_end);
    }
}

#[test]
fn concurrent_appends_across_many_rolls_are_durable() {
    let memory = MemoryStorage::new(1);
    let storage = HookedStorage::new(memory.shared());
    storage.set_hook(HookPoint::BeforeSync, |_| {
        thread::yield_now();
        Ok(())
    });
    let partition = Partition::builder(wal::DIRECTORY).config(wal::config()).storage(storage.shared()).open().unwrap();
    thread::scope(|scope| {
        for _ in 0..6 {
            scope.spawn(|| {
                for _ in 0..20 {
                    wal::append(&partition, 1, &"x".repeat(400));
                }
            });
        }
    });
    let recovered = wal::open(&memory.crash(1), wal::config());
    assert!(recovered.recovery().is_intact());
    assert_eq!(wal::offsets(&recovered).unwrap().len(), 120);
}
