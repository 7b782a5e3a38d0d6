//! A log starts the writeback of unsynced records steadily.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::Durability;
use taffrail::storage::MemoryStorage;
use taffrail::{Log, Offset, Record, Timestamp, TopicConfig};

use crate::support::hooked_storage::HookedStorage;

const KIB: u64 = 1 << 10;

struct Fixture {
    log: Log,
    storage: HookedStorage,
    clock: Arc<ManualClock>,
}

impl Fixture {
    fn new(config: TopicConfig) -> Self {
        let storage = HookedStorage::new(MemoryStorage::new(1).shared());
        let clock = Arc::new(ManualClock::at(Timestamp(0)));
        let builder = Log::builder("/log").storage(storage.shared()).clock(Arc::clone(&clock) as _);
        let log = builder.background_threads(false).open().unwrap();
        log.create_topic("t", config).unwrap();
        Self { log, storage, clock }
    }

    fn send(&self, partition: u32, kib: usize) {
        let producer = self.log.producer().open().unwrap();
        producer.send("t", Record::new(vec![1; kib << 10]).partition(partition)).unwrap().wait().unwrap();
    }

    fn writebacks_after(&self, milliseconds: u64) -> Vec<Range<u64>> {
        self.clock.advance(Duration::from_millis(milliseconds));
        self.log.tick();
        self.storage.take_writebacks()
    }
}

#[test]
fn writeback_covers_each_byte_once_and_spares_the_end_of_the_log() {
    let fixture = Fixture::new(TopicConfig::new().durability(Durability::Os).segment_bytes(1 << 20));
    fixture.send(0, 300);
    assert_eq!(fixture.writebacks_after(1000), [0..256 * KIB]);
    fixture.send(0, 100);
    assert_eq!(fixture.writebacks_after(1000), []);
    // The second record starts a new segment.
    fixture.send(0, 400);
    fixture.send(0, 600);
    assert_eq!(fixture.writebacks_after(1000), [256 * KIB..768 * KIB]);
    assert_eq!(fixture.writebacks_after(500), [0..512 * KIB]);
    assert_eq!(fixture.log.partition(("t", 0)).unwrap().stats().synced_offset, Offset(0));
}

#[test]
fn partitions_take_turns() {
    let fixture = Fixture::new(TopicConfig::new().durability(Durability::Os).partitions(4));
    (0..4).for_each(|partition| fixture.send(partition, 300));
    let counts = [1000, 250, 250, 250, 250].map(|milliseconds| fixture.writebacks_after(milliseconds).len());
    assert_eq!(counts, [1, 1, 1, 1, 0]);
}

#[test]
fn synced_topics_are_skipped() {
    let fixture = Fixture::new(TopicConfig::new().durability(Durability::Sync));
    fixture.send(0, 300);
    assert_eq!(fixture.writebacks_after(1000), []);
}
