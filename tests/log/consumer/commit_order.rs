//! Tests that asynchronous commits take effect in order while the member epoch changes.
//!
//! A commit that is retried because of a stale member epoch must not overwrite later commits.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use taffrail::config::GroupConfig;
use taffrail::consumer::PartitionSelector;
use taffrail::storage::MemoryStorage;
use taffrail::{Log, Offset, Record, TopicConfig};

use crate::support::counts;

/// The number of asynchronous commits in each commit sequence.
const COMMITS: u64 = 30;

#[test]
fn last_async_commit_wins_across_epoch_changes() {
    let groups = GroupConfig::new().heartbeat_interval(Duration::from_millis(20));
    let builder = Log::builder("data").storage(MemoryStorage::new(1).shared()).groups(groups);
    let log = builder.open().unwrap();
    log.create_topic("t", TopicConfig::new().partitions(2)).unwrap();
    let mut producer = log.producer().open().unwrap();
    for index in 0..200 {
        let _ = producer.send("t", Record::new("v").partition(index % 2)).unwrap();
    }
    producer.flush().unwrap();
    let shutdown = Arc::new(AtomicBool::new(false));
    // Other members keep joining and leaving without committing, which bumps the member epoch of the consumer under
    // test.
    let churn_threads: Vec<_> = (0..2)
        .map(|_| {
            let log = log.clone();
            let shutdown = Arc::clone(&shutdown);
            std::thread::spawn(move || {
                while !shutdown.load(Ordering::SeqCst) {
                    let mut other = log.consumer("g").subscribe(["t", "none"]).open().unwrap();
                    // The poll may fail, because the committed offsets can be beyond the log end offset.
                    let _ = other.poll(Duration::from_millis(10));
                }
            })
        })
        .collect();
    let mut consumer = log.consumer("g").subscribe(["t"]).max_bytes(100).open().unwrap();
    let mut offset = 0;
    let mut checked = 0;
    while checked < counts::SEEDS.get() * 10 {
        consumer.pause(PartitionSelector::All).unwrap();
        // These polls only take part in rebalances, so their results do not matter.
        let _ = consumer.try_poll();
        let assignment = consumer.assignment();
        if assignment.is_empty() {
            let _ = consumer.poll(Duration::from_millis(1));
            continue;
        }
        let successes = Arc::new(Mutex::new(Vec::new()));
        for _ in 0..COMMITS {
            offset += 1;
            for partition in &assignment {
                consumer.seek(partition, Offset(offset)).unwrap();
            }
            let successes = Arc::clone(&successes);
            consumer.commit_with_callback(move |result| successes.lock().unwrap().push(result.is_ok()));
        }
        // A synchronous commit waits for all asynchronous ones.
        let result = consumer.commit();
        let successes = std::mem::take(&mut *successes.lock().unwrap());
        if result.is_err() || successes.len() as u64 != COMMITS || successes.contains(&false) {
            continue; // The consumer was removed from the group.
        }
        for partition in &assignment {
            let committed = consumer.committed([partition.clone()]).unwrap();
            let offsets: Vec<_> = committed.iter().map(|(name, committed)| (name, committed.offset)).collect();
            assert_eq!(offsets, [(partition, Offset(offset))]);
            checked += 1;
        }
    }
    shutdown.store(true, Ordering::SeqCst);
    for thread in churn_threads {
        thread.join().unwrap();
    }
    log.close().unwrap();
}
