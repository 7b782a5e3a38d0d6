//! Reads generated compacted partitions with a client that, like several real ones, advances only by records.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use taffrail::clock::{Clock as _, ManualClock};
use taffrail::config::{CleanupPolicy, TieringConfig};
use taffrail::record::{Batches, ControlRecord};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::tiering::MemoryObjectStore;
use taffrail::types::IsolationLevel;
use taffrail::wire::Server;
use taffrail::{Log, Offset, Partition, TopicConfig};

use super::client::{Client, Request, Response, fetch_request};
use super::{Broker, NOW};
use crate::support::counts::FEATURE_SEEDS;
use crate::support::{compacted, compacted_history};

const PARTITIONS: u32 = 2;
const MAX_WAIT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
struct FetchSettings {
    isolation: IsolationLevel,
    max_bytes: i32,
    partition_max_bytes: i32,
    has_session: bool,
}

impl FetchSettings {
    fn generate(rng: &mut Rng) -> Self {
        let sizes = [1, 61, 130, 400, 1 << 20];
        Self {
            isolation: rng.choice([IsolationLevel::ReadCommitted, IsolationLevel::ReadUncommitted]).unwrap(),
            max_bytes: rng.choice(sizes).unwrap(),
            partition_max_bytes: rng.choice(sizes).unwrap(),
            has_session: rng.bool(),
        }
    }
}

/// What a partition holds, according to the embedded reader.
struct Contents {
    /// The offsets of the records that an application must get.
    visible: Vec<u64>,
    /// The end of the last batch that has a record, be it an aborted one or a marker.
    records_end: u64,
    /// The end of the readable offsets.
    end: u64,
}

impl Contents {
    fn of(partition: &Partition, isolation: IsolationLevel) -> Self {
        let is_committed = isolation == IsolationLevel::ReadCommitted;
        let end = if is_committed { partition.last_stable_offset() } else { partition.high_watermark() };
        let headers = compacted::stored_headers(partition);
        let last = headers.iter().rfind(|header| header.record_count() > 0 && header.next_offset() <= end);
        Self {
            visible: compacted::read(partition, isolation).into_iter().map(|(offset, ..)| offset).collect(),
            records_end: last.map_or(0, |header| header.next_offset().0),
            end: end.0,
        }
    }
}

/// The client's progress in one partition.
struct Reader {
    contents: Contents,
    start: u64,
    position: u64,
    /// The position that the fetch session knows.
    sent_position: Option<u64>,
    received: Vec<u64>,
    /// Whether a response has had the batch at the end of the log. Other clients need it to move their position there.
    has_seen_end: bool,
}

impl Reader {
    const fn is_finished(&self) -> bool {
        self.position >= self.contents.end || (self.has_seen_end && self.position >= self.contents.records_end)
    }

    /// `aborted` has the producer and the first offset of each aborted transaction.
    fn receive(&mut self, batches: &Batches, mut aborted: Vec<(i64, i64)>) {
        let fetch_offset = self.position;
        let mut aborted_producers = BTreeSet::new();
        for batch in batches {
            let header = batch.header();
            if header.record_count() == 0 {
                assert!(fetch_offset >= self.contents.records_end, "offset {fetch_offset} gives an empty batch");
                assert_eq!((batches.len(), header.next_offset().0), (1, self.contents.end));
                self.has_seen_end = true;
                return;
            }
            let has_started = |(_, first): &mut (i64, i64)| first.cast_unsigned() <= header.last_offset().0;
            aborted_producers.extend(aborted.extract_if(.., has_started).map(|(producer, _)| producer));
            let producer = header.producer_id().map_or(-1, |id| id.0);
            if matches!(batch.control(), Some(ControlRecord::Abort { .. })) {
                aborted_producers.remove(&producer);
            }
            let is_visible = !header.is_control() && !aborted_producers.contains(&producer);
            for offset in batch.records().map(|record| record.offset().0).filter(|offset| *offset >= fetch_offset) {
                if is_visible {
                    self.received.push(offset);
                }
                self.position = offset + 1;
            }
            // A batch can have lost its last records, in Kafka too. The client then steps over their offsets.
            self.position = self.position.max(fetch_offset + 1);
        }
    }
}

/// Reads all partitions of the topic `t`, always in the same order.
struct NaiveClient<'a> {
    broker: &'a Broker,
    client: Client,
    settings: FetchSettings,
    session_id: i32,
    session_epoch: i32,
    readers: Vec<Reader>,
}

impl<'a> NaiveClient<'a> {
    fn new(broker: &'a Broker, settings: FetchSettings, readers: Vec<Reader>) -> Self {
        let session_epoch = if settings.has_session { 0 } else { -1 };
        Self { broker, client: broker.connect(), settings, session_id: 0, session_epoch, readers }
    }

    fn read_to_end(&mut self) {
        // A response either advances a reader, or shows it the end.
        let max_fetches: u64 = self.readers.iter().map(|reader| reader.contents.end + 1).sum();
        for _ in 0..max_fetches {
            if !self.readers.iter().all(Reader::is_finished) {
                self.fetch();
            }
        }
        for reader in &self.readers {
            assert!(reader.is_finished(), "stuck at {} of {}", reader.position, reader.contents.end);
            let expected = reader.contents.visible.iter().copied().filter(|offset| *offset >= reader.start);
            assert_eq!(reader.received, expected.collect::<Vec<_>>());
        }
    }

    fn fetch(&mut self) {
        let request = self.next_request();
        self.client.send(&request);
        let mut response = self.wait_for_response();
        assert_eq!(response.skip(4).i16(), 0);
        self.session_id = response.i32();
        if self.settings.has_session {
            self.session_epoch += 1;
        }
        response.array(|topic| {
            assert_eq!(topic.string(), "t");
            topic.array(|partition| {
                let index = usize::try_from(partition.i32()).unwrap();
                assert_eq!(partition.i16(), 0);
                let aborted = partition.skip(24).array(|entry| (entry.i64(), entry.i64()));
                self.readers[index].receive(&compacted::parse_batches(&partition.bytes()), aborted);
            })
        });
    }

    /// Returns a `Fetch` request of version 7.
    fn next_request(&mut self) -> Request {
        let FetchSettings { isolation, max_bytes, partition_max_bytes, has_session } = self.settings;
        let mut listed = Vec::new();
        for (index, reader) in (0..).zip(&mut self.readers) {
            if !has_session || reader.sent_position != Some(reader.position) {
                listed.push((index, reader.position.cast_signed()));
            }
            reader.sent_position = Some(reader.position);
        }
        let mut request = Request::new(1, 7).i32(-1).i32(MAX_WAIT.as_millis().try_into().unwrap()).i32(1);
        request = request.i32(max_bytes).i8((isolation == IsolationLevel::ReadCommitted).into());
        request = request.i32(self.session_id).i32(self.session_epoch);
        request = request.i32(1).string("t").i32(listed.len().try_into().unwrap());
        for (index, offset) in listed {
            request = request.i32(index).i64(offset).i64(-1).i32(partition_max_bytes);
        }
        request.i32(0)
    }

    fn wait_for_response(&mut self) -> Response {
        loop {
            if let Some(frame) = self.client.try_read_frame().unwrap() {
                return Response(frame.slice(4..));
            }
            run_next_task(self.broker);
        }
    }
}

fn run_next_task(broker: &Broker) {
    let next_tick = broker.log.next_tick().unwrap();
    broker.clock.advance(next_tick.since(broker.clock.monotonic()));
    broker.log.tick();
}

/// Starts a broker whose topic `t` has a generated history. Compaction has run for the last time.
fn start(rng: &mut Rng) -> Broker {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(NOW));
    let builder = Log::builder("/log").storage(storage.shared()).clock(Arc::clone(&clock) as _);
    // The smaller cache holds only one chunk at a time.
    let tiering = TieringConfig::new().object_bytes(256).cache_bytes(rng.choice([1, 1 << 20]).unwrap());
    let builder = builder.object_store(Arc::new(MemoryObjectStore::default())).tiering(tiering);
    let log = builder.background_threads(false).advertised_address("broker", 9092).open().unwrap();
    log.create_topic("t", compacted_history::topic_config(rng).partitions(PARTITIONS)).unwrap();
    for index in 0..PARTITIONS {
        compacted_history::generate(&log.raw_partition("t", index).unwrap(), &clock, rng);
    }
    log.set_topic_config("t", TopicConfig::new().cleanup_policy(CleanupPolicy::Delete)).unwrap();
    Broker { server: Server::builder(&log).build().unwrap(), log, storage, clock }
}

/// Returns clients with various settings and start offsets.
fn generate_clients<'a>(broker: &'a Broker, rng: &mut Rng) -> Vec<NaiveClient<'a>> {
    let mut clients = Vec::new();
    for _ in 0..4 {
        let settings = FetchSettings::generate(rng);
        let mut readers = Vec::new();
        for index in 0..PARTITIONS {
            let contents = Contents::of(&broker.log.raw_partition("t", index).unwrap(), settings.isolation);
            let start = if rng.bool() { 0 } else { rng.u64(..=contents.end) };
            let received = Vec::new();
            readers.push(Reader {
                contents,
                start,
                position: start,
                sent_position: None,
                received,
                has_seen_end: false,
            });
        }
        clients.push(NaiveClient::new(broker, settings, readers));
    }
    clients
}

fn run_clients(seed: u64, clients: Vec<NaiveClient<'_>>) {
    for mut client in clients {
        println!("seed {seed}: {:?}", client.settings);
        client.read_to_end();
    }
}

#[test]
fn client_that_advances_only_by_records_reads_compacted_partitions() {
    for seed in FEATURE_SEEDS.seeds() {
        let mut rng = Rng::with_seed(seed);
        let broker = start(&mut rng);
        run_clients(seed, generate_clients(&broker, &mut rng));
    }
}

#[test]
fn client_that_advances_only_by_records_reads_compacted_segments_from_the_object_store() {
    for seed in FEATURE_SEEDS.seeds() {
        let mut rng = Rng::with_seed(seed);
        let broker = start(&mut rng);
        let clients = generate_clients(&broker, &mut rng);
        let tiered = TopicConfig::new().remote_storage(true).local_retention_bytes(Some(0));
        broker.log.set_topic_config("t", tiered.upload_interval(Duration::from_secs(1))).unwrap();
        let deadline = broker.clock.monotonic().after(Duration::from_secs(20));
        while broker.clock.monotonic() < deadline {
            run_next_task(&broker);
        }
        for index in 0..PARTITIONS {
            assert!(broker.log.partition(("t", index)).unwrap().local_log_start_offset() > Offset::ZERO, "seed {seed}");
        }
        run_clients(seed, clients);
    }
}

/// A client that ignores the batch would otherwise spin, and kafka-go would read the partition again.
#[test]
fn empty_batch_at_the_end_of_the_log_is_sent_after_the_wait() {
    let broker = Broker::new();
    let config = TopicConfig::new().cleanup_policy(CleanupPolicy::Compact).delete_retention(Duration::ZERO);
    broker.log.create_topic("t", config).unwrap();
    let partition = broker.log.raw_partition("t", 0).unwrap();
    compacted::put(&partition, &[(Some("key"), None, 1)]);
    partition.roll().unwrap();
    for _ in 0..2 {
        partition.compact_all().unwrap();
    }

    let mut client = broker.connect();
    client.send(&fetch_request("t", 0, 500));
    for millis in [500, 5] {
        assert_eq!(client.try_read_frame().unwrap(), None);
        broker.clock.advance(Duration::from_millis(millis));
        broker.log.tick();
    }
    let batches = compacted::parse_batches(&client.receive().unwrap().skip(4).partition().skip(22).bytes());
    let layout: Vec<_> =
        batches.iter().map(|batch| (batch.header().next_offset(), batch.header().record_count())).collect();
    assert_eq!(layout, [(Offset(1), 0)]);
}
