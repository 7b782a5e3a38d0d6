//! Tests resets of a group whose consumers keep running.

use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::consumer::PendingRecord;
use taffrail::{Consumer, Error, Offset, Record};

use super::concurrent_handlers::{drain, finish, finish_all, finish_all_but_x, member, offsets, poll_for, send, setup};
use super::processing::committed;
use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::RecordingListener;

local_and_remote!(
    group_replays_one_partition_and_keeps_the_others,
    commit_of_the_previous_owner_does_not_undo_a_reset,
    partition_has_no_second_owner_until_the_first_has_polled,
    automatic_commits_leave_out_a_reset_partition,
    own_offsets_from_before_a_reset_are_rejected,
    transaction_with_input_from_before_a_reset_aborts,
    orders_that_arrive_after_a_reset_are_billed_once,
    shift_of_zero_moves_only_the_offsets_outside_the_log,
    consumer_with_assigned_partitions_continues_at_the_new_offset,
    transaction_with_assigned_partitions_aborts,
    only_the_resets_of_a_recreated_topic_count,
    record_that_keeps_failing_is_skipped_at_once,
    record_whose_handler_hangs_is_skipped_and_frees_its_key,
    replay_waits_for_a_running_handler,
    successor_of_a_static_member_starts_at_the_new_offset,
    group_without_members_is_reset_too,
);

const SECOND: Duration = Duration::from_secs(1);

#[track_caller]
fn assert_reset_error(result: taffrail::Result<()>, partition: u32) {
    let error = result.unwrap_err();
    assert!(error.to_string().contains(&format!("reset in t-{partition}")), "{error}");
}

fn reset(fixture: &ClientFixture, partition: u32, offset: u64) {
    let target = OffsetResetTarget::Offset(Offset(offset));
    let stored = fixture.log.reset_running_group("g", ("t", partition), target).unwrap();
    assert_eq!(stored, [(("t", partition).into(), Offset(offset))]);
}

/// Returns the partitions and offsets that `consumer` reads within some seconds.
fn read(fixture: &ClientFixture, consumer: &mut Consumer) -> Vec<(u32, u64)> {
    let mut received = Vec::new();
    for _ in 0..8 {
        fixture.advance(Duration::from_millis(500));
        let records = fixture.try_poll(consumer).unwrap();
        received.extend(records.iter().map(|record| (record.partition(), record.offset().0)));
    }
    received
}

fn group_replays_one_partition_and_keeps_the_others(mode: Mode) {
    let fixture = setup(mode, 2, "----");
    let mut consumer = fixture.member("t").auto_commit(Duration::from_secs(1)).open().unwrap();
    assert_eq!(read(&fixture, &mut consumer).len(), 8);
    let member_id = consumer.member_id();
    let refused = fixture.log.reset_group_offsets("g", "t", OffsetResetTarget::Earliest);
    assert!(matches!(refused, Err(Error::GroupNotEmpty { .. })), "{refused:?}");

    reset(&fixture, 1, 2);
    assert_eq!(read(&fixture, &mut consumer), [(1, 2), (1, 3)]);
    assert_eq!(committed(&fixture), [4, 4]);
    assert_eq!(consumer.member_id(), member_id);
}

fn commit_of_the_previous_owner_does_not_undo_a_reset(mode: Mode) {
    let fixture = setup(mode, 2, "----");
    let mut consumer = member(&fixture);
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 8);
    reset(&fixture, 0, 1);
    assert_reset_error(consumer.commit(), 0);
    assert_eq!(committed(&fixture), [1, 0]);
    consumer.commit().unwrap();
    assert_eq!(committed(&fixture), [1, 4]);
    assert_reset_error(consumer.commit_offsets([(("t", 0), Offset(3))]), 0);
    consumer.close().unwrap();
    assert_eq!(committed(&fixture), [1, 4]);
}

fn automatic_commits_leave_out_a_reset_partition(mode: Mode) {
    for closes_at_once in [false, true] {
        let fixture = setup(mode, 2, "----");
        let listener = RecordingListener { should_commit: true, ..RecordingListener::default() };
        let builder = fixture.member("t").auto_commit(Duration::from_secs(3600)).rebalance_listener(listener);
        let mut consumer = builder.open().unwrap();
        assert_eq!(fixture.join_and_drain(&mut consumer).len(), 8);
        reset(&fixture, 0, 1);
        if !closes_at_once {
            assert_eq!(read(&fixture, &mut consumer), [(0, 1), (0, 2), (0, 3)]);
        }
        consumer.close().unwrap();
        assert_eq!(committed(&fixture), [if closes_at_once { 1 } else { 4 }, 4]);
    }
}

/// The application keeps the offsets that it has processed, and commits all of them after each poll.
fn own_offsets_from_before_a_reset_are_rejected(mode: Mode) {
    for (stale, target) in [(4, 1), (1, 4)] {
        let fixture = setup(mode, 1, "----");
        let mut consumer = member(&fixture);
        fixture.join(&mut consumer).unwrap();
        consumer.pause(taffrail::consumer::PartitionSelector::All).unwrap();
        reset(&fixture, 0, target);
        assert_eq!(read(&fixture, &mut consumer), []);
        assert_reset_error(consumer.commit_offsets([(("t", 0), Offset(stale))]), 0);
        assert_eq!(committed(&fixture), [target]);

        consumer.resume("t").unwrap();
        send(&fixture, 0, "-");
        assert_eq!(read(&fixture, &mut consumer).first(), Some(&(0, target)));
        consumer.commit_offsets([(("t", 0), Offset(5))]).unwrap();
        consumer.commit_offsets([(("t", 0), Offset(0))]).unwrap();
    }
}

fn partition_has_no_second_owner_until_the_first_has_polled(mode: Mode) {
    let fixture = setup(mode, 2, "--");
    let mut first = member(&fixture);
    assert_eq!(fixture.join_and_drain(&mut first).len(), 4);
    fixture.log.reset_running_group("g", "t", OffsetResetTarget::Offset(Offset(1))).unwrap();
    let mut second = member(&fixture);
    assert_eq!(read(&fixture, &mut second), []);
    assert!(second.assignment().is_empty());

    let mut replayed = read(&fixture, &mut first);
    replayed.extend(read(&fixture, &mut second));
    replayed.sort_unstable();
    assert_eq!(replayed, [(0, 1), (1, 1)]);
}

/// The transaction may poll again before the reset, which stores its offsets, and after it, which releases its
/// partition.
fn transaction_with_input_from_before_a_reset_aborts(mode: Mode) {
    for (polls_before, polls_after) in [(0, 0), (1, 0), (1, 3)] {
        let fixture = setup(mode, 1, "----");
        fixture.create_topic("output", 1);
        let mut consumer = member(&fixture);
        let mut producer = fixture.log.transactional_producer("p").open().unwrap();
        let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
        assert_eq!(transaction.poll(10 * SECOND).unwrap().len(), 4);
        transaction.send("output", Record::new("v")).unwrap();
        (0..polls_before).for_each(|_| assert!(transaction.poll(Duration::ZERO).unwrap().is_empty()));
        reset(&fixture, 0, 3);
        for _ in 0..polls_after {
            fixture.advance(SECOND);
            assert!(transaction.poll(Duration::ZERO).unwrap().is_empty());
        }
        assert_reset_error(transaction.commit(), 0);
        assert_eq!(read(&fixture, &mut consumer), [(0, 3)]);
        assert_eq!(fixture.drain(&mut fixture.log.reader().topics(["output"]).open().unwrap()), []);
    }
}

fn orders_that_arrive_after_a_reset_are_billed_once(mode: Mode) {
    let fixture = setup(mode, 1, "--");
    fixture.create_topic("output", 1);
    let mut consumer = member(&fixture);
    let mut producer = fixture.log.transactional_producer("p").open().unwrap();
    let mut bill = || {
        let mut transaction = consumer.begin_transaction(&mut producer)?;
        for order in &transaction.poll(Duration::ZERO)? {
            transaction.send("output", Record::new(order.offset().to_string()))?;
        }
        transaction.commit()
    };
    for turn in 0..40 {
        if turn == 20 {
            reset(&fixture, 0, 2);
            send(&fixture, 0, "--");
        }
        if let Err(error) = bill() {
            assert_reset_error(Err(error), 0);
        }
        fixture.advance(SECOND / 5);
    }
    let mut reader = fixture.log.reader().topics(["output"]).open().unwrap();
    assert_eq!(fixture.drain_values(&mut reader), ["0", "1", "2", "3"]);
}

fn shift_of_zero_moves_only_the_offsets_outside_the_log(mode: Mode) {
    let fixture = setup(mode.without_tier(), 2, "----");
    fixture.log.reset_group_offsets("g", "t", OffsetResetTarget::Offset(Offset(1))).unwrap();
    let mut consumer = member(&fixture);
    consumer.pause("t").unwrap();
    fixture.poll_for(&mut [&mut consumer], 2);
    consumer.resume(("t", 0)).unwrap();
    assert_eq!(read(&fixture, &mut consumer), [(0, 1), (0, 2), (0, 3)]);
    for expected in [[4, 1], [4, 2]] {
        fixture.log.reset_running_group("g", "t", OffsetResetTarget::Shift(0)).unwrap();
        consumer.commit().unwrap();
        assert_eq!(committed(&fixture), expected);
        fixture.log.delete_records(("t", 1), Offset(2)).unwrap();
    }
}

fn consumer_with_assigned_partitions_continues_at_the_new_offset(mode: Mode) {
    for seeks_first in [false, true] {
        let fixture = setup(mode, 2, "----");
        let mut consumer = fixture.log.consumer("g").assign([("t", 0), ("t", 1)]).open().unwrap();
        if seeks_first {
            consumer.seek_to_beginning("t").unwrap();
        }
        assert_eq!(read(&fixture, &mut consumer).len(), 8);
        // The second reset has the same offset, and the consumer has committed nothing since the first.
        for _ in 0..2 {
            fixture.log.reset_group_offsets("g", ("t", 0), OffsetResetTarget::Offset(Offset(2))).unwrap();
            assert_reset_error(consumer.commit(), 0);
            assert_eq!(committed(&fixture)[0], 2);
            assert_eq!(read(&fixture, &mut consumer), [(0, 2), (0, 3)]);
        }
        consumer.commit().unwrap();
        assert_eq!(committed(&fixture), [4, 4]);
    }
}

fn only_the_resets_of_a_recreated_topic_count(mode: Mode) {
    for opens_again in [false, true] {
        let fixture = setup(mode.without_tier(), 1, "----");
        let open = || fixture.log.consumer("g").assign([("t", 0)]).open().unwrap();
        reset(&fixture, 0, 1);
        let mut consumer = open();
        assert_eq!(read(&fixture, &mut consumer).len(), 3);
        fixture.log.delete_topic("t").unwrap();
        fixture.create_topic("t", 1);
        if opens_again {
            consumer = open();
        }
        for _ in 0..2 {
            send(&fixture, 0, "--");
            // One poll of the first consumer reports the deletion.
            let _ = fixture.try_poll(&mut consumer);
            read(&fixture, &mut consumer);
            consumer.commit().unwrap();
        }
        assert_eq!(committed(&fixture), [4]);
        send(&fixture, 0, "--");
        read(&fixture, &mut consumer);
        reset(&fixture, 0, 1);
        assert_reset_error(consumer.commit(), 0);
    }
}

fn transaction_with_assigned_partitions_aborts(mode: Mode) {
    let fixture = setup(mode, 1, "----");
    let mut consumer = fixture.log.consumer("g").assign([("t", 0)]).open().unwrap();
    let mut producer = fixture.log.transactional_producer("p").open().unwrap();
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    assert_eq!(transaction.poll(10 * SECOND).unwrap().len(), 4);
    reset(&fixture, 0, 3);
    assert_reset_error(transaction.commit(), 0);
    assert_eq!(read(&fixture, &mut consumer), [(0, 3)]);
}

fn record_that_keeps_failing_is_skipped_at_once(mode: Mode) {
    let fixture = setup(mode, 1, "axb");
    let mut consumer = member(&fixture);
    finish_all_but_x(&fixture, &mut consumer, 2);
    reset(&fixture, 0, 2);
    assert_eq!(finish_all_but_x(&fixture, &mut consumer, 4), [0]);
    consumer.commit().unwrap();
    assert_eq!(committed(&fixture), [3]);
}

fn record_whose_handler_hangs_is_skipped_and_frees_its_key(mode: Mode) {
    let fixture = setup(mode, 1, "xx");
    let mut consumer = fixture.member("t").max_poll_interval(10 * SECOND).open().unwrap();
    let hung = drain(&fixture, &mut consumer);
    reset(&fixture, 0, 1);
    let [received] = poll_for(&fixture, [&mut consumer], 14);
    assert_eq!(offsets(&received), [1]);
    assert!(hung[0].is_lost());

    // The late end of the old handler affects no other record.
    send(&fixture, 0, "x");
    finish(hung);
    assert!(drain(&fixture, &mut consumer).is_empty());
    finish(received);
    assert_eq!(finish_all(&fixture, &mut consumer), [(0, 2)]);
}

fn replay_waits_for_a_running_handler(mode: Mode) {
    let fixture = setup(mode, 1, "ab");
    let mut consumer = member(&fixture);
    let mut running = drain(&fixture, &mut consumer);
    running.remove(0).done();
    reset(&fixture, 0, 0);
    let [received] = poll_for(&fixture, [&mut consumer], 20);
    assert!(received.is_empty());
    assert!(running.iter().all(PendingRecord::is_lost));
    finish(running);
    let [received] = poll_for(&fixture, [&mut consumer], 2);
    assert_eq!(offsets(&received), [0, 1]);
}

fn successor_of_a_static_member_starts_at_the_new_offset(mode: Mode) {
    let fixture = setup(mode, 1, "----");
    let open = || fixture.member("t").instance_id("i").open().unwrap();
    let mut consumer = open();
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 4);
    consumer.commit().unwrap();
    consumer.close().unwrap();
    reset(&fixture, 0, 3);
    assert_eq!(read(&fixture, &mut open()), [(0, 3)]);
}

fn group_without_members_is_reset_too(mode: Mode) {
    let fixture = setup(mode, 1, "----");
    reset(&fixture, 0, 3);
    assert_eq!(read(&fixture, &mut member(&fixture)), [(0, 3)]);
}
