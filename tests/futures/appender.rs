//! Conditional appends, end offsets, deletions and reading up to an offset.

use taffrail::{Error, Offset, Record};

use super::executor::{block_on, for_each_drop_point, run_until};
use super::fixture::Fixture;

in_every_setup!(writer_takes_over_replays_and_trims, dropped_bounded_poll_loses_no_record);

fn writer_takes_over_replays_and_trims(fixture: &Fixture) {
    let topic = fixture.create_topic(1);
    let wal = (topic.as_str(), 0);
    let log = &fixture.log;
    block_on(async {
        let mut old = log.appender(wal).open_async().await?;
        drop(old.append(&[Record::new("a")]).await?);
        old.append(&[Record::new("b")]).await?.await?;
        let mut new = log.appender(wal).open_async().await?;
        assert!(matches!(old.append(&[Record::new("x")]).await?.await, Err(Error::AppendConflict { .. })));

        let end = log.high_watermark_async(wal).await?;
        assert_eq!([end, new.next_offset()], [Offset(4); 2]);
        new.append(&[Record::new("c")]).await?.await?;
        let mut reader = log.reader().partitions([wal]).open_async().await?;
        assert_eq!(reader.recv().await?.offset(), Offset(1));
        assert_eq!(reader.poll_to(wal, end).await?.unwrap().len(), 1);
        assert!(reader.poll_to(wal, end).await?.is_none());
        assert_eq!(reader.recv().await?.offset(), end);
        log.delete_records_async(wal, end).await
    })
    .unwrap();
    assert_eq!(fixture.values(&topic), ["c"]);
}

fn dropped_bounded_poll_loses_no_record(fixture: &Fixture) {
    let topic = fixture.topic_with_records(3);
    let wal = (topic.as_str(), 0);
    for_each_drop_point(|point| {
        let mut reader = block_on(fixture.log.reader().partitions([wal]).open_async()).unwrap();
        let polled = run_until(point, reader.poll_to(wal, Offset(1)));
        let has_finished = polled.is_some();
        assert_eq!(block_on(reader.recv()).unwrap().offset(), Offset(has_finished.into()));
        has_finished
    });
}
