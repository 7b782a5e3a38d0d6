//! Followers, elections, repairs and moves of tiered partitions.

use std::io::ErrorKind;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use taffrail::cluster::ReassignmentPlan;
use taffrail::config::{CleanupPolicy, TieringConfig};
use taffrail::error::TierProblem;
use taffrail::testkit::LogTestExt as _;
use taffrail::testkit::bucket::{BucketListing, list_bucket};
use taffrail::tiering::{MemoryObjectStore, StoreFault};
use taffrail::types::NodeId;
use taffrail::{Error, Offset, Partition, Record, TopicConfig};

use crate::fixture::{TOPIC, append, read_all, tiered_topic};
use crate::support::cluster::{DIRECTORY, TestCluster};

const TIMEOUT: Duration = Duration::from_secs(30);
const DOWN: Option<StoreFault> = Some(StoreFault::Fail(ErrorKind::TimedOut));

/// Three data nodes. At first, node 1 leads the only partition, and node 2 follows. Uploads happen only on request.
struct Tiered {
    cluster: TestCluster,
    /// The connection of each node.
    stores: Vec<Arc<MemoryObjectStore>>,
}

impl Tiered {
    fn new(config: TopicConfig) -> Self {
        let store = MemoryObjectStore::new();
        let stores: Vec<_> = (0..=3).map(|_| Arc::new(store.connect())).collect();
        let connections = stores.clone();
        let tiering = TieringConfig::new().object_bytes(1 << 20);
        let cluster = TestCluster::builder(3)
            .customize(move |node, builder| builder.object_store(connections[node as usize].clone()).tiering(tiering))
            .start();
        let config = config.replication_factor(2).min_insync_replicas(1).upload_interval(Duration::from_secs(3600));
        cluster.create_topic(TOPIC, config);
        let tiered = Self { cluster, stores };
        tiered.move_to([1, 2]);
        tiered.cluster.log(0).cluster().unwrap().elect_preferred_leaders().unwrap();
        tiered.cluster.run_for(Duration::from_secs(1));
        tiered
    }

    fn move_to(&self, nodes: [u32; 2]) {
        let log = self.cluster.log(0);
        let admin = log.cluster().unwrap();
        admin.reassign(&ReassignmentPlan::new().assign((TOPIC, 0), nodes.map(NodeId))).unwrap();
        admin.wait_for_reassignments(TIMEOUT).unwrap();
    }

    fn append(&self, numbers: Range<u64>) {
        append(&self.cluster.log(0), numbers);
    }

    /// Uploads everything, and gives the replicas time to evict it.
    fn upload(&self) {
        self.cluster.log(self.cluster.leader(TOPIC, 0)).upload(TIMEOUT).unwrap();
        self.cluster.run_for(Duration::from_secs(2));
    }

    fn set_fault(&self, node: u32, fault: Option<StoreFault>) {
        self.stores[node as usize].intercept(move |_| fault);
    }

    fn replica(&self, node: u32) -> Partition {
        self.cluster.log(node).raw_partition(TOPIC, 0).unwrap()
    }

    fn local_offsets(&self, node: u32) -> Range<u64> {
        let replica = self.replica(node);
        replica.local_log_start_offset().0..replica.log_end_offset().0
    }

    fn listing(&self) -> BucketListing {
        list_bucket(self.stores[0].clone()).unwrap()
    }

    fn wait_for_isr(&self, nodes: &[u32]) {
        self.cluster.run_until("the ISR is as expected", || self.cluster.isr(TOPIC, 0) == nodes);
    }

    #[track_caller]
    fn assert_records(&self, node: u32, expected: impl IntoIterator<Item = u64>) {
        self.cluster.run_for(Duration::from_secs(1));
        assert_eq!(read_all(&self.cluster.log(node)), Vec::from_iter(expected));
    }
}

#[test]
fn idle_follower_learns_the_tiered_offset_and_keeps_the_log_start() {
    let tiered = Tiered::new(tiered_topic().local_retention_bytes(Some(8000)));
    tiered.append(0..40);
    // The upload must change no other offset that the leader announces.
    for node in [1, 2] {
        tiered.replica(node).sync().unwrap();
    }
    tiered.cluster.run_for(Duration::from_secs(2));
    assert_eq!(tiered.replica(2).tiered_offset(), Some(Offset(0)));
    tiered.cluster.log(1).upload(TIMEOUT).unwrap();
    tiered.cluster.run_for(Duration::from_millis(50));
    assert_eq!(tiered.replica(2).tiered_offset(), Some(Offset(40)));

    tiered.cluster.log(0).set_topic_config(TOPIC, tiered_topic()).unwrap();
    tiered.cluster.run_for(Duration::from_secs(2));
    tiered.append(40..41);
    assert!(tiered.local_offsets(2).start > 30);
    tiered.assert_records(2, 0..41);

    tiered.replica(1).delete_records(Offset(7)).unwrap();
    tiered.assert_records(2, 7..41);
}

#[test]
fn move_copies_only_the_records_that_are_not_uploaded() {
    for (history, local_bytes) in [(20, Some(0)), (200, Some(0)), (200, None)] {
        let tiered = Tiered::new(tiered_topic().local_retention_bytes(local_bytes));
        tiered.append(0..history);
        tiered.upload();
        tiered.append(history..history + 3);
        tiered.move_to([1, 3]);
        assert_eq!(tiered.local_offsets(3), history..history + 3);
        tiered.assert_records(3, 0..history + 3);
    }
}

#[test]
fn new_replica_copies_from_the_leader_while_the_store_is_down() {
    let tiered = Tiered::new(tiered_topic().local_retention_bytes(None));
    tiered.append(0..40);
    tiered.upload();
    tiered.set_fault(3, DOWN);
    tiered.move_to([1, 3]);
    assert_eq!(tiered.local_offsets(3), 0..40);
}

#[test]
fn follower_behind_the_local_log_waits_for_the_store() {
    let tiered = Tiered::new(tiered_topic());
    tiered.append(0..5);
    tiered.cluster.stop(2);
    tiered.append(5..40);
    tiered.upload();
    tiered.set_fault(2, DOWN);
    tiered.cluster.restart(2);
    tiered.cluster.run_for(TIMEOUT);
    assert_eq!(tiered.local_offsets(2), 0..5);

    tiered.set_fault(2, None);
    tiered.wait_for_isr(&[1, 2]);
    assert_eq!(tiered.local_offsets(2), 40..40);
    tiered.assert_records(2, 0..40);
}

#[test]
fn unclean_election_keeps_the_uploaded_records() {
    let tiered = Tiered::new(tiered_topic().unclean_leader_election(true));
    let cluster = &tiered.cluster;
    tiered.append(0..5);
    cluster.stop(2);
    tiered.append(5..40);
    tiered.upload();
    tiered.append(40..45);
    cluster.kill(1);
    tiered.set_fault(2, DOWN);
    cluster.restart(2);
    cluster.wait_for_new_leader(TOPIC, 0, 1);
    let producer = cluster.log(0).producer().delivery_timeout(Duration::from_secs(2)).open().unwrap();
    producer.send(TOPIC, Record::new("99")).unwrap().wait().unwrap_err();
    assert_eq!(tiered.local_offsets(2), 0..5);

    tiered.set_fault(2, None);
    tiered.append(100..140);
    tiered.upload();
    // The new leader has evicted the offsets at which the old one diverges.
    cluster.restart(1);
    tiered.wait_for_isr(&[1, 2]);
    for node in [1, 2] {
        tiered.assert_records(node, (0..40).chain(100..140));
    }
    let losses = cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss;
    assert_eq!((losses[0].first_offset, losses[0].end_offset), (Some(Offset(40)), Some(Offset(45))));
    assert!(cluster.storage(1).paths().iter().any(|path| path.extension().is_some_and(|suffix| suffix == "kept")));
}

#[test]
fn clean_election_does_not_wait_for_the_store() {
    let tiered = Tiered::new(tiered_topic().unclean_leader_election(true));
    let cluster = &tiered.cluster;
    // This holds even after an unclean election that no record has followed.
    cluster.stop(2);
    tiered.append(0..40);
    tiered.upload();
    cluster.kill(1);
    cluster.restart(2);
    cluster.wait_for_new_leader(TOPIC, 0, 1);
    cluster.restart(1);
    tiered.wait_for_isr(&[1, 2]);

    tiered.set_fault(1, DOWN);
    cluster.kill(2);
    tiered.append(40..45);
    tiered.set_fault(1, None);
    tiered.assert_records(1, 0..45);
}

#[test]
fn upload_of_a_new_leader_waits_for_its_high_watermark() {
    let tiered = Tiered::new(tiered_topic());
    let cluster = &tiered.cluster;
    cluster.log(0).set_topic_config(TOPIC, tiered_topic().replication_factor(2).min_insync_replicas(2)).unwrap();
    cluster.run_for(Duration::from_secs(1));
    let producer = cluster.log(1).producer().open().unwrap();
    cluster.run_for(Duration::from_millis(100));
    cluster.clog(2, 1, Duration::from_millis(100));
    let delivery = producer.send(TOPIC, Record::new("0")).unwrap();
    cluster.run_until("the follower has the record", || tiered.local_offsets(2) == (0..1));
    cluster.block(1, 2);
    delivery.wait().unwrap();
    cluster.kill(1);
    cluster.wait_for_new_leader(TOPIC, 0, 1);
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(tiered.replica(2).high_watermark(), Offset(0));
    cluster.log(2).upload(Duration::from_secs(2)).unwrap_err();

    cluster.heal();
    cluster.restart(1);
    cluster.log(2).upload(TIMEOUT).unwrap();
    assert_eq!(tiered.replica(2).tiered_offset(), Some(Offset(1)));
}

#[test]
fn stale_leader_cannot_change_the_manifest() {
    let tiered = Tiered::new(tiered_topic());
    tiered.append(0..20);
    tiered.upload();
    tiered.append(20..30);
    tiered.cluster.isolate(1);
    tiered.append(30..40);
    tiered.upload();
    let before = tiered.listing();

    let result = tiered.cluster.log(1).upload(TIMEOUT);
    assert!(matches!(result, Err(Error::Tier { problem: TierProblem::Fenced, .. })), "{result:?}");
    assert_eq!(tiered.listing(), before);
    tiered.cluster.heal();
    tiered.wait_for_isr(&[1, 2]);
    tiered.assert_records(1, 0..40);
}

#[test]
fn corrupt_segment_is_repaired_from_the_store_if_no_replica_has_it() {
    let tiered = Tiered::new(tiered_topic().local_retention_bytes(None));
    tiered.append(0..40);
    tiered.upload();
    tiered.move_to([1, 3]);
    tiered.cluster.storage(1).flip_bit(format!("{DIRECTORY}/{TOPIC}-0/00000000000000000000.log"), 300, 0).unwrap();
    assert_eq!(tiered.replica(1).verify().unwrap().len(), 1);
    tiered.cluster.run_for(Duration::from_secs(2));
    assert_eq!(tiered.replica(1).verify().unwrap().len(), 0);
    assert_eq!(tiered.local_offsets(1), 0..40);
    tiered.assert_records(1, 0..40);
}

#[test]
fn unclean_election_keeps_the_uploaded_records_of_a_compacted_topic() {
    // The lag keeps compaction from removing records.
    let config = tiered_topic().cleanup_policy(CleanupPolicy::Compact).min_compaction_lag(Duration::from_secs(3600));
    let tiered = Tiered::new(config.unclean_leader_election(true));
    let cluster = &tiered.cluster;
    tiered.append(0..5);
    cluster.stop(2);
    tiered.append(5..40);
    tiered.upload();
    cluster.kill(1);
    cluster.restart(2);
    cluster.wait_for_new_leader(TOPIC, 0, 1);
    tiered.append(40..41);
    tiered.assert_records(2, 0..41);
}

#[test]
fn appenders_retry_finds_its_batch_in_the_store() {
    for fault in [None, DOWN] {
        let tiered = Tiered::new(tiered_topic());
        let cluster = &tiered.cluster;
        let mut appender = cluster.log(3).appender((TOPIC, 0)).open().unwrap();
        // The batches are committed, but their acknowledgements are lost.
        cluster.block(1, 3);
        let deliveries = ["a", "b"].map(|value| appender.append(&[Record::new(value)]).unwrap());
        cluster.run_for(Duration::from_millis(100));
        cluster.block(3, 1);
        cluster.block(3, 2);
        tiered.append(0..40);
        tiered.upload();
        assert!(tiered.local_offsets(2).start > 2);
        // After a restart, the next leader remembers only the appender's last batch.
        cluster.stop(2);
        cluster.restart(2);
        tiered.wait_for_isr(&[1, 2]);
        cluster.stop(1);

        tiered.set_fault(2, fault);
        cluster.heal();
        cluster.run_for(TIMEOUT);
        tiered.set_fault(2, None);
        assert_eq!(deliveries.map(|delivery| delivery.wait().unwrap().offset), [Offset(1), Offset(2)]);
    }
}
