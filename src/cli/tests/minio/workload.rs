//! Writes numbered records, and checks what is read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use taffrail::consumer::ConsumerRecordView;
use taffrail::testkit::bucket::list_bucket;
use taffrail::tiering::ObjectStore;
use taffrail::{Delivery, Log, Offset, Producer, Record, Result, Retention, StartOffset, TopicConfig};

use crate::{WATCHDOG, wait_until};

const TOPIC: &str = "events";
const PARTITIONS: u32 = 3;
const RECORD_BYTES: usize = 32 << 10;
const RECORDS_PER_BURST: usize = 12;

pub(crate) struct Workload {
    producer: Producer,
    store: Arc<dyn ObjectStore>,
    next_number: u64,
    /// The numbers of the acknowledged records of each partition, by offset.
    acknowledged: [BTreeMap<Offset, u64>; PARTITIONS as usize],
}

impl Workload {
    pub(crate) fn start(log: &Log, store: Arc<dyn ObjectStore>) -> Self {
        let config = TopicConfig::new()
            .partitions(PARTITIONS)
            .replication_factor(3)
            .segment_bytes(256 << 10)
            .retention(Retention::forever())
            .remote_storage(true)
            .local_retention_bytes(Some(0))
            .upload_interval(Duration::from_millis(100));
        log.create_topic(TOPIC, config).unwrap();
        let producer = log.producer().delivery_timeout(Duration::from_secs(10)).open().unwrap();
        Self { producer, store, next_number: 0, acknowledged: Default::default() }
    }

    pub(crate) fn acknowledged_bytes(&self) -> u64 {
        let records: usize = self.acknowledged.iter().map(BTreeMap::len).sum();
        (records * RECORD_BYTES) as u64
    }

    /// Sends a few records to each partition, calls `in_flight`, and waits for all results.
    pub(crate) fn burst(&mut self, in_flight: impl FnOnce()) -> Result<()> {
        let mut pending = Vec::new();
        for partition in (0..PARTITIONS).cycle().take(RECORDS_PER_BURST) {
            let delivery = self.producer.send(TOPIC, Record::new(&value(self.next_number)).partition(partition));
            pending.push((self.next_number, delivery));
            self.next_number += 1;
        }
        in_flight();
        let mut result = Ok(());
        for (number, delivery) in pending {
            match delivery.and_then(Delivery::wait) {
                Ok(metadata) => {
                    let previous = self.acknowledged[metadata.partition as usize].insert(metadata.offset, number);
                    assert_eq!(previous, None, "an offset was acknowledged twice");
                }
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Writes until `bytes` more are acknowledged. Failed records are not sent again.
    pub(crate) fn write(&mut self, bytes: u64) {
        let target = self.acknowledged_bytes() + bytes;
        while self.acknowledged_bytes() < target {
            wait_until("a write succeeds", || self.burst(|| ()).inspect_err(|error| println!("  {error}")).is_ok());
        }
    }

    /// Returns the offset after the last acknowledged record of each partition.
    pub(crate) fn end_offsets(&self) -> Vec<Offset> {
        self.acknowledged.iter().map(|records| records.keys().next_back().map_or(Offset(0), |last| *last + 1)).collect()
    }

    pub(crate) fn tiered_offsets(&self) -> Vec<Offset> {
        let mut offsets = vec![Offset(0); PARTITIONS as usize];
        for partition in list_bucket(Arc::clone(&self.store)).unwrap().partitions {
            if &*partition.name.topic == TOPIC {
                offsets[partition.name.partition as usize] = partition.offsets.end;
            }
        }
        offsets
    }

    pub(crate) fn wait_for_upload(&self) {
        let ends = self.end_offsets();
        wait_until("all records are uploaded", || {
            self.tiered_offsets().iter().zip(&ends).all(|(tiered, end)| tiered >= end)
        });
    }

    /// Checks that a new group reads each record below `ends` once and in order. Calls `halfway` in the middle.
    pub(crate) fn check(&self, log: &Log, group: &str, ends: &[Offset], mut halfway: impl FnMut()) {
        let mut consumer = log.consumer(group).subscribe([TOPIC]).start_offset(StartOffset::Earliest).open().unwrap();
        let mut numbers = vec![Vec::new(); PARTITIONS as usize];
        while numbers.iter().zip(ends).any(|(numbers, end)| (numbers.len() as u64) < end.0) {
            let records = consumer.poll(WATCHDOG).unwrap();
            assert!(!records.is_empty(), "the consumer is stuck");
            for record in &records {
                self.check_record(&record, &mut numbers[record.partition() as usize]);
                if record.partition() == 0 && record.offset().0 == ends[0].0 / 2 {
                    halfway();
                }
            }
        }
    }

    fn check_record(&self, record: &ConsumerRecordView<'_>, earlier: &mut Vec<u64>) {
        let bytes = record.value().unwrap();
        let number = u64::from_be_bytes(*bytes.first_chunk().unwrap());
        assert!(bytes == value(number), "record {number} has changed");
        assert_eq!(record.offset().0, earlier.len() as u64, "an offset was skipped or repeated");
        assert!(earlier.last() < Some(&number), "record {number} is duplicated or out of order");
        // A record whose delivery has timed out may have been written too.
        if let Some(expected) = self.acknowledged[record.partition() as usize].get(&record.offset()) {
            assert_eq!(number, *expected, "an acknowledged record was replaced");
        }
        earlier.push(number);
    }
}

fn value(number: u64) -> Vec<u8> {
    number.to_be_bytes().repeat(RECORD_BYTES / 8)
}
