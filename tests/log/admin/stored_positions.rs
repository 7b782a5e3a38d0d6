//! An application stores a position, and uses it after the topic was deleted and created again.

use taffrail::consumer::Position;
use taffrail::{Error, Log, Offset, ReadOptions, Result};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};

local_and_remote!(every_stored_position_is_rejected_by_a_topic_that_was_created_again);

const PARTITION: (&str, u32) = ("orders", 0);

/// Returns the position at offset 5 from every call that has one.
fn stored_positions(fixture: &ClientFixture, mode: Mode) -> Vec<(&'static str, Position)> {
    let log = &fixture.log;
    log.commit_offset("billing", PARTITION, Offset(5)).unwrap();
    let mut reader = log.reader().partitions([PARTITION]).open().unwrap();
    reader.seek(PARTITION, Offset(5)).unwrap();
    let mut consumer = log.consumer("billing").assign([PARTITION]).open().unwrap();
    let committed = log.committed_offset("billing", PARTITION).unwrap().unwrap();
    let mut positions = vec![
        ("Reader::position", reader.position(PARTITION).unwrap()),
        ("Consumer::position", consumer.position(PARTITION).unwrap()),
        ("Consumer::committed", consumer.committed([PARTITION]).unwrap()[0].1.position()),
        ("Log::fetch", log.fetch(PARTITION, Offset(5), ReadOptions::new()).unwrap().1),
        ("Log::committed_offset", committed.position()),
        ("Log::describe_group", log.describe_group("billing").unwrap().offsets[0].committed.position()),
    ];
    if mode == Mode::Local {
        let read_only = Log::builder("data").storage(fixture.storage.shared()).open_read_only().unwrap();
        let group = read_only.describe_group("billing").unwrap();
        positions.push(("ReadOnlyLog::describe_group", group.offsets[0].committed.position()));
    }
    #[cfg(feature = "serde")]
    {
        let text = serde_json::to_string(&committed).unwrap();
        let decoded: taffrail::consumer::CommittedOffset = serde_json::from_str(&text).unwrap();
        positions.push(("a serialized offset", decoded.position()));
    }
    positions
}

/// Passes `position` to every call that takes one.
fn use_position(log: &Log, position: Position) -> [(&'static str, Result<()>); 6] {
    let mut reader = log.reader().partitions([PARTITION]).open().unwrap();
    let mut consumer = log.consumer("other").assign([PARTITION]).open().unwrap();
    [
        ("Reader::seek", reader.seek(PARTITION, position)),
        ("Consumer::seek", consumer.seek(PARTITION, position)),
        ("Consumer::commit_offsets", consumer.commit_offsets([(PARTITION, position)])),
        ("Log::fetch", log.fetch(PARTITION, position, ReadOptions::new()).map(drop)),
        ("Log::commit_offset", log.commit_offset("other", PARTITION, position)),
        ("AppenderBuilder::at", log.appender(PARTITION).at(position).open().map(drop)),
    ]
}

fn every_stored_position_is_rejected_by_a_topic_that_was_created_again(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "orders", 1);
    fixture.send("orders", 0, 5);
    let positions = stored_positions(&fixture, mode);
    for (source, position) in &positions {
        for (call, result) in use_position(&fixture.log, *position) {
            assert!(result.is_ok(), "{call} rejects the position from {source}: {result:?}");
        }
    }

    fixture.log.delete_topic("orders").unwrap();
    fixture.create_topic("orders", 1);
    fixture.send("orders", 0, 8);
    let mut accepted = Vec::new();
    for (source, position) in positions {
        for (call, result) in use_position(&fixture.log, position) {
            if !matches!(result, Err(Error::TopicIdMismatch { .. })) {
                accepted.push(format!("{source} to {call}: {result:?}"));
            }
        }
    }
    assert!(accepted.is_empty(), "{accepted:#?}");
}
