//! Topics with more replicas than a node creates at once.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use taffrail::storage::{Fault, Operation, OperationKind, Storage as _};
use taffrail::{Record, TopicConfig};

use crate::support::cluster::{DIRECTORY, TestCluster};

const LAST_PARTITION: u32 = 259;

fn large_topic() -> TopicConfig {
    TopicConfig::new().partitions(LAST_PARTITION + 1)
}

#[test]
fn later_topic_does_not_wait_for_a_large_one() {
    let cluster = TestCluster::new(1);
    cluster.pause(1);
    cluster.create_topic("large", large_topic());
    cluster.create_topic("small", TopicConfig::new());

    let was_small_usable = Arc::new(OnceLock::new());
    let observed = Arc::clone(&was_small_usable);
    let log = cluster.log(1);
    cluster.storage(1).fail_when(move |operation| {
        if operation.path.ends_with(format!("large-{LAST_PARTITION}")) {
            // For an unknown topic, `partition` would wait for this thread.
            let is_known = log.list_topics().unwrap().iter().any(|name| name == "small");
            observed.get_or_init(|| is_known && log.partition(("small", 0)).is_ok());
        }
        None
    });
    cluster.resume(1);
    cluster.run_until("the last replica exists", || cluster.log(1).partition(("large", LAST_PARTITION)).is_ok());
    cluster.storage(1).clear_faults();
    assert_eq!(was_small_usable.get(), Some(&true));
}

#[test]
fn creation_returns_once_all_local_replicas_exist() {
    let cluster = TestCluster::new(1);
    cluster.log(1).create_topic("large", large_topic()).unwrap();
    cluster.log(1).partition(("large", LAST_PARTITION)).unwrap();
}

#[test]
fn unfinished_creation_continues_after_a_power_loss() {
    let cluster = TestCluster::new(1);
    let storage = cluster.storage(1);
    storage.fail_when(|operation| operation.path.ends_with(format!("large-{LAST_PARTITION}")).then_some(Fault::Io));
    cluster.log(0).create_topic("large", large_topic()).unwrap();
    cluster.run_until("the first replica exists", || cluster.log(1).partition(("large", 0)).is_ok());
    cluster.power_loss(1);
    cluster.restart(1);

    let producer = cluster.log(0).producer().open().unwrap();
    for partition in [0, LAST_PARTITION] {
        producer.send("large", Record::new("value").partition(partition)).unwrap().wait().unwrap();
        assert_eq!(cluster.values(1, "large", partition), ["value"]);
    }
}

/// A listing takes longer with each partition of the node.
#[test]
fn creation_and_deletion_of_a_topic_do_not_list_the_other_topics() {
    let cluster = TestCluster::new(1);
    let storage = cluster.storage(1);
    cluster.run_for(Duration::from_secs(5));
    storage.record_history();
    cluster.create_topic("t", TopicConfig::new().partitions(3));
    cluster.log(1).delete_topic("t").unwrap();
    cluster.run_for(Duration::from_secs(5));
    let is_listing = |operation: &Operation| operation.kind == OperationKind::List && operation.path == *DIRECTORY;
    assert_eq!(storage.history().into_iter().filter(is_listing).count(), 0);
    assert!(!storage.list(DIRECTORY.as_ref()).unwrap().iter().any(|entry| entry.name.starts_with("t-")));
}
