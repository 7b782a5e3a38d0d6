//! A partition whose link has no target, as on an unmounted disk, makes only its topic unavailable, and loses nothing.

use std::fmt::Debug;
use std::fs;
use std::path::PathBuf;

use taffrail::config::ClusterConfig;
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::verify::{ProblemKind, RepairMode, Verifier};
use taffrail::types::NodeId;
use taffrail::{Log, Offset, Record, Result, TopicConfig};
use tempfile::TempDir;

use crate::support::on_disk::{names, send, values};
use crate::support::platform::symlink;
use crate::support::trees::copy_tree;
use crate::support::wal;

/// A closed log with the topics `t` and `u`. `t-0` has one record, and is a link to another directory.
struct LinkedLog {
    root: TempDir,
    path: PathBuf,
}

impl LinkedLog {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let log = Log::open(root.path().join("data")).unwrap();
        log.create_topic("t", TopicConfig::new().partitions(2)).unwrap();
        log.create_topic("u", TopicConfig::new()).unwrap();
        send(&log, "old").unwrap();
        log.close().unwrap();
        Self::link(root)
    }

    /// Returns the log as a crash would leave it now.
    fn crash(&self) -> Self {
        let root = tempfile::tempdir().unwrap();
        copy_tree(&self.path, &root.path().join("data"));
        Self::link(root)
    }

    fn link(root: TempDir) -> Self {
        let path = root.path().join("data");
        fs::rename(path.join("t-0"), root.path().join("disk")).unwrap();
        symlink(root.path().join("disk"), path.join("t-0")).unwrap();
        Self { root, path }
    }

    fn open(&self) -> Log {
        Log::builder(&self.path).background_threads(false).open().unwrap()
    }

    fn unmount(&self) {
        fs::rename(self.root.path().join("disk"), self.root.path().join("unmounted")).unwrap();
    }

    fn mount(&self) {
        fs::rename(self.root.path().join("unmounted"), self.root.path().join("disk")).unwrap();
    }
}

#[track_caller]
fn assert_names_link<T: Debug>(result: Result<T>) {
    let message = result.unwrap_err().to_string();
    assert!(message.contains("data/t-0") && message.contains("mount"), "{message}");
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn only_the_linked_topic_is_unavailable_and_it_returns_intact() {
    let linked = LinkedLog::new();
    linked.unmount();
    let log = linked.open();
    wal::append(&log.raw_partition("u", 0).unwrap(), 1, "v");
    assert_names_link(send(&log, "new"));
    assert_names_link(log.reader().topics(["t"]).open());
    assert_names_link(log.backup(linked.root.path().join("backup")));
    assert_names_link::<()>(Err(log.background_errors().remove(0)));
    assert_eq!(log.describe_topic("t").unwrap().unavailable.len(), 2);
    log.close().unwrap();
    assert_names_link(Log::builder(&linked.path).convert_to_cluster(NodeId(1), &ClusterConfig::new("c", [NodeId(1)])));

    linked.mount();
    let log = linked.open();
    assert!(log.recovery_problems().is_empty());
    assert_eq!(values(&log), ["old"]);
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn verifier_names_the_link_and_repairs_nothing() {
    let linked = LinkedLog::new();
    linked.unmount();
    // A crash leaves a journal, which a repair replays first.
    let journal = linked.path.join("journal-0.taffrail");
    fs::write(&journal, []).unwrap();
    let report = Verifier::new(&linked.path).repair(RepairMode::Write).unwrap();
    assert_eq!(report.repaired, []);
    let [problem] = report.remaining.as_slice() else { panic!("{report:?}") };
    assert_eq!(problem.kind, ProblemKind::Directory);
    assert!(problem.description.contains("mount"), "{problem}");
    linked.open().close().unwrap();
    assert!(journal.exists());

    linked.mount();
    assert_eq!(Verifier::new(&linked.path).verify().unwrap().problems, []);
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn unavailable_topic_can_be_deleted_and_recreated() {
    let linked = LinkedLog::new();
    linked.unmount();
    let log = linked.open();
    log.delete_topic("t").unwrap();
    assert!(!names(&linked.path).iter().any(|name| name.starts_with("t-")));
    log.create_topic("t", TopicConfig::new()).unwrap();
    assert_eq!(send(&log, "new").unwrap(), Offset(0));
}

/// If the marker were skipped, as for a deleted topic, the next transaction would decide the first one's records.
#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn transaction_does_not_complete_without_its_unavailable_partition() {
    let linked = LinkedLog::new();
    let log = linked.open();
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("open").partition(0)).unwrap().wait().unwrap();

    let linked = linked.crash();
    linked.unmount();
    let log = linked.open();
    log.transactional_producer("id").open().unwrap_err();
    log.close().unwrap();

    linked.mount();
    let log = linked.open();
    log.transactional_producer("id").open().unwrap();
    let partition = log.partition(("t", 0)).unwrap();
    assert_eq!(partition.last_stable_offset(), Offset(3));
}

/// Without its partition, a coordinator would take its state for empty.
#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn link_of_an_internal_topic_fails_the_open() {
    let linked = LinkedLog::new();
    let log = linked.open();
    log.transactional_producer("id").open().unwrap();
    log.close().unwrap();
    let link = linked.path.join("__transaction_state-0");
    fs::remove_dir_all(&link).unwrap();
    symlink("unmounted", &link).unwrap();
    let message = Log::open(&linked.path).unwrap_err().to_string();
    assert!(message.contains("__transaction_state-0") && message.contains("mount"), "{message}");
}
