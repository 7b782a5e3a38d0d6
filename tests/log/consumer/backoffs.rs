//! Tests that the backoff of a dropped record concerns only that record.

use std::time::Duration;

use crate::support::clients::{ClientFixture, Mode};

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
