//! Rollbacks that the main simulation seldom or never reaches. Each runs on a small cluster of its own, in which node 0
//! is the only voter.
//!
//! The main model assumes that nothing committed is ever lost, so it cannot follow a cluster that has more faults than
//! it tolerates. In such a cluster, the nodes that still have the records must keep them.

use std::ops::Range;
use std::time::Duration;

use taffrail::config::Durability;
use taffrail::error::LogDirProblem;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::{Error, Record, TopicConfig};

use crate::model::SharedModel;
use crate::plan::{EVENTS, Plan, millis};
use crate::rng::Rng;
use crate::support::cluster::{DIRECTORY, TestCluster};

/// Long enough for a session to expire and an election to finish.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Runs one of the scenarios for some seeds.
pub(crate) fn run(plan: Plan, model: &SharedModel) {
    let mut rng = Rng::seeded(plan.seed);
    let (event, scenario): (_, fn(&TestCluster, &mut Rng)) = match rng.below(8) {
        0 => ("rollbacks of two replicas", roll_back_two_replicas),
        1 => ("rollbacks of a sole voter", roll_back_sole_voter),
        2 => ("rollbacks of one replica during an outage", roll_back_one_replica),
        _ => return,
    };
    model.lock().trace.count(event);
    model.lock().trace.log(format_args!("a new cluster suffers one of the {event}"));
    // The scenarios decide when the leader changes.
    let cluster = TestCluster::builder(3)
        .seed(plan.seed)
        .config(|config| plan.configure_cluster(config).leader_balance_interval(None))
        .start();
    let durability = rng.pick(&[Durability::Os, Durability::Auto, Durability::Sync]);
    cluster.create_topic(EVENTS, TopicConfig::new().durability(durability).segment_bytes(plan.segment_bytes));
    scenario(&cluster, &mut rng);
}

/// A follower nearly always syncs before the leader receives its next fetch, so the main simulation seldom sees a
/// record that is written but not durable. Here, the follower's syncs fail.
#[test]
fn invariants_hold_if_a_follower_cannot_sync() {
    for seed in 0..8 {
        let cluster = TestCluster::builder(2).seed(seed).start();
        cluster.create_topic(EVENTS, TopicConfig::new().min_insync_replicas(2).durability(Durability::Sync));
        send(&cluster, 0..seed);
        let follower = cluster.followers(EVENTS, 0)[0];
        cluster.storage(follower).fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::Io));
        let producer = cluster.log(0).producer().delivery_timeout(SETTLE_TIME).open().unwrap();
        let result = producer.send(EVENTS, Record::new("unsynced")).unwrap().wait();
        assert!(result.is_err(), "\nseed {seed} fails: a record is acknowledged that node {follower} has not synced");
    }
}

/// Stops all nodes, rolls one of them back, and starts them one at a time in a random order.
fn roll_back_one_replica(cluster: &TestCluster, rng: &mut Rng) {
    let damaged = rng.between(1, 3) as u32;
    let early_count = rng.below(10);
    send(cluster, 0..early_count);
    let copy = copy_disk(cluster, rng, damaged);
    let acknowledged = early_count + rng.between(1, 20);
    send(cluster, early_count..acknowledged);

    for node in shuffled_nodes(rng) {
        if rng.one_in(2) {
            cluster.stop(node);
        } else {
            cluster.kill(node);
        }
    }
    cluster.restore(damaged, copy);
    cluster.run_for(SETTLE_TIME);
    for node in shuffled_nodes(rng) {
        cluster.restart(node);
        cluster.run_for(SETTLE_TIME);
    }

    let expected: Vec<_> = (0..acknowledged).map(value).collect();
    for node in 1..=3 {
        assert_eq!(
            cluster.values(node, EVENTS, 0),
            expected,
            "lost records: node {node} after a rollback of {damaged}"
        );
    }
    assert_eq!(cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss, []);
}

fn roll_back_two_replicas(cluster: &TestCluster, rng: &mut Rng) {
    let intact = rng.between(1, 3) as u32;
    let damaged: Vec<u32> = (1..=3).filter(|node| *node != intact).collect();
    let early_count = rng.below(10);
    send(cluster, 0..early_count);
    let copies: Vec<_> = damaged.iter().map(|node| copy_disk(cluster, rng, *node)).collect();
    let acknowledged = early_count + rng.between(1, 20);
    send(cluster, early_count..acknowledged);

    for (&node, copy) in damaged.iter().zip(copies) {
        cluster.restore(node, copy);
    }
    cluster.isolate(intact);
    cluster.stop(intact);
    cluster.heal();
    cluster.run_for(SETTLE_TIME);
    for &node in &damaged {
        cluster.restart(node);
    }
    cluster.run_for(SETTLE_TIME);
    if cluster.isr(EVENTS, 0) == damaged {
        send(cluster, 100..100 + rng.below(30));
    }
    cluster.restart(intact);
    cluster.run_for(SETTLE_TIME);

    let expected: Vec<_> = (0..acknowledged).map(value).collect();
    let is_reported = !cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss.is_empty();
    let leader_has_records = cluster.values(cluster.leader(EVENTS, 0), EVENTS, 0).starts_with(&expected);
    assert!(leader_has_records || is_reported, "lost records: the leader lacks some, and no loss is reported");
    // After an unclean election, the intact replica truncates its log, but keeps the old segments.
    let storage = cluster.storage(intact);
    let files = storage.paths().into_iter().filter_map(|path| storage.contents(path));
    let stored = files.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).collect::<String>();
    for value in expected {
        assert!(stored.contains(&value), "lost records: the intact node {intact} has erased {value}");
    }
}

fn roll_back_sole_voter(cluster: &TestCluster, rng: &mut Rng) {
    send(cluster, 0..rng.below(10));
    let copy = cluster.storage(0).snapshot();
    cluster.create_topic("new", TopicConfig::new());
    cluster.log(0).producer().open().unwrap().send("new", Record::new("new")).unwrap().wait().unwrap();
    cluster.run_for(SETTLE_TIME);
    let segments = |node: u32| {
        let storage = cluster.storage(node);
        [EVENTS, "new"].map(|topic| storage.contents(format!("{DIRECTORY}/{topic}-0/00000000000000000000.log")))
    };
    let before = [1, 2, 3].map(segments);

    let restarted: Vec<u32> = (1..=3).filter(|_node| rng.one_in(2)).collect();
    for &node in &restarted {
        cluster.kill(node);
    }
    cluster.restore(0, copy);
    cluster.restart(0);
    cluster.run_for(millis(rng.below(2_000)));
    for &node in &restarted {
        cluster.restart(node);
    }
    cluster.run_for(SETTLE_TIME);
    for node in 1..=3 {
        let result = cluster.log(node).cluster().unwrap().wait_for_nodes(1, SETTLE_TIME);
        let has_refused =
            matches!(result, Err(Error::InvalidLogDir { reason: LogDirProblem::MetadataLogRolledBack, .. }));
        assert!(has_refused, "node {node} follows a rolled-back voter: {result:?}");
    }
    assert!([1, 2, 3].map(segments) == before, "lost records: a node has changed its log for a rolled-back voter");
}

/// Copies the disk of a running node, or stops the node for the copy.
fn copy_disk(cluster: &TestCluster, rng: &mut Rng, node: u32) -> MemoryStorage {
    if rng.one_in(2) {
        return cluster.storage(node).snapshot();
    }
    cluster.stop(node);
    let copy = cluster.storage(node).snapshot();
    cluster.restart(node);
    cluster.run_for(SETTLE_TIME);
    copy
}

fn shuffled_nodes(rng: &mut Rng) -> [u32; 3] {
    rng.pick(&[[1, 2, 3], [1, 3, 2], [2, 1, 3], [2, 3, 1], [3, 1, 2], [3, 2, 1]])
}

fn value(number: u64) -> String {
    format!("<record {number}>")
}

/// Sends the records, and waits until every replica knows that they are committed.
fn send(cluster: &TestCluster, numbers: Range<u64>) {
    let producer = cluster.log(0).producer().open().unwrap();
    for number in numbers {
        producer.send(EVENTS, Record::new(&value(number))).unwrap().wait().unwrap();
    }
    cluster.run_for(millis(500));
}
