//! Tests that a `Log` rejects invalid input with a specific error and leaves its state unchanged.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock, MonotonicTime};
use taffrail::config::{Retention, TimestampType};
use taffrail::consumer::{PartitionSelector, StartOffset};
use taffrail::error::LogDirProblem;
use taffrail::producer::BufferFullPolicy;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::testkit::PartitionTestExt as _;
use taffrail::{
    Acks, BatchBuilder, Error, ErrorKind, Log, Offset, Partition, PartitionConfig, ReadOptions, Reader, Record, Result,
    Timestamp, TopicConfig,
};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::trees::{Tree, copy_tree, snapshot_directory, snapshot_storage};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    rejects_invalid_topic_names,
    rejects_duplicate_and_colliding_topic_names,
    rejects_invalid_partition_counts,
    rejects_invalid_topic_config,
    rejects_unknown_topics_and_partitions,
    rejects_oversized_records,
    full_buffer_fails_immediately_with_fail_policy,
    handles_reject_use_after_close
);

const NOW: Timestamp = Timestamp(1_000_000);

fn open(storage: &MemoryStorage) -> Result<Log> {
    let clock = Arc::new(ManualClock::at(NOW));
    Log::builder("data").storage(storage.shared()).clock(clock).background_threads(false).seed(3).open()
}

fn append(partition: &Partition, value: &str) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(value).key("k").timestamp(NOW)).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
}

/// Creates a log whose topic `orders` has three partitions and one synced record.
fn setup(mode: Mode) -> (ClientFixture, Log) {
    let fixture = ClientFixture::with_topic(mode, "orders", 3);
    fixture.send("orders", 0, 1);
    let log = fixture.log.clone();
    (fixture, log)
}

/// Returns the files of every node. In a cluster, omits the checkpoint files, which background work can rewrite.
fn snapshot_files(fixture: &ClientFixture) -> Vec<Tree> {
    fixture.settle();
    let mut trees: Vec<_> = fixture.storages().iter().map(snapshot_storage).collect();
    if fixture.is_remote() {
        let is_rewritten = |path: &str| {
            ["-checkpoint", "clock.taffrail", "append-times.taffrail", "scrub.taffrail"]
                .iter()
                .any(|end| path.ends_with(end))
        };
        for tree in &mut trees {
            tree.retain(|path, _| !is_rewritten(&path.to_string_lossy()));
        }
    }
    trees
}

/// Asserts that `call` fails with a non-retriable error and changes neither files nor metadata. Returns the error.
fn assert_rejected<T>(fixture: &ClientFixture, call: impl FnOnce(&Log) -> Result<T>) -> Error {
    let log = &fixture.log;
    let snapshot =
        || (snapshot_files(fixture), log.list_topics().unwrap(), format!("{:?}", log.describe_topic("orders")));
    let before = snapshot();
    let Err(error) = call(log) else { panic!("the call should have been rejected") };
    let after = snapshot();
    for (old, new) in before.0.iter().zip(&after.0) {
        let changed: Vec<_> = old.keys().chain(new.keys()).filter(|path| old.get(*path) != new.get(*path)).collect();
        assert!(changed.is_empty(), "the rejected call changed {changed:?}: {error}");
    }
    assert!(after == before, "the rejected call changed the log: {error}");
    assert_eq!(error.kind(), ErrorKind::NonRetriable, "{error}");
    error
}

fn rejects_invalid_topic_names(mode: Mode) {
    let (fixture, log) = setup(mode);
    // As in Kafka, a topic name has at most 249 characters.
    let too_long = "n".repeat(250);
    for name in [
        "",
        ".",
        "..",
        "a b",
        "a/b",
        "ä",
        "a\0b",
        &too_long,
        "__taffrail_x",
        "__taffrail_metadata",
        "__cluster_metadata",
    ] {
        for config in [TopicConfig::new(), TopicConfig::new().partitions(2)] {
            let error = assert_rejected(&fixture, |log| log.create_topic(name, config.clone()));
            assert!(
                matches!(&error, Error::InvalidName { name: reported, .. } if reported == name),
                "{name:?}: {error}"
            );
            let error = assert_rejected(&fixture, |log| log.ensure_topic(name, config));
            assert!(matches!(&error, Error::InvalidName { .. }), "{name:?}: {error}");
        }
    }
    log.create_topic(&"n".repeat(249), TopicConfig::new()).unwrap();
}

fn rejects_duplicate_and_colliding_topic_names(mode: Mode) {
    let (fixture, log) = setup(mode);
    let error = assert_rejected(&fixture, |log| log.create_topic("orders", TopicConfig::new()));
    assert!(matches!(&error, Error::TopicExists { name, .. } if name == "orders"), "{error}");
    log.create_topic("a.b", TopicConfig::new()).unwrap();
    let error = assert_rejected(&fixture, |log| log.create_topic("a_b", TopicConfig::new()));
    assert!(
        matches!(
            &error,
            Error::TopicNameCollision { name, existing, .. }
                if name == "a_b" && existing == "a.b"
        ),
        "{error}"
    );
    log.delete_topic("a.b").unwrap();
    log.create_topic("a_b", TopicConfig::new()).unwrap();
}

fn rejects_invalid_partition_counts(mode: Mode) {
    let (fixture, _) = setup(mode);
    // A topic has at most 100,000 partitions.
    for partitions in [0, 100_001, u32::MAX] {
        let config = TopicConfig::new().partitions(partitions);
        let error = assert_rejected(&fixture, |log| log.create_topic("other", config.clone()));
        assert!(matches!(&error, Error::InvalidConfig { setting: "partitions", .. }), "{error}");
        let error = assert_rejected(&fixture, |log| log.ensure_topic("other", config));
        assert!(matches!(&error, Error::InvalidConfig { setting: "partitions", .. }), "{error}");
    }
    for total in [0, 1, 2, 3] {
        let added = fixture.log.increase_partitions_to("orders", total).unwrap();
        assert_eq!((added.previous_count, added.new_count), (3, 3));
    }
    let error = assert_rejected(&fixture, |log| log.increase_partitions_to("orders", 100_001));
    assert!(matches!(&error, Error::InvalidConfig { setting: "partitions", .. }), "{error}");
    for partitions in [1, 2, 4] {
        let config = TopicConfig::new().partitions(partitions);
        let error = assert_rejected(&fixture, |log| log.set_topic_config("orders", config));
        assert!(matches!(error, Error::InvalidPartitions { partitions: 3, .. }), "{error}");
    }
    let error = assert_rejected(&fixture, |log| log.ensure_topic("orders", TopicConfig::new().partitions(4)));
    assert!(matches!(error, Error::InvalidPartitions { partitions: 3, .. }), "{error}");
}

fn rejects_invalid_topic_config(mode: Mode) {
    let (fixture, _) = setup(mode);
    let base = TopicConfig::new().partitions(3);
    let invalid_configs = [
        ("retention", base.clone().retention(Retention::forever().hold_for_groups(["g"], 0))),
        ("retention", base.clone().retention(Retention::forever().bytes(0))),
        ("retention", base.clone().retention(Retention::forever().age(Duration::ZERO))),
        ("segment_bytes", base.clone().segment_bytes(1)),
        ("min_insync_replicas", base.clone().replication_factor(2).min_insync_replicas(3)),
        ("replication_factor", base.clone().replication_factor(0)),
        ("retention", base.retention(Retention::forever().age(Duration::from_nanos(1)))),
    ];
    for (setting, config) in invalid_configs {
        for call in [
            &|log: &Log, config| log.create_topic("other", config).map(drop),
            &|log: &Log, config| log.set_topic_config("orders", config),
            &|log: &Log, config| log.ensure_topic("orders", config).map(drop),
        ] as [&dyn Fn(&Log, TopicConfig) -> Result<()>; 3]
        {
            let error = assert_rejected(&fixture, |log| call(log, config.clone()));
            assert!(
                matches!(error, Error::InvalidConfig { setting: reported, .. } if reported == setting),
                "{setting}: {error}"
            );
        }
    }
}

fn rejects_unknown_topics_and_partitions(mode: Mode) {
    let (fixture, log) = setup(mode);
    log.create_topic("other", TopicConfig::new()).unwrap();
    let producer = log.producer().open().unwrap();
    let mut reader = log.reader().topics(["orders"]).open().unwrap();
    let unknown_topic =
        |error: Error| assert!(matches!(&error, Error::UnknownTopic { name, .. } if name == "none"), "{error}");
    unknown_topic(assert_rejected(&fixture, |log| log.partition(("none", 0))));
    unknown_topic(assert_rejected(&fixture, |log| log.describe_topic("none")));
    unknown_topic(assert_rejected(&fixture, |log| log.delete_topic("none")));
    unknown_topic(assert_rejected(&fixture, |log| log.increase_partitions_to("none", 3)));
    unknown_topic(assert_rejected(&fixture, |log| log.set_topic_config("none", TopicConfig::new())));
    unknown_topic(assert_rejected(&fixture, |log| log.reopen_partition(("none", 0))));
    unknown_topic(assert_rejected(&fixture, |_| producer.send("none", Record::new("v"))));
    unknown_topic(assert_rejected(&fixture, |log| log.reader().topics(["orders", "none"]).open()));
    unknown_topic(assert_rejected(&fixture, |log| log.reader().partitions([("none", 0)]).open()));
    unknown_topic(assert_rejected(&fixture, |_| reader.seek(("none", 0), Offset(0))));

    let unknown_partition = |error: Error| {
        let is_expected =
            matches!(&error, Error::UnknownPartition { topic, partition: 3, partitions: 3, .. } if topic == "orders");
        assert!(is_expected, "{error}");
    };
    unknown_partition(assert_rejected(&fixture, |log| log.partition(("orders", 3))));
    unknown_partition(assert_rejected(&fixture, |log| log.reopen_partition(("orders", 3))));
    unknown_partition(assert_rejected(&fixture, |_| producer.send("orders", Record::new("v").partition(3))));
    unknown_partition(assert_rejected(&fixture, |log| log.reader().partitions([("orders", 3)]).open()));
    unknown_partition(assert_rejected(&fixture, |_| reader.seek(("orders", 3), Offset(0))));
    let error = assert_rejected(&fixture, |_| reader.seek(("other", 0), Offset(0)));
    assert!(
        matches!(
            &error,
            Error::NotAssigned { topic, partition: Some(0), .. } if topic == "other"
        ),
        "{error}"
    );
    let error = assert_rejected(&fixture, |log| log.reader().open());
    assert!(matches!(error, Error::InvalidConfig { setting: "topics", .. }), "{error}");
    // An out-of-range seek is reported by the next poll of that partition, and the position is not reset.
    reader.seek(("orders", 0), Offset(77)).unwrap();
    let errors: Vec<_> = (0..3).map(|_| fixture.try_poll(&mut reader)).filter_map(Result::err).collect();
    assert!(
        matches!(
            errors[..],
            [
                Error::OffsetOutOfRange {
                    requested: Offset(77),
                    log_start_offset: Offset(0),
                    log_end_offset: Offset(1),
                    ..
                },
                ..
            ]
        ),
        "{errors:?}"
    );
}

fn rejects_oversized_records(mode: Mode) {
    let (fixture, log) = setup(mode);
    log.create_topic("small", TopicConfig::new().max_message_bytes(1_000)).unwrap();
    let value = vec![b'v'; 70_000];
    let end = fixture.partition("small", 0).log_end_offset();
    let producer = log.producer().buffer_memory(64 << 10).open().unwrap();
    let error = assert_rejected(&fixture, |_| producer.send("orders", Record::new(&value)));
    assert!(matches!(error, Error::RecordTooLarge { size: 70_000.., limit: 65_536, .. }), "{error}");
    let error = assert_rejected(&fixture, |_| {
        producer.send("small", Record::new(&value[..2_000])).and_then(taffrail::producer::Delivery::wait)
    });
    assert!(matches!(error, Error::BatchTooLarge { size: 2_000.., limit: 1_000, .. }), "{error}");
    assert_eq!(fixture.partition("small", 0).log_end_offset(), end);
    let next = producer.send("small", Record::new("fits")).unwrap().wait().unwrap();
    assert_eq!(next.offset, end);
    for (setting, builder) in [
        ("batch_size", log.producer().batch_size(0)),
        ("buffer_memory", log.producer().buffer_memory(1)),
        ("batch_size", log.producer().batch_size(usize::MAX)),
    ] {
        let error = builder.open().unwrap_err();
        assert!(matches!(error, Error::InvalidConfig { setting: reported, .. } if reported == setting), "{error}");
    }
}

fn full_buffer_fails_immediately_with_fail_policy(mode: Mode) {
    let (fixture, log) = setup(mode);
    let builder = log.producer().batch_size(1_000).buffer_memory(2_000).linger(Duration::from_secs(3600));
    let producer = builder.buffer_full_policy(BufferFullPolicy::Fail).open().unwrap();
    let sent: Vec<_> = (0..2).map(|n| producer.send("orders", Record::new(&[0; 900]).partition(n)).unwrap()).collect();
    let before = snapshot_files(&fixture);
    let error = producer.send("orders", Record::new("v").partition(2)).unwrap_err();
    assert!(matches!(error, Error::BufferExhausted { limit: 2_000, .. }), "{error}");
    assert_eq!(error.kind(), ErrorKind::Retriable);
    assert!(snapshot_files(&fixture) == before);
    for delivery in sent {
        delivery.wait().unwrap();
    }
    producer.send("orders", Record::new("v").partition(2)).unwrap().wait().unwrap();
}

/// A frozen clock that can block the thread named `slow` when it reads the wall time.
#[derive(Debug)]
struct BlockingClock {
    clock: ManualClock,
    /// Whether the next wall time read by the `slow` thread blocks.
    is_armed: AtomicBool,
    /// Signals that the `slow` thread is blocked.
    reached: Barrier,
    /// Lets the `slow` thread continue.
    released: Barrier,
}

impl Clock for BlockingClock {
    fn wall(&self) -> Timestamp {
        let is_slow = std::thread::current().name() == Some("slow");
        if is_slow && self.is_armed.swap(false, Ordering::SeqCst) {
            self.reached.wait();
            self.released.wait();
        }
        self.clock.wall()
    }

    fn monotonic(&self) -> MonotonicTime {
        self.clock.monotonic()
    }
}

/// The send times out because the whole buffer is held by a batch whose append is stalled on another thread.
#[test]
fn full_buffer_times_out_with_block_policy() {
    let clock = Arc::new(BlockingClock {
        clock: ManualClock::at(NOW),
        is_armed: AtomicBool::new(false),
        reached: Barrier::new(2),
        released: Barrier::new(2),
    });
    let storage = MemoryStorage::new(1);
    let log = Log::builder("data").storage(storage.shared()).clock(Arc::clone(&clock) as Arc<_>).open().unwrap();
    let config = TopicConfig::new().partitions(2).timestamp_type(TimestampType::LogAppendTime);
    log.create_topic("orders", config).unwrap();
    let builder =
        log.producer().acks(Acks::All).batch_size(1_000).buffer_memory(1_000).linger(Duration::from_secs(3600));
    let producer = builder.buffer_full_policy(BufferFullPolicy::Block(Duration::from_millis(150))).open().unwrap();
    std::thread::scope(|scope| {
        let slow = producer.send("orders", Record::new("slow").partition(0)).unwrap();
        clock.is_armed.store(true, Ordering::SeqCst);
        let slow = std::thread::Builder::new().name("slow".to_owned()).spawn_scoped(scope, || slow.wait()).unwrap();
        clock.reached.wait();
        let before = snapshot_storage(&storage);
        let error = producer.send("orders", Record::new("v").partition(1)).unwrap_err();
        assert!(matches!(error, Error::BufferExhausted { limit: 1_000, .. }), "{error}");
        assert!(snapshot_storage(&storage) == before);
        clock.released.wait();
        slow.join().unwrap().unwrap();
    });
    producer.send("orders", Record::new("v").partition(1)).unwrap().wait().unwrap();
    log.close().unwrap();
}

/// A named operation on a handle.
type Call<'c, T> = (&'c str, &'c dyn Fn(&T) -> Result<()>);
/// A named operation on a reader.
type ReaderCall<'c> = (&'c str, &'c dyn Fn(&mut Reader) -> Result<()>);

fn handles_reject_use_after_close(mode: Mode) {
    let (fixture, log) = setup(mode);
    let producer = log.producer().linger(Duration::from_secs(3600)).open().unwrap();
    let mut reader = log.reader().topics(["orders"]).open().unwrap();
    let delivery = producer.send("orders", Record::new("v").partition(1)).unwrap();
    let other = log.clone();
    log.close().unwrap();
    let before = snapshot_storage(&fixture.storage);
    assert_eq!(delivery.try_wait().unwrap().unwrap().offset, Offset(0));
    assert_eq!(delivery.wait().unwrap().offset, Offset(0));

    let config = || TopicConfig::new().partitions(3);
    let log_calls: [Call<'_, Log>; 10] = [
        ("create", &|log| log.create_topic("other", config()).map(drop)),
        ("ensure", &|log| log.ensure_topic("orders", config()).map(drop)),
        ("delete", &|log| log.delete_topic("orders")),
        ("add", &|log| log.increase_partitions_to("orders", 4).map(drop)),
        ("configure", &|log| log.set_topic_config("orders", config())),
        ("describe", &|log| log.describe_topic("orders").map(drop)),
        ("partition", &|log| log.partition(("orders", 0)).map(drop)),
        ("reopen", &|log| log.reopen_partition(("orders", 0))),
        ("producer", &|log| log.producer().open().map(drop)),
        ("reader", &|log| log.reader().topics(["orders"]).open().map(drop)),
    ];
    for (name, call) in log_calls {
        assert!(matches!(call(&other), Err(Error::Closed { .. })), "{name}: {:?}", call(&other));
    }
    other.tick();
    let reader_calls: [ReaderCall<'_>; 5] = [
        ("poll", &|reader| reader.poll(Duration::MAX).map(drop)),
        ("try_poll", &|reader| reader.try_poll().map(drop)),
        ("seek", &|reader| reader.seek(("orders", 0), Offset(0))),
        ("seek_to_end", &|reader| reader.seek_to_end(PartitionSelector::All)),
        ("pause", &|reader| reader.pause(PartitionSelector::All)),
    ];
    for (name, call) in reader_calls {
        assert!(matches!(call(&mut reader), Err(Error::Closed { .. })), "{name}");
    }
    assert!(matches!(producer.send("orders", Record::new("late")), Err(Error::Closed { .. })));
    other.close().unwrap();
    drop((producer, reader));
    assert!(snapshot_storage(&fixture.storage) == before, "files were modified after close");
}

#[test]
fn partition_rejects_use_after_log_close() {
    let (fixture, log) = setup(Mode::Local);
    let partition = log.raw_partition("orders", 0).unwrap();
    log.close().unwrap();
    let before = snapshot_storage(&fixture.storage);
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("late")).unwrap();
    assert!(matches!(partition.append(&mut batch), Err(Error::Closed { .. })));
    let partition_calls: [Call<'_, Partition>; 9] = [
        ("read", &|partition| partition.read(Offset(0), ReadOptions::new()).map(drop)),
        ("try_read", &|partition| partition.try_read(Offset(0), ReadOptions::new()).map(drop)),
        ("sync", &|partition| partition.sync()),
        ("roll", &|partition| partition.roll().map(drop)),
        ("trim", &|partition| partition.delete_records(Offset(1)).map(drop)),
        ("reopen", &Partition::reopen),
        ("maintain", &|partition| partition.maintain_at(ManualClock::at(NOW).now()).map(drop)),
        ("find", &|partition| partition.offset_for_timestamp(NOW).map(drop)),
        ("hold", &|partition| partition.pin(Offset(0)).map(drop)),
    ];
    for (name, call) in partition_calls {
        assert!(matches!(call(&partition), Err(Error::Closed { .. })), "{name}: {:?}", call(&partition));
    }
    drop(partition);
    assert!(snapshot_storage(&fixture.storage) == before, "files were modified after close");
}

#[test]
fn partition_of_a_log_rejects_close_and_set_config() {
    let (fixture, log) = setup(Mode::Local);
    let partition = log.raw_partition("orders", 0).unwrap();
    let error = assert_rejected(&fixture, |_| partition.clone().close());
    assert!(matches!(error, Error::ManagedPartition { .. }), "{error}");
    let error = assert_rejected(&fixture, |_| partition.set_config(PartitionConfig::new()));
    assert!(matches!(error, Error::ManagedPartition { .. }), "{error}");
    append(&partition, "still open");
}

#[test]
fn only_a_new_log_rejects_unrelated_subdirectories() {
    let temp_dir = tempfile::tempdir().unwrap();
    for path in [temp_dir.path().join("new"), temp_dir.path().join("used")] {
        if path.ends_with("used") {
            let log = Log::open(&path).unwrap();
            log.create_topic("orders", TopicConfig::new()).unwrap();
            log.close().unwrap();
        }
        for foreign in ["photos", "orders", "orders-", "orders-x", "-1", "__cluster_metadata-0"] {
            let foreign = path.join(foreign);
            std::fs::create_dir_all(&foreign).unwrap();
            std::fs::write(foreign.join("holiday.txt"), "sun").unwrap();
            if path.ends_with("used") {
                assert_eq!(Log::open(&path).unwrap().list_topics().unwrap(), ["orders"]);
                assert_eq!(std::fs::read(foreign.join("holiday.txt")).unwrap(), b"sun");
                continue;
            }
            let before = snapshot_directory(&path);
            let error = Log::open(&path).unwrap_err();
            assert!(
                matches!(&error, Error::InvalidLogDir { path, reason: LogDirProblem::NotAPartition { .. }, .. }
                    if *path == foreign),
                "{error}"
            );
            assert!(error.to_string().contains(&foreign.display().to_string()));
            assert_eq!(error.kind(), ErrorKind::NonRetriable);
            assert!(snapshot_directory(&path) == before, "{}: files were modified", foreign.display());
            std::fs::remove_dir_all(&foreign).unwrap();
        }
        std::fs::create_dir_all(path.join("lost+found")).unwrap();
        std::fs::write(path.join("notes.txt"), "unrelated files are ignored").unwrap();
        Log::open(&path).unwrap().close().unwrap();
    }
}

#[test]
fn rejects_file_as_log_directory() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("data");
    std::fs::write(&path, "mine").unwrap();
    for path in [path.clone(), path.join("deeper")] {
        let error = Log::open(&path).unwrap_err();
        assert!(matches!(&error, Error::Io { .. }), "{error}");
        assert_eq!(error.kind(), ErrorKind::NonRetriable, "{error}");
        assert!(error.to_string().contains("data"), "{error}");
    }
    assert_eq!(std::fs::read(&path).unwrap(), b"mine");
    let storage = MemoryStorage::new(1);
    storage.set_contents("data", b"mine").unwrap();
    assert!(matches!(open(&storage), Err(Error::Io { .. })));
    assert_eq!(storage.contents("data").as_deref(), Some(&b"mine"[..]));
}

#[test]
fn restores_corrupt_meta_properties_and_rejects_newer_versions() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("data");
    let log = Log::open(&path).unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    log.close().unwrap();
    let check = |text: &[u8], expected: &dyn Fn(&Error) -> bool| {
        let copy = temp_dir.path().join("copy");
        copy_tree(&path, &copy);
        std::fs::write(copy.join("meta.properties"), text).unwrap();
        let before = snapshot_directory(&copy);
        let error = Log::open(&copy).unwrap_err();
        assert!(expected(&error), "{error}");
        assert!(snapshot_directory(&copy) == before, "files were modified: {error}");
        std::fs::remove_dir_all(&copy).unwrap();
    };
    for text in [&b"version=1\n"[..], b"\xff\xfe"] {
        std::fs::write(path.join("meta.properties"), text).unwrap();
        let cluster_id = Log::open(&path).unwrap().cluster_id();
        assert!(std::fs::read_to_string(path.join("meta.properties")).unwrap().contains(&cluster_id));
    }
    check(b"version=9\nnode.id=1\n", &|error| matches!(error, Error::UnsupportedVersion { found: 9, .. }));
}

/// The metadata log also records the cluster id, so replacing `meta.properties` cannot move the directory to another
/// cluster.
#[test]
fn rejects_cluster_id_that_contradicts_metadata_log() {
    let (ClientFixture { storage, .. }, log) = setup(Mode::Local);
    log.close().unwrap();
    storage.set_contents("data/meta.properties", b"version=1\nnode.id=0\ncluster.id=AAECAwQFBgcICQoLDA0ODw\n").unwrap();
    let error = open(&storage).unwrap_err();
    assert!(matches!(&error, Error::InconsistentClusterId { .. }), "{error}");
    assert!(storage.contents("data/.kafka_cleanshutdown").is_some(), "the clean-shutdown file must remain");
}

#[test]
fn directory_cannot_be_open_as_both_log_and_unmanaged_partition() {
    let temp_dir = tempfile::tempdir().unwrap();
    let log = Log::open(temp_dir.path()).unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    let path = temp_dir.path().join("orders-0");
    let before = snapshot_directory(temp_dir.path());
    let error = Partition::open(&path, PartitionConfig::new()).unwrap_err();
    let pid = std::process::id();
    assert!(matches!(&error, Error::Locked { owner: Some(owner), .. } if *owner == pid), "{error}");
    assert_eq!(error.kind(), ErrorKind::Retriable);
    let mut after = snapshot_directory(temp_dir.path());
    after.remove(&path.join(".lock"));
    assert!(after == before, "files were modified");
    let id = log.describe_topic("orders").unwrap().id;
    log.close().unwrap();

    let standalone = Partition::open(&path, PartitionConfig::new()).unwrap();
    let before = snapshot_directory(temp_dir.path());
    let error = Log::open(temp_dir.path()).unwrap_err();
    assert!(matches!(&error, Error::Locked { owner: Some(_) | None, .. }), "{error}");
    assert!(snapshot_directory(temp_dir.path()) == before, "files were modified");
    standalone.close().unwrap();
    let log = Log::open(temp_dir.path()).unwrap();
    assert_eq!(log.describe_topic("orders").unwrap().id, id);
    let mut reader = log.reader().topics(["orders"]).start_offset(StartOffset::Earliest).open().unwrap();
    assert!(reader.try_poll().unwrap().is_empty());
}
