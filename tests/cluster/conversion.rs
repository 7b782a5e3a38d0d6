//! Converting a standalone log to a cluster, and partition directories that a cluster does not know.
//!
//! A *foreign* partition is a directory that was copied in from another log.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::error::LogDirProblem;
use taffrail::storage::{Fault, MemoryStorage, Storage};
use taffrail::types::NodeId;
use taffrail::{Error, Log, LogBuilder, Offset, Record, Result, Timestamp, TopicConfig};

use crate::support::cluster::{DIRECTORY, TestCluster};
use crate::support::fault_stride;

const MINUTE: Duration = Duration::from_secs(60);
const SEGMENT: &str = "00000000000000000000.log";

fn builder(storage: &MemoryStorage) -> LogBuilder {
    let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
    Log::builder(DIRECTORY).storage(storage.shared()).clock(clock).background_threads(false).seed(1)
}

fn config(voter: u32) -> ClusterConfig {
    ClusterConfig::new("test", [NodeId(voter)])
}

/// Converts the standalone log in `storage` to a cluster whose only voter is node `id`.
fn convert(storage: &MemoryStorage, id: u32) -> Result<()> {
    builder(storage).convert_to_cluster(NodeId(id), &config(id))
}

fn open_node(storage: &MemoryStorage, id: u32) -> Result<Log> {
    let log = builder(storage).cluster(NodeId(id), config(id), InProcessNetwork::new().join(NodeId(id))).open()?;
    log.cluster().unwrap().wait_for_nodes(1, MINUTE).map(|()| log)
}

/// Creates a standalone log in which `t-0` has the record `a`.
fn standalone() -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let log = builder(&storage).open().unwrap();
    log.create_topic("t", TopicConfig::new().segment_bytes(1 << 20)).unwrap();
    send(&log, "a");
    log.close().unwrap();
    storage
}

fn send(log: &Log, value: &str) -> Offset {
    log.producer().open().unwrap().send("t", Record::new(value)).unwrap().wait().unwrap().offset
}

/// Starts a cluster whose only node has the converted log in `storage`.
fn start_converted(storage: MemoryStorage) -> TestCluster {
    convert(&storage, 0).unwrap();
    let cluster = TestCluster::builder(0).customize(|_, builder| builder.client_only(false)).start();
    cluster.restore(0, storage);
    cluster.restart(0);
    cluster.log(0).cluster().unwrap().wait_for_nodes(1, MINUTE).unwrap();
    cluster
}

#[track_caller]
fn expect_log_dir_problem<T: std::fmt::Debug>(result: Result<T>) -> LogDirProblem {
    match result {
        Err(Error::InvalidLogDir { reason, .. }) => reason,
        other => panic!("expected an invalid log directory, got {other:?}"),
    }
}

#[test]
fn converted_log_keeps_its_state_and_gains_nodes() {
    let mut storage = standalone();
    // Raise the leader epoch by crashing repeatedly. Each recovery starts a new epoch.
    for _ in 0..5 {
        let log = builder(&storage).open().unwrap();
        send(&log, "b");
        storage = storage.kill();
    }
    let log = builder(&storage).open().unwrap();
    let mut consumer = log.consumer("g").assign([("t", 0)]).open().unwrap();
    while !consumer.try_poll().unwrap().is_empty() {}
    consumer.commit().unwrap();
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("open")).unwrap().wait().unwrap();
    let epoch = log.partition(("t", 0)).unwrap().leader_epoch();

    let cluster = start_converted(storage.kill());
    assert!(cluster.state("t", 0).leader_epoch > epoch && epoch.0 >= 5);
    (1..=2).for_each(|id| cluster.restart(id));
    let is_replicated = |topic| cluster.isr(topic, 0).len() == 3;
    cluster.run_until("the internal topics grow", || {
        is_replicated("__consumer_offsets") && is_replicated("__transaction_state")
    });
    let remote = cluster.log(1);
    assert_eq!(remote.describe_topic("t").unwrap().config.partition_config().get_segment_bytes(), 1 << 20);
    // The open transaction has its record at offset 6, and gets its abort marker at offset 7.
    let partition = cluster.log(0).partition(("t", 0)).unwrap();
    cluster.run_until("the transaction is aborted", || partition.last_stable_offset() == Offset(8));
    assert_eq!(send(&remote, "c"), Offset(8));
    remote.transactional_producer("id").open().unwrap();
    let records = remote.consumer("g").assign([("t", 0)]).open().unwrap().poll(MINUTE).unwrap();
    assert_eq!(records.iter().map(|record| record.offset()).collect::<Vec<_>>(), [Offset(8)]);
    assert_eq!(remote.cluster().unwrap().describe().unwrap().possible_loss, []);
}

/// A standalone log imports (adopts) a partition directory that is copied into it. If a new producer were given a
/// producer id that occurs in that partition, its record would be dropped as a duplicate.
#[test]
fn producer_ids_of_imported_partitions_are_not_reused() {
    let storage = MemoryStorage::new(2);
    builder(&storage).seed(2).open().unwrap();
    copy_partition(&standalone(), &storage);
    assert_eq!(send(&start_converted(storage).log(0), "b"), Offset(1));
}

#[test]
fn interrupted_conversion_can_be_repeated() {
    let original = standalone();
    for step in (0..).step_by(fault_stride()) {
        for failure in ["power loss", "kill", "error"] {
            let storage = original.snapshot();
            let operation = storage.operation_count() + step;
            match failure {
                "power loss" => storage.crash_at(operation),
                "kill" => storage.kill_at(operation),
                _ => storage.fail_at(operation, Fault::Io),
            }
            if convert(&storage, 7).is_ok() && storage.operation_count() <= operation {
                return;
            }
            let storage = if failure == "power loss" { storage.crash(step) } else { storage.kill() };
            storage.clear_faults();
            match builder(&storage).open().map(drop).map_err(|error| expect_log_dir_problem::<()>(Err(error))) {
                Ok(()) => convert(&storage, 7).unwrap(),
                Err(LogDirProblem::UnfinishedConversion) => {
                    assert_eq!(expect_log_dir_problem(open_node(&storage, 7)), LogDirProblem::Standalone);
                    assert!(matches!(expect_log_dir_problem(convert(&storage, 8)), LogDirProblem::WrongNodeId { .. }));
                    convert(&storage, 7).unwrap();
                }
                Err(other) => assert_eq!(other, LogDirProblem::InCluster),
            }
            assert_eq!(send(&open_node(&storage, 7).unwrap(), "b"), Offset(1), "{failure} at step {step}");
        }
    }
}

#[test]
fn only_a_closed_log_with_supported_settings_is_converted() {
    let only_partition = MemoryStorage::new(1);
    only_partition.create_directory(Path::new(DIRECTORY)).unwrap();
    copy_partition(&standalone(), &only_partition);
    assert_eq!(expect_log_dir_problem(convert(&only_partition, 1)), LogDirProblem::NothingToConvert);
    let storage = standalone();
    let log = builder(&storage).open().unwrap();
    assert!(matches!(convert(&storage, 1), Err(Error::Locked { .. })));
    log.create_topic("large", TopicConfig::new().max_message_bytes(65 << 20)).unwrap();
    log.close().unwrap();
    assert!(convert(&storage, 1).unwrap_err().to_string().contains("reconfigure topic \"large\""));
    builder(&storage).open().unwrap().delete_topic("large").unwrap();
    convert(&storage, 1).unwrap();
    assert_eq!(expect_log_dir_problem(builder(&storage).open()), LogDirProblem::InCluster);
}

#[test]
fn same_calls_work_at_every_start() {
    let storage = standalone();
    for offset in 1..=3 {
        convert(&storage, 1).unwrap();
        let log = open_node(&storage, 1).unwrap();
        assert_eq!(send(&log, "b"), Offset(offset));
        log.close().unwrap();
    }
    // A later version of the program lists more voters.
    let grown = ClusterConfig::new("test", [1, 2, 3].map(NodeId));
    builder(&storage).convert_to_cluster(NodeId(1), &grown).unwrap();

    assert!(matches!(expect_log_dir_problem(convert(&storage, 2)), LogDirProblem::WrongNodeId { .. }));
    let other = ClusterConfig::new("other", [NodeId(1)]);
    assert!(builder(&storage).convert_to_cluster(NodeId(1), &other).unwrap_err().to_string().contains("cluster test"));
}

#[test]
fn nodes_that_join_can_run_the_program_that_converts() {
    let cluster = start_converted(standalone());
    cluster.restore(1, MemoryStorage::new(2));
    for offset in 1..=2 {
        builder(&cluster.storage(1)).convert_to_cluster(NodeId(1), cluster.config()).unwrap();
        cluster.restart(1);
        assert_eq!(send(&cluster.log(1), "b"), Offset(offset));
        cluster.stop(1);
    }
}

#[test]
fn two_logs_with_topics_cannot_form_one_cluster() {
    let second = standalone();
    assert_eq!(expect_log_dir_problem(open_node(&second, 1)), LogDirProblem::Standalone);
    let result = builder(&second).convert_to_cluster(NodeId(1), &ClusterConfig::new("test", [NodeId(0), NodeId(1)]));
    assert!(matches!(result, Err(Error::InvalidConfig { setting: "voters", .. })), "{result:?}");
    convert(&second, 1).unwrap();

    let cluster = start_converted(standalone());
    cluster.restore(1, second);
    let joined =
        cluster.try_restart(1, config(0)).and_then(|()| cluster.log(1).cluster().unwrap().wait_for_nodes(2, MINUTE));
    assert!(joined.unwrap_err().to_string().contains("node 1 is the only voter of its own cluster"));
    cluster.kill(1);
    assert_eq!(send(&cluster.log(0), "b"), Offset(1));
    assert_eq!(send(&open_node(&cluster.storage(1), 1).unwrap(), "b"), Offset(1));
}

#[test]
fn directory_from_another_cluster_with_the_same_cluster_id_is_rejected() {
    let [ours, theirs] = [1, 2].map(|seed| {
        let cluster = TestCluster::builder(1).seed(seed).start();
        cluster.create_topic("t", TopicConfig::new());
        send(&cluster.log(0), "a");
        cluster.stop(1);
        cluster
    });
    let before = ours.state("t", 0);
    ours.restore(1, theirs.storage(1));
    ours.restart(1);
    assert_eq!(
        expect_log_dir_problem(ours.log(1).cluster().unwrap().wait_for_nodes(2, MINUTE)),
        LogDirProblem::MetadataLogReplaced
    );
    ours.kill(1);
    assert_eq!(ours.state("t", 0), before);
    theirs.restore(1, ours.storage(1));
    theirs.restart(1);
    assert_eq!(send(&theirs.log(0), "b"), Offset(1));
}

/// Durably copies `t-0`, replacing the files of the same names.
fn copy_partition(from: &MemoryStorage, to: &MemoryStorage) {
    let directory = Path::new(DIRECTORY).join("t-0");
    // The directory and its files may already exist.
    let _ = to.create_directory(&directory);
    for path in from.paths().into_iter().filter(|path| path.parent() == Some(&directory)) {
        let _ = to.create(&path, 0);
        to.set_contents(&path, &from.contents(&path).unwrap()).unwrap();
    }
    to.sync_directory(&directory).unwrap();
    to.sync_directory(Path::new(DIRECTORY)).unwrap();
}

/// Counts the `-stray` directories in `storage` whose first segment equals that of `t-0` in `original`. A node adds the
/// `-stray` suffix to a partition directory that does not belong to its cluster.
fn stray_copies(storage: &MemoryStorage, original: &MemoryStorage) -> usize {
    let expected = original.contents(format!("{DIRECTORY}/t-0/{SEGMENT}"));
    let strays = storage.paths().into_iter().filter(|path| path.to_string_lossy().contains("-stray/"));
    strays.filter(|path| path.ends_with(SEGMENT) && storage.contents(path) == expected).count()
}

#[test]
fn foreign_partition_is_moved_to_a_stray_directory_despite_a_power_loss() {
    let foreign = standalone();
    for step in (0..).step_by(fault_stride()) {
        let cluster = TestCluster::new(1);
        cluster.stop(1);
        copy_partition(&foreign, &cluster.storage(1));
        cluster.restart(1);
        let storage = cluster.storage(1);
        storage.crash_at(storage.operation_count() + step);
        cluster.run_for(Duration::from_millis(100));
        let was_interrupted = storage.has_lost_power();
        cluster.power_loss(1);
        cluster.restart(1);
        cluster.log(1).create_topic("t", TopicConfig::new()).unwrap();
        assert_eq!(send(&cluster.log(1), "b"), Offset(0), "step {step}");
        assert_eq!(stray_copies(&cluster.storage(1), &foreign), 1, "step {step}");
        if !was_interrupted {
            return;
        }
    }
}

#[test]
fn replica_overwritten_by_a_foreign_partition_is_restored() {
    let foreign = standalone();
    let cluster = TestCluster::new(2);
    cluster.create_topic("t", TopicConfig::new().min_insync_replicas(2));
    send(&cluster.log(0), "kept");
    for copies in 1..=2 {
        (1..=2).for_each(|id| cluster.stop(id));
        copy_partition(&foreign, &cluster.storage(1));
        cluster.restart(1);
        cluster.log(1).cluster().unwrap().wait_for_nodes(1, MINUTE).unwrap();
        cluster.restart(2);
        cluster.run_until("both replicas are in sync", || cluster.isr("t", 0) == [1, 2]);
        assert_eq!(cluster.values(1, "t", 0), ["kept"]);
        assert_eq!(stray_copies(&cluster.storage(1), &foreign), copies);
    }
}
