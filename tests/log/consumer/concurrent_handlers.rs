//! Tests the order, bounds, retries and handover of the records that concurrent handlers receive.
//!
//! A string such as `"aab-"` gives the keys of a partition's records, one character for each. A `-` stands for no key.

use std::collections::VecDeque;
use std::time::Duration;

use taffrail::consumer::{PendingRecord, ProcessingOrder};
use taffrail::storage::MemoryStorage;
use taffrail::types::Compression;
use taffrail::{Consumer, Error, Log, Offset, Record, TopicConfig};

use super::processing::{committed, drain_pending};
use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::RecordingListener;

local_and_remote!(
    one_record_of_a_key_is_pending_at_a_time,
    order_can_be_turned_off,
    next_record_of_a_key_waits_for_no_commit_and_no_timer,
    limit_on_records_covers_all_partitions,
    limit_on_bytes_counts_decompressed_records,
    stuck_key_stops_only_its_partition,
    stuck_partition_leaves_room_for_an_inherited_one,
    seeks_do_not_count_as_finished_work,
    only_busy_partition_borrows_from_the_idle_ones,
    waiting_in_the_queue_is_not_an_error,
    dropped_record_alone_is_returned_again,
    panic_repeats_only_its_record,
    backoff_doubles,
    record_that_keeps_failing_is_reported,
    record_that_is_never_finished_is_reported,
    seek_does_not_skip_an_earlier_unfinished_record,
    record_that_a_seek_fetches_again_waits_for_its_first_handler,
    paused_partition_returns_no_held_back_record,
    ordinary_poll_does_not_overtake_unfinished_records,
    transaction_does_not_skip_held_back_records,
    handover_repeats_nothing,
    other_partitions_continue_during_a_handover,
    last_dropped_record_goes_to_the_next_owner,
    handover_gives_up_before_the_member_is_removed,
    stuck_partition_does_not_stop_those_that_move_with_it,
    handover_does_not_wait_for_a_deleted_topic,
    recreated_topic_is_assigned_after_the_deleted_one_is_revoked,
    slow_handover_repeats_nothing,
    record_of_a_removed_member_is_lost,
    graceful_stop_repeats_nothing,
    graceful_stop_reports_its_timeout,
    graceful_stop_reports_lost_partitions,
    limits_of_zero_are_rejected,
);

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

pub(super) fn send(fixture: &ClientFixture, partition: u32, keys: &str) {
    let producer = fixture.log.producer().linger(HOUR).open().unwrap();
    for key in keys.as_bytes().chunks(1) {
        let record = Record::new("v").partition(partition);
        let record = if key == b"-" { record } else { record.key(key) };
        let _ = producer.send("t", record).unwrap();
    }
    producer.close().unwrap();
}

/// Creates the topic `t`, and sends the same keys to each of its partitions.
pub(super) fn setup(mode: Mode, partitions: u32, keys: &str) -> ClientFixture {
    let fixture = ClientFixture::with_topic(mode, "t", partitions);
    (0..partitions).for_each(|partition| send(&fixture, partition, keys));
    fixture
}

pub(super) fn member(fixture: &ClientFixture) -> Consumer {
    fixture.member("t").open().unwrap()
}

/// Returns all records that polls return now, sorted by partition and offset.
pub(super) fn drain(fixture: &ClientFixture, consumer: &mut Consumer) -> Vec<PendingRecord> {
    drain_pending(fixture, consumer).unwrap()
}

pub(super) fn offsets(records: &[PendingRecord]) -> Vec<u64> {
    records.iter().map(|record| record.offset().0).collect()
}

pub(super) fn finish(records: impl IntoIterator<Item = PendingRecord>) {
    records.into_iter().for_each(PendingRecord::done);
}

/// Finishes all records until there are no more, and returns their partitions and offsets in the order of their polls.
pub(super) fn finish_all(fixture: &ClientFixture, consumer: &mut Consumer) -> Vec<(u32, u64)> {
    let mut finished = Vec::new();
    loop {
        let mut records = consumer.poll_pending(Duration::ZERO).unwrap();
        if records.is_empty() {
            records = drain(fixture, consumer);
        }
        if records.is_empty() {
            return finished;
        }
        finished.extend(records.iter().map(|record| (record.partition(), record.offset().0)));
        finish(records);
    }
}

/// Polls each of `consumers` twice per second, and returns the records that each one has received.
pub(super) fn poll_for<const N: usize>(
    fixture: &ClientFixture,
    mut consumers: [&mut Consumer; N],
    seconds: u32,
) -> [Vec<PendingRecord>; N] {
    let mut received = [const { Vec::new() }; N];
    for _ in 0..2 * seconds {
        fixture.advance(SECOND / 2);
        for (consumer, received) in consumers.iter_mut().zip(&mut received) {
            received.extend(consumer.poll_pending(Duration::ZERO).unwrap());
        }
    }
    for (consumer, received) in consumers.iter_mut().zip(&mut received) {
        received.extend(drain(fixture, consumer));
    }
    received
}

fn reported_records(fixture: &ClientFixture) -> Vec<String> {
    let errors = fixture.log.background_errors();
    errors.iter().filter(|error| matches!(error, Error::UnfinishedRecord { .. })).map(ToString::to_string).collect()
}

fn one_record_of_a_key_is_pending_at_a_time(mode: Mode) {
    let fixture = setup(mode, 1, "aab--ba");
    let mut consumer = member(&fixture);
    let mut records = drain(&fixture, &mut consumer);
    assert_eq!(offsets(&records), [0, 2, 3, 4]);
    records.remove(1).done();
    let second_b = drain(&fixture, &mut consumer);
    assert_eq!(offsets(&second_b), [5]);
    finish(records);
    assert_eq!(finish_all(&fixture, &mut consumer), [(0, 1), (0, 6)]);
}

fn order_can_be_turned_off(mode: Mode) {
    let fixture = setup(mode, 1, "aaa");
    let mut consumer = fixture.member("t").processing_order(ProcessingOrder::Unordered).open().unwrap();
    assert_eq!(offsets(&drain(&fixture, &mut consumer)), [0, 1, 2]);
}

/// Neither time passes nor a request completes during the loop, and the records exceed the limit.
fn next_record_of_a_key_waits_for_no_commit_and_no_timer(mode: Mode) {
    let fixture = setup(mode, 1, &"a".repeat(20));
    let mut consumer = fixture.member("t").max_pending_records(3).open().unwrap();
    let mut records = drain(&fixture, &mut consumer);
    for offset in 1..20 {
        finish(records);
        records = consumer.poll_pending(Duration::ZERO).unwrap();
        assert_eq!(offsets(&records), [offset]);
    }
}

fn limit_on_records_covers_all_partitions(mode: Mode) {
    let fixture = setup(mode, 6, &"-".repeat(400));
    let mut consumer = member(&fixture);
    let records = drain(&fixture, &mut consumer);
    assert!((900..=1000).contains(&records.len()), "{} records", records.len());
    for partition in 0..6 {
        assert!(records.iter().filter(|record| record.partition() == partition).count() >= 1000 / 2 / 6);
    }
    let remaining = 6 * 400 - records.len();
    finish(records);
    assert_eq!(finish_all(&fixture, &mut consumer).len(), remaining);
}

fn limit_on_bytes_counts_decompressed_records(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 3);
    let compression = if cfg!(feature = "lz4") { Compression::Lz4 } else { Compression::None };
    let producer = fixture.log.producer().linger(HOUR).compression(compression).open().unwrap();
    for index in 0..120 {
        let _ = producer.send("t", Record::new(&[0; 1000]).partition(index % 3)).unwrap();
    }
    producer.close().unwrap();
    let mut consumer = fixture.member("t").max_pending_bytes(29_500).open().unwrap();
    let records = drain(&fixture, &mut consumer);
    assert!((27..=30).contains(&records.len()), "{} records", records.len());
    let remaining = 120 - records.len();
    finish(records);
    assert_eq!(finish_all(&fixture, &mut consumer).len(), remaining);
}

fn stuck_key_stops_only_its_partition(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 6);
    (0..5).for_each(|partition| send(&fixture, partition, &format!("{}b", "a".repeat(40))));
    let mut consumer = fixture.member("t").max_pending_records(24).open().unwrap();
    let stuck = drain(&fixture, &mut consumer);
    assert_eq!(offsets(&stuck), [0; 5]);
    for _ in 0..2 {
        send(&fixture, 5, &"a".repeat(30));
        assert_eq!(finish_all(&fixture, &mut consumer).len(), 30);
    }
}

fn stuck_partition_leaves_room_for_an_inherited_one(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 2);
    let mut first = fixture.member("t").max_pending_records(20).open().unwrap();
    let mut second = member(&fixture);
    poll_for(&fixture, [&mut first, &mut second], 15);
    let own = first.assignment()[0].partition;
    send(&fixture, own, &"a".repeat(30));
    let _stuck = drain(&fixture, &mut first);
    second.close().unwrap();
    poll_for(&fixture, [&mut first], 15);
    send(&fixture, 1 - own, &"-".repeat(30));
    assert_eq!(finish_all(&fixture, &mut first).len(), 30);
}

fn seeks_do_not_count_as_finished_work(mode: Mode) {
    let fixture = setup(mode, 1, &"a".repeat(990));
    let mut consumer = member(&fixture);
    let _slow = drain(&fixture, &mut consumer);
    for _ in 0..11 {
        consumer.seek(("t", 0), Offset(1)).unwrap();
        drain(&fixture, &mut consumer);
    }
    send(&fixture, 0, "b");
    assert_eq!(offsets(&drain(&fixture, &mut consumer)), [990]);
}

fn only_busy_partition_borrows_from_the_idle_ones(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 10);
    send(&fixture, 7, &"-".repeat(100));
    let mut consumer = fixture.member("t").max_pending_records(100).open().unwrap();
    assert_eq!(drain(&fixture, &mut consumer).len(), 30);
}

/// One handler takes half a second for each record, so most records wait far longer than `max_poll_interval`.
fn waiting_in_the_queue_is_not_an_error(mode: Mode) {
    let fixture = setup(mode, 2, &"-".repeat(11_000));
    let mut consumer = fixture.member("t").max_poll_interval(3 * SECOND).open().unwrap();
    let mut queue = VecDeque::new();
    while queue.is_empty() {
        fixture.advance(SECOND / 2);
        queue.extend(consumer.poll_pending(Duration::ZERO).unwrap());
    }
    for _ in 0..80 {
        finish(queue.pop_front());
        fixture.advance(SECOND / 2);
        queue.extend(consumer.poll_pending(Duration::ZERO).unwrap());
    }
    assert!(queue.len() <= 1000, "{} records are queued", queue.len());
    assert!(reported_records(&fixture).is_empty());
}

fn dropped_record_alone_is_returned_again(mode: Mode) {
    let fixture = setup(mode, 1, "abab");
    let mut consumer = member(&fixture);
    let mut records = drain(&fixture, &mut consumer);
    assert_eq!(records[0].attempt(), 1);
    records.pop().unwrap().done();
    drop(records);
    let other_key = consumer.poll_pending(Duration::ZERO).unwrap();
    assert_eq!(offsets(&other_key), [3]);
    finish(other_key);
    consumer.commit().unwrap();
    assert_eq!(committed(&fixture), [0]);

    fixture.advance(SECOND);
    let repeated = drain(&fixture, &mut consumer);
    assert_eq!(offsets(&repeated), [0]);
    assert_eq!(repeated[0].attempt(), 2);
    finish(repeated);
    assert_eq!(finish_all(&fixture, &mut consumer), [(0, 2)]);
}

fn panic_repeats_only_its_record(mode: Mode) {
    let fixture = setup(mode, 2, "abc");
    let mut consumer = member(&fixture);
    let mut records = drain(&fixture, &mut consumer);
    let record = records.remove(1);
    let handler = std::thread::spawn(move || {
        let _record = record;
        std::panic::resume_unwind(Box::new("the handler has a bug"));
    });
    assert!(handler.join().is_err());
    finish(records);
    fixture.advance(SECOND);
    assert_eq!(finish_all(&fixture, &mut consumer), [(0, 1)]);
}

fn backoff_doubles(mode: Mode) {
    let fixture = setup(mode, 1, "a");
    let mut consumer = member(&fixture);
    let mut records = drain(&fixture, &mut consumer);
    for millis in [100, 200, 400, 800, 1600, 3200, 5000, 5000] {
        drop(records);
        fixture.advance(Duration::from_millis(millis - 1));
        assert!(consumer.poll_pending(Duration::ZERO).unwrap().is_empty());
        fixture.advance(Duration::from_millis(1));
        records = consumer.poll_pending(Duration::ZERO).unwrap();
        assert_eq!(offsets(&records), [0], "after {millis} ms");
    }
}

fn record_that_keeps_failing_is_reported(mode: Mode) {
    let fixture = setup(mode, 1, "a");
    let mut consumer = member(&fixture);
    drop(drain(&fixture, &mut consumer));
    for _ in 0..80 {
        fixture.advance(SECOND / 2);
        drop(consumer.poll_pending(Duration::ZERO).unwrap());
    }
    let expected = "the record at offset 0 of t-0 is unfinished: its handler keeps dropping it, and should give up \
                    if it can never succeed";
    assert_eq!(reported_records(&fixture), [expected]);
}

fn record_that_is_never_finished_is_reported(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    send(&fixture, 0, &"-".repeat(11_500));
    let mut consumer = fixture.member("t").max_poll_interval(4 * SECOND).open().unwrap();
    let mut records = drain(&fixture, &mut consumer);
    let stuck = records.remove(7);
    let mut finished = records.len();
    finish(records);
    finished += finish_all(&fixture, &mut consumer).len();
    assert!((10_000..11_010).contains(&finished), "{finished} records");
    let [received] = poll_for(&fixture, [&mut consumer], 10);
    assert!(received.is_empty());
    let expected = "the record at offset 7 of t-0 is unfinished: its handler has kept it for longer than \
                    `max_poll_interval`";
    assert_eq!(reported_records(&fixture), [expected]);
    stuck.done();
    assert_eq!(finish_all(&fixture, &mut consumer).len(), 11_499 - finished);
}

fn seek_does_not_skip_an_earlier_unfinished_record(mode: Mode) {
    let fixture = setup(mode, 1, "----------");
    let mut consumer = member(&fixture);
    let mut records = drain(&fixture, &mut consumer);
    let seventh = records.remove(7);
    let third = records.remove(3);
    finish(records);
    drop(seventh);
    consumer.seek(("t", 0), Offset(7)).unwrap();
    assert_eq!(finish_all(&fixture, &mut consumer), [(0, 7), (0, 8), (0, 9)]);
    drop(third);
    consumer.commit().unwrap();
    assert_eq!(committed(&fixture), [3]);

    consumer.seek_to_end("t").unwrap();
    fixture.advance(SECOND);
    assert_eq!(finish_all(&fixture, &mut consumer), [(0, 3)]);
    consumer.commit().unwrap();
    assert_eq!(committed(&fixture), [10]);
}

fn record_that_a_seek_fetches_again_waits_for_its_first_handler(mode: Mode) {
    let fixture = setup(mode, 1, "ab");
    let mut consumer = member(&fixture);
    let mut records = drain(&fixture, &mut consumer);
    records.pop().unwrap().done();
    consumer.seek_to_committed("t").unwrap();
    assert_eq!(finish_all(&fixture, &mut consumer), [(0, 1)]);
    finish(records);
    assert_eq!(finish_all(&fixture, &mut consumer), [(0, 0)]);
}

fn paused_partition_returns_no_held_back_record(mode: Mode) {
    let fixture = setup(mode, 1, "aa");
    let mut consumer = member(&fixture);
    finish(drain(&fixture, &mut consumer));
    consumer.pause("t").unwrap();
    assert!(drain(&fixture, &mut consumer).is_empty());
    consumer.resume("t").unwrap();
    assert_eq!(finish_all(&fixture, &mut consumer), [(0, 1)]);
}

fn ordinary_poll_does_not_overtake_unfinished_records(mode: Mode) {
    let fixture = setup(mode, 1, "aa");
    let mut consumer = member(&fixture);
    let records = drain(&fixture, &mut consumer);
    send(&fixture, 0, "a");
    assert!(fixture.drain(&mut consumer).is_empty());
    finish(records);
    let offsets: Vec<_> = fixture.drain(&mut consumer).into_iter().map(|(_, offset)| offset).collect();
    assert_eq!(offsets, [1, 2]);
}

fn transaction_does_not_skip_held_back_records(mode: Mode) {
    let fixture = setup(mode, 1, "aaa");
    let mut consumer = member(&fixture);
    finish(drain(&fixture, &mut consumer));
    consumer.commit().unwrap();
    let mut producer = fixture.log.transactional_producer("p").open().unwrap();
    consumer.begin_transaction(&mut producer).unwrap().commit().unwrap();
    assert_eq!(committed(&fixture), [1]);
}

/// In each partition, the offsets 2 and 3 are done while 0 is pending and 1 is held back. The first member never
/// commits by itself.
fn handover_repeats_nothing(mode: Mode) {
    let fixture = setup(mode, 2, "aabbaa");
    let mut first = member(&fixture);
    let (running, second_key): (Vec<_>, Vec<_>) =
        drain(&fixture, &mut first).into_iter().partition(|record| record.offset().0 == 0);
    finish(second_key);
    assert_eq!(finish_all(&fixture, &mut first), [(0, 3), (1, 3)]);

    let mut second = member(&fixture);
    let received = poll_for(&fixture, [&mut first, &mut second], 15);
    assert!(received.iter().all(Vec::is_empty), "{received:?}");
    assert!(second.assignment().is_empty());
    assert!(!running.iter().any(PendingRecord::is_lost));

    finish(running);
    let finished_by_first = finish_all(&fixture, &mut first);
    let [_, received] = poll_for(&fixture, [&mut first, &mut second], 15);
    let moved = second.assignment()[0].partition;
    let of_moved: Vec<_> = finished_by_first.iter().filter(|(partition, _)| *partition == moved).collect();
    assert_eq!(of_moved, [&(moved, 1)]);
    assert_eq!(offsets(&received), [4]);
}

fn other_partitions_continue_during_a_handover(mode: Mode) {
    let fixture = setup(mode, 2, "a");
    let mut first = member(&fixture);
    let _running = drain(&fixture, &mut first);
    let mut second = member(&fixture);
    poll_for(&fixture, [&mut first, &mut second], 15);
    (0..2).for_each(|partition| send(&fixture, partition, "bbb"));
    assert_eq!(finish_all(&fixture, &mut first).len(), 3);
    assert_eq!(first.assignment().len(), 2);
}

fn last_dropped_record_goes_to_the_next_owner(mode: Mode) {
    let fixture = setup(mode, 2, "ab");
    let mut first = member(&fixture);
    let (running, earlier): (Vec<_>, Vec<_>) =
        drain(&fixture, &mut first).into_iter().partition(|record| record.offset().0 == 1);
    finish(earlier);
    let mut second = member(&fixture);
    poll_for(&fixture, [&mut first, &mut second], 15);
    drop(running);
    let [by_first, by_second] = poll_for(&fixture, [&mut first, &mut second], 15);
    assert_eq!(offsets(&by_first), [1]);
    assert_eq!(offsets(&by_second), [1]);
    assert_ne!(by_first[0].partition(), by_second[0].partition());
}

fn handover_gives_up_before_the_member_is_removed(mode: Mode) {
    let fixture = setup(mode, 2, "ab");
    let mut first = fixture.member("t").max_poll_interval(20 * SECOND).open().unwrap();
    let (stuck, earlier): (Vec<_>, Vec<_>) =
        drain(&fixture, &mut first).into_iter().partition(|record| record.offset().0 == 1);
    finish(earlier);
    let member_id = first.member_id();
    let mut second = member(&fixture);
    let [_, received] = poll_for(&fixture, [&mut first, &mut second], 15);
    assert!(received.is_empty());
    let [_, received] = poll_for(&fixture, [&mut first, &mut second], 16);
    assert_eq!(offsets(&received), [1]);
    assert_eq!(first.member_id(), member_id);
    for record in &stuck {
        assert_eq!(record.is_lost(), record.partition() == received[0].partition());
    }
}

/// Finishes the records that `consumer` returns for some seconds, except that it drops those with the key `x`. Returns
/// the partitions of the finished ones.
pub(super) fn finish_all_but_x(fixture: &ClientFixture, consumer: &mut Consumer, seconds: u32) -> Vec<u32> {
    let mut partitions = Vec::new();
    for _ in 0..seconds {
        let [mut records] = poll_for(fixture, [&mut *consumer], 1);
        records.retain(|record| record.key_str() != Some("x"));
        partitions.extend(records.iter().map(|record| record.partition()));
        finish(records);
    }
    partitions
}

/// Two of the four partitions move, whichever they are. The odd ones have a record that always fails.
fn stuck_partition_does_not_stop_those_that_move_with_it(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 4);
    (0..4).for_each(|partition| send(&fixture, partition, if partition % 2 == 1 { "xa" } else { "aa" }));
    let mut first = fixture.member("t").max_poll_interval(40 * SECOND).open().unwrap();
    finish_all_but_x(&fixture, &mut first, 2);
    let mut second = member(&fixture);
    poll_for(&fixture, [&mut second], 1);
    finish_all_but_x(&fixture, &mut first, 3);
    let [received] = poll_for(&fixture, [&mut second], 3);
    assert!(received.is_empty(), "{received:?}");
    assert_eq!(first.assignment().len(), 3);
    assert!(matches!(&second.assignment()[..], [moved] if moved.partition % 2 == 0));

    while first.assignment().len() == 3 {
        finish_all_but_x(&fixture, &mut first, 1);
    }
    let [received] = poll_for(&fixture, [&mut second], 10);
    assert!(!received.is_empty() && received.iter().all(|record| record.partition() % 2 == 1), "{received:?}");
}

fn handover_does_not_wait_for_a_deleted_topic(mode: Mode) {
    let fixture = setup(mode, 1, "xa");
    let mut consumer = member(&fixture);
    finish_all_but_x(&fixture, &mut consumer, 2);
    fixture.log.delete_topic("t").unwrap();
    fixture.create_topic("t", 1);
    send(&fixture, 0, "b");
    assert_eq!(finish_all_but_x(&fixture, &mut consumer, 15), [0]);
}

fn recreated_topic_is_assigned_after_the_deleted_one_is_revoked(mode: Mode) {
    let fixture = setup(mode, 1, "a");
    let listener = RecordingListener::default();
    let mut consumer = fixture.member("t").rebalance_listener(listener.clone()).open().unwrap();
    let pending = drain(&fixture, &mut consumer);
    fixture.log.delete_topic("t").unwrap();
    fixture.create_topic("t", 1);
    send(&fixture, 0, "a");
    let [early] = poll_for(&fixture, [&mut consumer], 8);
    finish(pending);
    let [late] = poll_for(&fixture, [&mut consumer], 3);
    assert_eq!(listener.take_events(), ["assigned t-0", "revoked t-0", "assigned t-0"]);
    assert_eq!((early.len(), late.len()), (0, 1));
}

/// Each partition has 30 records of one key in its gap, and the one that stays then has a backlog without keys. One
/// handler finishes 50 records per second in the order of their polls. Behind a full queue, the gap takes longer than
/// `max_poll_interval`.
fn slow_handover_repeats_nothing(mode: Mode) {
    let fixture = setup(mode, 2, &format!("{}b", "a".repeat(30)));
    let mut first = fixture.member("t").max_pending_records(320).max_poll_interval(50 * SECOND).open().unwrap();
    let (mut queue, second_key): (VecDeque<_>, VecDeque<_>) =
        drain(&fixture, &mut first).into_iter().partition(|record| record.offset().0 == 0);
    finish(second_key);
    let mut second = member(&fixture);
    poll_for(&fixture, [&mut first, &mut second], 6);
    (0..2).for_each(|partition| send(&fixture, partition, &"-".repeat(3000)));
    while first.assignment().len() == 2 {
        for _ in 0..25 {
            queue.extend(first.poll_pending(Duration::ZERO).unwrap());
            finish(queue.pop_front());
        }
        fixture.advance(SECOND / 2);
    }
    let moved = 1 - first.assignment()[0].partition;
    assert_eq!(committed(&fixture)[moved as usize], 31);
}

fn record_of_a_removed_member_is_lost(mode: Mode) {
    let fixture = setup(mode, 1, "aa");
    let mut consumer = fixture.member("t").max_poll_interval(3 * SECOND).open().unwrap();
    let old = drain(&fixture, &mut consumer);
    assert!(!old[0].is_lost());
    fixture.poll_for(&mut [], 5);
    assert!(old[0].is_lost());

    // The member gets the partition back, but its key is still in the old handler.
    let [received] = poll_for(&fixture, [&mut consumer], 5);
    assert_eq!(consumer.assignment().len(), 1);
    assert!(received.is_empty());
    assert!(old[0].is_lost());
    finish(old);
    assert_eq!(finish_all(&fixture, &mut consumer), [(0, 0), (0, 1)]);
}

fn graceful_stop_repeats_nothing(mode: Mode) {
    let fixture = setup(mode, 1, "aaabaa");
    let mut consumer = member(&fixture);
    finish(drain(&fixture, &mut consumer));
    let mut dispatched = Vec::new();
    let dispatch = |record: PendingRecord| {
        dispatched.push(record.offset().0);
        record.done();
    };
    consumer.close_gracefully(HOUR, dispatch).unwrap();
    assert_eq!(dispatched, [1, 2]);
    assert_eq!(finish_all(&fixture, &mut member(&fixture)), [(0, 4), (0, 5)]);
}

fn graceful_stop_reports_its_timeout(mode: Mode) {
    let fixture = setup(mode, 1, "abc");
    let mut consumer = member(&fixture);
    let mut records = drain(&fixture, &mut consumer);
    let running = records.remove(1);
    finish(records);
    let result = consumer.close_gracefully(Duration::ZERO, drop);
    assert!(matches!(result, Err(Error::UnfinishedRecord { offset: Offset(1), .. })), "{result:?}");
    assert!(running.is_lost());
    assert_eq!(committed(&fixture), [1]);
}

fn graceful_stop_reports_lost_partitions(mode: Mode) {
    let fixture = setup(mode, 1, "aaab");
    let mut consumer = fixture.member("t").max_poll_interval(3 * SECOND).open().unwrap();
    finish(drain(&fixture, &mut consumer));
    let block_for_too_long = |record: PendingRecord| {
        fixture.poll_for(&mut [], 5);
        record.done();
    };
    let result = consumer.close_gracefully(HOUR, block_for_too_long);
    assert!(matches!(result, Err(Error::UnknownMemberId { .. })), "{result:?}");
}

fn limits_of_zero_are_rejected(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let builders = [fixture.member("t").max_pending_records(0), fixture.member("t").max_pending_bytes(0)];
    for builder in builders {
        assert!(matches!(builder.open(), Err(Error::InvalidConfig { .. })));
    }
}

/// Each poll would block for an hour unless a handler's thread or the end of a backoff woke it.
#[test]
fn handlers_on_other_threads_wake_the_poll_and_the_stop() {
    let log = Log::builder("data").storage(MemoryStorage::new(1).shared()).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    let producer = log.producer().open().unwrap();
    for key in ["a", "a", "a", "b"] {
        let _ = producer.send("t", Record::new("v").key(key)).unwrap();
    }
    producer.close().unwrap();
    let mut consumer = log.consumer("g").subscribe(["t"]).max_poll_interval(HOUR).open().unwrap();
    let mut records = consumer.poll_pending(HOUR).unwrap();
    records.pop().unwrap().done();
    std::thread::scope(|scope| {
        scope.spawn(move || drop(records));
        let repeated = consumer.poll_pending(HOUR).unwrap();
        assert_eq!(offsets(&repeated), [0]);
        scope.spawn(move || finish(repeated));
        let start_handler = |record: PendingRecord| {
            scope.spawn(move || record.done());
        };
        consumer.close_gracefully(HOUR, start_handler).unwrap();
    });
    assert_eq!(log.describe_group("g").unwrap().offsets[0].committed.offset, Offset(4));
}

/// The batches take twice the memory that the consumer may use for them, so some must be read several times.
#[cfg(feature = "slow-tests")]
#[test]
fn partitions_whose_batches_do_not_fit_in_memory_still_take_turns() {
    const PARTITIONS: u32 = 40;
    let fixture = ClientFixture::with_topic(Mode::Local, "t", PARTITIONS);
    let producer = fixture.log.producer().batch_size(1_000_000).linger(HOUR).open().unwrap();
    for partition in 0..PARTITIONS {
        for _ in 0..90 {
            let _ = producer.send("t", Record::new(&[0; 10_000]).partition(partition)).unwrap();
        }
    }
    producer.close().unwrap();
    let mut consumer = fixture.member("t").max_bytes(16 << 20).max_pending_records(80).open().unwrap();
    let finished = finish_all(&fixture, &mut consumer);
    assert_eq!(finished.len(), 90 * PARTITIONS as usize);
    let first_half = &finished[..finished.len() / 2];
    assert!((0..PARTITIONS).all(|partition| first_half.contains(&(partition, 3))));
}
