//! Reads of records that are only in the object store.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use std::{fmt, io, thread};

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, unbounded};
use taffrail::clock::Clock as _;
use taffrail::config::TieringConfig;
use taffrail::error::TierProblem;
use taffrail::record::OwnedRecord;
use taffrail::storage::{Fault, OperationKind};
use taffrail::testkit::LogTestExt as _;
use taffrail::tiering::{
    MemoryObjectStore, Object, ObjectStore, PutCondition, PutOutcome, RestoreMode, StoreFault, StoreMethod,
};
use taffrail::{
    BatchBuilder, CleanupPolicy, Compression, ConsumerRecords, Error, IsolationLevel, Log, LogBuilder, Offset,
    ReadOptions, Reader, Record, Result, Retention, StartOffset, Timestamp, TopicConfig,
};

use crate::fixture::{Fixture, TOPIC, append, read_all, tiered_topic};
use crate::support::WATCHDOG;
use crate::support::cluster::TestCluster;
use crate::support::consumers::OnePartition as _;

/// The size of a batch of [`fill`].
const BATCH_BYTES: usize = 1070;
/// An object has 16 chunks of four batches.
const CONFIG: TieringConfig = TieringConfig::new().object_bytes(64 * BATCH_BYTES as u64);

/// Creates a closed log whose partitions have `count` remote records each. A record's timestamp is its offset.
fn fill(config: TieringConfig, partitions: u32, count: i64) -> Fixture {
    let fixture = Fixture::new();
    let log = fixture.builder("/log").tiering(config).open().unwrap();
    log.create_topic(TOPIC, tiered_topic().segment_bytes(1 << 22).partitions(partitions)).unwrap();
    let producer = log.producer().open().unwrap();
    for partition in 0..partitions {
        for number in 0..count {
            let value = format!("{number:01000}");
            let record = Record::new(&value).partition(partition).timestamp(Timestamp(number));
            producer.send(TOPIC, record).unwrap().wait().unwrap();
        }
        log.partition((TOPIC, partition)).unwrap().roll().unwrap();
    }
    fixture.run(&log, 10);
    for partition in 0..partitions {
        let partition = log.partition((TOPIC, partition)).unwrap();
        assert_eq!(partition.local_log_start_offset(), partition.log_end_offset());
    }
    log.close().unwrap();
    fixture
}

fn reopen(fixture: &Fixture) -> LogBuilder {
    fixture.builder("/log").tiering(CONFIG)
}

fn reader(log: &Log) -> Reader {
    log.reader().topics([TOPIC]).max_bytes(1).open().unwrap()
}

fn offsets(records: &ConsumerRecords) -> Vec<u64> {
    records.iter().map(|record| record.offset().0).collect()
}

/// Polls and ticks while the clock stands still. The result is empty if that is not enough.
fn poll(log: &Log, mut try_poll: impl FnMut() -> Result<ConsumerRecords>) -> Result<ConsumerRecords> {
    for _ in 0..30 {
        let records = try_poll()?;
        if !records.is_empty() {
            return Ok(records);
        }
        log.tick();
    }
    try_poll()
}

fn fail_with(store: &MemoryObjectStore, kind: io::ErrorKind) {
    store.intercept(move |_| Some(StoreFault::Fail(kind)));
}

#[track_caller]
fn problem<T: fmt::Debug>(result: Result<T>) -> TierProblem {
    match result {
        Err(Error::Tier { problem, .. }) => problem,
        other => panic!("{other:?}"),
    }
}

/// Counts the downloads, and the memory that their buffers occupy.
#[derive(Debug, Default)]
struct Meter {
    requests: AtomicUsize,
    bytes: AtomicUsize,
    live_bytes: AtomicUsize,
    peak_bytes: AtomicUsize,
}

#[derive(Debug)]
struct MeteredStore(MemoryObjectStore, Arc<Meter>);

struct MeteredBuffer(Bytes, Arc<Meter>);

fn open_metered(fixture: &Fixture, config: TieringConfig) -> (Log, Arc<Meter>) {
    let meter = Arc::default();
    let store = MeteredStore(fixture.store.connect(), Arc::clone(&meter));
    (reopen(fixture).tiering(config).object_store(Arc::new(store)).open().unwrap(), meter)
}

impl ObjectStore for MeteredStore {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        let Self(store, meter) = self;
        meter.requests.fetch_add(1, SeqCst);
        let Some(Object { bytes, version, .. }) = store.get(key, range)? else { return Ok(None) };
        meter.bytes.fetch_add(bytes.len(), SeqCst);
        meter.live_bytes.fetch_add(bytes.len(), SeqCst);
        meter.peak_bytes.fetch_max(meter.live_bytes.load(SeqCst), SeqCst);
        Ok(Some(Object::new(Bytes::from_owner(MeteredBuffer(bytes, Arc::clone(meter))), version)))
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        self.0.put(key, parts, condition)
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        self.0.list(prefix, after)
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        self.0.delete(keys)
    }
}

impl fmt::Display for MeteredStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl AsRef<[u8]> for MeteredBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for MeteredBuffer {
    fn drop(&mut self) {
        self.1.live_bytes.fetch_sub(self.0.len(), SeqCst);
    }
}

/// Writes batches of three records with unordered timestamps to both topics. Transactions span several batches.
fn write_mixed(log: &Log, rounds: u64, now: Timestamp) {
    let codec = if cfg!(feature = "lz4") { Compression::Lz4 } else { Compression::None };
    let mut producer = log.producer().compression(codec).linger(WATCHDOG).open().unwrap();
    let mut transactional = log.transactional_producer("id").open().unwrap();
    for topic in [TOPIC, "local"] {
        let mut random = fastrand::Rng::with_seed(rounds);
        for round in 0..rounds {
            let transaction = transactional.begin().unwrap();
            for _ in 0..3 {
                let value: String = (0..200).map(|_| random.alphabetic()).collect();
                let mut record =
                    || Record::new(&value).timestamp(Timestamp(now.0 + random.i64(0..20) + 5 * round.cast_signed()));
                for _ in 0..3 {
                    let _ = producer.send(topic, record()).unwrap();
                }
                producer.flush().unwrap();
                transaction.send(topic, record()).unwrap().wait().unwrap();
            }
            if round % 2 == 0 { transaction.abort().unwrap() } else { transaction.commit().unwrap() }
        }
    }
}

/// Returns the results of all read methods.
fn read_every_way(log: &Log, topic: &str, first_time: Timestamp) -> Vec<String> {
    let partition = log.partition((topic, 0)).unwrap();
    partition.sync().unwrap();
    let start = partition.log_start_offset();
    let end = partition.log_end_offset();
    let describe =
        |record: OwnedRecord| format!("{} {:?} {:?}", record.offset(), record.timestamp(), record.value_str());
    let mut results = vec![describe(partition.first().unwrap().unwrap()), describe(partition.last().unwrap().unwrap())];
    results.extend(partition.range(..).chain(partition.range(..).rev()).map(|record| describe(record.unwrap())));
    results.push(partition.get(Offset(start.0 - 1)).unwrap_err().to_string().replace(topic, ""));
    for offset in (start.0..=end.0).map(Offset) {
        results.push(partition.get(offset).unwrap().map_or_default(describe));
        let range = || partition.range(offset..Offset(offset.0 + 6));
        results.extend(range().chain(range().rev()).map(|record| describe(record.unwrap())));
        let fetched = partition.read(offset, ReadOptions::new().max_bytes(1)).unwrap();
        results.push(format!("{:?}", [fetched.log_start_offset(), fetched.next_offset(), fetched.high_watermark()]));
        results.extend(fetched.into_iter().map(describe));
    }
    for isolation in [IsolationLevel::ReadCommitted, IsolationLevel::ReadUncommitted] {
        let mut reader = log.reader().topics([topic]).isolation_level(isolation).open().unwrap();
        while reader.position((topic, 0)).unwrap().offset < end {
            let before = reader.position((topic, 0)).unwrap();
            results.extend(offsets(&poll(log, || reader.try_poll()).unwrap()).iter().map(u64::to_string));
            assert_ne!(reader.position((topic, 0)).unwrap(), before);
        }
        for time in (0..150).step_by(3).chain([100_000]).map(|delta| Timestamp(first_time.0 + delta)) {
            reader.seek_to_time(topic, time).unwrap();
            let position = reader.position((topic, 0)).map(|position| (position.offset, position.leader_epoch));
            results.push(format!("{position:?} {:?}", partition.offset_for_timestamp(time)));
        }
    }
    results
}

#[test]
fn every_read_matches_a_local_topic() {
    for config in [TieringConfig::new().object_bytes(1024).cache_bytes(1), CONFIG, TieringConfig::new()] {
        let fixture = Fixture::new();
        let log = fixture.builder("/log").tiering(config).open().unwrap();
        log.create_topic(TOPIC, tiered_topic().local_retention_bytes(Some(3000))).unwrap();
        log.create_topic("local", TopicConfig::new().retention(Retention::forever())).unwrap();
        let first_time = fixture.clock.now().wall;
        write_mixed(&log, 16, first_time);
        // The first object and the log both start in the middle of a batch.
        for start in [1, 6] {
            for topic in [TOPIC, "local"] {
                log.delete_records((topic, 0), Offset(start)).unwrap();
            }
            fixture.run(&log, 5);
        }
        write_mixed(&log, 1, fixture.clock.now().wall);
        let partition = log.partition((TOPIC, 0)).unwrap();
        assert!((Offset(150)..partition.tiered_offset().unwrap()).contains(&partition.local_log_start_offset()));

        let expected = read_every_way(&log, "local", first_time);
        let actual = read_every_way(&log, TOPIC, first_time);
        assert_eq!(actual.iter().zip(&expected).find(|(actual, expected)| actual != expected), None);
        assert_eq!(actual.len(), expected.len());
    }
}

#[test]
fn cold_seek_and_timestamp_lookup_take_four_requests() {
    let fixture = fill(TieringConfig::new().object_bytes(2048), 1, 60);
    for looks_up in [false, true] {
        let (log, meter) = open_metered(&fixture, CONFIG);
        let partition = log.partition((TOPIC, 0)).unwrap();
        if looks_up {
            assert_eq!(partition.offset_for_timestamp(Timestamp(21)).unwrap().unwrap().offset, Offset(21));
        }
        assert_eq!(partition.read(Offset(21), ReadOptions::new()).unwrap().next_offset(), Offset(22));
        assert_eq!(partition.offset_for_timestamp(Timestamp(60)).unwrap(), None);
        assert_eq!(meter.requests.load(SeqCst), 4);
        log.close().unwrap();
    }
}

/// The log has as many chunks and objects as 1 GiB has by default. A tick is one round trip of each thread.
#[test]
fn sequential_reader_keeps_all_threads_busy_and_downloads_each_chunk_once() {
    let fixture = fill(CONFIG, 1, 1024);
    let (log, meter) = open_metered(&fixture, CONFIG.cache_bytes(80 * 4 * BATCH_BYTES as u64));
    fixture.run(&log, 1);
    meter.requests.store(0, SeqCst);
    let mut reader = reader(&log);
    let mut read = Vec::new();
    let mut round_trips = 0;
    while read.len() < 1024 && round_trips < 1000 {
        let records = reader.try_poll().unwrap();
        read.extend(offsets(&records));
        if records.is_empty() {
            log.tick();
            round_trips += 1;
        }
    }
    assert_eq!(read, (0..1024).collect::<Vec<_>>());
    assert_eq!((meter.requests.load(SeqCst), round_trips), (256 + 16, 30));
}

#[test]
fn many_partitions_take_turns_within_the_cache_size() {
    const CACHE_BYTES: usize = 64 * 4 * BATCH_BYTES;
    const RECORDS: usize = 200 * 12;
    let fixture = fill(CONFIG, 200, 12);
    let (log, meter) = open_metered(&fixture, CONFIG.cache_bytes(CACHE_BYTES as u64));
    fixture.run(&log, 1);
    meter.bytes.store(0, SeqCst);
    let mut reader = reader(&log);
    let mut positions = [0; 200];
    // The records that an application keeps do not keep their chunks.
    let mut kept = Vec::new();
    for _ in 0..RECORDS {
        let records = poll(&log, || reader.try_poll()).unwrap();
        let position = &mut positions[records.one_partition().partition() as usize];
        assert_eq!(offsets(&records), [*position]);
        *position += 1;
        assert!(positions.iter().max().unwrap() - positions.iter().min().unwrap() <= 8);
        kept.push(records);
        // The store is faster than the application.
        log.tick();
    }
    assert!((CACHE_BYTES * 3 / 4..=CACHE_BYTES).contains(&meter.peak_bytes.load(SeqCst)), "{meter:?}");
    assert!(meter.bytes.load(SeqCst) * 100 <= RECORDS * BATCH_BYTES * 105, "{meter:?}");
    log.close().unwrap();
    assert_eq!(meter.live_bytes.load(SeqCst), 0);
}

#[test]
fn abandoned_chunks_block_no_reader_while_the_clock_stands_still() {
    let fixture = fill(CONFIG, 4, 8);
    for has_threads in [false, true] {
        let log = reopen(&fixture).tiering(CONFIG.cache_bytes(1)).background_threads(has_threads).open().unwrap();
        assert_eq!(offsets(&reader(&log).poll(WATCHDOG).unwrap()), [0]);
        let partition = log.partition((TOPIC, 3)).unwrap();
        assert_eq!(partition.read(Offset(4), ReadOptions::new().max_bytes(1)).unwrap().next_offset(), Offset(5));
        assert_eq!(offsets(&reader(&log).poll(WATCHDOG).unwrap()), [0]);
        log.close().unwrap();
    }
}

#[test]
fn downloads_respect_the_rate_limit() {
    let fixture = fill(CONFIG, 1, 32);
    let log = reopen(&fixture).tiering(CONFIG.max_fetch_bytes_per_second(Some(4 * BATCH_BYTES as u64))).open().unwrap();
    let mut reader = log.reader().topics([TOPIC]).open().unwrap();
    for _ in 0..8 {
        assert_eq!(poll(&log, || reader.try_poll()).unwrap().len(), 4);
        assert_eq!(poll(&log, || reader.try_poll()).unwrap().len(), 0);
        fixture.run(&log, 1);
    }
}

#[test]
fn denied_access_is_reported_at_once_and_an_outage_after_30_seconds() {
    let fixture = fill(CONFIG, 1, 8);
    let log = reopen(&fixture).open().unwrap();
    let mut reader = reader(&log);
    fail_with(&fixture.store, io::ErrorKind::PermissionDenied);
    assert_eq!(problem(poll(&log, || reader.try_poll())), TierProblem::AccessDenied);

    fail_with(&fixture.store, io::ErrorKind::TimedOut);
    for _ in 0..30 {
        assert!(reader.try_poll().unwrap().is_empty());
        fixture.run(&log, 1);
    }
    fixture.run(&log, 6);
    assert_eq!(problem(reader.try_poll()), TierProblem::Unavailable);
    // Without threads, a blocking call does not wait for the clock.
    assert_eq!(problem(log.partition((TOPIC, 0)).unwrap().get(Offset(5))), TierProblem::Unavailable);
    assert_eq!(problem(reader.seek_to_time(TOPIC, Timestamp(5))), TierProblem::Unavailable);

    // An error that nobody has received is dropped when the store recovers.
    fixture.run(&log, 6);
    fixture.store.intercept(|_| None);
    fixture.run(&log, 6);
    assert_eq!(offsets(&reader.try_poll().unwrap()), [0]);
}

#[test]
fn short_reads_are_retried() {
    let fixture = fill(CONFIG, 1, 4);
    for faulty in 0..3 {
        let log = reopen(&fixture).open().unwrap();
        let count = AtomicUsize::new(0);
        fixture.store.intercept(move |_| (count.fetch_add(1, SeqCst) == faulty).then_some(StoreFault::ShortRead));
        assert_eq!(read_all(&log), [0, 1, 2, 3]);
        log.close().unwrap();
    }
}

#[test]
fn damaged_object_is_reported_with_its_offsets_until_it_is_recovered() {
    let fixture = fill(CONFIG, 1, 70);
    let key = fixture.listing().partitions[0].objects[0].key.clone();
    let put = |bytes: Bytes| fixture.store.put(&key, &[bytes], &PutCondition::Always).unwrap();
    let original = fixture.store.get(&key, None).unwrap().unwrap().bytes;
    let mut flipped = original.to_vec();
    flipped[5 * BATCH_BYTES] ^= 1;
    for (damaged, lost) in [(None, 0..64), (Some(original.slice(..100)), 0..64), (Some(flipped.into()), 4..8)] {
        fixture.store.delete(std::slice::from_ref(&key)).unwrap();
        if let Some(damaged) = damaged {
            put(damaged);
        }
        let log = reopen(&fixture).open().unwrap();
        let partition = log.partition((TOPIC, 0)).unwrap();
        for error in [partition.get(Offset(6)).unwrap_err(), partition.offset_for_timestamp(Timestamp(6)).unwrap_err()]
        {
            let message = error.to_string();
            assert!(message.starts_with(&format!("memory://bucket/{key}")) && message.contains("recover the object"));
            assert!(
                matches!(error, Error::Corrupt { offsets, .. } if offsets == (Offset(lost.start)..Offset(lost.end)))
            );
        }
        assert_eq!(partition.get(Offset(lost.end)).unwrap().unwrap().offset(), Offset(lost.end));
        put(original.clone());
        assert_eq!(read_all(&log), (0..70).collect::<Vec<_>>());
        log.close().unwrap();
    }
}

#[test]
fn missing_or_outdated_manifest_skips_nothing() {
    let fixture = fill(CONFIG, 1, 4);
    let key = fixture.listing().partitions[0].key.clone();
    let outdated = fixture.store.get(&key, None).unwrap().unwrap().bytes;
    let log = reopen(&fixture).open().unwrap();
    append(&log, 4..8);
    log.partition((TOPIC, 0)).unwrap().roll().unwrap();
    fixture.run(&log, 10);
    log.close().unwrap();

    let log = reopen(&fixture).open().unwrap();
    let partition = log.partition((TOPIC, 0)).unwrap();
    fixture.store.put(&key, &[outdated], &PutCondition::Always).unwrap();
    for _ in ["outdated", "missing"] {
        assert_eq!(problem(partition.read(Offset(4), ReadOptions::new())), TierProblem::Missing);
        assert_eq!(problem(partition.offset_for_timestamp(Timestamp(4))), TierProblem::Missing);
        assert_eq!(partition.log_start_offset(), Offset(0));
        fixture.store.delete(std::slice::from_ref(&key)).unwrap();
    }
}

#[test]
fn replica_learns_from_the_manifest_that_records_were_deleted() {
    let fixture = fill(CONFIG, 1, 70);
    let copy = reopen(&fixture).storage(fixture.storage.snapshot().shared()).open().unwrap();
    let stale = copy.partition((TOPIC, 0)).unwrap();
    assert_eq!(stale.first().unwrap().unwrap().offset(), Offset(0));
    let log = reopen(&fixture).open().unwrap();
    log.delete_records((TOPIC, 0), Offset(66)).unwrap();
    fixture.run(&log, 10);

    let result = stale.get(Offset(10));
    assert!(matches!(result, Err(Error::OffsetOutOfRange { log_start_offset: Offset(66), .. })), "{result:?}");
    assert_eq!(read_all(&copy), [66, 67, 68, 69]);
}

#[test]
fn read_replica_drops_cached_chunks_when_a_compacted_partition_is_uploaded_again() {
    let fixture = Fixture::new();
    let log = fixture.open(tiered_topic().cleanup_policy(CleanupPolicy::Compact));
    append(&log, 0..10);
    fixture.run(&log, 5);
    let (replica, _) = fixture.builder("/replica").restore_from_store(RestoreMode::ReadReplica).unwrap();
    assert_eq!(read_all(&replica), (0..10).collect::<Vec<_>>());

    append(&log, 10..100);
    log.partition((TOPIC, 0)).unwrap().roll().unwrap();
    fixture.run(&log, 120);
    fixture.run(&replica, 60);
    assert_eq!(read_all(&replica), (90..100).collect::<Vec<_>>());
    let partition = replica.partition((TOPIC, 0)).unwrap();
    assert_eq!(partition.get(Offset(5)).unwrap(), None);
    assert!(partition.range(..).rev().map(|record| record.unwrap().offset().0).eq((90..100).rev()));
}

/// Makes the range reads of partition 0 hang until the sender is dropped. The receiver gets a message for each.
fn hang_partition(store: &MemoryObjectStore) -> (Sender<()>, Receiver<()>) {
    let (release, released) = unbounded();
    let (start, started) = unbounded();
    store.intercept(move |request| {
        if request.method == StoreMethod::Get && request.bytes > 0 && request.key.contains("/0/") {
            let _ = start.send(());
            let _ = released.recv();
        }
        None
    });
    (release, started)
}

#[test]
fn hung_download_delays_no_other_read_or_append_and_close_releases_its_readers() {
    let fixture = fill(CONFIG, 2, 4);
    let (_release, started) = hang_partition(&fixture.store);
    let log = reopen(&fixture).background_threads(true).open().unwrap();
    let partition = || log.partition((TOPIC, 0)).unwrap();
    thread::scope(|scope| {
        let read = scope.spawn(|| partition().first().unwrap_err());
        let lookup = scope.spawn(|| partition().offset_for_timestamp(Timestamp(1)).unwrap_err());
        for _ in 0..2 {
            started.recv_timeout(WATCHDOG).unwrap();
        }
        assert_eq!(reader(&log).poll(WATCHDOG).unwrap().one_partition().partition(), 1);
        append(&log, 4..5);
        assert_eq!(partition().last().unwrap().unwrap().offset(), Offset(4));
        log.clone().close().unwrap();
        for blocked in [read, lookup] {
            assert!(matches!(blocked.join().unwrap(), Error::Closed { .. }));
        }
    });
}

#[test]
fn poll_does_not_wait_for_the_lookup_of_a_start_time() {
    let fixture = fill(CONFIG, 2, 4);
    let (release, _) = hang_partition(&fixture.store);
    let log = reopen(&fixture).background_threads(true).open().unwrap();
    let mut consumer =
        log.consumer("group").subscribe([TOPIC]).start_offset(StartOffset::Time(Timestamp(2))).open().unwrap();
    let records = consumer.poll(WATCHDOG).unwrap();
    assert_eq!((records.one_partition().partition(), offsets(&records)), (1, vec![2, 3]));
    drop(release);
    let records = consumer.poll(WATCHDOG).unwrap();
    assert_eq!((records.one_partition().partition(), offsets(&records)), (0, vec![2, 3]));
}

#[tokio::test]
async fn futures_are_woken_by_downloads() {
    let fixture = fill(CONFIG, 1, 150);
    let log = reopen(&fixture).background_threads(true).open().unwrap();
    let builder = log.reader().topics([TOPIC]).start_offset(StartOffset::Time(Timestamp(7)));
    let mut reader = builder.open_async().await.unwrap();
    for offset in 7..150 {
        assert_eq!(reader.recv().await.unwrap().offset(), Offset(offset));
    }
}

#[test]
fn readers_on_every_node_receive_remote_records_and_errors() {
    for from_followers in [false, true] {
        let store = Arc::new(MemoryObjectStore::new());
        let shared = Arc::clone(&store);
        let tiering = TieringConfig::new().object_bytes(1024).cache_bytes(1);
        let cluster = TestCluster::builder(2)
            .config(|config| config.fetch_from_followers(from_followers))
            .customize(move |_, builder| builder.object_store(Arc::clone(&shared) as _).tiering(tiering))
            .start();
        cluster.create_topic(TOPIC, tiered_topic().replication_factor(2));
        append(&cluster.log(0), 0..30);
        let local_start = |id| cluster.log(id).partition((TOPIC, 0)).unwrap().local_log_start_offset();
        cluster.run_until("the records are remote", || local_start(1).min(local_start(2)) > Offset(15));

        for id in 0..3 {
            let mut reader = reader(&cluster.log(id));
            reader.seek_to_time(TOPIC, Timestamp(0)).unwrap();
            let started = cluster.now();
            for offset in 0..30 {
                assert_eq!(offsets(&reader.poll(WATCHDOG).unwrap()), [offset]);
            }
            assert!(cluster.now().since(started) < Duration::from_millis(250), "a download did not wake its fetch");

            fail_with(&store, io::ErrorKind::PermissionDenied);
            reader.seek((TOPIC, 0), Offset(3)).unwrap();
            assert_eq!(problem(reader.poll(WATCHDOG)), TierProblem::AccessDenied);
            store.intercept(|request| (request.bytes > 0).then_some(StoreFault::ShortRead));
            assert!(
                matches!(reader.poll(WATCHDOG), Err(Error::Corrupt { offsets, .. }) if offsets.contains(&Offset(3)))
            );
            store.intercept(|_| None);
            assert_eq!(offsets(&reader.poll(WATCHDOG).unwrap()), [3]);
            assert_eq!(cluster.isr(TOPIC, 0).len(), 2);
        }
    }
}

#[test]
fn reader_on_a_failed_leader_receives_the_errors_of_the_store() {
    let store = Arc::new(MemoryObjectStore::new());
    let shared = Arc::clone(&store);
    let cluster =
        TestCluster::builder(1).customize(move |_, builder| builder.object_store(Arc::clone(&shared) as _)).start();
    cluster.create_topic(TOPIC, tiered_topic());
    let log = cluster.log(1);
    append(&log, 0..30);
    let partition = log.raw_partition(TOPIC, 0).unwrap();
    let local_start = || log.partition((TOPIC, 0)).unwrap().local_log_start_offset();
    cluster.run_until("the records are remote", || local_start() > Offset(15));
    let mut reader = reader(&log);

    // The metadata keeps naming this leader, because it cannot report its failure.
    cluster.isolate(1);
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("unsynced")).unwrap();
    let _ = partition.append(&mut batch).unwrap();
    cluster.storage(1).fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::Io));
    assert!(matches!(partition.sync(), Err(Error::Poisoned { .. })));

    let mut next_error = || {
        (0..100).find_map(|_| {
            cluster.run_for(Duration::from_millis(1));
            reader.try_poll().err()
        })
    };
    fail_with(&store, io::ErrorKind::PermissionDenied);
    assert!(matches!(next_error(), Some(Error::Tier { problem: TierProblem::AccessDenied, .. })));
    store.intercept(|request| (request.bytes > 0).then_some(StoreFault::ShortRead));
    assert!(matches!(next_error(), Some(Error::Corrupt { .. })));
}
