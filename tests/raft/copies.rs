//! Copies of the nodes 1 and 2 run as a staging cluster, and then reach node 3 of the original cluster.
//!
//! Both histories have the same metadata log id. The copies and the originals take turns in the test's network.

use std::time::Duration;

use taffrail::storage::MemoryStorage;
use taffrail::{Record, TopicConfig};

use crate::support::cluster::TestCluster;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
struct Case {
    /// The number of elections in the original cluster after the copies were made. Staging uses the same epochs.
    elections: u32,
    staging_starts: u32,
    snapshot_interval: u64,
    /// Whether node 3 restarts before it meets the copies, so that Raft has forgotten which entries are committed.
    restarts: bool,
}

fn disks(cluster: &TestCluster) -> [MemoryStorage; 2] {
    [1, 2].map(|id| cluster.storage(id).snapshot())
}

fn start_from(cluster: &TestCluster, [first, second]: [MemoryStorage; 2]) {
    cluster.restore(1, first);
    cluster.restore(2, second);
    cluster.restart(1);
    cluster.restart(2);
    cluster.run_for(10 * SECOND);
}

fn assert_original_history_survives(case: Case) {
    println!("{case:?}");
    let builder = TestCluster::builder(3).voters([1, 2, 3]);
    let cluster = builder.config(|config| config.metadata_snapshot_interval(case.snapshot_interval)).start();
    cluster.create_topic("customers", TopicConfig::new());
    cluster.log(0).producer().open().unwrap().send("customers", Record::new("a")).unwrap().wait().unwrap();
    cluster.stop(0);
    cluster.run_for(SECOND);
    let copies = disks(&cluster);
    for _ in 0..case.elections {
        let controller = cluster.controller();
        cluster.isolate(controller);
        cluster.run_for(2 * SECOND);
        cluster.heal();
        cluster.run_for(5 * SECOND);
    }
    cluster.log(3).create_topic("orders", TopicConfig::new()).unwrap();
    cluster.run_for(SECOND);
    let originals = disks(&cluster);

    cluster.isolate(3);
    start_from(&cluster, copies);
    for start in 1..case.staging_starts {
        cluster.log(1).create_topic(&format!("staging{start}"), TopicConfig::new().replication_factor(2)).unwrap();
        start_from(&cluster, disks(&cluster));
    }
    cluster.log(1).delete_topic("customers").unwrap();
    if case.restarts {
        cluster.restart(3);
    }
    cluster.heal();
    cluster.run_for(10 * SECOND);

    // Node 3 may have stopped, but it must be able to form a majority with either original.
    cluster.kill(3);
    start_from(&cluster, originals);
    cluster.kill(1);
    cluster.restart(3);
    cluster.run_for(10 * SECOND);
    cluster.restart(1);
    cluster.run_for(10 * SECOND);
    for id in 1..=3 {
        assert_eq!(cluster.log(id).list_topics().unwrap(), ["customers", "orders"]);
        assert_eq!(cluster.values(id, "customers", 0), ["a"]);
    }
    cluster.kill(2);
    cluster.log(3).delete_topic("orders").unwrap();
}

fn assert_original_history_always_survives(snapshot_interval: u64, restarts: bool) {
    for (elections, staging_starts) in [(0, 1), (0, 4), (1, 1), (1, 4)] {
        assert_original_history_survives(Case { elections, staging_starts, snapshot_interval, restarts });
    }
}

#[test]
fn running_voter_takes_no_entries_from_copies() {
    assert_original_history_always_survives(1000, false);
}

#[test]
fn restarted_voter_takes_no_entries_from_copies() {
    assert_original_history_always_survives(1000, true);
}

#[test]
fn running_voter_takes_no_snapshot_from_copies() {
    assert_original_history_always_survives(4, false);
}
