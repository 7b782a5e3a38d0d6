//! Recovery from the loss of the majority. Nodes 1 to 3 are the voters, and node 0 holds no replicas.

use std::sync::Arc;
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::cluster::{ReassignmentPlan, RecoveryPlan, SurvivingData};
use taffrail::error::{LogDirProblem, TierProblem};
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::testkit::LogTestExt as _;
use taffrail::tiering::MemoryObjectStore;
use taffrail::{ClusterConfig, Error, Log, LogBuilder, NodeId, Offset, ReadOptions, Record, Result, TopicConfig};

use crate::support::cluster::{DIRECTORY, Faults, TestCluster, active_nodes};
use crate::support::fault_stride;

const TIMEOUT: Duration = Duration::from_secs(60);

fn builder(storage: &MemoryStorage) -> LogBuilder {
    Log::builder(DIRECTORY).storage(storage.shared())
}

fn recover(builder: LogBuilder, survivors: &[u32]) -> Result<RecoveryPlan> {
    let survivors: Vec<_> = survivors.iter().copied().map(NodeId).collect();
    let recovery = builder.plan_recovery("new", &survivors)?;
    let plan = recovery.plan().clone();
    recovery.apply()?;
    Ok(plan)
}

fn new_config() -> ClusterConfig {
    ClusterConfig::new("new", [NodeId(1)])
}

/// Starts nodes of the new cluster, and waits until all partitions have leaders.
fn start(cluster: &TestCluster, nodes: &[u32]) {
    for &id in nodes {
        cluster.try_restart(id, new_config()).unwrap();
    }
    let log = cluster.log(1);
    cluster.run_until("the nodes are active", || nodes.iter().all(|id| active_nodes(&log).contains(id)));
    cluster.run_until("all partitions are online", || log.cluster().unwrap().describe().unwrap().offline.is_empty());
}

fn create(cluster: &TestCluster, topic: &str, replicas: &[u32]) {
    let factor = u32::try_from(replicas.len()).unwrap();
    cluster.create_topic(topic, TopicConfig::new().replication_factor(factor));
    let admin = cluster.log(0).cluster().unwrap();
    admin.reassign(&ReassignmentPlan::new().assign((topic, 0), replicas.iter().copied().map(NodeId))).unwrap();
    admin.wait_for_reassignments(TIMEOUT).unwrap();
    send(cluster, 0, topic, "a");
}

fn send(cluster: &TestCluster, node: u32, topic: &str, value: &str) -> u64 {
    let producer = cluster.log(node).producer().open().unwrap();
    producer.send(topic, Record::new(value)).unwrap().wait().unwrap().offset.0
}

fn summary(plan: &RecoveryPlan) -> Vec<(&str, SurvivingData, Option<u64>)> {
    let rows = plan.partitions.iter();
    rows.map(|row| (row.partition.topic.as_str(), row.data, row.log_end_offset.map(|offset| offset.0))).collect()
}

fn is_superseded(cluster: &TestCluster, node: u32) -> bool {
    let result = cluster.log(node).cluster().and_then(|admin| admin.describe());
    matches!(result, Err(Error::InvalidLogDir { reason: LogDirProblem::Superseded, .. }))
}

#[track_caller]
fn assert_never_starts_again(cluster: &TestCluster, node: u32) {
    cluster.power_loss(node);
    let result = cluster.try_restart(node, cluster.config().clone());
    assert!(matches!(result, Err(Error::InvalidLogDir { reason: LogDirProblem::Superseded, .. })), "{result:?}");
}

/// Returns the name and the log end offset of each replica that was set aside.
fn strays(storage: &MemoryStorage) -> Vec<String> {
    let mut strays = Vec::new();
    for entry in storage.list(DIRECTORY.as_ref()).unwrap() {
        if entry.name.ends_with("-stray") {
            let path = format!("{DIRECTORY}/{}", entry.name);
            let partition = taffrail::Partition::builder(path).storage(storage.shared()).open().unwrap();
            let (name, _) = entry.name.split_once('.').unwrap();
            strays.push(format!("{name} {}", partition.log_end_offset()));
        }
    }
    strays.sort();
    strays
}

#[test]
fn survivors_keep_what_the_plan_says_and_grow_again() {
    let cluster = TestCluster::builder(4).voters(1..=3).start();
    create(&cluster, "behind", &[2, 4]);
    create(&cluster, "gone", &[2, 3]);
    create(&cluster, "orders", &[1, 2, 3]);
    create(&cluster, "shared", &[4, 1, 2]);
    cluster.stop(4);
    for topic in ["behind", "orders", "shared"] {
        send(&cluster, 0, topic, "b");
    }
    for id in 0..=3 {
        cluster.kill(id);
    }

    let plan = recover(builder(&cluster.storage(1)), &[1, 4]).unwrap();
    recover(builder(&cluster.storage(4)), &[1, 4]).unwrap();
    assert_eq!(plan.lost_nodes, [0, 2, 3].map(NodeId));
    let expected = [
        ("behind", SurvivingData::OutOfSync, None),
        ("gone", SurvivingData::NoReplica, None),
        ("orders", SurvivingData::InSync, Some(2)),
        ("shared", SurvivingData::InSync, Some(2)),
    ];
    assert_eq!(summary(&plan), expected);
    start(&cluster, &[1, 4]);
    assert_eq!(expected.map(|(topic, ..)| send(&cluster, 1, topic, "c")), [1, 0, 2, 2]);
    assert_eq!(cluster.values(4, "behind", 0), ["a", "c"]);
    assert_eq!(cluster.values(4, "shared", 0), ["a", "b", "c"]);
    cluster.run_for(Duration::from_secs(1));
    let admin = cluster.log(1).cluster().unwrap();
    let losses: Vec<_> = admin.describe().unwrap().possible_loss.iter().map(|loss| loss.first_offset).collect();
    assert_eq!(losses, [1, 0, 2, 2].map(|offset| Some(Offset(offset))));

    start(&cluster, &[5]);
    admin.add_voter(NodeId(4)).unwrap();
    admin.add_voter(NodeId(5)).unwrap();
    admin.set_replication_factor("orders", 3).unwrap();
    admin.wait_for_reassignments(TIMEOUT).unwrap();
    cluster.kill(1);
    assert_eq!(send(&cluster, 5, "orders", "d"), 3);
    assert_eq!(cluster.values(5, "orders", 0), ["a", "b", "c", "d"]);
}

#[test]
fn former_majority_stops_and_its_ids_and_epochs_are_not_reused() {
    let cluster = TestCluster::builder(3).voters(1..=3).start();
    create(&cluster, "orders", &[1, 2, 3]);
    cluster.kill(1);
    cluster.isolate(1);
    recover(builder(&cluster.storage(1)), &[1]).unwrap();
    start(&cluster, &[1]);
    assert_eq!(send(&cluster, 1, "orders", "new"), 1);
    cluster.run_for(Duration::from_secs(20));
    cluster.restart(2);
    cluster.restart(3);
    cluster.run_for(Duration::from_secs(20));
    assert_eq!(send(&cluster, 2, "orders", "old"), 1);

    let [new, old] = [1, 2].map(|id| {
        let replica = cluster.log(id).raw_partition("orders", 0).unwrap();
        let options = ReadOptions::new().up_to(taffrail::partition::ReadLimit::LogEnd);
        let fetched = replica.read(Offset(1), options).unwrap();
        let producer_id = fetched.batches().iter().next().unwrap().header().producer_id().unwrap();
        (replica.leader_epoch(), producer_id)
    });
    assert!(new.0 > old.0 && new.1 > old.1, "{new:?} {old:?}");

    cluster.heal();
    cluster.run_until("the lost nodes stop", || [0, 2, 3].into_iter().all(|id| is_superseded(&cluster, id)));
    cluster.isolate(1);
    for id in [0, 2, 3] {
        assert_never_starts_again(&cluster, id);
    }
    let error = recover(builder(&cluster.storage(2)), &[2]).unwrap_err();
    assert!(error.to_string().contains("could create a second one"), "{error}");
    assert!(cluster.try_restart(2, new_config()).is_err());
    assert_eq!(send(&cluster, 1, "orders", "later"), 2);
    assert_eq!(cluster.values(1, "orders", 0), ["a", "new", "later"]);
}

#[test]
fn second_surviving_voter_contributes_its_newer_records() {
    let cluster = TestCluster::builder(3).voters(1..=3).start();
    create(&cluster, "orders", &[1, 2, 3]);
    cluster.log(1).set_topic_config("orders", TopicConfig::new().unclean_leader_election(true)).unwrap();
    cluster.run_for(Duration::from_secs(10));
    cluster.kill(1);
    send(&cluster, 0, "orders", "b");
    for id in 0..=3 {
        cluster.kill(id);
    }
    let [first, second] = [1, 2].map(|id| recover(builder(&cluster.storage(id)), &[1, 2]).unwrap());
    assert!(second.seen_metadata_version > first.metadata_version);
    assert_eq!(second.unchecked_replicas, [("orders", 0).into()]);
    // The node that lacks a record starts long before the other.
    cluster.try_restart(1, new_config()).unwrap();
    cluster.run_for(Duration::from_secs(20));
    start(&cluster, &[2]);
    send(&cluster, 1, "orders", "c");
    assert_eq!(cluster.values(1, "orders", 0), ["a", "b", "c"]);
    cluster.log(1).cluster().unwrap().add_voter(NodeId(2)).unwrap();
}

#[test]
fn groups_and_transactions_continue() {
    let cluster = TestCluster::builder(3).voters(1..=3).start();
    create(&cluster, "orders", &[1, 2, 3]);
    cluster.log(0).reset_group_offsets("billing", "orders", OffsetResetTarget::Latest).unwrap();
    let mut interrupted = cluster.log(0).transactional_producer("id").open().unwrap();
    let unfinished = interrupted.begin().unwrap();
    unfinished.send("orders", Record::new("aborted")).unwrap().wait().unwrap();
    for id in 0..=3 {
        cluster.kill(id);
    }
    recover(builder(&cluster.storage(1)), &[1]).unwrap();
    start(&cluster, &[1]);

    let log = cluster.log(1);
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("orders", Record::new("committed")).unwrap();
    transaction.commit().unwrap();
    let records = log.consumer("billing").assign([("orders", 0)]).open().unwrap().poll(TIMEOUT).unwrap();
    assert_eq!(records.iter().map(|record| record.offset()).collect::<Vec<_>>(), [Offset(3)]);
    start(&cluster, &[4, 5]);
    cluster.run_until("the offsets are replicated again", || cluster.isr("__consumer_offsets", 0) == [1, 4, 5]);
}

#[test]
fn interrupted_recovery_can_be_repeated() {
    let cluster = TestCluster::builder(3).voters(1..=3).start();
    create(&cluster, "orders", &[1, 2, 3]);
    cluster.stop(1);
    for id in 0..=3 {
        cluster.kill(id);
    }
    let original = cluster.storage(1);
    for step in (0..).step_by(fault_stride()) {
        let storage = original.snapshot();
        let operation = storage.operation_count() + step;
        storage.crash_at(operation);
        let is_finished = recover(builder(&storage), &[1]).is_ok() && storage.operation_count() <= operation;
        let storage = storage.crash(step);
        storage.clear_faults();

        // A node that starts at all has either its old state or the complete new one.
        cluster.restore(1, storage.snapshot());
        let is_old = cluster.try_restart(1, cluster.config().clone()).is_ok();
        let plan = recover(builder(&storage), &[1]).unwrap();
        assert_eq!(is_old, plan.seen_metadata_version > 0, "step {step}");
        cluster.restore(1, storage);
        start(&cluster, &[1]);
        assert_eq!(send(&cluster, 1, "orders", "b"), 1, "step {step}");
        assert_eq!(cluster.state("orders", 0).leader_epoch.0 / 1_000_000, 1, "step {step}");
        if is_finished {
            return;
        }
    }
}

#[test]
fn invalid_recoveries_are_rejected() {
    let cluster = TestCluster::builder(3).voters(1..=3).start();
    assert!(matches!(recover(builder(&cluster.storage(1)), &[1]), Err(Error::Locked { .. })));
    cluster.kill(0);
    cluster.kill(1);
    for (node, survivors, message) in [
        (1, &[][..], "including node 1"),
        (1, &[1, 1], "each node once"),
        (1, &[1, 9], "node 9 is not in this voter's metadata"),
        (0, &[0, 1], "node 0 stores no metadata"),
    ] {
        let error = recover(builder(&cluster.storage(node)), survivors).unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
    }
    let error = builder(&cluster.storage(1)).plan_recovery("test", &[NodeId(1)]).unwrap_err();
    assert!(error.to_string().contains("must differ"), "{error}");
    cluster.restart(1);
    cluster.log(1).cluster().unwrap().wait_for_nodes(3, TIMEOUT).unwrap();
}

#[test]
fn recovery_takes_over_the_bucket_with_its_newer_topics_and_records() {
    let store = Arc::new(MemoryObjectStore::new());
    let with_store = move |builder: LogBuilder| builder.object_store(store.clone());
    let customize = with_store.clone();
    let cluster = TestCluster::builder(3).voters(1..=3).customize(move |_, builder| customize(builder)).start();
    let tiered = TopicConfig::new().set("remote.storage.enable", "true").unwrap();
    let upload = |node| cluster.log(node).upload(TIMEOUT);
    cluster.create_topic("deleted", tiered.clone());
    cluster.create_topic("orders", tiered.clone());
    send(&cluster, 0, "orders", "a");
    cluster.run_for(Duration::from_secs(1));
    cluster.stop(1);
    cluster.isolate(1);
    cluster.log(0).delete_topic("deleted").unwrap();
    cluster.create_topic("unseen", tiered);
    for topic in ["orders", "unseen"] {
        send(&cluster, 0, topic, "b");
        upload(cluster.leader(topic, 0)).unwrap();
    }

    let error = recover(builder(&cluster.storage(1)), &[1]).unwrap_err();
    assert!(error.to_string().contains("needs the object store"), "{error}");
    // The first attempt reaches only the bucket.
    recover(with_store(builder(&cluster.storage(1).snapshot())), &[1]).unwrap();
    let plan = recover(with_store(builder(&cluster.storage(1))), &[1]).unwrap();
    assert_eq!(plan.unassigned_replicas, [("deleted", 0).into()]);
    start(&cluster, &[1]);
    assert_eq!(cluster.log(1).list_topics().unwrap(), ["orders", "unseen"]);
    assert_eq!(["orders", "unseen"].map(|topic| send(&cluster, 1, topic, "c")), [2, 1]);
    upload(1).unwrap();

    send(&cluster, 0, "orders", "old");
    let error = upload(cluster.leader("orders", 0)).unwrap_err();
    assert!(matches!(error, Error::Tier { problem: TierProblem::Fenced, .. }), "{error}");
    cluster.kill(2);
    let error = recover(with_store(builder(&cluster.storage(2))), &[2]).unwrap_err();
    assert!(matches!(error, Error::Tier { problem: TierProblem::Fenced, .. }), "{error}");
}

#[test]
fn recovery_keeps_the_uploaded_records_of_compacted_topics() {
    let store = Arc::new(MemoryObjectStore::new());
    let shared = Arc::clone(&store);
    let cluster =
        TestCluster::builder(3).voters(1..=3).customize(move |_, builder| builder.object_store(shared.clone())).start();
    let config =
        TopicConfig::new().set("remote.storage.enable", "true").unwrap().set("cleanup.policy", "compact").unwrap();
    let send_key = |node, topic: &str, key: &str| {
        let producer = cluster.log(node).producer().open().unwrap();
        producer.send(topic, Record::new("value").key(key)).unwrap().wait().unwrap().offset
    };
    cluster.create_topic("behind", config.clone());
    send_key(0, "behind", "a");
    cluster.run_for(Duration::from_secs(1));
    cluster.stop(1);
    cluster.isolate(1);
    cluster.create_topic("unseen", config);
    send_key(0, "unseen", "a");
    for topic in ["behind", "unseen"] {
        send_key(0, topic, "b");
        cluster.log(cluster.leader(topic, 0)).upload(TIMEOUT).unwrap();
    }

    recover(builder(&cluster.storage(1)).object_store(store), &[1]).unwrap();
    start(&cluster, &[1]);
    for topic in ["behind", "unseen"] {
        assert_eq!(send_key(1, topic, "c"), Offset(2), "{topic}");
        let partition = cluster.log(1).partition((topic, 0)).unwrap();
        for offset in [Offset(0), Offset(1)] {
            assert!(partition.get(offset).unwrap().is_some(), "{topic} lacks offset {offset}");
        }
    }
}

#[test]
fn replicas_that_stale_metadata_lacks_are_set_aside_despite_crashes() {
    let cluster = TestCluster::builder(4).voters(1..=3).start();
    create(&cluster, "grown", &[1]);
    create(&cluster, "moved", &[1, 2]);
    cluster.stop(1);
    create(&cluster, "created", &[4]);
    cluster.log(0).increase_partitions_to("grown", 2).unwrap();
    let admin = cluster.log(0).cluster().unwrap();
    let moves = ReassignmentPlan::new().assign(("moved", 0), [4, 2].map(NodeId)).assign(("grown", 1), [NodeId(4)]);
    admin.reassign(&moves).unwrap();
    admin.wait_for_reassignments(TIMEOUT).unwrap();
    send(&cluster, 0, "moved", "b");
    cluster.stop(4);
    for id in 0..=3 {
        cluster.kill(id);
    }
    for id in [1, 4] {
        recover(builder(&cluster.storage(id)), &[1, 4]).unwrap();
    }
    start(&cluster, &[1]);

    let recovered = cluster.storage(4).snapshot();
    for step in (0..).step_by(3 * fault_stride()) {
        cluster.restore(4, recovered.snapshot());
        cluster.try_restart(4, new_config()).unwrap();
        let storage = cluster.storage(4);
        storage.crash_at(storage.operation_count() + step);
        cluster.run_until("node 4 crashes or joins", || {
            storage.has_lost_power() || !cluster.log(4).known_topics().is_empty()
        });
        let is_finished = !storage.has_lost_power();
        cluster.power_loss(4);
        cluster.storage(4).clear_faults();
        cluster.try_restart(4, new_config()).unwrap();
        cluster.log(4).cluster().unwrap().wait_for_nodes(2, TIMEOUT).unwrap();
        cluster.stop(4);
        assert_eq!(strays(&cluster.storage(4)), ["created-0 1", "grown-1 0", "moved-0 2"], "step {step}");
        if is_finished {
            return;
        }
    }
}

#[test]
fn plan_reports_losses_that_the_controller_has_not_recorded() {
    let cluster = TestCluster::builder(3).voters(1..=3).start();
    create(&cluster, "damaged", &[1]);
    create(&cluster, "intact", &[1]);
    let plan = |survivors| recover(builder(&cluster.storage(1).snapshot()), survivors).unwrap();
    cluster.stop(1);
    assert!(!plan(&[1]).may_have_lost_unsynced_writes);

    // The node notices the missing file and restores it, but is killed before its report arrives.
    let path = format!("{DIRECTORY}/damaged-0/partition.metadata");
    cluster.storage(1).remove(path.as_ref()).unwrap();
    cluster.set_faults(Faults { max_delay_ms: 20, ..Faults::NONE });
    cluster.restart(1);
    cluster.run_until("the replica is open", || cluster.storage(1).contents(&path).is_some());
    cluster.kill(1);
    let expected = [("damaged", SurvivingData::OutOfSync, Some(1)), ("intact", SurvivingData::InSync, Some(1))];
    assert_eq!(summary(&plan(&[1])), expected);
    let as_second = plan(&[2, 1]);
    assert_eq!(as_second.incomplete_replicas, [("damaged", 0).into()]);
    assert!(as_second.may_have_lost_unsynced_writes);

    // A clean stop does not clear the suspicion unless the node has registered.
    cluster.power_loss(1);
    cluster.isolate(1);
    cluster.restart(1);
    cluster.stop(1);
    assert!(plan(&[1]).may_have_lost_unsynced_writes);
}

#[test]
fn one_frame_from_a_survivor_stops_all_lost_nodes_even_after_two_recoveries() {
    let cluster = TestCluster::builder(3).voters(1..=3).start();
    cluster.stop(1);
    cluster.isolate(1);
    recover(builder(&cluster.storage(1)), &[1]).unwrap();
    start(&cluster, &[1]);
    cluster.stop(1);
    let plan = |cluster_id| builder(&cluster.storage(1)).plan_recovery(cluster_id, &[NodeId(1)]);
    for (cluster_id, message) in [("new", "already recovered"), ("test", "must differ")] {
        let error = plan(cluster_id).unwrap_err();
        assert!(error.to_string().contains(message), "{error}");
    }
    plan("newer").unwrap().apply().unwrap();
    cluster.try_restart(1, ClusterConfig::new("newer", [NodeId(1)])).unwrap();

    cluster.storage(3).set_capacity(Some(cluster.storage(3).used_bytes()));
    cluster.unblock(1, 2);
    cluster.run_until("the lost nodes stop", || [0, 2, 3].into_iter().all(|id| is_superseded(&cluster, id)));
    for id in [0, 2, 3] {
        assert_never_starts_again(&cluster, id);
    }
    cluster.log(1).create_topic("orders", TopicConfig::new()).unwrap();
}

#[test]
fn survivor_that_was_started_too_early_can_still_be_recovered() {
    let cluster = TestCluster::builder(3).voters(1..=3).start();
    create(&cluster, "orders", &[2]);
    for id in 0..=3 {
        cluster.kill(id);
    }
    recover(builder(&cluster.storage(1)), &[1, 2]).unwrap();
    cluster.try_restart(1, new_config()).unwrap();
    cluster.restart(2);
    cluster.run_until("node 2 stops", || is_superseded(&cluster, 2));
    assert_never_starts_again(&cluster, 2);
    recover(builder(&cluster.storage(2)), &[1, 2]).unwrap();
    start(&cluster, &[2]);
    assert_eq!(send(&cluster, 1, "orders", "b"), 1);
}
