//! A log that is created again, restored or copied starts another history, which backups and saved positions notice.
//!
//! All logs here have the same cluster id and the same seed, and all records have the same size and timestamp.

use std::cell::Cell;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{CleanupPolicy, Retention};
use taffrail::consumer::Position;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Error, Log, LogBuilder, Offset, Record, Result, Timestamp, TopicConfig};

use crate::support::cluster::TestCluster;
use crate::support::counts;
use crate::support::pipeline::{append_numbers, read_values};

const PARTITION: (&str, u32) = ("t", 0);
const START: Timestamp = Timestamp(1_000_000);

struct OpenLog {
    log: Log,
    directory: PathBuf,
}

impl Deref for OpenLog {
    type Target = Log;

    fn deref(&self) -> &Log {
        &self.log
    }
}

/// A disk with any number of logs and backups.
struct Machine {
    storage: MemoryStorage,
    clock: Arc<ManualClock>,
    directory_count: Cell<u32>,
}

impl Machine {
    fn new() -> Self {
        Self::with_storage(MemoryStorage::new(1))
    }

    fn with_storage(storage: MemoryStorage) -> Self {
        Self { storage, clock: Arc::new(ManualClock::at(START)), directory_count: Cell::new(0) }
    }

    fn builder(&self, directory: impl AsRef<Path>) -> LogBuilder {
        self.clock.advance(Duration::from_millis(1));
        let builder = Log::builder(directory).storage(self.storage.shared()).clock(self.clock.clone());
        builder.seed(7).background_threads(false).disk_reserve_bytes(0)
    }

    fn new_directory(&self) -> PathBuf {
        self.directory_count.set(self.directory_count.get() + 1);
        PathBuf::from(format!("log{}", self.directory_count.get()))
    }

    fn open(&self, directory: PathBuf) -> OpenLog {
        OpenLog { log: self.builder(&directory).cluster_id("shop").open().unwrap(), directory }
    }

    fn create_empty(&self) -> OpenLog {
        self.open(self.new_directory())
    }

    fn create(&self, values: &[&str]) -> OpenLog {
        let log = self.create_empty();
        log.create_topic("t", topic()).unwrap();
        append(&log, values);
        log
    }

    fn restore(&self, backup: &str) -> OpenLog {
        let directory = self.new_directory();
        self.builder(backup).open_read_only().unwrap().restore_backup(&directory).unwrap();
        self.open(directory)
    }

    /// Opens a copy of the files in `source`. If they belong to a running log, the copy starts as after a crash.
    fn open_copy(&self, source: &Path) -> OpenLog {
        let directory = self.new_directory();
        for (path, content) in files(&self.storage, source) {
            self.storage.set_contents(directory.join(path), &content).unwrap();
        }
        self.open(directory)
    }

    /// Closes `log`, and opens both it and a copy.
    fn fork(&self, log: OpenLog) -> (OpenLog, OpenLog) {
        let OpenLog { log, directory } = log;
        log.close().unwrap();
        let copy = self.open_copy(&directory);
        (self.open(directory), copy)
    }

    #[track_caller]
    fn assert_backup_is_refused(&self, log: &Log, backup: &str) {
        let before = files(&self.storage, backup.as_ref());
        let error = log.backup(backup).expect_err("the backup was replaced");
        assert!(error.to_string().contains("neither has nor has deleted"), "{error}");
        assert!(files(&self.storage, backup.as_ref()) == before, "the refused backup has changed the directory");
    }
}

/// Returns the relative path and the content of each file below `directory`.
fn files(storage: &MemoryStorage, directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut files = Vec::new();
    for path in storage.paths() {
        if let (Ok(relative), Some(content)) = (path.strip_prefix(directory), storage.contents(&path)) {
            files.push((relative.to_owned(), content.to_vec()));
        }
    }
    files
}

fn topic() -> TopicConfig {
    TopicConfig::new().retention(Retention::forever())
}

fn append(log: &Log, values: &[&str]) {
    append_to(log, 0, values);
}

fn append_to(log: &Log, index: u32, values: &[&str]) {
    let partition = log.raw_partition("t", index).unwrap();
    for value in values {
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(*value).key("k").timestamp(START)).unwrap();
        partition.append(&mut batch).unwrap().wait().unwrap();
    }
}

fn read_to_end(log: &Log, partition: (&str, u32)) -> Position {
    let mut reader = log.reader().partitions([partition]).open().unwrap();
    while !reader.try_poll().unwrap().is_empty() {}
    reader.position(partition).unwrap()
}

fn resume(log: &Log, partition: (&str, u32), position: Position) -> Result<()> {
    let mut reader = log.reader().partitions([partition]).open().unwrap();
    reader.seek(partition, position)?;
    reader.try_poll()?;
    Ok(())
}

fn append_at(log: &Log, position: Position) -> Result<()> {
    log.appender(PARTITION).at(position).open()?.append(&[Record::new("z")])?.wait()?;
    Ok(())
}

#[test]
fn log_that_was_created_again_does_not_replace_the_backup() {
    let machine = Machine::new();
    machine.create(&["a", "b"]).backup("backup").unwrap();
    machine.assert_backup_is_refused(&machine.create_empty(), "backup");
    for values in [&[][..], &["x", "b"], &["x", "b", "c"]] {
        machine.assert_backup_is_refused(&machine.create(values), "backup");
    }
}

#[test]
fn restored_log_updates_its_own_and_older_backups_but_no_newer_one() {
    let machine = Machine::new();
    let log = machine.create(&[]);
    log.create_topic("deleted", topic()).unwrap();
    log.backup("sunday").unwrap();
    log.delete_topic("deleted").unwrap();
    append(&log, &["a"]);
    log.backup("monday").unwrap();
    append(&log, &["b"]);
    log.backup("tuesday").unwrap();

    let restored = machine.restore("monday");
    for value in ["x", "y", "z"] {
        machine.assert_backup_is_refused(&restored, "tuesday");
        append(&restored, &[value]);
    }
    restored.backup("sunday").unwrap();
    restored.backup("monday").unwrap();
    machine.assert_backup_is_refused(&log, "monday");
}

#[test]
fn compaction_does_not_hide_that_a_restored_log_has_diverged() {
    let machine = Machine::new();
    let log = machine.create_empty();
    log.create_topic("t", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    log.backup("old").unwrap();
    append(&log, &["a"]);
    log.backup("new").unwrap();
    let restored = machine.restore("old");
    for log in [&log, &restored] {
        append(log, &["x", "y"]);
        log.partition(PARTITION).unwrap().roll().unwrap();
        log.compact(PARTITION).unwrap();
    }
    machine.assert_backup_is_refused(&restored, "new");
    log.backup("new").unwrap();
}

#[test]
fn copy_that_has_diverged_at_equal_offsets_does_not_replace_the_backup() {
    let machine = Machine::new();
    let (log, copy) = machine.fork(machine.create(&["a"]));
    append(&log, &["b", "c"]);
    append(&copy, &["x", "c"]);
    log.backup("backup").unwrap();
    machine.assert_backup_is_refused(&copy, "backup");
}

#[test]
fn old_copy_does_not_remove_topics_or_settings_from_the_backup() {
    let machine = Machine::new();
    let (log, copy) = machine.fork(machine.create(&["a"]));
    log.set_topic_config("t", topic().segment_bytes(1 << 20)).unwrap();
    log.backup("backup").unwrap();
    machine.assert_backup_is_refused(&copy, "backup");

    log.create_topic("new", topic()).unwrap();
    log.backup("backup").unwrap();
    for name in ["one", "two", "three"] {
        copy.create_topic(name, topic()).unwrap();
    }
    machine.assert_backup_is_refused(&copy, "backup");
}

#[test]
fn backup_follows_more_deletions_than_the_log_remembers() {
    let log = Machine::new().create(&["a"]);
    log.create_topic("lasting", topic()).unwrap();
    log.backup("backup").unwrap();
    for _ in 0..260 {
        log.delete_topic("t").unwrap();
        log.create_topic("t", topic()).unwrap();
    }
    log.backup("backup").unwrap();
}

/// Copies the directory `backup` between two disks, as if it were on a shared volume.
fn share_backup(from: &MemoryStorage, to: MemoryStorage) -> Machine {
    for (path, content) in files(from, "backup".as_ref()) {
        to.set_contents(Path::new("backup").join(path), &content).unwrap();
    }
    Machine::with_storage(to)
}

fn cluster_with_records(seed: u64) -> TestCluster {
    let cluster = TestCluster::builder(3).seed(seed).start();
    cluster.create_topic("t", topic().replication_factor(2));
    append_numbers(&cluster.log(0), "t", 0..5);
    cluster.run_for(Duration::from_secs(1));
    cluster
}

#[test]
fn only_a_node_with_the_replicas_updates_the_backup_of_another_node() {
    let cluster = cluster_with_records(1);
    let leader = cluster.leader("t", 0);
    let follower = cluster.followers("t", 0)[0];
    let other = (0..3).find(|node| ![leader, follower].contains(node)).unwrap();
    cluster.log(leader).backup("backup").unwrap();

    let machine = share_backup(&cluster.storage(leader), cluster.storage(other));
    let before = files(&machine.storage, "backup".as_ref());
    let partial = taffrail::tools::BackupOptions::new().allow_partial(true);
    let error = cluster.log(other).backup_with("backup", &partial).unwrap_err();
    assert!(error.to_string().contains("neither has nor has deleted"), "{error}");
    assert!(files(&machine.storage, "backup".as_ref()) == before);
    share_backup(&cluster.storage(leader), cluster.storage(follower));
    cluster.log(follower).backup("backup").unwrap();
}

#[test]
fn cluster_that_was_formatted_again_does_not_replace_the_backup() {
    let [old, new] = [1, 2].map(cluster_with_records);
    let [old_node, new_node] = [&old, &new].map(|cluster| cluster.leader("t", 0));
    old.log(old_node).backup("backup").unwrap();
    let machine = share_backup(&old.storage(old_node), new.storage(new_node));
    machine.assert_backup_is_refused(&new.log(new_node), "backup");
}

#[test]
fn backup_is_not_opened_as_a_log() {
    let machine = Machine::new();
    machine.create(&["a"]).backup("backup").unwrap();
    let before = files(&machine.storage, "backup".as_ref());
    let error = machine.builder("backup").open().expect_err("the backup became a log");
    assert!(error.to_string().contains("it is a backup"), "{error}");
    assert!(files(&machine.storage, "backup".as_ref()) == before);
}

#[test]
fn position_is_rejected_by_a_topic_or_log_that_was_created_again() {
    let machine = Machine::new();
    let log = machine.create(&["a", "b"]);
    let position = read_to_end(&log, PARTITION);
    log.delete_topic("t").unwrap();
    log.create_topic("t", topic()).unwrap();
    append(&log, &["x", "y"]);

    for log in [log, machine.create(&["x", "y"])] {
        let mut consumer = log.consumer("g").assign([PARTITION]).open().unwrap();
        for result in [resume(&log, PARTITION, position), consumer.seek(PARTITION, position), append_at(&log, position)]
        {
            let error = result.expect_err("the position was accepted");
            assert!(error.to_string().contains("created again"), "{error}");
        }
    }
}

#[test]
fn position_after_the_backup_is_rejected_by_the_restored_log() {
    let machine = Machine::new();
    let log = machine.create(&["a"]);
    let shared = read_to_end(&log, PARTITION);
    log.backup("backup").unwrap();
    let after_crash = machine.open_copy(&log.directory);

    for lost in [log, after_crash, machine.restore("backup")] {
        append(&lost, &["b"]);
        let position = read_to_end(&lost, PARTITION);
        let restored = machine.restore("backup");
        append(&restored, &["x"]);
        resume(&restored, PARTITION, shared).unwrap();
        let result = resume(&restored, PARTITION, position);
        assert!(matches!(result, Err(Error::LogTruncation { .. })), "{result:?}");
        assert!(matches!(append_at(&restored, position), Err(Error::AppendConflict { .. })));
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn position_from_a_rehearsal_is_rejected_after_the_takeover() {
    use taffrail::tiering::{MemoryObjectStore, RestoreMode};

    let machine = Machine::new();
    let store = Arc::new(MemoryObjectStore::default());
    let builder = || machine.builder(machine.new_directory()).object_store(store.clone());
    let log = builder().open().unwrap();
    log.create_topic("t", topic().remote_storage(true)).unwrap();
    log.upload(Duration::from_secs(100)).unwrap();
    let [rehearsal, successor] =
        [RestoreMode::Rehearsal, RestoreMode::TakeOver].map(|mode| builder().restore_from_store(mode).unwrap().0);
    append(&rehearsal, &["a"]);
    append(&successor, &["x"]);
    let result = resume(&successor, PARTITION, read_to_end(&rehearsal, PARTITION));
    assert!(matches!(result, Err(Error::LogTruncation { .. })), "{result:?}");
}

#[test]
fn position_from_a_seek_is_rejected_by_the_restored_log() {
    let machine = Machine::new();
    let log = machine.create(&["a"]);
    log.backup("backup").unwrap();
    append(&log, &["b"]);
    let mut reader = log.reader().partitions([PARTITION]).open().unwrap();
    reader.seek_to_end(PARTITION).unwrap();

    let restored = machine.restore("backup");
    append(&restored, &["x"]);
    let result = resume(&restored, PARTITION, reader.position(PARTITION).unwrap());
    assert!(matches!(result, Err(Error::LogTruncation { .. })), "{result:?}");
}

#[test]
fn position_is_rejected_by_a_partition_that_was_added_again() {
    let machine = Machine::new();
    let log = machine.create(&[]);
    log.backup("backup").unwrap();
    let restored = machine.restore("backup");
    for (log, value) in [(&log, "a"), (&restored, "x")] {
        log.increase_partitions_to("t", 2).unwrap();
        append_to(log, 1, &[value]);
    }
    let result = resume(&restored, ("t", 1), read_to_end(&log, ("t", 1)));
    assert!(matches!(result, Err(Error::LogTruncation { .. })), "{result:?}");
}

/// A Kafka client keeps its id across a restore. If a new client got that id too, records would pass for retries.
#[test]
fn restored_log_does_not_assign_a_producer_id_again() {
    let machine = Machine::new();
    let log = machine.create(&[]);
    log.backup("backup").unwrap();
    let [lost, restored] = [log, machine.restore("backup")].map(|log| {
        append_at(&log, Offset(0).into()).unwrap();
        let fetched = log.partition(PARTITION).unwrap().read(Offset(0), taffrail::ReadOptions::new()).unwrap();
        fetched.batches().get(0).unwrap().header().producer_id().unwrap()
    });
    assert_ne!(lost, restored);
}

#[test]
fn restored_log_does_not_replace_a_later_backup_without_common_records() {
    let changes: [fn(&Log); 2] = [
        |log| append(log, &["b"]),
        |log| log.set_topic_config("t", TopicConfig::new().max_message_bytes(5000)).unwrap(),
    ];
    for change in changes {
        let machine = Machine::new();
        let original = machine.create(&["a"]);
        original.backup("backup").unwrap();
        let restored = machine.restore("backup");
        change(&original);
        original.backup("backup").unwrap();
        append(&restored, &["x", "y"]);
        restored.delete_records(PARTITION, Offset(3)).unwrap();
        machine.assert_backup_is_refused(&restored, "backup");
    }
}

#[test]
fn forgotten_deletions_do_not_excuse_an_unrelated_log() {
    let machine = Machine::new();
    machine.create(&["a"]).backup("backup").unwrap();
    let log = machine.create_empty();
    for _ in 0..260 {
        log.create_topic("scratch", topic()).unwrap();
        log.delete_topic("scratch").unwrap();
    }
    machine.assert_backup_is_refused(&log, "backup");
}

/// What has happened to one log. Each step of a run has a unique number.
#[derive(Clone, Debug, Default)]
struct History {
    steps: Vec<u32>,
    /// The step that created the topic.
    topic: u32,
    deleted_topics: Vec<u32>,
    /// The value of each offset, including the deleted ones.
    values: Vec<String>,
    log_start: usize,
}

impl History {
    fn has_or_has_deleted(&self, backup: &Self) -> bool {
        if self.topic != backup.topic {
            return self.deleted_topics.contains(&backup.topic);
        }
        let mut offsets = self.log_start.max(backup.log_start)..backup.values.len();
        offsets.all(|offset| self.values.get(offset) == backup.values.get(offset))
    }
}

/// Two logs that share two backup directories, and the positions that applications have saved.
struct Run {
    machine: Machine,
    logs: Vec<(OpenLog, History)>,
    backups: [Option<History>; 2],
    positions: Vec<(Position, History)>,
    has_forked: bool,
}

impl Run {
    const BACKUPS: [&str; 2] = ["first", "second"];

    fn step(&mut self, step: u32, rng: &mut fastrand::Rng) {
        let (mut log, mut history) = self.logs.swap_remove(rng.usize(..2));
        let slot = rng.usize(..2);
        // With the same seed, two logs would otherwise generate the same topic id.
        self.machine.clock.advance(Duration::from_millis(1));
        match rng.u32(..24) {
            0 => (log, history) = (self.machine.create(&[]), History { topic: step, ..History::default() }),
            1 => {
                log.delete_topic("t").unwrap();
                log.create_topic("t", topic()).unwrap();
                history.deleted_topics.push(history.topic);
                history = History { topic: step, values: Vec::new(), log_start: 0, ..history };
            }
            2 => {
                let (original, copy) = self.machine.fork(log);
                log = original;
                self.has_forked = true;
                self.logs[0] = (copy, history.clone());
            }
            3 => log = self.machine.open_copy(&log.directory),
            4 => log.partition(PARTITION).unwrap().roll().unwrap(),
            5 => {
                history.log_start = rng.usize(history.log_start..=history.values.len());
                log.delete_records(PARTITION, Offset(history.log_start as u64)).unwrap();
            }
            6..10 => {
                if let Some(backup) = &self.backups[slot] {
                    (log, history) = (self.machine.restore(Self::BACKUPS[slot]), backup.clone());
                }
            }
            10..15 => self.back_up(&log, &history, slot),
            _ => {
                let value = format!("{step:04}");
                append(&log, &[&value]);
                history.values.push(value);
                // A position cannot tell a log from a copy of its files, which continues with the same leader epochs.
                if !self.has_forked {
                    self.positions.push((read_to_end(&log, PARTITION), history.clone()));
                }
            }
        }
        history.steps.push(step);
        self.check_positions(&log, &history);
        self.logs.push((log, history));
    }

    fn back_up(&mut self, log: &Log, history: &History, slot: usize) {
        let name = Self::BACKUPS[slot];
        let previous = self.backups[slot].as_ref();
        if previous.is_some_and(|previous| !history.has_or_has_deleted(previous)) {
            self.machine.assert_backup_is_refused(log, name);
            return;
        }
        if let Err(error) = log.backup(name) {
            let continues_backup = previous.is_none_or(|previous| history.steps.starts_with(&previous.steps));
            assert!(!continues_backup, "{error}: {history:?}");
            return;
        }
        let mut copy = self.machine.builder(name).open_read_only().unwrap().partition(PARTITION).unwrap();
        assert_eq!(read_values(&mut copy, 1000).unwrap(), history.values[history.log_start..]);
        self.backups[slot] = Some(history.clone());
    }

    fn check_positions(&self, log: &Log, history: &History) {
        for (position, seen) in &self.positions {
            // The leader epoch of a record is deleted with it.
            if seen.values.len() > history.log_start {
                let result = resume(log, PARTITION, *position);
                let is_valid = history.values.starts_with(&seen.values);
                assert_eq!(result.is_ok(), is_valid, "{result:?} for {position:?} of {seen:?} in {history:?}");
            }
        }
    }
}

#[test]
fn generated_histories_never_pass_for_each_other() {
    for seed in counts::SEEDS.seeds() {
        println!("seed {seed}");
        let mut rng = fastrand::Rng::with_seed(seed);
        let machine = Machine::new();
        let logs = (0..2)
            .map(|topic| (machine.create(&[]), History { topic, steps: vec![topic], ..History::default() }))
            .collect();
        let mut run = Run { machine, logs, backups: [None, None], positions: Vec::new(), has_forked: false };
        for step in 2..100 {
            run.step(step, &mut rng);
        }
    }
}
