//! Reading up to an offset.

use std::time::Duration;

use taffrail::{Error, Offset, Reader};

use super::{append, begin_with_records, create_topic};
use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::consumers::OnePartition as _;

local_and_remote!(
    poll_stops_at_any_offset,
    poll_reaches_the_end_of_an_empty_log,
    unreached_offset_is_a_timeout,
    position_beyond_the_log_is_reported
);

fn read_to(reader: &mut Reader, end: u64) -> Vec<u64> {
    let mut offsets = Vec::new();
    while let Some(records) = reader.poll_to(("t", 0), Offset(end), Duration::from_secs(5)).unwrap() {
        assert_eq!(records.one_partition().partition(), 0);
        offsets.extend(records.iter().map(|record| record.offset().0));
    }
    offsets
}

fn poll_stops_at_any_offset(mode: Mode) {
    const VISIBLE: [u64; 5] = [1, 2, 3, 7, 8];
    let fixture = ClientFixture::new(mode);
    create_topic(&fixture, "t", 2);
    append(&fixture, "t", 1, 1);
    fixture.log.appender(("t", 0)).open().unwrap();
    append(&fixture, "t", 0, 3);
    let mut producer = fixture.log.transactional_producer("id").partitioner(FirstPartition).open().unwrap();
    begin_with_records(&mut producer, 2, fixture.now()).abort().unwrap();
    begin_with_records(&mut producer, 2, fixture.now()).commit().unwrap();

    for max_records in [None, Some(2)] {
        for end in 0..=10 {
            let mut builder = fixture.log.reader().topics(["t"]);
            if let Some(count) = max_records {
                builder = builder.max_poll_records(count);
            }
            let mut reader = builder.open().unwrap();
            let (below, above): (Vec<_>, Vec<_>) = VISIBLE.into_iter().partition(|offset| *offset < end);
            assert_eq!(read_to(&mut reader, end), below);
            if end % 2 == 0 {
                reader.seek(("t", 0), reader.position(("t", 0)).unwrap()).unwrap();
            }
            assert_eq!(read_to(&mut reader, 10), above);
            assert_eq!(reader.poll(Duration::from_secs(5)).unwrap().one_partition().partition(), 1);
        }
    }
}

#[derive(Debug)]
struct FirstPartition;

impl taffrail::producer::Partitioner for FirstPartition {
    fn partition(&self, _: &taffrail::producer::PartitionerContext<'_>) -> u32 {
        0
    }
}

fn poll_reaches_the_end_of_an_empty_log(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    let open = || fixture.log.reader().topics(["t"]).open().unwrap();
    assert!(read_to(&mut open(), 0).is_empty());
    append(&fixture, "t", 0, 3);
    fixture.log.delete_records(("t", 0), Offset(3)).unwrap();
    assert!(read_to(&mut open(), 3).is_empty());
}

fn unreached_offset_is_a_timeout(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 2);
    let mut reader = fixture.log.reader().partitions([("t", 0)]).open().unwrap();
    assert!(matches!(reader.poll_to(("t", 0), Offset(1), Duration::ZERO), Err(Error::TimedOut { .. })));
    reader.waker().wake();
    assert!(reader.poll_to(("t", 0), Offset(1), Duration::MAX).unwrap().unwrap().is_empty());
    let unassigned = reader.poll_to(("t", 1), Offset(0), Duration::ZERO);
    assert!(matches!(unassigned, Err(Error::NotAssigned { .. })));
}

fn position_beyond_the_log_is_reported(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    append(&fixture, "t", 0, 3);
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    reader.seek(("t", 0), Offset(3)).unwrap();
    assert!(read_to(&mut reader, 2).is_empty());
    reader.seek(("t", 0), Offset(4)).unwrap();
    let result = reader.poll_to(("t", 0), Offset(3), Duration::from_secs(5));
    assert!(matches!(result, Err(Error::OffsetOutOfRange { requested: Offset(4), .. })), "{result:?}");
}
