//! Tests the ways to make a record.

use std::time::Duration;

use bytes::Bytes;
use taffrail::config::Retention;
use taffrail::{Record, Timestamp, TopicConfig};

use crate::support::clients::{ClientFixture, Mode};

#[test]
fn owned_data_equals_borrowed_data() {
    let owned: [Record<'static>; 2] = [
        Record::new(b"v".to_vec()).key(format!("k{}", 1)).header("h", 7_u16.to_be_bytes()),
        Record::new(Bytes::from("v")).key(Box::<[u8]>::from(*b"k1")).header("h", vec![0, 7]),
    ];
    for record in owned {
        assert_eq!(record, Record::new("v").key(&mut String::from("k1")).header("h", &[0, 7]));
    }
    assert_eq!(Record::tombstone(String::from("k")), Record::tombstone("k"));
}

#[test]
fn consumed_record_keeps_everything_but_its_partition_and_timestamp() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 2);
    let producer = fixture.log.producer().open().unwrap();
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    let with_headers = Record::new(vec![1]).key("").header("h", String::from("1")).null_header("h");
    for record in [with_headers, Record::tombstone("k"), Record::null()] {
        producer.send("t", record.clone().timestamp(Timestamp(5)).partition(1)).unwrap().wait().unwrap();
        let records = reader.try_poll().unwrap();
        assert_eq!(Record::from(&records.iter().next().unwrap()), record);
        assert_eq!(Record::from(&records.into_iter().next().unwrap()), record);
    }
}

#[test]
fn copy_of_an_old_record_is_retained_from_the_time_of_the_copy() {
    const DAY: Duration = Duration::from_secs(86_400);
    let fixture = ClientFixture::new(Mode::Local);
    fixture.log.create_topic("jobs", TopicConfig::new().retention(Retention::forever())).unwrap();
    fixture.log.create_topic("retries", TopicConfig::new()).unwrap();
    fixture.send("jobs", 0, 1);
    fixture.advance(8 * DAY);

    let producer = fixture.log.producer().open().unwrap();
    for job in &fixture.log.reader().topics(["jobs"]).open().unwrap().try_poll().unwrap() {
        producer.send("retries", Record::from(job)).unwrap().wait().unwrap();
    }
    fixture.advance(DAY);
    assert_eq!(fixture.drain(&mut fixture.log.reader().topics(["retries"]).open().unwrap()).len(), 1);
}
