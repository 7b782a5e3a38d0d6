//! Tests the backoff of a dropped record.

use std::time::Duration;

use taffrail::consumer::{PendingRecord, ProcessingOrder};
use taffrail::{Consumer, Error};

use super::processing::drain_pending;
use crate::support::clients::{ClientFixture, Mode};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn backoff_of_an_earlier_assignment_does_not_shorten_a_later_one() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
    fixture.send("t", 0, 1);
    let mut consumer = fixture.member("t").open().unwrap();
    let records = consumer.poll_pending(Duration::ZERO).unwrap();
    assert_eq!(records.len(), 1);
    drop(records);

    fixture.advance(Duration::from_millis(60));
    consumer.unsubscribe().unwrap();
    consumer.subscribe(["t"]).unwrap();
    let records = consumer.poll_pending(Duration::ZERO).unwrap();
    assert_eq!(records.len(), 1);
    drop(records);

    fixture.advance(Duration::from_millis(99));
    assert!(consumer.poll_pending(Duration::ZERO).unwrap().is_empty(), "the backoff has ended early");
    fixture.advance(Duration::from_millis(1));
    assert_eq!(consumer.poll_pending(Duration::ZERO).unwrap().len(), 1);
}

#[test]
fn backoff_follows_its_setting_and_adds_to_the_time_since_the_first_attempt() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
    fixture.send("t", 0, 1);
    fixture.advance(HOUR);
    let mut consumer = fixture.member("t").retry_backoff(3 * SECOND, 10 * SECOND).open().unwrap();
    let mut record = consumer.poll_pending(Duration::ZERO).unwrap().remove(0);
    let mut elapsed = Duration::ZERO;
    for seconds in [3, 6, 10, 10] {
        drop(record);
        fixture.advance((seconds - 1) * SECOND);
        assert!(consumer.poll_pending(Duration::ZERO).unwrap().is_empty());
        fixture.advance(SECOND);
        record = consumer.poll_pending(Duration::ZERO).unwrap().remove(0);
        elapsed += seconds * SECOND;
        assert_eq!(record.time_since_first_attempt(), elapsed);
    }
}

#[test]
fn backoff_that_would_spin_or_shrink_is_rejected() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
    for (initial, max) in [(Duration::ZERO, SECOND), (2 * SECOND, SECOND)] {
        let result = fixture.member("t").retry_backoff(initial, max).open();
        assert!(matches!(result, Err(Error::InvalidConfig { setting: "retry_backoff", .. })), "{result:?}");
    }
}

/// Returns a consumer whose first record backs off for as long as possible, while its second one is done.
fn consumer_with_a_gap(fixture: &ClientFixture) -> Consumer {
    fixture.send("t", 0, 2);
    let builder = fixture.member("t").processing_order(ProcessingOrder::Unordered);
    let mut consumer = builder.retry_backoff(Duration::MAX, Duration::MAX).open().unwrap();
    let mut records = drain_pending(fixture, &mut consumer).unwrap();
    records.remove(1).done();
    consumer
}

#[test]
fn long_backoff_does_not_delay_a_graceful_stop() {
    let fixture = ClientFixture::with_topic(Mode::Remote { seed: 0 }, "t", 1);
    let consumer = consumer_with_a_gap(&fixture);
    let fail_once_more = |record: PendingRecord| {
        if record.attempt() > 2 {
            record.done();
        }
    };
    consumer.close_gracefully(3 * SECOND, fail_once_more).unwrap();
}

#[test]
fn long_backoff_does_not_delay_a_handover() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
    let mut consumer = consumer_with_a_gap(&fixture);
    consumer.subscribe(["other"]).unwrap();
    // The member learns of the revocation from its next heartbeat.
    for _ in 0..8 {
        consumer.poll_pending(Duration::ZERO).unwrap().into_iter().for_each(PendingRecord::done);
        fixture.advance(SECOND);
    }
    assert_eq!(consumer.assignment(), []);
}
