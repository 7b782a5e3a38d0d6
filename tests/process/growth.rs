//! Tests that frequent operations do not copy state that grows with a partition's history.
//!
//! Such a copy performs no I/O, so these tests compare the peak heap usage after a short and a long history.

use taffrail::clock::{Clock as _, ManualClock};
use taffrail::config::Durability;
use taffrail::record::{EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::PartitionTestExt as _;
use taffrail::types::{LeaderEpoch, ProducerEpoch, ProducerId, Sequence};
use taffrail::{Partition, PartitionConfig, ReadOptions, Timestamp};

use crate::heap;
use crate::support::child::isolated;
use crate::support::wal;

fn peak_bytes<T>(work: impl FnOnce() -> T) -> usize {
    heap::reset_thread();
    work();
    heap::thread_peak_bytes()
}

/// Asserts that an operation allocates about as much after a history of 1,000 items as after one of 10. `measure`
/// builds a history of the given length, and returns the operation's peak heap usage in bytes.
fn assert_independent_of_history(measure: impl Fn(u16) -> usize) {
    let short = measure(10);
    let long = measure(1000);
    assert!(long <= short + 1024, "{short} bytes grew to {long}");
}

fn open() -> Partition {
    wal::open(&MemoryStorage::new(1), PartitionConfig::new().durability(Durability::Os))
}

#[test]
fn retention_check_does_not_copy_the_segment_list() {
    isolated(|| {
        assert_independent_of_history(|segments| {
            let partition = open();
            for _ in 0..segments {
                wal::append(&partition, 1, "value");
                partition.roll().unwrap();
            }
            let now = ManualClock::at(Timestamp(1_000_000)).now();
            peak_bytes(|| assert_eq!(partition.maintain_at(now).unwrap().deleted_segments, []))
        });
    });
}

#[test]
fn fetch_does_not_copy_the_transaction_index() {
    isolated(|| {
        assert_independent_of_history(|aborts| {
            let partition = open();
            let producer_id = ProducerId(1);
            let producer_epoch = ProducerEpoch(0);
            let result = TransactionResult::Aborted;
            let timestamp = Timestamp(1);
            let marker = EndTxnMarker::new(result, producer_id, producer_epoch, 0, timestamp);
            let mut last = partition.log_end_offset();
            for sequence in 0..aborts {
                let mut batch = wal::batch(1, "value");
                batch.set_producer(producer_id, producer_epoch, Sequence(sequence.into()));
                batch.set_transactional(true);
                last = partition.append(&mut batch).unwrap().offsets.start;
                partition.append_marker(&marker, TransactionVersion::V1).unwrap().wait().unwrap();
            }
            let fetch = || partition.read(last, ReadOptions::new().max_bytes(1)).unwrap();
            // Regardless of the history, a read may buffer the bytes between the preceding index entry and its batch,
            // which are at most 4 KiB. Treat all results up to 8 KiB as equal, so that this does not count as growth.
            peak_bytes(|| assert_eq!(fetch().iter().count(), 0)).max(8192)
        });
    });
}

#[test]
fn follower_append_does_not_copy_the_leader_epochs() {
    isolated(|| {
        assert_independent_of_history(|epochs| {
            let partition = open();
            let append = |epoch: u16| {
                let batch = wal::leader_batch(partition.log_end_offset().0, "value", epoch.into());
                let _append = partition.append_as_follower(&batch, LeaderEpoch(epoch.into())).unwrap();
            };
            (1..=epochs).for_each(append);
            // Take the minimum of several appends, because some of them also grow the buffers of `MemoryStorage`.
            (0..5).map(|_| peak_bytes(|| append(epochs))).min().unwrap()
        });
    });
}
