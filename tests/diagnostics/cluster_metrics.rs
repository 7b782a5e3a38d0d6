//! The metrics that the nodes of a cluster report. The first label is the id of the reporting node.

use std::sync::Arc;
use std::time::Duration;

use taffrail::TopicConfig;
use taffrail::testkit::LogTestExt as _;
use taffrail::types::NodeId;

use crate::recorder::Values;
use crate::support::cluster::TestCluster;
use crate::support::wal;

const PREFIX: &str = "taffrail_cluster_";

impl Values {
    #[track_caller]
    fn assert(&self, expected: &[(&str, u32)]) {
        self.assert_with_prefix(PREFIX, expected);
    }
}

#[test]
fn metrics_follow_failures_and_elections() {
    let values = Values::default();
    metrics::with_local_recorder(&values, || {
        let cluster = TestCluster::new(2);
        let settle = || cluster.run_for(Duration::from_secs(10));
        cluster.create_topic("t", TopicConfig::new().unclean_leader_election(true));
        values.assert(&[("nodes 0 active", 3), ("replicas 1 leader", 1), ("replicas 2 follower", 1)]);

        cluster.kill(1);
        settle();
        values.assert(&[("node_changes_total 0 fenced", 1), ("partitions 0 under_replicated", 1)]);
        values.assert(&[("elections_total 2 clean", 1), ("isr_changes_total 2 shrink", 1)]);

        cluster.stop(2);
        settle();
        values.assert(&[("node_changes_total 0 shut_down", 1), ("nodes 0 shut_down", 1), ("nodes 0 fenced", 1)]);
        values.assert(&[("partitions 0 offline", 1), ("partitions 0 under_min_isr", 1)]);

        cluster.restart(1);
        settle();
        values.assert(&[("elections_total 1 unclean", 1), ("isr_changes_total 1 expand", 1)]);
        values.assert(&[("partitions 0 offline", 0), ("partitions 0 possible_loss", 1)]);

        cluster.log(0).cluster().unwrap().set_replication_factor("t", 1).unwrap();
        settle();
        values.assert(&[("partitions 0 reassigning", 0)]);
        cluster.log(0).cluster().unwrap().set_replication_factor("t", 2).unwrap();
        values.assert(&[("partitions 0 reassigning", 1), ("partitions 0 under_replicated", 0)]);

        cluster.log(0).cluster().unwrap().add_voter(NodeId(1)).unwrap();
        values.assert(&[("quorum_voters 0", 2), ("quorum_leader 1", 0)]);
        cluster.log(0).cluster().unwrap().remove_voter(NodeId(0)).unwrap();
        values.assert(&[("quorum_voters 0", 1), ("quorum_leader 0", 1), ("quorum_max_lag 0", 0)]);
    });
    values.assert_all_emitted(PREFIX);
}

#[test]
fn appends_that_fail_on_a_full_disk_are_counted() {
    let values = Values::default();
    metrics::with_local_recorder(&values, || {
        let cluster = TestCluster::new(1);
        cluster.create_topic("t", TopicConfig::new());
        let partition = cluster.log(1).raw_partition("t", 0).unwrap();
        partition.append(&mut wal::batch(1, "fits")).unwrap().wait().unwrap();
        cluster.run_for(Duration::from_secs(10));
        values.assert_with_prefix("taffrail_", &[("disk_full_errors_total", 0)]);

        cluster.storage(1).set_capacity(Some(0));
        let error = partition.append(&mut wal::batch(1, &"x".repeat(500_000))).unwrap_err();
        assert!(error.is_disk_full(), "{error}");
        values.assert_with_prefix("taffrail_", &[("disk_full_errors_total", 1)]);
    });
}

#[test]
fn uploads_appear_in_metrics_and_on_other_nodes() {
    use taffrail::tiering::{MemoryObjectStore, StoreFault};

    let values = Values::default();
    let assert = |expected: &[(&str, u32)]| values.assert_with_prefix("taffrail_tier_", expected);
    metrics::with_local_recorder(&values, || {
        let store = Arc::new(MemoryObjectStore::new());
        let shared = Arc::clone(&store);
        let cluster =
            TestCluster::builder(1).customize(move |_, builder| builder.object_store(Arc::clone(&shared) as _)).start();
        let log = cluster.log(0);
        let settle = || cluster.run_for(Duration::from_secs(20));
        let send = |value| {
            log.producer().open().unwrap().send("t", taffrail::Record::new(value)).unwrap().wait().unwrap();
            settle();
        };
        cluster.create_topic("t", TopicConfig::new().remote_storage(true).upload_interval(Duration::from_secs(1)));
        send("a");
        assert(&[("tiered_offset t 0", 1), ("remote_bytes t 0", 69), ("errors_total write", 0)]);

        let monitor = log.lag_monitor().window(Duration::from_secs(5)).start().unwrap();
        store.intercept(|_| Some(StoreFault::LoseReply));
        send("bc");
        assert(&[("upload_lag_records t 0", 1), ("upload_lag_bytes t 0", 70)]);
        values.assert_with_prefix("taffrail_alerts", &[("_total upload_lag", 1), ("_total upload_failed", 1)]);
        let tier = log.describe_topic("t").unwrap().partitions[0].tier.unwrap();
        assert_eq!((tier.tiered_offset.0, tier.remote_bytes, tier.upload_lag_bytes), (1, Some(69), 70));
        drop(monitor);

        log.delete_topic("t").unwrap();
        settle();
        assert(&[("remote_bytes t 0", 0), ("upload_lag_bytes t 0", 0), ("upload_lag_seconds t 0", 0)]);
    });
    values.assert_all_emitted("taffrail_tier_");
}
