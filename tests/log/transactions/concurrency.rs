//! Tests transactional producers that share a partition of `__transaction_state`.

use std::time::Duration;

use taffrail::storage::MemoryStorage;
use taffrail::{Log, Offset, Record, TopicConfig};

use crate::support::hooked_storage::{HookPoint, HookedStorage};

#[test]
fn markers_do_not_wait_for_the_writes_of_other_producers() {
    let storage = HookedStorage::new(MemoryStorage::new(1).shared());
    let log = Log::builder("data").storage(storage.shared()).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    // With slow syncs, the coordinator nearly always has a write in flight.
    storage.set_hook(HookPoint::BeforeSync, |_| {
        std::thread::sleep(Duration::from_micros(300));
        Ok(())
    });
    std::thread::scope(|scope| {
        // These ids have the same hash.
        for id in ["AaAaAa", "AaAaBB", "AaBBAa", "AaBBBB", "BBAaAa", "BBAaBB", "BBBBAa", "BBBBBB"] {
            let mut producer = log.transactional_producer(id).open().unwrap();
            let mut consumer = log.consumer(id).assign([("t", 0)]).open().unwrap();
            scope.spawn(move || {
                for offset in 0..20 {
                    consumer.seek(("t", 0), Offset(offset)).unwrap();
                    let transaction = consumer.begin_transaction(&mut producer).unwrap();
                    transaction.send("t", Record::new(id)).unwrap();
                    transaction.commit().unwrap();
                }
            });
        }
    });
}
