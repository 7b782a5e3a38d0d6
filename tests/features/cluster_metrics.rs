//! The metrics that the nodes of a cluster report.

#![cfg(feature = "metrics")]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use taffrail::TopicConfig;
use taffrail::types::NodeId;

use crate::support::cluster::TestCluster;

const PREFIX: &str = "taffrail_cluster_";

/// Stores each metric under its name and label values, separated by spaces. The first label is the id of the reporting
/// node.
#[derive(Default)]
struct Values(RefCell<BTreeMap<String, Arc<AtomicU64>>>);

impl Values {
    fn register(&self, key: &Key) -> Arc<AtomicU64> {
        let words: Vec<_> = std::iter::once(key.name()).chain(key.labels().map(metrics::Label::value)).collect();
        Arc::clone(self.0.borrow_mut().entry(words.join(" ")).or_default())
    }

    #[track_caller]
    fn assert(&self, expected: &[(&str, u32)]) {
        for &(key, value) in expected {
            // A counter stores an integer, and a gauge stores the bits of an `f64`.
            let bits = if key.contains("_total") { value.into() } else { f64::from(value).to_bits() };
            let found = self.0.borrow().get(&format!("{PREFIX}{key}")).map(|found| found.load(Ordering::Relaxed));
            assert_eq!(found, Some(bits), "{key}");
        }
    }
}

impl Recorder for Values {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.register(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.register(key))
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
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
        values.assert(&[("partitions 0 reassigning", 0)]);
        cluster.log(0).cluster().unwrap().set_replication_factor("t", 2).unwrap();
        values.assert(&[("partitions 0 reassigning", 1), ("partitions 0 under_replicated", 0)]);

        cluster.log(0).cluster().unwrap().add_voter(NodeId(1)).unwrap();
        values.assert(&[("quorum_voters 0", 2), ("quorum_leader 1", 0)]);
        cluster.log(0).cluster().unwrap().remove_voter(NodeId(0)).unwrap();
        values.assert(&[("quorum_voters 0", 1), ("quorum_leader 0", 1), ("quorum_max_lag 0", 0)]);
    });
    for name in include_str!("../../src/guide/operations.md").split('`').filter(|name| name.starts_with(PREFIX)) {
        assert!(values.0.borrow().keys().any(|key| key.starts_with(name)), "{name} was never emitted");
    }
}
