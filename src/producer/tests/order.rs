//! Tests of per-key ordering with concurrent senders.

use super::Fixture;
use crate::record::builder::Record;
use crate::types::Compression;
use crate::util::sync::Mutex;

const KEYS: usize = 6;
const THREADS: usize = 4;
const RECORDS_PER_THREAD: u64 = 1500;

#[test]
fn preserves_send_order_per_key() {
    assert_send_order(Compression::None);
}

/// Compression makes sealing a batch slower and its duration more variable.
#[cfg(feature = "gzip")]
#[test]
fn preserves_send_order_with_compression() {
    assert_send_order(Compression::Gzip);
}

/// Each key's counter is locked during `send`, so the calls return in counter order.
fn assert_send_order(compression: Compression) {
    let fixture = Fixture::unsynced(3);
    let mut producer = fixture.builder().batch_size(300).compression(compression).open().unwrap();
    let counters: Vec<Mutex<u64>> = (0..KEYS).map(|_| Mutex::new(0)).collect();
    std::thread::scope(|scope| {
        let senders: Vec<_> = (0..THREADS)
            .map(|thread| {
                let producer = &producer;
                let counters = &counters;
                scope.spawn(move || {
                    for round in 0..RECORDS_PER_THREAD {
                        send_next(producer, counters, thread, round);
                    }
                })
            })
            .collect();
        while senders.iter().any(|sender| !sender.is_finished()) {
            fixture.node.scheduler().tick();
        }
        for sender in senders {
            sender.join().unwrap();
        }
    });
    producer.flush().unwrap();
    let mut expected = [0; KEYS];
    for (key, value) in (0..3).flat_map(|partition| fixture.records(partition)) {
        let key: usize = key.parse().unwrap();
        assert_eq!(value.parse(), Ok(expected[key]), "key {key}");
        expected[key] += 1;
    }
    assert_eq!(expected.iter().sum::<u64>(), RECORDS_PER_THREAD * THREADS as u64);
}

/// Sends the next counter value for one key. Some calls also wait, which flushes the open batch.
fn send_next(producer: &crate::producer::Producer, counters: &[Mutex<u64>], thread: usize, round: u64) {
    let key = (thread + usize::try_from(round).unwrap()) % KEYS;
    let delivery = {
        let mut counter = counters[key].lock();
        let name = key.to_string();
        let value = counter.to_string();
        *counter += 1;
        producer.send("orders", Record::new(&value).key(&name)).unwrap()
    };
    if round.is_multiple_of(7) {
        delivery.wait().unwrap();
    }
}
