//! Generates compacted partitions that have batches without records in every position: at the start and the end of the
//! log and of its segments, alone and in runs.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use taffrail::clock::ManualClock;
use taffrail::config::CleanupPolicy;
use taffrail::record::TransactionResult;
use taffrail::{Partition, TopicConfig};

use super::compacted::{Row, append_marker, put, put_from_producer};

const DELETE_RETENTION: Duration = Duration::from_secs(1);
const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// Returns the settings of a compacted topic whose tombstones and markers expire soon.
pub(crate) fn topic_config(rng: &mut Rng) -> TopicConfig {
    let config = TopicConfig::new().cleanup_policy(CleanupPolicy::Compact).delete_retention(DELETE_RETENTION);
    config.segment_bytes(rng.choice([300, 1000, 1 << 20]).unwrap())
}

/// Writes to `partition` and compacts it, a few times over. The last records may be in an open transaction.
pub(crate) fn generate(partition: &Partition, clock: &Arc<ManualClock>, rng: &mut Rng) {
    let mut writer = Writer { partition, rng, next_producer_id: 1000 };
    for _ in 0..writer.rng.usize(1..4) {
        for _ in 0..writer.rng.usize(1..25) {
            writer.write();
        }
        partition.roll().unwrap();
        for _ in 0..writer.rng.usize(1..4) {
            partition.compact_all().unwrap();
            clock.advance(DELETE_RETENTION * 2);
        }
    }
    if writer.rng.bool() {
        writer.write();
    }
    if writer.rng.usize(..3) == 0 {
        writer.write_as_new_producer(/* is_transactional */ true);
    }
}

struct Writer<'a> {
    partition: &'a Partition,
    rng: &'a mut Rng,
    next_producer_id: i64,
}

impl Writer<'_> {
    fn write(&mut self) {
        match self.rng.usize(..6) {
            // Compaction keeps the header of each producer's last batch.
            0 | 1 => {
                self.write_as_new_producer(/* is_transactional */ false);
            }
            2 => {
                let id = self.write_as_new_producer(/* is_transactional */ true);
                let result = if self.rng.bool() { TransactionResult::Committed } else { TransactionResult::Aborted };
                append_marker(self.partition, id, result, 1);
            }
            3 => {
                put(self.partition, &[(self.rng.choice(KEYS), None, 1)]);
            }
            _ => {
                put(self.partition, &self.rows());
            }
        }
    }

    fn write_as_new_producer(&mut self, is_transactional: bool) -> i64 {
        self.next_producer_id += 1;
        let rows = self.rows();
        put_from_producer(self.partition, self.next_producer_id, 0, is_transactional, &rows);
        self.next_producer_id
    }

    fn rows(&mut self) -> Vec<Row<'static>> {
        (0..self.rng.usize(1..4)).map(|_| (self.rng.choice(KEYS), Some("value"), 1)).collect()
    }
}
