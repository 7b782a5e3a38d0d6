//! Tests adding partitions to a topic that is in use. No record may be lost or reordered within a partition, and
//! readers must discover the new partitions.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use taffrail::consumer::ConsumerRecords;
use taffrail::{Log, Reader, Record, TopicConfig};

use crate::support::{WATCHDOG, wait_until};

/// The number of producer threads.
const THREADS: u64 = 4;
/// The number of distinct keys that each producer thread uses.
const KEYS: u64 = 40;
const INITIAL_PARTITIONS: u32 = 8;
const FINAL_PARTITIONS: u32 = 10;

/// The sequence numbers that a reader received, in order, by partition and key.
type Received = BTreeMap<(u32, String), Vec<u64>>;

fn collect_records(records: &ConsumerRecords, received: &mut Received) {
    for record in records {
        let key = String::from_utf8_lossy(record.key().unwrap()).into_owned();
        let sequence = record.value_str().unwrap().parse().unwrap();
        received.entry((record.partition(), key)).or_default().push(sequence);
    }
}

/// Produces until `stop` is set, and returns the number of records sent per key.
fn produce(log: &Log, thread: u64, stop: &AtomicBool) -> BTreeMap<String, u64> {
    let mut producer = log.producer().batch_size(500).open().unwrap();
    let mut sent = BTreeMap::new();
    let started = Instant::now();
    for iteration in 0.. {
        assert!(started.elapsed() < WATCHDOG, "the producer was never stopped");
        let key = format!("{thread}-{}", iteration % KEYS);
        let sequence = sent.entry(key.clone()).or_insert(0_u64);
        let delivery = producer.send("orders", Record::new(&sequence.to_string()).key(&key)).unwrap();
        *sequence += 1;
        if iteration % 64 == 0 {
            delivery.wait().unwrap();
        }
        if stop.load(Ordering::Relaxed) {
            break;
        }
    }
    producer.flush().unwrap();
    sent
}

/// Reads until all records have arrived. `total` returns the number of records sent, or `None` while the producers are
/// still running.
fn read(mut reader: Reader, total: impl Fn() -> Option<u64>) -> Received {
    let mut received = Received::new();
    let mut count = 0;
    let started = Instant::now();
    while total().is_none_or(|total| count < total) {
        let records = reader.poll(Duration::from_millis(50)).unwrap();
        count += records.iter().count() as u64;
        collect_records(&records, &mut received);
        assert!(started.elapsed() < WATCHDOG, "timed out after {count} of {:?} records", total());
    }
    let expected: Vec<_> = (0..FINAL_PARTITIONS).collect();
    let assigned: Vec<_> = reader.assignment().iter().map(|assigned| assigned.partition).collect();
    assert_eq!(assigned, expected, "the reader must discover the new partitions");
    received
}

/// Waits until each of the first `partitions` partitions has at least 200 records.
fn wait_for_records(log: &Log, partitions: u32) {
    let has_records = |index| log.partition(("orders", index)).unwrap().log_end_offset().0 >= 200;
    wait_until("every partition has records", || (0..partitions).all(has_records));
}

#[test]
fn partitions_can_be_added_under_load() {
    let temp_dir = tempfile::tempdir().unwrap();
    let log = Log::open(temp_dir.path()).unwrap();
    log.create_topic("orders", TopicConfig::new().partitions(INITIAL_PARTITIONS)).unwrap();
    let stop = AtomicBool::new(false);
    let total = std::sync::OnceLock::new();
    let (sent, received) = std::thread::scope(|scope| {
        let readers: Vec<_> = (0..2)
            .map(|_| {
                let reader = log.reader().topics(["orders"]).open().unwrap();
                let total = &total;
                scope.spawn(move || read(reader, || total.get().copied()))
            })
            .collect();
        let producers: Vec<_> = (0..THREADS)
            .map(|thread| {
                let log = &log;
                let stop = &stop;
                scope.spawn(move || produce(log, thread, stop))
            })
            .collect();
        wait_for_records(&log, INITIAL_PARTITIONS);
        let added = log.increase_partitions_to("orders", FINAL_PARTITIONS).unwrap();
        assert_eq!((added.previous_count, added.new_count), (INITIAL_PARTITIONS, FINAL_PARTITIONS));
        wait_for_records(&log, FINAL_PARTITIONS);
        stop.store(true, Ordering::Relaxed);
        let mut sent = BTreeMap::new();
        for producer in producers {
            sent.extend(producer.join().unwrap());
        }
        total.set(sent.values().sum()).unwrap();
        let received: Vec<_> = readers.into_iter().map(|reader| reader.join().unwrap()).collect();
        (sent, received)
    });
    assert_eq!(received[0], received[1], "both readers must receive the same records");
    check(&sent, &received[0]);
    let added = log.increase_partitions_to("orders", FINAL_PARTITIONS).unwrap();
    assert_eq!((added.previous_count, added.new_count), (FINAL_PARTITIONS, FINAL_PARTITIONS));
    log.close().unwrap();
    let log = Log::open(temp_dir.path()).unwrap();
    assert_eq!(log.describe_topic("orders").unwrap().partitions.len(), FINAL_PARTITIONS as usize);
}

/// Asserts that every record arrived once and in order within its partition, and that each key changed partition at
/// most once.
fn check(sent: &BTreeMap<String, u64>, received: &Received) {
    let mut by_key: BTreeMap<&String, Vec<u64>> = BTreeMap::new();
    for ((partition, key), sequences) in received {
        assert!(sequences.is_sorted_by(|a, b| a < b), "key {key} in partition {partition}: {sequences:?}");
        by_key.entry(key).or_default().extend(sequences);
        let partition_count = received.keys().filter(|(_, other)| other == key).count();
        assert!(partition_count <= 2, "key {key} appears in {partition_count} partitions");
    }
    for (key, count) in sent {
        let mut sequences = by_key.remove(key).unwrap_or_default();
        sequences.sort_unstable();
        assert!(sequences.into_iter().eq(0..*count), "key {key}: expected each of {count} records exactly once");
    }
    assert!(by_key.is_empty());
    let moved = received.keys().filter(|(partition, _)| *partition >= INITIAL_PARTITIONS).count();
    assert!(moved > 0, "no records reached the new partitions");
}
