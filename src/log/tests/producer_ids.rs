//! Tests that a node never assigns a producer id twice.

use std::sync::Arc;

use crate::clock::ManualClock;
use crate::error::Error;
use crate::node::Node;
use crate::storage::MemoryStorage;
use crate::types::{ProducerId, Timestamp};

fn open(storage: &MemoryStorage) -> Arc<Node> {
    Node::with_storage(storage, Arc::new(ManualClock::at(Timestamp(0))))
}

#[test]
fn ids_increase_across_blocks() {
    let node = open(&MemoryStorage::new(1));
    let ids: Vec<i64> = (0..2500).map(|_| node.producer_ids().allocate(node.env().api_deadline()).unwrap().0).collect();
    assert_eq!(ids, (0..2500).collect::<Vec<_>>());
    assert_eq!(node.metadata().image().next_producer_id(), ProducerId(3000));
    let mut allocate_from = |min_id| {
        node.producer_ids().skip_below(ProducerId(min_id));
        node.producer_ids().allocate(node.env().api_deadline()).unwrap().0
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
            let id = node.producer_ids().allocate(node.env().api_deadline()).unwrap().0;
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
    assert!(matches!(node.producer_ids().allocate(node.env().api_deadline()), Err(Error::Closed { .. })));
}
