//! Formatting of log directories, node lifecycle, metadata propagation and topic administration.
//!
//! By default, node 0 is the controller and holds no replicas. The data nodes are numbered from 1.
//!
//! A *voter* is a member of the metadata quorum. The other nodes are *observers*, which only fetch the metadata log.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock, SystemClock};
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::{ClusterConfig, Durability};
use taffrail::error::{LogDirProblem, TimeoutReason};
use taffrail::record::BatchBuilder;
use taffrail::storage::{Fault, MemoryStorage, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::types::NodeId;
use taffrail::{Error, Log, LogBuilder, Offset, Record, Result, TopicConfig};

use crate::support::cluster::{DIRECTORY, Faults, TestCluster, active_nodes, timeout_cause};
use crate::support::{fault_stride, sample};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

fn config() -> ClusterConfig {
    ClusterConfig::new("test", [NodeId(0)])
}

fn builder(storage: &MemoryStorage) -> LogBuilder {
    Log::builder(DIRECTORY).storage(storage.shared()).background_threads(false)
}

fn open(storage: &MemoryStorage, id: u32, config: ClusterConfig) -> Result<Log> {
    builder(storage).cluster(NodeId(id), config, InProcessNetwork::new().join(NodeId(id))).open()
}

#[track_caller]
fn expect_log_dir_problem<T: std::fmt::Debug>(result: Result<T>) -> LogDirProblem {
    match result {
        Err(Error::InvalidLogDir { reason, .. }) => reason,
        other => panic!("expected an invalid log directory, got {other:?}"),
    }
}

/// Returns the paths in the directory of `partition`, which is a name such as `t-0`.
fn files(storage: &MemoryStorage, partition: &str) -> Vec<PathBuf> {
    storage.paths().into_iter().filter(|path| path.starts_with(Path::new(DIRECTORY).join(partition))).collect()
}

/// Appends a record to `t-0` and waits until it is committed.
fn append_and_commit(cluster: &TestCluster, value: &str) {
    cluster.run_for(SECOND);
    let partition = cluster.log(cluster.leader("t", 0)).raw_partition("t", 0).unwrap();
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(value).timestamp(cluster.clock().wall())).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
    cluster.run_until("the record is committed", || partition.high_watermark() == partition.log_end_offset());
}

/// Starts a cluster in which `t-0` has the committed record `a`.
fn cluster_with_record(nodes: u32, config: TopicConfig) -> TestCluster {
    let cluster = TestCluster::new(nodes);
    cluster.create_topic("t", config);
    append_and_commit(&cluster, "a");
    cluster
}

/// Restarts a node and waits until it has joined the cluster.
fn rejoin(cluster: &TestCluster, id: u32) {
    cluster.restart(id);
    cluster.log(id).cluster().unwrap().wait_for_nodes(1, MINUTE).unwrap();
}

/// Returns whether the controller reports that committed records may have been lost.
fn reports_loss(cluster: &TestCluster) -> bool {
    !cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss.is_empty()
}

/// Waits until all replicas of `t-0` are in sync. Asserts that each has `values` and that no data loss is reported.
#[track_caller]
fn assert_recovers(cluster: &TestCluster, values: &[&str]) {
    cluster.run_until("all replicas are in sync", || cluster.isr("t", 0) == [1, 2, 3]);
    for id in 1..=3 {
        assert_eq!(cluster.values(id, "t", 0), values, "node {id}");
    }
    assert!(!reports_loss(cluster));
}

#[test]
fn voter_must_be_formatted_exactly_once() {
    let storage = MemoryStorage::new(1);
    assert_eq!(expect_log_dir_problem(open(&storage, 0, config())), LogDirProblem::NotFormatted);
    assert!(matches!(builder(&storage).format(NodeId(1), &config()), Err(Error::InvalidConfig { .. })));
    if cfg!(not(feature = "raft")) {
        let two_voters = ClusterConfig::new("test", [NodeId(0), NodeId(1)]);
        let error = builder(&storage).format(NodeId(0), &two_voters).unwrap_err();
        assert!(matches!(error, Error::InvalidConfig { .. }));
        assert!(error.to_string().ends_with("`raft` feature; enable it for taffrail in Cargo.toml"), "{error}");
    }
    builder(&storage).format(NodeId(0), &config()).unwrap();
    assert_eq!(expect_log_dir_problem(builder(&storage).format(NodeId(0), &config())), LogDirProblem::AlreadyFormatted);
    let other_voter = ClusterConfig::new("test", [NodeId(1)]);
    assert!(matches!(open(&storage, 0, other_voter), Err(Error::InvalidConfig { .. })));
    open(&storage, 0, config()).unwrap().create_topic("t", TopicConfig::new()).unwrap();
}

#[test]
fn interrupted_format_can_be_repeated() {
    for step in sample(0..) {
        let storage = MemoryStorage::new(step);
        storage.crash_at(step);
        if builder(&storage).format(NodeId(0), &config()).is_ok() {
            return;
        }
        let storage = storage.crash(step);
        if let result @ Err(_) = builder(&storage).format(NodeId(0), &config()) {
            assert_eq!(expect_log_dir_problem(result), LogDirProblem::AlreadyFormatted);
        }
        open(&storage, 0, config()).unwrap();
    }
}

#[test]
fn cluster_id_can_be_corrected_until_the_node_has_joined() {
    let cluster = TestCluster::new(1);
    let mistyped = || ClusterConfig::new("other", [NodeId(0)]);
    cluster.try_restart(2, mistyped()).unwrap();
    cluster.log(2).cluster().unwrap().wait_for_nodes(1, MINUTE).unwrap_err();
    cluster.restart(2);
    cluster.log(2).cluster().unwrap().wait_for_nodes(3, MINUTE).unwrap();
    for id in [2, 0] {
        assert!(matches!(cluster.try_restart(id, mistyped()), Err(Error::InconsistentClusterId { .. })));
    }
}

#[test]
fn directory_belongs_to_one_node() {
    let storage = MemoryStorage::new(1);
    assert_eq!(open(&storage, 1, config()).unwrap().cluster_id(), "test");
    assert!(matches!(
        expect_log_dir_problem(open(&storage, 2, config())),
        LogDirProblem::WrongNodeId { found: NodeId(1), expected: NodeId(2), .. }
    ));
    assert_eq!(expect_log_dir_problem(builder(&storage).open()), LogDirProblem::InCluster);
}

#[test]
fn standalone_directory_cannot_join_a_cluster() {
    let storage = MemoryStorage::new(1);
    builder(&storage).cluster_id("test").open().unwrap().create_topic("t", TopicConfig::new()).unwrap();
    let paths = storage.paths();
    assert_eq!(expect_log_dir_problem(builder(&storage).format(NodeId(0), &config())), LogDirProblem::Standalone);
    for id in [0, 1] {
        assert_eq!(expect_log_dir_problem(open(&storage, id, config())), LogDirProblem::Standalone);
    }
    assert_eq!(storage.paths(), paths);
    assert_eq!(builder(&storage).open().unwrap().list_topics().unwrap(), ["t"]);
}

#[test]
fn cluster_runs_on_background_threads_and_is_freed_on_close() {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let network = InProcessNetwork::new();
    let disks = [0, 1, 2].map(MemoryStorage::new);
    builder(&disks[0]).format(NodeId(0), &config()).unwrap();
    let logs = [2, 1, 0].map(|id| {
        let builder = builder(&disks[id as usize]).background_threads(true).clock(Arc::clone(&clock));
        builder.cluster(NodeId(id), config(), network.join(NodeId(id))).open().unwrap()
    });
    logs[0].cluster().unwrap().wait_for_nodes(3, MINUTE).unwrap();
    logs[0].create_topic("t", TopicConfig::new().partitions(3)).unwrap();
    for log in logs {
        log.partition(("t", 2)).unwrap();
        log.close().unwrap();
    }
    assert_eq!(Arc::strong_count(&clock), 1);
}

#[test]
fn leaders_move_on_failure_and_return_by_preferred_election() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().partitions(3));
    let leaders = || [0, 1, 2].map(|partition| cluster.leader("t", partition));
    let under_replicated = || cluster.log(0).cluster().unwrap().describe().unwrap().under_replicated.len();
    let initial = leaders();
    assert!((1..=3).all(|id| initial.contains(&id)));
    let failed = initial[0];
    let successor = cluster.followers("t", 0)[0];

    cluster.kill(failed);
    cluster.run_for(MINUTE);
    assert_eq!(leaders(), [successor, initial[1], initial[2]]);
    assert_eq!(under_replicated(), 3);
    assert!((0..3).all(|partition| cluster.isr("t", partition).len() == 2));
    assert_eq!(cluster.log(successor).cluster().unwrap().elect_preferred_leaders().unwrap(), 0);

    cluster.restart(failed);
    cluster.run_until("the node has caught up", || under_replicated() == 0);
    assert_eq!(cluster.log(successor).cluster().unwrap().elect_preferred_leaders().unwrap(), 1);
    assert_eq!(leaders(), initial);
}

#[test]
fn replicas_are_spread_evenly_and_opened_only_on_their_nodes() {
    let cluster = TestCluster::new(20);
    cluster.log(0).create_topic("t", TopicConfig::new().partitions(200)).unwrap();
    let assignments = cluster.log(0).describe_topic("t").unwrap().assignments;
    for id in 1..=20 {
        assert_eq!(assignments.iter().filter(|state| state.leader == Some(NodeId(id))).count(), 10);
        assert_eq!((0..200).filter(|index| cluster.log(id).partition(("t", *index)).is_ok()).count(), 30);
    }
    assert!(files(&cluster.storage(0), "t-0").is_empty());
}

#[test]
fn replicas_are_spread_over_racks() {
    let cluster = TestCluster::builder(4).customize(|id, builder| builder.rack(if id < 3 { "a" } else { "b" })).start();
    cluster.create_topic("t", TopicConfig::new().partitions(8).replication_factor(2));
    for state in cluster.log(1).describe_topic("t").unwrap().assignments {
        assert_eq!(state.replicas.iter().filter(|id| id.0 < 3).count(), 1);
    }
}

#[test]
fn clean_restart_waits_for_neither_session_nor_heartbeat() {
    let cluster = cluster_with_record(3, TopicConfig::new());
    let leader = cluster.leader("t", 0);
    let start = cluster.now();
    cluster.stop(leader);
    assert_ne!(cluster.leader("t", 0), leader);
    rejoin(&cluster, leader);
    assert!(cluster.now().since(start) < SECOND);
}

#[test]
fn voter_hands_over_its_leaderships_before_it_stops() {
    let cluster = TestCluster::builder(2).customize(|_, builder| builder.client_only(false)).start();
    cluster.create_topic("t", TopicConfig::new().partitions(3));
    cluster.stop(0);
    assert!((0..3).all(|partition| cluster.leader("t", partition) != 0));
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn topics_are_administered_from_any_node() {
    for faults in [Faults::NONE, Faults::LOSSY] {
        let cluster = TestCluster::builder(3).faults(faults).start();
        let ([one, two, three], config) = ([1, 2, 3].map(|id| cluster.log(id)), TopicConfig::new);
        assert!(one.ensure_topic("t", config()).unwrap().created);
        assert_eq!(one.list_topics().unwrap(), ["t"]);
        two.partition(("t", 0)).unwrap();
        assert!(matches!(two.create_topic("t", config()), Err(Error::TopicExists { .. })));
        let existing = three.ensure_topic("t", config().segment_bytes(1 << 24)).unwrap();
        assert_eq!((existing.created, existing.differences.len()), (false, 1));

        assert_eq!(two.increase_partitions_to("t", 3).unwrap().previous_count, 1);
        assert_eq!(one.increase_partitions_to("t", 3).unwrap().previous_count, 3);
        let changed = one.describe_topic("t").unwrap().config.segment_bytes(1 << 24);
        three.set_topic_config("t", changed.clone()).unwrap();
        assert_eq!(three.describe_topic("t").unwrap().config, changed.to_description());

        let too_many = one.create_topic("u", config().replication_factor(4));
        assert!(matches!(
            timeout_cause(&too_many.unwrap_err()),
            Error::InvalidReplicationFactor { requested: 4, nodes: 3, .. }
        ));
        assert!(matches!(one.create_topic("__consumer_offsets", config()), Err(Error::InvalidName { .. })));
        two.delete_topic("t").unwrap();
        assert!(two.list_topics().unwrap().is_empty() && files(&cluster.storage(2), "t-0").is_empty());
        assert!(matches!(one.delete_topic("t"), Err(Error::UnknownTopic { .. })));
    }
}

#[test]
fn errors_have_the_same_variant_on_every_node() {
    let cluster = cluster_with_record(3, TopicConfig::new());
    cluster.create_topic("a.b", TopicConfig::new());
    cluster.log(1).commit_offset("g", ("t", 0), Offset(0)).unwrap();
    for id in 0..=3 {
        let log = cluster.log(id);
        // These errors come from the controller and from the group's coordinator.
        let result = log.create_topic("a_b", TopicConfig::new());
        assert!(matches!(result, Err(Error::TopicNameCollision { .. })), "node {id}: {result:?}");
        let result = log.cluster().unwrap().cordon_node(NodeId(9));
        assert!(matches!(result, Err(Error::InvalidReassignment { .. })), "node {id}: {result:?}");
        let result = log.remove_static_member("g", "absent");
        assert!(matches!(result, Err(Error::UnknownInstanceId { .. })), "node {id}: {result:?}");
    }
}

#[test]
fn replication_continues_while_the_controller_is_down() {
    let cluster = cluster_with_record(3, TopicConfig::new());
    let state = cluster.state("t", 0);
    let start = cluster.now();
    cluster.power_loss(0);
    assert!(matches!(
        cluster.log(1).describe_topic("u"),
        Err(Error::TimedOut { reason: TimeoutReason::Request { .. }, .. })
    ));
    assert!(cluster.now().since(start).abs_diff(60 * SECOND) < SECOND);
    assert!(matches!(
        cluster.log(1).create_topic("u", TopicConfig::new()),
        Err(Error::TimedOut { reason: TimeoutReason::Request { .. }, .. })
    ));
    append_and_commit(&cluster, "b");

    cluster.restart(0);
    cluster.log(1).create_topic("u", TopicConfig::new()).unwrap();
    cluster.run_for(20 * SECOND);
    assert_eq!(cluster.state("t", 0), state);
}

#[test]
fn controller_recovers_from_a_failed_sync() {
    let cluster = TestCluster::new(1);
    let next = cluster.storage(0).operation_count();
    cluster.storage(0).fail_between(next..next + 40, Fault::SyncFailure);
    cluster.log(1).create_topic("t", TopicConfig::new()).unwrap();
    cluster.power_loss(0);
    rejoin(&cluster, 0);
    assert_eq!(cluster.log(0).list_topics().unwrap(), ["t"]);
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn new_observer_catches_up_from_a_snapshot_in_several_chunks() {
    let cluster = TestCluster::new(1);
    // Keep node 1 registered but down, so that it is assigned the 30,000 partitions but creates no directories for
    // them.
    cluster.kill(1);
    cluster.log(0).create_topic("large", TopicConfig::new().partitions(30_000)).unwrap();
    cluster.log(0).create_topic("small", TopicConfig::new()).unwrap();
    cluster.set_faults(Faults::LOSSY);
    rejoin(&cluster, 2);
    assert_eq!(cluster.log(2).list_topics().unwrap(), ["large", "small"]);
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn lagging_observer_catches_up_after_its_entries_are_discarded() {
    let cluster = cluster_with_record(1, TopicConfig::new());
    cluster.isolate(1);
    // The controller takes a snapshot every 1,000 changes, and discards the entries that the snapshot covers.
    for round in 0..1100 {
        cluster.log(0).set_topic_config("t", TopicConfig::new().segment_bytes((1 << 24) + round)).unwrap();
    }
    cluster.log(0).delete_topic("t").unwrap();
    cluster.restart(0);
    cluster.heal();
    cluster.run_until("the topic is removed", || files(&cluster.storage(1), "t-0").is_empty());
}

#[test]
fn returning_node_does_not_revive_deleted_topics() {
    let cluster = cluster_with_record(3, TopicConfig::new());
    cluster.create_topic("gone", TopicConfig::new());
    cluster.kill(3);
    cluster.log(1).delete_topic("gone").unwrap();
    cluster.log(1).delete_topic("t").unwrap();
    cluster.log(1).create_topic("t", TopicConfig::new()).unwrap();
    rejoin(&cluster, 3);
    assert_eq!(cluster.log(3).list_topics().unwrap(), ["t"]);
    assert!(files(&cluster.storage(3), "gone-0").is_empty());
    append_and_commit(&cluster, "b");
    assert_recovers(&cluster, &["b"]);
}

#[test]
fn recreated_topic_inherits_nothing_from_an_interrupted_deletion() {
    for step in (0..).step_by(fault_stride()) {
        let cluster = cluster_with_record(1, TopicConfig::new());
        let storage = cluster.storage(1);
        storage.crash_at(storage.operation_count() + step);
        cluster.log(0).delete_topic("t").unwrap();
        cluster.log(0).create_topic("t", TopicConfig::new()).unwrap();
        cluster.run_for(SECOND / 10);
        if !storage.has_lost_power() {
            return;
        }
        cluster.power_loss(1);
        rejoin(&cluster, 1);
        assert_eq!(cluster.log(1).partition(("t", 0)).unwrap().log_end_offset().0, 0, "step {step}");
    }
}

#[test]
fn reformatted_controller_does_not_make_nodes_delete_their_data() {
    let cluster = cluster_with_record(2, TopicConfig::new());
    cluster.wipe(0);
    builder(&cluster.storage(0)).format(NodeId(0), &config()).unwrap();
    cluster.restart(0);
    cluster.restart(1);
    for id in [1, 2] {
        assert_eq!(
            expect_log_dir_problem(cluster.log(id).cluster().unwrap().wait_for_nodes(4, MINUTE)),
            LogDirProblem::MetadataLogReplaced
        );
        assert!(!files(&cluster.storage(id), "t-0").is_empty());
    }
}

#[test]
fn voter_restored_from_a_backup_does_not_make_nodes_delete_their_data() {
    // With 20 new topics, the restored metadata log grows past the version that the other nodes know. They must detect
    // the rollback even then.
    for new_topics in [0, 20] {
        let cluster = TestCluster::new(2);
        let backup = cluster.storage(0).snapshot();
        for name in ["r", "s", "t"] {
            cluster.create_topic(name, TopicConfig::new());
        }
        cluster.kill(1);
        cluster.isolate(2);
        cluster.restore(0, backup);
        rejoin(&cluster, 0);
        (0..new_topics).for_each(|index| cluster.create_topic(&format!("new{index}"), TopicConfig::new()));
        cluster.heal();
        cluster.restart(1);
        for id in [1, 2] {
            assert_eq!(
                expect_log_dir_problem(cluster.log(id).cluster().unwrap().wait_for_nodes(4, MINUTE)),
                LogDirProblem::MetadataLogRolledBack
            );
            assert!(!files(&cluster.storage(id), "t-0").is_empty());
            assert_eq!(cluster.log(id).next_tick(), None);
        }
    }
}

#[test]
fn voter_whose_metadata_log_lost_its_tail_does_not_start() {
    const SEGMENT: &str = "/log/__taffrail_metadata-0/00000000000000000000.log";
    let cluster = TestCluster::new(1);
    let older = cluster.storage(0).snapshot();
    cluster.create_topic("t", TopicConfig::new());
    cluster.kill(0);
    cluster.storage(0).set_contents(SEGMENT, &older.contents(SEGMENT).unwrap()).unwrap();
    assert_eq!(cluster.try_restart(0, config()).unwrap_err().kind(), taffrail::ErrorKind::Corruption);

    crate::support::trees::copy_over(&older, &cluster.storage(0), "/log/__taffrail_metadata-0");
    assert_eq!(expect_log_dir_problem(cluster.try_restart(0, config())), LogDirProblem::MetadataLogRolledBack);
}

#[test]
fn first_producer_opens_while_the_controller_is_down() {
    let cluster = cluster_with_record(3, TopicConfig::new());
    cluster.kill(0);
    let producer = cluster.log(1).producer().idempotent(true).open().unwrap();
    producer.send("t", Record::new("b")).unwrap().wait().unwrap();
}

#[test]
fn internal_topics_gain_replicas_as_nodes_join() {
    const OFFSETS: &str = "__consumer_offsets";
    let cluster = cluster_with_record(1, TopicConfig::new());
    let mut consumer = cluster.log(0).consumer("g").assign([("t", 0)]).open().unwrap();
    consumer.commit_offsets([(("t", 0), Offset(0))]).unwrap();
    let initial = cluster.log(0).describe_topic(OFFSETS).unwrap().config;

    // Commits continue while the new replicas cannot catch up.
    for id in [2, 3] {
        cluster.block(id, 1);
        rejoin(&cluster, id);
        cluster.run_until("a replica is added", || cluster.followers(OFFSETS, 0).contains(&id));
    }
    cluster.run_for(10 * SECOND);
    consumer.commit_offsets([(("t", 0), Offset(1))]).unwrap();

    cluster.heal();
    rejoin(&cluster, 4);
    cluster.run_for(MINUTE);
    let grown = cluster.log(0).describe_topic(OFFSETS).unwrap().config;
    assert_eq!((grown.get_partitions(), grown.get_replication_factor()), (initial.get_partitions(), Some(3)));
    assert_eq!(grown.settings(), initial.min_insync_replicas(2).settings());
    assert_eq!((cluster.isr(OFFSETS, 0), cluster.isr("t", 0)), (vec![1, 2, 3], vec![1]));
    cluster.wipe(1);
    assert_eq!(cluster.log(0).describe_group("g").unwrap().offsets[0].committed.offset, Offset(1));
}

#[test]
fn old_version_starts_after_a_new_one_has_given_a_topic_more() {
    let cluster = TestCluster::new(3);
    let old_settings = [
        ("num.partitions", "2"),
        ("replication.factor", "2"),
        ("min.insync.replicas", "1"),
        ("retention.ms", "1000000"),
        ("taffrail.durability", "auto"),
    ];
    let old = TopicConfig::new().set_all(old_settings).unwrap();
    assert!(cluster.log(1).ensure_topic("t", old.clone()).unwrap().created);

    let log = cluster.log(2);
    log.increase_partitions_to("t", 4).unwrap();
    log.cluster().unwrap().set_replication_factor("t", 3).unwrap();
    log.cluster().unwrap().wait_for_reassignments(MINUTE).unwrap();
    let new_settings = [("min.insync.replicas", "2"), ("retention.ms", "-1"), ("taffrail.durability", "sync")];
    log.set_topic_config("t", TopicConfig::new().set_all(new_settings).unwrap()).unwrap();

    cluster.restart(1);
    let differences = cluster.log(1).ensure_topic("t", old).unwrap().differences;
    assert_eq!(differences.len(), old_settings.len(), "{differences:?}");
    for (key, value) in old_settings {
        let difference = differences.iter().find(|difference| difference.setting == key).expect(key);
        assert_eq!(difference.requested.as_deref(), Some(value));
    }
    assert_eq!(cluster.log(1).partition_states("t").unwrap().len(), 4);
}

#[test]
fn node_of_another_cluster_is_refused() {
    let cluster = TestCluster::new(1);
    cluster.try_restart(2, ClusterConfig::new("other", [NodeId(0)])).unwrap();
    assert!(matches!(
        cluster.log(2).cluster().unwrap().wait_for_nodes(1, MINUTE),
        Err(Error::InconsistentClusterId { .. })
    ));
    assert_eq!(cluster.log(0).cluster().unwrap().describe().unwrap().nodes.len(), 2);
}

#[test]
fn duplicate_node_id_is_refused() {
    // The long session timeout keeps the first node 1 registered, as if it were still sending heartbeats.
    let cluster = TestCluster::builder(1).config(|config| config.session_timeout(10 * MINUTE)).start();
    cluster.wipe(1);
    cluster.try_restart(1, config()).unwrap();
    assert!(matches!(
        cluster.log(1).cluster().unwrap().wait_for_nodes(1, MINUTE),
        Err(Error::DuplicateNodeId { node: NodeId(1), .. })
    ));
    assert!(matches!(cluster.log(1).create_topic("t", TopicConfig::new()), Err(Error::DuplicateNodeId { .. })));
    assert_eq!(active_nodes(&cluster.log(0)), [0, 1]);
}

#[test]
fn wiped_node_that_is_paused_does_not_take_its_previous_run_for_a_duplicate() {
    let cluster = TestCluster::new(1);
    let session_timeout = cluster.config().get_session_timeout();
    cluster.wipe(1);
    cluster.try_restart(1, cluster.config().clone()).unwrap();
    cluster.run_for(session_timeout / 10);

    // The node reads the next rejection only after the session of its previous run has expired.
    let delay = 2 * cluster.config().get_retry_backoff();
    cluster.clog(0, 1, 2 * delay);
    cluster.run_for(delay);
    cluster.pause(1);
    cluster.run_for(2 * session_timeout);
    cluster.resume(1);
    cluster.log(1).cluster().unwrap().wait_for_nodes(1, MINUTE).unwrap();
}

#[test]
fn power_loss_on_all_nodes_loses_nothing_under_sync() {
    let cluster = cluster_with_record(3, TopicConfig::new().durability(Durability::Sync));
    (0..=3).for_each(|id| cluster.power_loss(id));
    (0..=3).for_each(|id| rejoin(&cluster, id));
    assert_recovers(&cluster, &["a"]);
}

#[test]
fn loss_is_reported_only_if_unsynced_writes_were_at_risk() {
    let cluster = cluster_with_record(1, TopicConfig::new().durability(Durability::Os));
    cluster.kill(1);
    rejoin(&cluster, 1);
    cluster.stop(1);
    cluster.power_loss(1);
    rejoin(&cluster, 1);
    assert!(!reports_loss(&cluster));

    // After a power loss, the node restarts and stops cleanly while it cannot reach the controller. That clean shutdown
    // must neither hide the power loss from the controller nor make the node skip recovery.
    cluster.power_loss(1);
    cluster.isolate(1);
    cluster.restart(1);
    cluster.stop(1);
    cluster.heal();
    rejoin(&cluster, 1);
    assert!(reports_loss(&cluster));
    assert!(!cluster.log(1).partition(("t", 0)).unwrap().recovery().clean_shutdown);
}

#[test]
fn replica_that_lost_data_is_not_elected_and_is_repaired() {
    const SEGMENT: &str = "/log/t-0/00000000000000000000.log";
    let losses: [fn(&TestCluster); 4] = [
        |cluster| cluster.wipe(3),
        |cluster| files(&cluster.storage(3), "t-0").iter().for_each(|path| cluster.storage(3).remove(path).unwrap()),
        |cluster| cluster.storage(3).remove(Path::new(SEGMENT)).unwrap(),
        |cluster| cluster.storage(3).set_contents(SEGMENT, &[]).unwrap(),
    ];
    for lose in losses {
        let cluster = cluster_with_record(3, TopicConfig::new());
        (1..=3).for_each(|id| cluster.stop(id));
        assert!(cluster.state("t", 0).eligible_leaders.contains(&NodeId(3)));
        lose(&cluster);
        rejoin(&cluster, 3);
        assert_eq!(cluster.log(0).cluster().unwrap().describe().unwrap().offline.len(), 1);
        (1..=2).for_each(|id| rejoin(&cluster, id));
        assert_recovers(&cluster, &["a"]);
    }
}

#[test]
fn replica_that_fails_to_open_does_not_affect_its_topic() {
    let cluster = TestCluster::new(3);
    let obstacle = Path::new("/log/t-0");
    cluster.storage(1).set_contents(obstacle, b"not a directory").unwrap();
    cluster.create_topic("t", TopicConfig::new().partitions(2));
    append_and_commit(&cluster, "a");
    assert_eq!((cluster.isr("t", 0), cluster.isr("t", 1)), (vec![2, 3], vec![1, 2, 3]));
    cluster.log(1).partition(("t", 1)).unwrap();

    cluster.storage(1).remove(obstacle).unwrap();
    assert_recovers(&cluster, &["a"]);
}

#[test]
fn corrupt_segment_found_by_recovery_is_fetched_again() {
    let cluster = cluster_with_record(3, TopicConfig::new().durability(Durability::Os).segment_bytes(1000));
    let large = "b".repeat(900);
    append_and_commit(&cluster, &large);
    cluster.kill(3);
    // Byte 65 is in the first record, after the 61-byte batch header.
    cluster.storage(3).flip_bit("/log/t-0/00000000000000000000.log", 65, 0).unwrap();
    rejoin(&cluster, 3);
    assert_recovers(&cluster, &["a", &large]);
}

#[test]
fn node_with_a_full_disk_starts_and_removes_deleted_topics() {
    let cluster = cluster_with_record(1, TopicConfig::new());
    cluster.stop(1);
    cluster.storage(1).set_disk_full();
    cluster.log(0).delete_topic("t").unwrap();
    rejoin(&cluster, 1);
    assert!(files(&cluster.storage(1), "t-0").is_empty());
}

#[test]
fn leader_that_can_send_but_not_receive_is_replaced() {
    let cluster = cluster_with_record(3, TopicConfig::new());
    let leader = cluster.leader("t", 0);
    (0..=3).for_each(|node| cluster.block(node, leader));
    cluster.run_for(cluster.config().get_session_timeout() + 2 * cluster.config().get_heartbeat_interval());
    assert!(!active_nodes(&cluster.log(0)).contains(&leader));
    append_and_commit(&cluster, "b");
    cluster.heal();
    assert_recovers(&cluster, &["a", "b"]);
}

#[test]
#[cfg(feature = "raft")]
fn metadata_log_that_was_set_aside_in_two_attempts_does_not_return_after_a_power_loss() {
    const SEGMENT: &str = "/log/__taffrail_metadata-0/00000000000000000000.log";
    let cluster = TestCluster::builder(3).voters([1, 2, 3]).start();
    cluster.stop(1);
    let stopped = cluster.storage(1);
    stopped.flip_bit("/log/__taffrail_metadata-0/voter.taffrail", 20, 0).unwrap();
    for step in 0.. {
        cluster.restore(1, stopped.snapshot());
        cluster.storage(1).kill_at(step);
        cluster.try_restart(1, cluster.config().clone()).unwrap_err();
        if cluster.storage(1).contents(SEGMENT).is_none() {
            break;
        }
    }
    cluster.kill(1);
    cluster.restart(1);
    for seed in 0..20 {
        assert!(cluster.storage(1).crash(seed).contents(SEGMENT).is_none(), "the segment returns with seed {seed}");
    }
}
