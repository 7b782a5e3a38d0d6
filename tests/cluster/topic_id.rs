//! Replicas whose `partition.metadata` is unreadable, or that cannot be opened for another reason.
//!
//! Node 0 is the controller and holds no replicas.

use std::time::Duration;

use taffrail::storage::{Fault, Storage};
use taffrail::{Record, TopicConfig};

use crate::support::cluster::TestCluster;
use crate::support::damage::files_in;

const FILE: &str = "/log/t-0/partition.metadata";
/// The contents that replace the file. `None` deletes it.
const CONTENTS: [Option<&[u8]>; 4] = [Some(b"version: 0\ntopic_id: "), Some(b""), Some(&[0xff; 5000]), None];

/// Creates the topic `t` with one record.
fn create(cluster: &TestCluster, replicas: u32, value: &str) {
    cluster.create_topic("t", TopicConfig::new().replication_factor(replicas));
    cluster.log(0).producer().open().unwrap().send("t", Record::new(value)).unwrap().wait().unwrap();
}

fn damage(cluster: &TestCluster, node: u32, contents: Option<&[u8]>) {
    let storage = cluster.storage(node);
    match contents {
        Some(contents) => storage.set_contents(FILE, contents).unwrap(),
        None => storage.remove(FILE.as_ref()).unwrap(),
    }
}

/// Waits until all replicas are in sync, and asserts that each has exactly one record, with `value`.
#[track_caller]
fn assert_in_sync(cluster: &TestCluster, replicas: u32, value: &str) {
    let has_records = |node| !cluster.values(node, "t", 0).is_empty();
    cluster.run_until("all replicas are in sync", || {
        cluster.isr("t", 0).into_iter().eq(1..=replicas) && (1..=replicas).all(has_records)
    });
    for node in 1..=replicas {
        assert_eq!(cluster.values(node, "t", 0), [value]);
    }
}

/// Returns whether a node keeps a segment that is not empty in a `-stray` directory.
fn has_stray_records(cluster: &TestCluster, node: u32) -> bool {
    let storage = cluster.storage(node);
    files_in(&storage, "/log").iter().any(|path| {
        path.to_string_lossy().ends_with("-stray/00000000000000000000.log")
            && !storage.contents(path).unwrap().is_empty()
    })
}

#[test]
fn replica_with_an_unreadable_topic_id_rejoins_the_isr() {
    let cluster = TestCluster::new(3);
    create(&cluster, 3, "kept");
    let original = cluster.storage(1).contents(FILE);
    for contents in CONTENTS {
        cluster.stop(1);
        damage(&cluster, 1, contents);
        cluster.restart(1);
        assert_in_sync(&cluster, 3, "kept");
        assert_eq!(cluster.storage(1).contents(FILE), original);
    }
}

#[test]
fn records_survive_if_every_replica_has_an_unreadable_topic_id() {
    for replicas in [1, 3] {
        let cluster = TestCluster::new(replicas);
        create(&cluster, replicas, "deleted");
        cluster.log(0).delete_topic("t").unwrap();
        create(&cluster, replicas, "kept");
        for contents in CONTENTS {
            for node in 1..=replicas {
                cluster.kill(node);
                damage(&cluster, node, contents);
            }
            for node in 1..=replicas {
                cluster.restart(node);
            }
            assert_in_sync(&cluster, replicas, "kept");
        }
    }
}

#[test]
fn records_of_a_deleted_topic_do_not_return_in_a_replica() {
    for contents in CONTENTS {
        let cluster = TestCluster::new(3);
        create(&cluster, 3, "deleted");
        cluster.stop(1);
        damage(&cluster, 1, contents);
        cluster.log(0).delete_topic("t").unwrap();
        create(&cluster, 3, "created");
        cluster.restart(1);
        assert_in_sync(&cluster, 3, "created");
        assert!(has_stray_records(&cluster, 1));
    }
}

#[test]
fn topic_with_an_unreadable_id_is_deleted_and_created_again() {
    for contents in CONTENTS {
        let cluster = TestCluster::new(1);
        create(&cluster, 1, "deleted");
        damage(&cluster, 1, contents);
        cluster.log(0).delete_topic("t").unwrap();
        create(&cluster, 1, "created");
        assert_in_sync(&cluster, 1, "created");
    }
}

#[test]
fn replica_that_cannot_be_opened_is_reported_until_it_opens() {
    let cluster = TestCluster::new(3);
    create(&cluster, 3, "kept");
    cluster.stop(1);
    let deny = |operation: &taffrail::storage::Operation| operation.path.ends_with("t-0/00000000000000000000.log");
    cluster.storage(1).fail_when(move |operation| deny(operation).then_some(Fault::PermissionDenied));
    cluster.restart(1);
    cluster.run_for(Duration::from_secs(30));
    let errors = cluster.log(1).background_errors();
    assert!(errors.iter().any(|error| error.to_string().contains("t-0")), "{errors:?}");
    cluster.storage(1).clear_faults();
    assert_in_sync(&cluster, 3, "kept");
    cluster.run_until("the error is no longer reported", || cluster.log(1).background_errors().is_empty());
}
