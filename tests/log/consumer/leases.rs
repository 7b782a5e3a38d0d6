//! Tests that a disconnected or stalled consumer stops returning records once another member could own its partitions.
//!
//! A consumer's lease is the period in which it may return records from its assignment. Successful heartbeats renew the
//! lease.
//!
//! `fixture.member(topic)` returns a builder for a consumer that subscribes to `topic` in the group `g`.
//! `fixture.send(topic, partition, count)` writes `count` records. `fixture.poll_for(consumers, seconds)` polls for
//! that much virtual time and returns the records of each consumer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock, MonotonicTime};
use taffrail::storage::{Fault, MemoryStorage};
use taffrail::{Log, Offset, Record, Timestamp, TopicConfig};

use crate::support::clients::{ClientFixture, Mode};
use crate::support::consumers::RecordingListener;

/// The disconnection is simulated by failing the coordinator's storage, so that heartbeats get no response.
#[test]
fn disconnected_consumer_stops_at_lease_expiry_and_resumes() {
    let fixture = ClientFixture::with_topic(Mode::Local, "orders", 1);
    fixture.send("orders", 0, 100);
    let listener = RecordingListener::default();
    let mut first = fixture.member("orders").max_bytes(1).rebalance_listener(listener.clone()).open().unwrap();
    assert_eq!(first.poll(Duration::ZERO).unwrap().iter().count(), 1);
    listener.take_events();
    fixture.storage.fail_when(|operation| {
        let is_offsets_topic = operation.path.to_string_lossy().contains("__consumer_offsets");
        (is_offsets_topic && operation.kind.is_mutating()).then_some(Fault::Io)
    });
    // The failed write for this join makes the coordinator unavailable.
    let mut second = fixture.member("orders").open().unwrap();
    second.try_poll().unwrap_err();
    let mut total = 1;
    for elapsed_secs in 1..=60 {
        fixture.advance(Duration::from_secs(1));
        let result = first.try_poll();
        let count = result.as_ref().map_or(0, |records| records.iter().count());
        total += count;
        // The lease lasts about as long as the default session timeout of 45 seconds.
        match elapsed_secs {
            0..40 => assert_eq!(count, 1, "{elapsed_secs}"),
            50.. => assert!(result.is_err(), "{elapsed_secs}"),
            _ => {}
        }
    }
    assert_eq!(first.position(("orders", 0)).unwrap().offset, Offset(total as u64));
    assert!(first.commit().is_err());
    fixture.storage.clear_faults();
    // A poll returns the error of the last heartbeat until another has succeeded.
    for _ in 0..6 {
        fixture.advance(Duration::from_millis(100));
    }
    let consumed = fixture.poll_for(&mut [&mut first, &mut second], 10);
    let remaining: Vec<_> = consumed[0].iter().map(|(_, offset)| *offset).collect();
    assert_eq!(remaining, (total as u64..100).collect::<Vec<_>>(), "the partition should not have been reassigned");
    assert_eq!(listener.take_events(), Vec::<String>::new());
    first.commit().unwrap();
}

/// A clock that jumps forward by one minute when the number of reads of its monotonic time reaches `stall_at_read`.
#[derive(Debug)]
struct StallingClock {
    time: ManualClock,
    reads: AtomicU64,
    stall_at_read: AtomicU64,
}

impl Clock for StallingClock {
    fn wall(&self) -> Timestamp {
        self.time.wall()
    }

    fn monotonic(&self) -> MonotonicTime {
        if self.reads.fetch_add(1, Ordering::Relaxed) + 1 == self.stall_at_read.load(Ordering::Relaxed) {
            self.time.advance(Duration::from_secs(60));
        }
        self.time.monotonic()
    }
}

/// Simulates a stall that is longer than the lease, at each clock read of a poll in turn.
#[test]
fn lease_is_checked_before_and_after_read() {
    let mut empty_polls = 0;
    for stall_at_read in 1.. {
        let time = ManualClock::at(Timestamp(1_000_000));
        let clock = Arc::new(StallingClock { time, reads: AtomicU64::new(0), stall_at_read: AtomicU64::new(0) });
        let builder = Log::builder("data").storage(MemoryStorage::new(1).shared()).clock(Arc::clone(&clock) as _);
        let log = builder.background_threads(false).seed(1).open().unwrap();
        log.create_topic("orders", TopicConfig::new()).unwrap();
        let mut consumer = log.consumer("g").subscribe(["orders"]).open().unwrap();
        assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
        log.producer().open().unwrap().send("orders", Record::new("v")).unwrap().wait().unwrap();

        clock.reads.store(0, Ordering::Relaxed);
        clock.stall_at_read.store(stall_at_read, Ordering::Relaxed);
        let records = consumer.try_poll().unwrap();
        if clock.reads.load(Ordering::Relaxed) < stall_at_read {
            break;
        }
        if records.is_empty() {
            empty_polls += 1;
            // The lease is renewed with the same assignment, and no record is skipped.
            let polls = [consumer.poll(Duration::ZERO).unwrap(), consumer.try_poll().unwrap()];
            assert_eq!(polls.iter().flatten().map(|record| record.offset()).collect::<Vec<_>>(), [Offset(0)]);
        }
    }
    // One stall is caught by the lease check before the poll reads records, and one by the check afterwards.
    assert_eq!(empty_polls, 2);
}
