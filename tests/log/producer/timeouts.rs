//! Waits with a timeout while the disk of a standalone log is stalled.

use std::io;
use std::sync::mpsc::channel;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use taffrail::producer::BufferFullPolicy;
use taffrail::storage::MemoryStorage;
use taffrail::{Error, Log, Offset, Producer, Record, TopicConfig};

use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::{WATCHDOG, wait_until};

const MOMENT: Duration = Duration::from_millis(10);

/// Opens a log whose topic has one record, so that the next record needs only a write and a sync.
fn open() -> (HookedStorage, Log, Producer) {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let log = Log::builder("/log").storage(storage.shared()).open().unwrap();
    log.create_topic("t", TopicConfig::new().partitions(1)).unwrap();
    let producer = log.producer().linger(Duration::from_secs(3600)).open().unwrap();
    producer.send("t", Record::new("first")).unwrap().wait().unwrap();
    (storage, log, producer)
}

/// Blocks all syncs until the sender is dropped, and then ends them with `outcome`. The receiver reports each sync.
fn block_syncs(storage: &HookedStorage, outcome: fn() -> io::Result<()>) -> (Sender<()>, Receiver<()>) {
    let (blocker, released) = unbounded::<()>();
    let (report_start, started) = unbounded();
    storage.set_hook(HookPoint::BeforeSync, move |_| {
        // The test may have finished.
        let _ = report_start.send(());
        released.recv().unwrap_err();
        outcome()
    });
    (blocker, started)
}

#[test]
fn waits_time_out_while_a_sync_blocks() {
    let (storage, log, mut producer) = open();
    let (blocker, started) = block_syncs(&storage, || Ok(()));
    let delivery = producer.send("t", Record::new("a")).unwrap();
    assert!(delivery.wait_timeout(MOMENT).is_none());
    started.recv_timeout(WATCHDOG).unwrap();
    assert!(producer.flush_timeout(MOMENT).is_none());

    drop(blocker);
    assert_eq!(delivery.wait_timeout(Duration::MAX).unwrap().unwrap().offset, Offset(1));
    producer.flush_timeout(WATCHDOG).unwrap().unwrap();
    producer.flush_timeout(Duration::ZERO).expect("nothing is left to wait for").unwrap();
    assert_eq!(log.partition(("t", 0)).unwrap().log_end_offset(), Offset(2));
}

#[test]
fn send_times_out_while_the_sync_of_its_backlog_blocks() {
    let (storage, log, _producer) = open();
    let builder = log.producer().batch_size(1).max_unsynced_bytes(0);
    let mut producer = builder.buffer_full_policy(BufferFullPolicy::Block(MOMENT)).open().unwrap();
    let (blocker, _started) = block_syncs(&storage, || Ok(()));
    let _ = producer.send("t", Record::new("a")).unwrap();
    assert!(matches!(producer.send("t", Record::new("b")), Err(Error::BufferExhausted { .. })));
    drop(blocker);
    producer.flush().unwrap();
    assert_eq!(log.partition(("t", 0)).unwrap().log_end_offset(), Offset(2));
}

#[test]
fn repeated_waits_time_out_while_an_append_blocks() {
    let (storage, _log, mut producer) = open();
    let frozen = storage.freeze();
    let delivery = producer.send("t", Record::new("a")).unwrap();
    for _ in 0..100 {
        assert!(delivery.wait_timeout(Duration::ZERO).is_none());
        assert!(producer.flush_timeout(Duration::ZERO).is_none());
    }
    drop(frozen);
    assert_eq!(delivery.wait_timeout(WATCHDOG).unwrap().unwrap().offset, Offset(1));
}

#[test]
fn sync_failure_after_a_timeout_is_reported_to_the_next_flush() {
    let (storage, _log, mut producer) = open();
    let (blocker, _started) = block_syncs(&storage, || Err(io::Error::other("injected")));
    let _ = producer.send("t", Record::new("a")).unwrap();
    assert!(producer.flush_timeout(MOMENT).is_none());
    drop(blocker);
    let result = producer.flush_timeout(WATCHDOG);
    assert!(matches!(result, Some(Err(Error::Poisoned { .. }))), "{result:?}");
}

#[test]
fn callback_can_wait_with_a_timeout() {
    let (_storage, _log, mut producer) = open();
    let (report, results) = channel();
    let clone = producer.clone();
    let callback = move |_| {
        let delivery = clone.send("t", Record::new("b")).unwrap();
        report.send(delivery.wait_timeout(WATCHDOG)).unwrap();
    };
    producer.send_with_callback("t", Record::new("a"), callback).unwrap();
    producer.flush().unwrap();
    assert_eq!(results.recv().unwrap().unwrap().unwrap().offset, Offset(2));
}

#[test]
fn flush_appends_to_other_partitions_while_another_thread_blocks_in_one() {
    let (storage, log, producer) = open();
    log.create_topic("other", TopicConfig::new().partitions(1)).unwrap();
    let (blocker, released) = unbounded::<()>();
    let (report_start, started) = unbounded();
    storage.set_hook(HookPoint::BeforeWrite, move |path| {
        if path.ends_with("t-0/00000000000000000000.log") {
            // The test may have finished.
            let _ = report_start.send(());
            released.recv().unwrap_err();
        }
        Ok(())
    });
    std::thread::scope(|scope| {
        scope.spawn(|| producer.send("t", Record::new("blocked")).unwrap().wait().unwrap());
        started.recv_timeout(WATCHDOG).unwrap();
        let _ = producer.send("t", Record::new("older")).unwrap();
        let _ = producer.send("other", Record::new("newer")).unwrap();
        scope.spawn(|| producer.clone().flush().unwrap());
        let other = log.partition(("other", 0)).unwrap();
        wait_until("the other partition has its record", || other.log_end_offset() == Offset(1));
        drop(blocker);
    });
    assert_eq!(log.partition(("t", 0)).unwrap().log_end_offset(), Offset(3));
}
