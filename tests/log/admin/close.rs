//! Tests closing and reopening a log, and concurrent admin calls. After `close` returns, neither a remaining clone of
//! the `Log` nor a call that was in flight may touch the directory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::{Error, Log, Timestamp, TopicConfig};

use crate::support::sample;

fn open(storage: &MemoryStorage, clock: &Arc<ManualClock>, use_background_threads: bool) -> Log {
    let builder = Log::builder("data").storage(storage.shared()).clock(Arc::clone(clock) as Arc<_>);
    builder.background_threads(use_background_threads).seed(1).open().unwrap()
}

/// A remaining clone of the `Log` must not retry a partition creation that failed before the close.
#[test]
fn tick_after_close_does_no_io() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(0)));
    let log = open(&storage, &clock, /* use_background_threads */ false);
    storage.fail_when(|operation| (operation.kind == OperationKind::CreateDirectory).then_some(Fault::NoSpace));
    assert!(log.create_topic("a", TopicConfig::new().partitions(3)).is_err());
    let other_handle = log.clone();
    log.close().unwrap();
    storage.clear_faults();
    let reopened = open(&storage, &clock, /* use_background_threads */ false);
    reopened.delete_topic("a").unwrap();
    let operations = storage.operation_count();
    for _ in 0..20 {
        clock.advance(Duration::from_secs(3));
        other_handle.tick();
    }
    assert_eq!(storage.operation_count(), operations);
    assert!(matches!(other_handle.create_topic("b", TopicConfig::new()), Err(Error::Closed { .. })));
    assert_eq!(storage.operation_count(), operations);
}

/// Guards against creating a topic after `close` returns, when another log may already have opened the directory.
#[test]
fn close_waits_for_in_flight_admin_calls() {
    for round in sample(0..60_u64) {
        let storage = MemoryStorage::new(round);
        let clock = Arc::new(ManualClock::at(Timestamp(0)));
        let log = open(&storage, &clock, /* use_background_threads */ round % 2 == 0);
        let other_handle = log.clone();
        let started = AtomicBool::new(false);
        let created = std::thread::scope(|scope| {
            let creator = scope.spawn(|| {
                let create = |index: u64| other_handle.create_topic(&format!("t{index}"), TopicConfig::new()).is_ok();
                (0..)
                    .inspect(|index| started.store(*index >= round % 7, Ordering::Release))
                    .take_while(|n| create(*n))
                    .count()
            });
            while !started.load(Ordering::Acquire) {
                std::thread::yield_now();
            }
            log.close().unwrap();
            let operations = storage.operation_count();
            let created = creator.join().unwrap();
            assert_eq!(storage.operation_count(), operations, "round {round}");
            created
        });
        assert_eq!(
            open(&storage, &clock, /* use_background_threads */ false).list_topics().unwrap().len(),
            created,
            "round {round}"
        );
    }
}

/// If the second call to `close` returned without waiting for the first, the process could exit before the shutdown is
/// complete.
#[test]
fn concurrent_closes_all_wait_for_shutdown() {
    for round in sample(0..40) {
        let storage = MemoryStorage::new(round);
        let clock = Arc::new(ManualClock::at(Timestamp(0)));
        let log = open(&storage, &clock, /* use_background_threads */ true);
        log.create_topic("a", TopicConfig::new().partitions(8)).unwrap();
        std::thread::scope(|scope| {
            for log in [log.clone(), log.clone()] {
                let storage = &storage;
                scope.spawn(move || {
                    log.close().unwrap();
                    let names = storage.paths();
                    assert!(names.iter().any(|path| path.ends_with(".kafka_cleanshutdown")), "round {round}");
                });
            }
        });
    }
}

/// Reopening with the same seed generates the same random topic ids again. New topics must still get unused ids.
#[test]
fn topic_ids_are_unique_with_fixed_seed() {
    let storage = MemoryStorage::new(1);
    let mut ids = std::collections::BTreeSet::new();
    for round in 0..20 {
        let log = Log::builder("data").storage(storage.shared()).background_threads(false).seed(7).open().unwrap();
        assert!(ids.insert(log.create_topic(&format!("t{round}"), TopicConfig::new()).unwrap()));
        assert!(ids.insert(log.create_topic("short", TopicConfig::new()).unwrap()));
        log.delete_topic("short").unwrap();
        log.close().unwrap();
    }
}

/// Each caller gets the partition count from immediately before its own change.
#[test]
fn concurrent_add_partitions_calls_are_serialized() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(Timestamp(0)));
    let log = open(&storage, &clock, /* use_background_threads */ true);
    for round in 0..20 {
        let name = format!("t{round}");
        log.create_topic(&name, TopicConfig::new()).unwrap();
        let mut steps: Vec<_> = std::thread::scope(|scope| {
            let add = |total| {
                let log = log.clone();
                let name = name.clone();
                scope.spawn(move || {
                    let added = log.increase_partitions_to(&name, total).unwrap();
                    (added.previous_count, added.new_count)
                })
            };
            let threads: Vec<_> = (2..6).map(add).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        steps.retain(|(previous_count, new_count)| previous_count < new_count);
        steps.sort_unstable();
        assert_eq!(steps.first().map(|step| step.0), Some(1));
        assert!(steps.windows(2).all(|pair| pair[0].1 == pair[1].0), "{steps:?}");
    }
}
