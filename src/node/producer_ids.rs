//! Assigns producer ids from blocks allocated by the controller.
//!
//! A block is committed before its first id is used, so no id is assigned twice, even after a crash. As in Kafka, the
//! unused part of a block is discarded on restart.
//!
//! Ids found in partitions copied from another log are skipped at startup.

use std::ops::Range;

use super::Node;
use crate::controller::{Command, PRODUCER_ID_BLOCK_SIZE, Reply};
use crate::error::{Error, Result};
use crate::types::ProducerId;

/// Ids from this value up are skipped individually rather than as a range. Otherwise an application that appends with
/// one huge producer id would exhaust the id space.
const MAX_SKIPPED_ID: i64 = 1 << 62;

/// The producer ids that this node can assign.
#[derive(Debug, Default)]
pub(super) struct ProducerIdManager {
    /// The unused part of the current block.
    block: Range<i64>,
    /// Lower ids may have been assigned elsewhere, for example by the broker that wrote an imported topic.
    min_id: i64,
}

impl Node {
    /// Returns an id that this log has never assigned. Waits for a metadata log sync once per
    /// [`PRODUCER_ID_BLOCK_SIZE`] calls.
    pub(crate) fn allocate_producer_id(&self) -> Result<ProducerId> {
        self.check_open()?;
        let mut manager = self.producer_ids.lock();
        manager.block.start = manager.block.start.max(manager.min_id);
        if let Some(id) = manager.block.next() {
            return Ok(ProducerId(id));
        }
        let _admin = self.lock_admin()?;
        let reply = self.call_controller(Command::AllocateProducerIds { min_id: ProducerId(manager.min_id) });
        // Any command can commit an earlier change whose fsync had failed. Maintenance retries what cannot be applied.
        self.reconcile_if_needed();
        match reply? {
            Reply::ProducerIds { first } => {
                manager.block = first.0.saturating_add(1)..first.0.saturating_add(PRODUCER_ID_BLOCK_SIZE);
                Ok(first)
            }
            _ => Err(Error::ProducerIdsExhausted),
        }
    }

    /// Returns a new id for which no partition has producer state. Imported partitions, and those that the application
    /// appends to directly, can contain ids that this log never assigned.
    pub(super) fn allocate_unused_producer_id(&self) -> Result<ProducerId> {
        loop {
            let id = self.allocate_producer_id()?;
            let topics = self.topics();
            if !topics.values().flat_map(|topic| &topic.partitions).any(|partition| partition.has_producer(id)) {
                return Ok(id);
            }
        }
    }

    /// Skips past the highest producer id in any partition, which may have been copied from another log.
    pub(super) fn skip_known_producer_ids(&self) {
        let topics = self.topics();
        let partitions = topics.values().flat_map(|topic| &topic.partitions);
        let max_id = partitions.filter_map(|partition| partition.max_producer_id(|id| id.0 < MAX_SKIPPED_ID)).max();
        self.skip_producer_ids_below(ProducerId(max_id.map_or(0, |id| id.0.saturating_add(1))));
    }

    pub(super) fn skip_producer_ids_below(&self, min_id: ProducerId) {
        let mut manager = self.producer_ids.lock();
        manager.min_id = manager.min_id.max(min_id.0);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::clock::ManualClock;
    use crate::storage::MemoryStorage;
    use crate::types::Timestamp;

    fn open(storage: &MemoryStorage) -> Arc<Node> {
        Node::with_storage(storage, Arc::new(ManualClock::at(Timestamp(0))))
    }

    #[test]
    fn ids_increase_across_blocks() {
        let node = open(&MemoryStorage::new(1));
        let ids: Vec<i64> = (0..2500).map(|_| node.allocate_producer_id().unwrap().0).collect();
        assert_eq!(ids, (0..2500).collect::<Vec<_>>());
        assert_eq!(node.metadata_image().next_producer_id(), ProducerId(3000));
        let mut allocate_from = |min_id| {
            node.skip_producer_ids_below(ProducerId(min_id));
            node.allocate_producer_id().unwrap().0
        };
        assert_eq!([2700, 9999, 5, 10_999].map(&mut allocate_from), [2700, 9999, 10_000, 10_999]);
    }

    #[test]
    fn ids_are_unique_across_restarts() {
        let mut storage = MemoryStorage::new(3);
        let mut min_id = 0_i64;
        for round in 0..20 {
            let node = open(&storage);
            for _ in 0..=round * 10 {
                let id = node.allocate_producer_id().unwrap().0;
                assert!(id >= min_id, "producer id {id} was reused");
                min_id = id + 1;
            }
            if round % 3 == 0 {
                node.close().unwrap();
            } else {
                storage = storage.crash(round);
            }
        }
    }

    #[test]
    fn allocation_fails_after_close() {
        let node = open(&MemoryStorage::new(1));
        node.close().unwrap();
        assert!(matches!(node.allocate_producer_id(), Err(Error::Closed { .. })));
    }
}
