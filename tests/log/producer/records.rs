//! Tests the ways to make a record.

use bytes::Bytes;
use taffrail::{Record, Timestamp};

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
fn consumed_record_keeps_everything_but_its_partition() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 2);
    let producer = fixture.log.producer().open().unwrap();
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    let with_headers = Record::new(vec![1]).key("").header("h", String::from("1")).null_header("h");
    for record in [with_headers, Record::tombstone("k"), Record::null()] {
        let record = record.timestamp(Timestamp(5));
        producer.send("t", record.clone().partition(1)).unwrap().wait().unwrap();
        let records = reader.try_poll().unwrap();
        assert_eq!(Record::from(&records.iter().next().unwrap()), record);
        assert_eq!(Record::from(&records.into_iter().next().unwrap()), record);
    }
}
