//! Tests that asynchronous and automatic commits finish without further calls on the consumer.

use std::sync::mpsc;
use std::time::Duration;

use taffrail::consumer::ConsumerBuilder;
use taffrail::storage::OperationKind;
use taffrail::{Consumer, Offset};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::committed_offset;

local_and_remote!(
    queued_commit_is_sent_while_the_consumer_is_idle,
    closing_the_log_sends_queued_commits,
    closing_the_log_sends_a_queued_automatic_commit,
    dropped_consumer_sends_queued_commits_before_it_leaves
);

/// The builders of a group member and of a consumer with a manual assignment.
const BUILDERS: [fn(&ClientFixture) -> ConsumerBuilder; 2] = [member, manual];

fn member(fixture: &ClientFixture) -> ConsumerBuilder {
    fixture.member("t")
}

fn manual(fixture: &ClientFixture) -> ConsumerBuilder {
    fixture.log.consumer("g").assign([("t", 0)])
}

/// Returns a consumer that has read three records.
fn open_and_read(fixture: &ClientFixture, builder: ConsumerBuilder) -> Consumer {
    fixture.send("t", 0, 3);
    let mut consumer = builder.open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 3);
    consumer
}

/// Commits offset 1, and queues a commit of offset 2 behind it. Returns the receiver of their results.
fn commit_twice(consumer: &mut Consumer) -> mpsc::Receiver<taffrail::Result<()>> {
    let (sender, results) = mpsc::channel();
    for offset in [1, 2] {
        let sender = sender.clone();
        consumer.seek(("t", 0), Offset(offset)).unwrap();
        consumer.commit_with_callback(move |result| sender.send(result).unwrap());
    }
    results
}

fn stored_offset(fixture: &ClientFixture) -> Option<u64> {
    committed_offset(&manual(fixture).open().unwrap(), "t", 0)
}

fn queued_commit_is_sent_while_the_consumer_is_idle(mode: Mode) {
    for builder in BUILDERS {
        let fixture = ClientFixture::with_topic(mode, "t", 1);
        let mut consumer = open_and_read(&fixture, builder(&fixture));
        let _results = commit_twice(&mut consumer);
        fixture.poll_for(&mut [], 5);
        assert_eq!(stored_offset(&fixture.crash_and_reopen(1)), Some(2));
    }
}

fn closing_the_log_sends_queued_commits(mode: Mode) {
    for builder in BUILDERS {
        let fixture = ClientFixture::with_topic(mode, "t", 1);
        let mut consumer = open_and_read(&fixture, builder(&fixture));
        let results = commit_twice(&mut consumer);
        assert_eq!(stored_offset(&fixture.reopen()), Some(2));

        // The log is closed, so this only runs the callbacks.
        let _ = consumer.close();
        let successes: Vec<_> = results.try_iter().map(|result| result.is_ok()).collect();
        assert_eq!(successes, [true, true]);
    }
}

fn closing_the_log_sends_a_queued_automatic_commit(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let interval = Duration::from_millis(1);
    let mut consumer = open_and_read(&fixture, member(&fixture).auto_commit(interval));
    consumer.pause("t").unwrap();
    for offset in [1, 2] {
        consumer.seek(("t", 0), Offset(offset)).unwrap();
        fixture.clock.advance(interval);
        consumer.try_poll().unwrap();
    }
    assert_eq!(stored_offset(&fixture.reopen()), Some(2));
}

fn dropped_consumer_sends_queued_commits_before_it_leaves(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let mut consumer = open_and_read(&fixture, member(&fixture));
    let _results = commit_twice(&mut consumer);
    drop(consumer);
    let mut successor = member(&fixture).open().unwrap();
    assert_eq!(fixture.poll_for(&mut [&mut successor], 8), [[("t-0".to_owned(), 2)]]);
}

#[test]
fn poll_does_not_sync_a_periodic_commit() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
    let interval = Duration::from_millis(1);
    let mut consumer = open_and_read(&fixture, member(&fixture).auto_commit(interval));
    fixture.storage.fail_when(|operation| {
        assert!(!matches!(operation.kind, OperationKind::Sync), "the poll has synced");
        None
    });
    fixture.clock.advance(interval);
    consumer.try_poll().unwrap();

    fixture.storage.clear_faults();
    fixture.poll_for(&mut [], 5);
    assert_eq!(stored_offset(&fixture.crash_and_reopen(1)), Some(3));
}
