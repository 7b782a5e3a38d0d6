//! Faults that the main simulation seldom or never reaches. Each runs on a small cluster of its own, in which node 0
//! is the only voter.
//!
//! The main model assumes that nothing committed is ever lost, so it cannot follow a cluster that has more faults than
//! it tolerates. In such a cluster, the nodes that still have the records must keep them.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use taffrail::cluster::ReassignmentPlan;
use taffrail::config::Durability;
use taffrail::error::LogDirProblem;
use taffrail::storage::{Fault, MemoryStorage, Operation, OperationKind};
use taffrail::{ClusterConfig, Error, NodeId, Record, TopicConfig};

use crate::model::SharedModel;
use crate::plan::{EVENTS, Plan, millis};
use crate::rng::Rng;
use crate::support::cluster::{DIRECTORY, TestCluster};

/// Long enough for a session to expire and an election to finish.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// Runs one of the scenarios for some seeds.
pub(crate) fn run(plan: Plan, model: &SharedModel) {
    let mut rng = Rng::seeded(plan.seed);
    let (event, scenario): (_, fn(&TestCluster, &mut Rng)) = match rng.below(16) {
        0 => ("rollbacks of two replicas", roll_back_two_replicas),
        1 => ("rollbacks of a sole voter", roll_back_sole_voter),
        2 => ("rollbacks of one replica during an outage", roll_back_one_replica),
        3 => ("power losses at the end of a move", lose_power_after_moves),
        4 => ("power losses with several unsynced metadata batches", lose_power_during_metadata_sync),
        5 => ("nodes of another cluster", replace_with_foreign_node),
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
    cluster.create_topic(EVENTS, Plan { durability, ..plan }.new_topic_config().segment_bytes(plan.segment_bytes));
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

/// Moves the partition to random nodes. Whenever that removes a replica, the remaining ones lose power at once. The
/// main simulation spares the last copies of a record.
fn lose_power_after_moves(cluster: &TestCluster, rng: &mut Rng) {
    let log = cluster.log(0);

    for acknowledged in [5, 10, 15] {
        // A higher replication factor raises the minimum again.
        let config = log.describe_topic(EVENTS).unwrap().config;
        log.set_topic_config(EVENTS, config.min_insync_replicas(1).flush_interval(100 * SETTLE_TIME)).unwrap();
        send(cluster, acknowledged - 5..acknowledged);
        let original = cluster.state(EVENTS, 0).replicas;
        let nodes = shuffled_nodes(rng).map(NodeId);
        let target = &nodes[..rng.pick(&[1, 1, 2, 3])];
        let moves = ReassignmentPlan::new().assign((EVENTS, 0), target.iter().copied());
        log.cluster().unwrap().reassign(&moves).unwrap();
        cluster.run_until("the move is complete", || cluster.state(EVENTS, 0).replicas == target);
        if original.iter().all(|node| target.contains(node)) {
            log.cluster().unwrap().wait_for_reassignments(SETTLE_TIME).unwrap();
            continue;
        }
        for node in target {
            cluster.power_loss(node.0);
            cluster.restart(node.0);
        }
        cluster.run_for(SETTLE_TIME);
        let expected: Vec<_> = (0..acknowledged).map(value).collect();
        assert_eq!(cluster.values(target[0].0, EVENTS, 0), expected, "lost records: after a move to {target:?}");
    }
}

/// A simulated sync takes no time, so the controller normally syncs each command before the next one arrives. Here,
/// registrations queue up while the controller recovers from a failed write.
fn lose_power_during_metadata_sync(cluster: &TestCluster, rng: &mut Rng) {
    send(cluster, 0..1);
    let storage = cluster.storage(0);
    // The registrations can miss each other while their nodes back off.
    for attempt in 0.. {
        assert!(attempt < 20, "the controller never syncs several batches at once");
        storage.fail_when(|operation| is_on_metadata_segment(operation).then_some(Fault::Io));
        (1..=3).for_each(|node| cluster.restart(node));
        cluster.run_for(millis(rng.between(20, 200)));
        storage.clear_faults();
        let has_stopped = stop_before_sync_of_several_batches(&storage);
        cluster.run_for(millis(500));
        if has_stopped.load(Ordering::Relaxed) {
            break;
        }
        storage.clear_faults();
    }
    for _ in 0..8 {
        cluster.restore(0, storage.crash(rng.next_seed()));
        cluster.restart(0);
    }
    cluster.run_for(SETTLE_TIME);
    send(cluster, 1..2);
    assert_eq!(cluster.values(cluster.leader(EVENTS, 0), EVENTS, 0), [value(0), value(1)]);
}

/// Makes the disk refuse all changes from the first sync that would cover several metadata writes. The returned flag is
/// set at that time.
fn stop_before_sync_of_several_batches(storage: &MemoryStorage) -> Arc<AtomicBool> {
    let has_stopped = Arc::new(AtomicBool::new(false));
    let result = Arc::clone(&has_stopped);
    let unsynced_writes = AtomicU32::new(0);
    storage.fail_when(move |operation| {
        if is_on_metadata_segment(operation) && operation.kind == OperationKind::Write {
            unsynced_writes.fetch_add(1, Ordering::Relaxed);
        }
        if is_on_metadata_segment(operation) && operation.kind == OperationKind::Sync {
            let count = unsynced_writes.swap(0, Ordering::Relaxed);
            has_stopped.fetch_or(count > 2, Ordering::Relaxed);
        }
        has_stopped.load(Ordering::Relaxed).then_some(Fault::PermissionDenied)
    });
    result
}

fn is_on_metadata_segment(operation: &Operation) -> bool {
    let path = &operation.path;
    path.starts_with("/log/__taffrail_metadata-0") && path.extension().is_some_and(|extension| extension == "log")
}

/// Runs a node of another cluster in the place of a random node for a while. The cluster ids may be equal.
fn replace_with_foreign_node(cluster: &TestCluster, rng: &mut Rng) {
    send(cluster, 0..3);
    let config = ClusterConfig::new(rng.pick(&["test", "other"]), [NodeId(0)]);
    let foreign = TestCluster::builder(3).seed(rng.next_seed()).config(|_| config.clone()).start();
    foreign.create_topic(EVENTS, TopicConfig::new());
    let replaced = rng.pick(&[0, 0, 1, 2, 3]);
    let own_disk = cluster.storage(replaced).snapshot();
    let is_newly_formatted = replaced == 0 && rng.one_in(2);
    let disk = if is_newly_formatted { foreign.formatted_storage(0) } else { foreign.storage(replaced).snapshot() };
    cluster.restore(replaced, disk);
    cluster.try_restart(replaced, config).unwrap();
    if rng.one_in(2) {
        cluster.restart((replaced + 1) % 4);
    }
    cluster.run_for(SETTLE_TIME);

    cluster.restore(replaced, own_disk);
    cluster.restart(replaced);
    cluster.run_for(SETTLE_TIME);
    for node in 0..=3 {
        let result = cluster.log(node).check_open();
        assert!(result.is_ok(), "a foreign node {replaced} has stopped node {node}: {result:?}");
    }
    send(cluster, 3..6);
    let expected: Vec<_> = (0..6).map(value).collect();
    for node in 1..=3 {
        assert_eq!(cluster.values(node, EVENTS, 0), expected, "node {node}");
    }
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
