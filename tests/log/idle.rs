//! Clients that stay open while they are idle for longer than the state that the log keeps for them.

use std::sync::mpsc;
use std::time::Duration;

use taffrail::config::{Durability, GroupConfig, Retention};
use taffrail::lag::LagAlert;
use taffrail::producer::{Appender, TransactionalProducer};
use taffrail::{Error, Offset, Record, Result, TopicConfig};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};

const TOPIC: (&str, u32) = ("t", 0);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

local_and_remote!(
    appender_continues_after_its_producer_state_has_expired,
    appender_continues_after_retention_has_emptied_the_partition,
    transactional_id_expires_only_after_its_producers_are_dropped,
    offsets_expire_only_after_their_consumer_is_dropped,
    consumer_that_has_left_its_group_continues_at_its_committed_offset,
    queued_commit_succeeds_after_an_idle_period,
    lag_monitor_is_quiet_while_idle_and_alerts_afterwards,
);

/// Lets more than a week pass twice: in one jump, and a day at a time.
fn idle_for_weeks(fixture: &ClientFixture) {
    fixture.advance(8 * DAY);
    for _ in 0..8 {
        fixture.advance(DAY);
    }
}

fn append(appender: &mut Appender) -> Result<Offset> {
    Ok(appender.append(&[Record::new("entry")])?.wait()?.offset)
}

fn commit_record(producer: &mut TransactionalProducer) -> Result<()> {
    let transaction = producer.begin()?;
    transaction.send("t", Record::new("v"))?;
    transaction.commit()
}

fn appender_continues_after_its_producer_state_has_expired(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let mut appender = fixture.log.appender(TOPIC).open().unwrap();
    fixture.advance(25 * HOUR);
    let deliveries = ["a", "b", "c"].map(|value| appender.append(&[Record::new(value)]).unwrap());
    assert_eq!(deliveries.map(|delivery| delivery.wait().unwrap().offset.0), [1, 2, 3]);

    fixture.send("t", 0, 1);
    fixture.advance(25 * HOUR);
    assert!(matches!(append(&mut appender), Err(Error::AppendConflict { .. })));
}

fn appender_continues_after_retention_has_emptied_the_partition(mode: Mode) {
    let fixture = ClientFixture::new(mode.without_tier());
    fixture.log.create_topic("t", TopicConfig::new().retention(Retention::forever().age(24 * HOUR))).unwrap();
    let mut appender = fixture.log.appender(TOPIC).open().unwrap();
    append(&mut appender).unwrap();
    idle_for_weeks(&fixture);
    assert_eq!(fixture.partition("t", 0).log_start_offset(), Offset(2));
    if !fixture.is_remote() {
        fixture.log.reopen_partition(TOPIC).unwrap();
    }
    assert_eq!(append(&mut appender).unwrap(), Offset(2));
}

#[test]
fn idle_appender_never_follows_the_batch_that_has_replaced_its_own() {
    let fixture = ClientFixture::new(Mode::Local);
    let config = TopicConfig::new().durability(Durability::Os).retention(Retention::forever());
    fixture.log.create_topic("t", config).unwrap();
    let mut appender = fixture.log.appender(TOPIC).open().unwrap();
    append(&mut appender).unwrap();
    fixture.partition("t", 0).truncate_to(Offset(1), taffrail::partition::TruncateMode::Force).unwrap();
    fixture.send("t", 0, 1);
    fixture.log.delete_records(TOPIC, Offset(2)).unwrap();
    fixture.advance(25 * HOUR);
    assert!(matches!(append(&mut appender), Err(Error::AppendConflict { .. })));
}

fn transactional_id_expires_only_after_its_producers_are_dropped(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let open = || fixture.log.transactional_producer("id").open().unwrap();
    let mut fenced = open();
    let mut owner = open();
    for _ in 0..2 {
        idle_for_weeks(&fixture);
        commit_record(&mut fenced).unwrap_err();
        commit_record(&mut owner).unwrap();
    }

    let producer_id = owner.producer_id();
    drop((fenced, owner));
    idle_for_weeks(&fixture);
    assert_ne!(open().producer_id(), producer_id);
}

fn offsets_expire_only_after_their_consumer_is_dropped(mode: Mode) {
    let fixture = ClientFixture::with_groups(mode, GroupConfig::new().offsets_retention(7 * DAY));
    fixture.create_topic("t", 1);
    let has_offsets = || fixture.log.describe_group("g").is_ok_and(|group| !group.offsets.is_empty());
    let mut consumer = fixture.log.consumer("g").assign([TOPIC]).open().unwrap();
    consumer.commit_offsets([(TOPIC, Offset(0))]).unwrap();
    idle_for_weeks(&fixture);
    assert!(has_offsets());

    drop(consumer);
    idle_for_weeks(&fixture);
    assert!(!has_offsets());
}

fn consumer_that_has_left_its_group_continues_at_its_committed_offset(mode: Mode) {
    let fixture = ClientFixture::with_groups(mode, GroupConfig::new().offsets_retention(7 * DAY));
    fixture.create_topic("t", 1);
    fixture.send("t", 0, 1);
    let mut consumer = fixture.member("t").max_poll_interval(Duration::from_secs(3)).open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut consumer).len(), 1);
    consumer.commit().unwrap();
    idle_for_weeks(&fixture);
    idle_for_weeks(&fixture);
    assert!(fixture.log.describe_group("g").unwrap().members.is_empty());

    fixture.send("t", 0, 1);
    assert_eq!(fixture.poll_for(&mut [&mut consumer], 2), [[("t-0".to_owned(), 1)]]);
}

fn queued_commit_succeeds_after_an_idle_period(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.send("t", 0, 2);
    let mut consumer = fixture.log.consumer("g").assign([TOPIC]).open().unwrap();
    let (sender, results) = mpsc::channel();
    for offset in [Offset(1), Offset(2)] {
        consumer.seek(TOPIC, offset).unwrap();
        let sender = sender.clone();
        consumer.commit_with_callback(move |result| sender.send(result).unwrap());
    }
    for _ in 0..10 {
        fixture.tick();
    }
    fixture.advance(HOUR);
    consumer.commit().unwrap();
    assert_eq!(results.try_iter().map(Result::unwrap).count(), 2);
}

fn lag_monitor_is_quiet_while_idle_and_alerts_afterwards(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.send("t", 0, 1);
    let mut consumer = fixture.log.consumer("g").assign([TOPIC]).open().unwrap();
    consumer.commit_offsets([(TOPIC, Offset(1))]).unwrap();
    let (sender, receiver) = mpsc::channel();
    let builder = fixture.log.lag_monitor().interval(Duration::from_secs(1));
    let _monitor = builder.on_alert(move |alert| sender.send(alert.clone()).unwrap()).start().unwrap();
    let next_alerts = || {
        for _ in 0..5 {
            fixture.advance(Duration::from_secs(1));
        }
        receiver.try_iter().collect::<Vec<_>>()
    };
    idle_for_weeks(&fixture);
    fixture.advance(100 * DAY);
    fixture.send("t", 0, 1);
    let alerts = next_alerts();
    assert!(alerts.is_empty(), "{alerts:?}");

    fixture.log.delete_records(TOPIC, Offset(2)).unwrap();
    let alerts = next_alerts();
    assert!(matches!(alerts[..], [LagAlert::UnreadRecordsDeleted { .. }]), "{alerts:?}");
}
