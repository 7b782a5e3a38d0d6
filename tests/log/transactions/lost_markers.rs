//! Tests that a transaction keeps one outcome, in the log and in its copies, after the loss of its marker is accepted.

use std::path::Path;

use taffrail::config::{CleanupPolicy, CorruptionPolicy};
use taffrail::record::{BatchHeader, EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::types::{ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Log, LogBuilder, Offset, Partition, Record, Timestamp, TopicConfig};

use crate::support::cluster::TestCluster;
use crate::support::damage::assert_verifies;
use crate::support::pipeline::{read_values, values_below};

fn builder(storage: &MemoryStorage, directory: &str) -> LogBuilder {
    let builder = Log::builder(directory).storage(storage.shared()).corruption_policy(CorruptionPolicy::Tolerate);
    builder.background_threads(false).disk_reserve_bytes(0)
}

/// Corrupts each control batch of a segment.
fn corrupt_markers(storage: &MemoryStorage, path: &str) {
    let bytes = storage.contents(path).unwrap();
    let mut position = 0;
    while let Ok(header) = BatchHeader::parse(&bytes[position..]) {
        if header.is_control() {
            storage.flip_bit(path, position as u64 + 75, 0).unwrap();
        }
        position += usize::try_from(header.size()).unwrap();
    }
}

fn accept_loss(log: &Log) {
    let partition = log.partition(("t", 0)).unwrap();
    partition.verify().unwrap();
    partition.acknowledge_corruption().unwrap();
}

/// Asserts that the log, a read-only log and a restored backup all find `expected` in the topic `t`.
fn assert_all_find(storage: &MemoryStorage, log: Log, expected: &[&str]) {
    assert_eq!(values_below(&log, "t", 0, Offset::MAX), expected, "the log");
    let reader = builder(storage, "data").open_read_only().unwrap();
    assert_eq!(read_values(&mut reader.partition(("t", 0)).unwrap(), 1000).unwrap(), expected, "a read-only log");
    log.backup("backup").unwrap();
    let restored = builder(&storage.snapshot(), "backup").restore_backup_in_place().unwrap();
    assert_eq!(values_below(&restored, "t", 0, Offset::MAX), expected, "a backup");
    log.close().unwrap();
    assert_verifies(storage, "data", "after the loss");
}

/// Writes a record to `t` in a transaction of its own.
fn commit(log: &Log, key: &str, value: &str) {
    let mut producer = log.transactional_producer("writer").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new(value).key(key)).unwrap();
    transaction.commit().unwrap();
}

#[test]
fn compacted_key_keeps_its_value_in_a_backup_after_the_loss_of_a_commit_marker() {
    for is_repaired_offline in [false, true] {
        let storage = MemoryStorage::new(1);
        let mut log = builder(&storage, "data").open().unwrap();
        log.create_topic("t", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
        log.producer().open().unwrap().send("t", Record::new("old").key("key")).unwrap().wait().unwrap();
        commit(&log, "key", "new");
        log.partition(("t", 0)).unwrap().roll().unwrap();
        log.compact(("t", 0)).unwrap();
        commit(&log, "other key", "later");
        corrupt_markers(&storage, "data/t-0/00000000000000000000.log");
        if is_repaired_offline {
            log.close().unwrap();
            Verifier::new("data").storage(storage.shared()).repair(RepairMode::Write).unwrap();
            log = builder(&storage, "data").open().unwrap();
        } else {
            accept_loss(&log);
        }
        assert_all_find(&storage, log, &["new", "later"]);
    }
}

/// A producer that writes directly to a partition.
struct Writer<'a> {
    partition: &'a Partition,
    id: ProducerId,
    epoch: ProducerEpoch,
    sequence: i32,
    version: TransactionVersion,
}

impl<'a> Writer<'a> {
    const fn new(partition: &'a Partition, id: i64, version: TransactionVersion) -> Self {
        Self { partition, id: ProducerId(id), epoch: ProducerEpoch(0), sequence: 0, version }
    }

    fn write(&mut self, value: &str) {
        let mut batch = BatchBuilder::new();
        batch.set_producer(self.id, self.epoch, Sequence(self.sequence));
        batch.set_transactional(true);
        batch.push(&Record::new(value)).unwrap();
        self.partition.append(&mut batch).unwrap().wait().unwrap();
        self.sequence += 1;
    }

    fn end(&mut self, result: TransactionResult) {
        if self.version == TransactionVersion::V2 {
            self.epoch = ProducerEpoch(self.epoch.0 + 1);
            self.sequence = 0;
        }
        let Self { id: producer_id, epoch: producer_epoch, .. } = *self;
        let marker = EndTxnMarker::new(result, producer_id, producer_epoch, 0, Timestamp(1));
        self.partition.append_marker(&marker, self.version).unwrap().wait().unwrap();
    }
}

/// Writes two transactions whose markers are alone in the segment at offset 2. The producer of the aborted one then
/// commits a transaction, and the other aborts one.
fn write_interleaved_transactions(log: &Log, version: TransactionVersion) {
    log.create_topic("t", TopicConfig::new()).unwrap();
    let partition = log.raw_partition("t", 0).unwrap();
    let mut first = Writer::new(&partition, 1_000_001, version);
    let mut second = Writer::new(&partition, 1_000_002, version);
    first.write("aborted");
    second.write("committed");
    partition.roll().unwrap();
    second.end(TransactionResult::Committed);
    first.end(TransactionResult::Aborted);
    partition.roll().unwrap();
    first.write("committed later");
    first.end(TransactionResult::Committed);
    second.write("aborted later");
    second.end(TransactionResult::Aborted);
}

#[test]
fn transactions_do_not_take_the_outcomes_of_their_successors_after_the_loss_of_their_markers() {
    for version in [TransactionVersion::V1, TransactionVersion::V2] {
        let storage = MemoryStorage::new(1);
        let log = builder(&storage, "data").open().unwrap();
        write_interleaved_transactions(&log, version);
        corrupt_markers(&storage, "data/t-0/00000000000000000002.log");
        accept_loss(&log);
        assert_all_find(&storage, log, &["committed", "committed later"]);
    }
}

#[test]
fn aborted_transaction_stays_aborted_if_its_marker_is_lost_with_the_transaction_index() {
    for lost in [&["log"][..], &["log", "txnindex"]] {
        let storage = MemoryStorage::new(1);
        let log = builder(&storage, "data").open().unwrap();
        write_interleaved_transactions(&log, TransactionVersion::V2);
        log.close().unwrap();
        for extension in lost {
            storage.remove(&Path::new("data/t-0/00000000000000000002").with_extension(extension)).unwrap();
        }
        let log = builder(&storage, "data").open().unwrap();
        accept_loss(&log);
        let served = values_below(&log, "t", 0, Offset::MAX);
        assert!(served.iter().all(|value| value.starts_with("committed")), "without {lost:?}: {served:?}");
        assert_all_find(&storage, log, &served.iter().map(String::as_str).collect::<Vec<_>>());
    }
}

#[test]
fn new_replica_serves_a_transaction_whose_marker_all_replicas_have_lost() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new());
    let replica = |node| cluster.log(node).raw_partition("t", 0).unwrap();
    commit(&cluster.log(0), "key", "first");
    cluster.run_until("the marker is replicated", || (1..=3).all(|node| replica(node).high_watermark() == Offset(2)));
    for node in 1..=3 {
        replica(node).roll().unwrap();
    }
    commit(&cluster.log(0), "key", "second");
    for node in 1..=3 {
        corrupt_markers(&cluster.storage(node), "/log/t-0/00000000000000000000.log");
        replica(node).verify().unwrap();
    }
    cluster.run_until("the loss is accepted", || {
        replica(1).acknowledge_corruption().unwrap();
        (1..=3).all(|node| cluster.log(node).recovery_problems().is_empty())
    });
    let follower = cluster.followers("t", 0)[0];
    cluster.wipe(follower);
    cluster.restart(follower);
    let has_caught_up = || cluster.log(follower).partition(("t", 0)).is_ok_and(|it| it.high_watermark() == Offset(4));
    cluster.run_until("the replica has caught up", has_caught_up);
    for node in 1..=3 {
        let reader =
            cluster.log(node).backup("backup").and_then(|_| builder(&cluster.storage(node), "backup").open_read_only());
        assert_eq!(read_values(&mut reader.unwrap().partition(("t", 0)).unwrap(), 1000).unwrap(), ["first", "second"]);
    }
}

#[test]
fn replica_that_has_rebuilt_its_state_leaves_the_lost_marker_to_one_that_knows_the_outcome() {
    for later_values in [&[][..], &["second"]] {
        let cluster = TestCluster::new(3);
        cluster.create_topic("t", TopicConfig::new());
        let replica = |node| cluster.log(node).raw_partition("t", 0).unwrap();
        commit(&cluster.log(0), "key", "first");
        cluster.run_until("the marker is replicated", || (1..=3).all(|node| replica(node).high_watermark().0 == 2));
        (1..=3).for_each(|node| replica(node).roll().unwrap());
        for value in later_values {
            commit(&cluster.log(0), "key", value);
        }
        let follower = cluster.followers("t", 0)[0];
        cluster.stop(follower);
        for node in 1..=3 {
            corrupt_markers(&cluster.storage(node), "/log/t-0/00000000000000000000.log");
        }
        let storage = cluster.storage(follower);
        for path in storage.paths().iter().filter(|path| path.extension().is_some_and(|suffix| suffix == "snapshot")) {
            storage.remove(path).unwrap();
        }
        cluster.restart(follower);
        cluster.run_until("the loss is accepted", || {
            let Ok(rebuilt) = cluster.log(follower).raw_partition("t", 0) else { return false };
            rebuilt.acknowledge_corruption().unwrap();
            (1..=3).all(|node| cluster.log(node).recovery_problems().is_empty())
        });

        let expected = [&["first"][..], later_values].concat();
        for node in 1..=3 {
            cluster.log(node).backup("backup").unwrap();
            let backup = builder(&cluster.storage(node), "backup").open_read_only().unwrap();
            assert_eq!(read_values(&mut backup.partition(("t", 0)).unwrap(), 1000).unwrap(), expected, "node {node}");
            assert_eq!(replica(node).last_stable_offset(), replica(node).high_watermark(), "node {node}");
        }
    }
}
