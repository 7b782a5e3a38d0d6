//! Tests that an idle poll blocks, never misses a wake-up and respects its timeout.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use super::{Fixture, append, insert_topic, one_partition};
use crate::clock::{Clock, MonotonicTime, SystemClock};
use crate::consumer::{ConsumerRecords, PartitionSelector, Reader};
use crate::directory::local_topics::Topics;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::types::Timestamp;
use crate::util::sync::Mutex;

/// A poll reaches this timeout only if it misses its wake-up.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);

/// Iterations per multi-threaded test, to make a lost wake-up likely to show.
const ROUNDS: u64 = 50;

fn system_clock_fixture() -> Fixture {
    Fixture::with_clock(Arc::new(SystemClock))
}

/// Called on each clock read with the number of reads so far.
type ClockHook = Box<dyn Fn(u64) + Send + Sync>;

/// A clock that runs a hook on every read, so that tests can inject events between the steps of a poll.
#[derive(Default)]
struct HookedClock {
    reads: AtomicU64,
    hook: Mutex<Option<ClockHook>>,
}

impl HookedClock {
    fn set_hook(&self, hook: impl Fn(u64) + Send + Sync + 'static) {
        self.reads.store(0, Ordering::Relaxed);
        *self.hook.lock() = Some(Box::new(hook));
    }
}

impl fmt::Debug for HookedClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HookedClock").field(&self.reads).finish()
    }
}

impl Clock for HookedClock {
    fn wall(&self) -> Timestamp {
        SystemClock.wall()
    }

    fn monotonic(&self) -> MonotonicTime {
        let read_count = self.reads.fetch_add(1, Ordering::Relaxed) + 1;
        if let Some(hook) = &*self.hook.lock() {
            hook(read_count);
        }
        SystemClock.monotonic()
    }
}

/// Returns a hooked clock, a fixture with a three-partition topic, and a reader for that topic.
fn hooked_fixture() -> (Arc<HookedClock>, Arc<Fixture>, Reader) {
    let clock = Arc::new(HookedClock::default());
    let fixture = Arc::new(Fixture { node: Node::new(Arc::clone(&clock) as Arc<dyn Clock>), ..system_clock_fixture() });
    fixture.ensure_topic("t", 1, 3);
    let reader = fixture.reader().topics(["t"]).open().unwrap();
    (clock, fixture, reader)
}

/// Polls and asserts that the poll returns before its timeout. The result alone would not reveal a lost wake-up,
/// because a poll fetches once more when it times out.
fn poll_expecting_wakeup(reader: &mut Reader) -> Result<ConsumerRecords> {
    let start = SystemClock.monotonic();
    let result = reader.poll(LONG_TIMEOUT);
    assert!(SystemClock.monotonic().since(start) < LONG_TIMEOUT, "poll missed its wake-up");
    result
}

/// The clock reads of an idle poll at which a test injects its event, numbered from 1. They occur at the poll's start,
/// before it registers listeners, and before it blocks.
const INJECTION_POINTS: std::ops::RangeInclusive<u64> = 1..=3;

#[test]
fn append_wakes_poll_at_any_point() {
    for index in 0..3 {
        for inject_at in INJECTION_POINTS {
            let (clock, fixture, mut reader) = hooked_fixture();
            let partition = fixture.partition("t", index);
            clock.set_hook(move |read_count| {
                if read_count == inject_at {
                    append(&partition, 1);
                }
            });
            let records = poll_expecting_wakeup(&mut reader).unwrap();
            assert_eq!(one_partition(&records).partition(), index, "{inject_at}");
            assert!(reader.listener_count() <= 2, "only the idle partitions keep their listeners");
        }
    }
}

#[test]
fn topic_change_wakes_poll_at_any_point() {
    for inject_at in INJECTION_POINTS {
        let (clock, fixture, mut reader) = hooked_fixture();
        clock.set_hook(move |read_count| {
            if read_count == inject_at {
                let storage = &fixture.storage;
                let id = 1;
                let mut partitions =
                    fixture.node.local_topics().get("t").unwrap().local_partitions().cloned().collect::<Vec<_>>();
                partitions.push(fixture.open_partition(storage, id, "t", 3));
                append(&partitions[3], 1);
                let mut topics = Topics::clone(&fixture.node.local_topics().snapshot());
                insert_topic(&mut topics, "t", id, partitions);
                fixture.node.local_topics().publish(topics);
            }
        });
        assert_eq!(one_partition(&poll_expecting_wakeup(&mut reader).unwrap()).partition(), 3, "{inject_at}");

        let (clock, fixture, mut reader) = hooked_fixture();
        clock.set_hook(move |read_count| {
            if read_count == inject_at {
                fixture.delete_topic("t");
            }
        });
        let result = poll_expecting_wakeup(&mut reader).map(drop);
        assert!(matches!(result, Err(Error::UnknownTopic { .. })), "{inject_at}: {result:?}");
    }
}

/// Only the partition added during the poll receives a record.
#[test]
fn partition_added_during_poll_wakes_it() {
    let (clock, fixture, mut reader) = hooked_fixture();
    clock.set_hook(move |read_count| match read_count {
        3 => fixture.ensure_topic("t", 1, 4),
        5.. => append(&fixture.partition("t", 3), 1),
        _ => {}
    });
    assert_eq!(one_partition(&poll_expecting_wakeup(&mut reader).unwrap()).partition(), 3);
}

#[test]
fn close_wakes_poll_even_when_paused() {
    for inject_at in INJECTION_POINTS {
        for paused in [false, true] {
            let (clock, fixture, mut reader) = hooked_fixture();
            if paused {
                reader.pause(PartitionSelector::All).unwrap();
            }
            clock.set_hook(move |read_count| {
                if read_count == inject_at {
                    fixture.node.mark_closed();
                }
            });
            let result = poll_expecting_wakeup(&mut reader).map(drop);
            assert!(matches!(result, Err(Error::Closed { .. })), "{inject_at}, {paused}: {result:?}");
        }
    }
}

#[test]
fn waker_interrupts_one_poll_even_when_paused() {
    for inject_at in INJECTION_POINTS {
        for paused in [false, true] {
            let (clock, fixture, mut reader) = hooked_fixture();
            if paused {
                reader.pause(PartitionSelector::All).unwrap();
            }
            let waker = reader.waker();
            clock.set_hook(move |read_count| {
                if read_count == inject_at {
                    waker.wake();
                }
            });
            assert!(poll_expecting_wakeup(&mut reader).unwrap().is_empty(), "{inject_at}, {paused}");
            // Available records are returned first. The two wake-ups then interrupt exactly one poll.
            reader.resume(PartitionSelector::All).unwrap();
            let waker = reader.waker();
            waker.wake();
            waker.clone().wake();
            fixture.append("t", 1, 1);
            assert!(!poll_expecting_wakeup(&mut reader).unwrap().is_empty());
            assert!(poll_expecting_wakeup(&mut reader).unwrap().is_empty());
            let start = SystemClock.monotonic();
            assert!(reader.poll(Duration::from_millis(5)).unwrap().is_empty());
            assert!(SystemClock.monotonic().since(start) >= Duration::from_millis(5));
        }
    }
}

/// Polls on a new thread, and calls `trigger` once that thread is running.
fn poll_concurrently(reader: &mut Reader, trigger: impl FnOnce()) -> Result<Vec<u64>> {
    thread::scope(|scope| {
        let (started_tx, started_rx) = mpsc::channel();
        let poller = scope.spawn(move || {
            started_tx.send(()).unwrap();
            let records = poll_expecting_wakeup(reader)?;
            Ok(records.iter().map(|record| record.offset().0).collect())
        });
        started_rx.recv().unwrap();
        trigger();
        poller.join().unwrap()
    })
}

#[test]
fn concurrent_append_wakes_poll() {
    let fixture = system_clock_fixture();
    fixture.ensure_topic("t", 1, 3);
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    for round in 0..ROUNDS {
        let index = u32::try_from(round % 3).unwrap();
        let offsets = poll_concurrently(&mut reader, || fixture.append("t", index, 1));
        assert_eq!(offsets.unwrap(), [round / 3], "round {round}");
    }
}

#[test]
fn waker_interrupts_poll_from_another_thread() {
    let fixture = system_clock_fixture();
    fixture.ensure_topic("t", 1, 3);
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    let waker = reader.waker();
    for round in 0..ROUNDS {
        assert!(poll_concurrently(&mut reader, || waker.wake()).unwrap().is_empty(), "round {round}");
    }
}

/// Each record is appended only after the previous one was received, so nearly every poll blocks.
#[test]
fn blocked_reader_receives_each_record() {
    let fixture = system_clock_fixture();
    fixture.ensure_topic("t", 1, 2);
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    thread::scope(|scope| {
        let (request_tx, request_rx) = mpsc::channel();
        let fixture = &fixture;
        scope.spawn(move || {
            for partition in request_rx {
                fixture.append("t", partition, 1);
            }
        });
        for round in 0..ROUNDS * 5 {
            let index = u32::try_from(round % 2).unwrap();
            request_tx.send(index).unwrap();
            let records = poll_expecting_wakeup(&mut reader).unwrap();
            assert!(!records.is_empty(), "round {round}: poll returned no records");
            assert_eq!(one_partition(&records).partition(), index);
        }
        drop(request_tx);
    });
}

#[test]
fn concurrent_topic_deletion_wakes_poll() {
    for round in 0..ROUNDS {
        let fixture = system_clock_fixture();
        fixture.ensure_topic("t", 1, 1);
        let mut reader = fixture.reader().topics(["t"]).open().unwrap();
        let partition = fixture.partition("t", 0);
        let result = poll_concurrently(&mut reader, || {
            fixture.delete_topic("t");
            partition.close().unwrap();
        });
        assert!(matches!(result, Err(Error::UnknownTopic { .. })), "round {round}: {result:?}");
    }
}

#[test]
fn append_wakes_poll_with_infinite_timeout() {
    let (clock, fixture, mut reader) = hooked_fixture();
    let partition = fixture.partition("t", 0);
    clock.set_hook(move |read_count| {
        if read_count == 3 {
            append(&partition, 1);
        }
    });
    assert!(!reader.poll(Duration::MAX).unwrap().is_empty());
}

#[test]
fn idle_poll_times_out_without_spinning() {
    let (clock, fixture, mut reader) = hooked_fixture();
    fixture.append("t", 1, 1);
    assert!(!poll_expecting_wakeup(&mut reader).unwrap().is_empty());
    let reads_before = clock.reads.load(Ordering::Relaxed);
    let start = SystemClock.monotonic();
    assert!(reader.poll(Duration::from_millis(50)).unwrap().is_empty());
    let elapsed = SystemClock.monotonic().since(start);
    assert!(elapsed >= Duration::from_millis(50) && elapsed < LONG_TIMEOUT, "{elapsed:?}");
    let clock_reads = clock.reads.load(Ordering::Relaxed) - reads_before;
    assert!(clock_reads < 20, "poll read the clock {clock_reads} times");
}

#[test]
fn each_idle_partition_keeps_one_listener_until_it_is_paused() {
    let fixture = system_clock_fixture();
    fixture.ensure_topic("t", 1, 3);
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    for _ in 0..2 {
        assert!(reader.poll(Duration::from_millis(1)).unwrap().is_empty());
        assert_eq!(reader.listener_count(), 3);
    }
    reader.pause(PartitionSelector::All).unwrap();
    assert_eq!(reader.listener_count(), 0);
}

#[test]
fn poll_visits_only_the_partitions_that_changed() {
    let fixture = system_clock_fixture();
    fixture.ensure_topic("t", 1, 100);
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    assert!(reader.try_poll().unwrap().is_empty());
    assert_eq!(reader.visit_count(), 100);
    for timeout in [Duration::ZERO, Duration::from_millis(1)].repeat(10) {
        assert!(reader.poll(timeout).unwrap().is_empty());
    }
    assert_eq!(reader.visit_count(), 100);

    // One visit returns the record, and the next finds the partition idle again.
    for index in [43, 17, 99, 0] {
        fixture.append("t", index, 1);
        assert_eq!(one_partition(&poll_expecting_wakeup(&mut reader).unwrap()).partition(), index);
        assert!(reader.try_poll().unwrap().is_empty());
    }
    assert_eq!(reader.visit_count(), 108);

    let waker = reader.waker();
    assert!(poll_concurrently(&mut reader, || waker.wake()).unwrap().is_empty());
    assert_eq!(reader.visit_count(), 108);
}

#[test]
fn append_is_noticed_after_new_partitions_shift_assignment_indexes() {
    let fixture = Fixture::new();
    fixture.ensure_topic("a", 1, 1);
    fixture.ensure_topic("b", 2, 2);
    let mut reader = fixture.reader().topics(["a", "b"]).open().unwrap();
    assert!(reader.try_poll().unwrap().is_empty());
    fixture.ensure_topic("a", 1, 3);
    assert!(reader.try_poll().unwrap().is_empty());
    fixture.append("b", 1, 1);
    let records = reader.try_poll().unwrap();
    let records = one_partition(&records);
    assert_eq!((records.topic(), records.partition()), ("b", 1));
}

#[test]
fn zero_timeout_does_not_block() {
    let fixture = Fixture::new(); // The manual clock never advances.
    fixture.ensure_topic("t", 1, 1);
    let mut reader = fixture.reader().topics(["t"]).open().unwrap();
    assert!(reader.poll(Duration::ZERO).unwrap().is_empty());
    fixture.append("t", 0, 1);
    assert!(!reader.poll(Duration::ZERO).unwrap().is_empty());
}
