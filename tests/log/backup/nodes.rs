//! The backup of a cluster's node is whole, or it fails and the earlier backup stays.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock, MonotonicTime};
use taffrail::error::LogDirProblem;
use taffrail::tools::{BackupOptions, BackupReport};
use taffrail::{Error, Offset, Record, Result, Retention, Timestamp, TopicConfig, TopicPartition};

use super::{builder, restore};
use crate::support::cluster::{DIRECTORY, TestCluster};
use crate::support::pipeline::{append_numbers, numbers, values_below};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Interface {
    Log,
    Files,
}

/// Returns three voters whose topic `t` has five records, and whose high watermarks are all stored.
fn start() -> Arc<TestCluster> {
    let cluster = TestCluster::builder(3).voters([1, 2, 3]).start();
    cluster.create_topic("t", TopicConfig::new().retention(Retention::forever()));
    append_numbers(&cluster.log(0), "t", 0..5);
    cluster.run_for(Duration::from_secs(11));
    Arc::new(cluster)
}

/// The clock of a backup in another process. Whenever that backup waits, the cluster runs under `load`.
struct WaitingClock {
    cluster: Arc<TestCluster>,
    load: fn(&TestCluster),
}

impl fmt::Debug for WaitingClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WaitingClock")
    }
}

impl Clock for WaitingClock {
    fn wall(&self) -> Timestamp {
        self.cluster.clock().wall()
    }

    fn monotonic(&self) -> MonotonicTime {
        (self.load)(&self.cluster);
        self.cluster.run_for(Duration::from_secs(2));
        self.cluster.now()
    }
}

/// Backs up `node` to the directory `backup` on its disk.
fn back_up(
    cluster: &Arc<TestCluster>,
    node: u32,
    interface: Interface,
    options: &BackupOptions,
    load: fn(&TestCluster),
) -> Result<BackupReport> {
    if interface == Interface::Log {
        return cluster.log(node).backup_with("backup", options);
    }
    let clock = Arc::new(WaitingClock { cluster: Arc::clone(cluster), load });
    builder(&cluster.storage(node), DIRECTORY).clock(clock).open_read_only()?.backup_with("backup", options)
}

fn back_up_whole(cluster: &Arc<TestCluster>, node: u32, interface: Interface) -> Result<BackupReport> {
    back_up(cluster, node, interface, &BackupOptions::new(), |_| {})
}

#[track_caller]
fn assert_refused(result: &Result<BackupReport>) {
    let is_partial = matches!(result, Err(Error::InvalidLogDir { reason: LogDirProblem::PartialBackup { .. }, .. }));
    assert!(is_partial, "{result:?}");
}

fn backup_files(cluster: &TestCluster, node: u32) -> Vec<(PathBuf, Option<bytes::Bytes>)> {
    let storage = cluster.storage(node);
    let paths = storage.paths().into_iter().filter(|path| path.starts_with(Path::new("backup")));
    paths.map(|path| (path.clone(), storage.contents(&path))).collect()
}

fn restored_values(cluster: &TestCluster, node: u32) -> Vec<String> {
    values_below(&restore(&cluster.storage(node)).unwrap(), "t", 0, Offset::MAX)
}

/// A name, a way in which a node comes to miss later records, and the interfaces that can then be used.
type Fault = (&'static str, fn(&TestCluster, u32), &'static [Interface]);

const BOTH: &[Interface] = &[Interface::Log, Interface::Files];
const FAULTS: [Fault; 7] = [
    ("cut off", |cluster, node| cluster.isolate(node), BOTH),
    ("paused", |cluster, node| cluster.pause(node), &[Interface::Files]),
    ("killed", |cluster, node| cluster.kill(node), &[Interface::Files]),
    ("stopped", |cluster, node| cluster.stop(node), &[Interface::Files]),
    (
        "cut off and stopped",
        |cluster, node| {
            cluster.isolate(node);
            cluster.run_for(Duration::from_secs(5));
            cluster.stop(node);
        },
        &[Interface::Files],
    ),
    (
        "killed and restarted alone",
        |cluster, node| {
            cluster.isolate(node);
            cluster.restart(node);
        },
        BOTH,
    ),
    (
        "without a new topic",
        |cluster, _| cluster.create_topic("spread", TopicConfig::new().partitions(3).replication_factor(1)),
        BOTH,
    ),
];

#[test]
fn node_that_may_lack_records_leaves_the_earlier_backup_unchanged() {
    let mut accepted = Vec::new();
    for (name, fault, interfaces) in FAULTS {
        for node in 1..=3 {
            let cluster = start();
            back_up_whole(&cluster, node, Interface::Log).unwrap();
            let earlier = backup_files(&cluster, node);
            fault(&cluster, node);
            append_numbers(&cluster.log(0), "t", 5..10);
            for &interface in interfaces {
                if back_up_whole(&cluster, node, interface).is_ok() {
                    accepted.push(format!("node {node}, {name}, through {interface:?}"));
                    break;
                }
                assert!(backup_files(&cluster, node) == earlier, "node {node}, {name}, through {interface:?}");
            }
        }
    }
    assert!(accepted.is_empty(), "{accepted:#?}");
}

#[test]
fn node_that_is_cut_off_during_its_backup_is_refused() {
    for node in 1..=3 {
        let cluster = start();
        let running = Arc::clone(&cluster);
        let options = BackupOptions::new().on_progress(move |_| running.isolate(node));
        assert_refused(&cluster.log(node).backup_with("backup", &options));
    }
}

#[test]
fn healthy_leader_and_followers_are_backed_up_under_load() {
    let cluster = start();
    let send = |cluster: &TestCluster| {
        cluster.log(0).producer().open().unwrap().send("t", Record::new("later")).unwrap().wait().unwrap();
    };
    for node in 1..=3 {
        for &interface in BOTH {
            send(&cluster);
            let acknowledged = cluster.values(cluster.leader("t", 0), "t", 0);
            let running = Arc::clone(&cluster);
            let options = BackupOptions::new().on_progress(move |_| send(&running));
            back_up(&cluster, node, interface, &options, send).unwrap();
            assert!(restored_values(&cluster, node).starts_with(&acknowledged), "node {node}, {interface:?}");
        }
    }
}

#[test]
fn voter_that_was_closed_last_is_backed_up() {
    let cluster = start();
    (0..=3).for_each(|node| cluster.stop(node));
    builder(&cluster.storage(3), DIRECTORY).open_read_only().unwrap().backup("backup").unwrap();
    assert_eq!(restored_values(&cluster, 3), numbers(0..5));
}

#[test]
fn restore_of_a_partial_backup_says_what_it_lacks() {
    let cluster = start();
    cluster.create_topic("spread", TopicConfig::new().partitions(3).replication_factor(1));
    let elsewhere = (0..3).filter(|index| cluster.leader("spread", *index) != 1);
    let missing: Vec<TopicPartition> = elsewhere.map(|index| ("spread", index).into()).collect();
    cluster.isolate(1);
    for &interface in BOTH {
        let made = back_up(&cluster, 1, interface, &BackupOptions::new().allow_partial(true), |_| {}).unwrap();
        assert_eq!(made.missing_partitions, missing);
        assert!(made.out_of_sync_partitions.contains(&("t", 0).into()));

        let storage = cluster.storage(1).snapshot();
        let backup = builder(&storage, "backup").open_read_only().unwrap();
        assert_refused(&backup.backup("second"));
        for report in [backup.restore_backup("restored").unwrap(), backup.backup_report().unwrap().unwrap()] {
            assert_eq!(report.missing_partitions, made.missing_partitions);
            assert_eq!(report.out_of_sync_partitions, made.out_of_sync_partitions);
        }
        // The restored log is whole from now on.
        builder(&storage, "restored").open().unwrap().backup("second").unwrap();
    }
}

#[test]
fn whole_backup_replaces_a_partial_one() {
    let cluster = start();
    cluster.isolate(1);
    cluster.log(1).backup_with("backup", &BackupOptions::new().allow_partial(true)).unwrap();
    cluster.heal();
    cluster.run_for(Duration::from_secs(20));
    back_up_whole(&cluster, 1, Interface::Log).unwrap();
    let report = builder(&cluster.storage(1), "backup").open_read_only().unwrap().restore_backup("restored").unwrap();
    assert_eq!(report.out_of_sync_partitions, []);
    assert!(backup_files(&cluster, 1).iter().all(|(path, _)| !path.ends_with("backup-gaps.taffrail")));
}
