//! Tests the `quickstart` example, and checks its scenario more thoroughly than the example does.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::{ClusterConfig, Retention};
use taffrail::consumer::StartOffset;
use taffrail::types::NodeId;
use taffrail::{Log, Offset, Producer, Reader, Record, Timestamp, TopicConfig};

use crate::command_line::{FLIGHTS_PATH, last_line};
use crate::programs::quickstart::parse_flight;
use crate::support::{WATCHDOG, wait_until};

const TOPIC: &str = "flights";
const PARTITIONS: u32 = 8;

#[derive(Debug, PartialEq, Eq)]
struct Flight {
    tail: Option<String>,
    scheduled: Timestamp,
    line: String,
}

fn sample_flights() -> Vec<Flight> {
    let mut flights = Vec::new();
    for line in fs::read_to_string(FLIGHTS_PATH).unwrap().lines() {
        let (tail, scheduled) = parse_flight(line).unwrap();
        flights.push(Flight { tail, scheduled, line: line.to_owned() });
    }
    flights
}

/// Parses a flight that is scheduled at `text`. Returns `None` if the flight is rejected.
fn unix_millis(text: &str) -> Option<i64> {
    let line = serde_json::json!({ "scheduled": text }).to_string();
    let (_, scheduled) = parse_flight(&line).ok()?;
    Some(scheduled.0)
}

#[test]
fn parses_rfc_3339_timestamps() {
    for (text, millis) in [
        ("1970-01-01T00:00:00Z", 0),
        ("1969-12-31T23:59:59.999Z", -1),
        ("2013-01-01T05:15:00-05:00", 1_357_035_300_000),
        ("2000-02-29t12:00:00.25+01:30", 951_820_200_250),
        ("2100-03-01T00:00:00Z", 4_107_542_400_000),
        ("0001-01-01T00:00:00Z", -62_135_596_800_000),
        ("2016-12-31 23:59:60z", 1_483_228_800_000),
        ("2013-01-01T00:00:00.1239Z", 1_356_998_400_123),
    ] {
        assert_eq!(unix_millis(text), Some(millis), "{text}");
    }
}

#[test]
fn invalid_timestamps_are_rejected() {
    for text in [
        "",
        "2013-01-01",
        "2013-01-01T05:15:00",
        "2013-01-01T05:15Z",
        "2013-02-29T00:00:00Z",
        "2013-13-01T00:00:00Z",
        "2013-00-01T00:00:00Z",
        "2013-01-01T24:00:00Z",
        "2013-01-01T00:60:00Z",
        "2013-01-01T00:00:00.Z",
        "2013-01-01T00:00:00,5Z",
        "2013-01-01T00:00:00+5:00",
        "2013-01-01T00:00:00+24:00",
        "2013-01-01T00:00:00-",
        "+013-01-01T00:00:00Z",
        "2013-01-0éT00:00:00Z",
    ] {
        assert_eq!(unix_millis(text), None, "{text}");
    }
}

#[test]
fn flight_without_tail_number_has_no_key() {
    let line = r#"{"tail":null,"scheduled":"2013-01-01T05:15:00-05:00"}"#;
    assert_eq!(parse_flight(line).unwrap(), (None, Timestamp(1_357_035_300_000)));
}

#[test]
fn invalid_flights_are_rejected() {
    for (line, expected) in [
        ("{", "EOF"),
        (r#"{"tail":7,"scheduled":"2013-01-01T05:15:00-05:00"}"#, "tail is 7"),
        (r#"{"tail":"N1"}"#, "scheduled is missing"),
        (r#"{"tail":"N1","scheduled":"yesterday"}"#, "yesterday"),
    ] {
        let error = parse_flight(line).expect_err(line).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn sample_data_is_complete_and_sorted() {
    let flights = sample_flights();
    assert_eq!(flights.len(), 6099);
    assert!(flights.is_sorted_by_key(|flight| flight.scheduled));
}

#[test]
fn quickstart_reads_back_every_flight() {
    assert_eq!(last_line("quickstart", FLIGHTS_PATH), "published 6099, read 6099, keys 2048, order kept");
}

#[test]
fn quickstart_accepts_empty_and_tiny_files() {
    let temp_dir = tempfile::tempdir().unwrap();
    let path = temp_dir.path().join("flights.jsonl");
    let with_tail = r#"{"tail":"N1","scheduled":"2013-01-01T05:15:00-05:00"}"#;
    let without_tail = r#"{"tail":null,"scheduled":"2013-01-01T05:15:00-05:00"}"#;
    for (text, expected) in [
        (String::new(), "published 0, read 0, keys 0, order kept"),
        (format!("{with_tail}\n"), "published 1, read 1, keys 1, order kept"),
        (format!("{with_tail}\n\n{without_tail}\n"), "published 2, read 2, keys 1, order kept"),
    ] {
        fs::write(&path, text).unwrap();
        assert_eq!(last_line("quickstart", path.to_str().unwrap()), expected);
    }
}

/// The second run restarts the cluster, appends after the first run's records and checks only its own.
#[test]
fn flights_survive_a_failover_and_can_be_replayed() {
    let root = tempfile::tempdir().unwrap();
    let flights = sample_flights();
    Log::builder(root.path().join("node-1")).format(NodeId(1), &cluster_config()).unwrap();
    for _ in 0..2 {
        publish_with_failover_and_replay(root.path(), &flights);
    }
    let [first, second, failed] = ["node-1", "node-2", "node-3"].map(|node| stored_records(&root.path().join(node)));
    assert_eq!([first, second], [2 * 6099; 2]);
    // Node 3 is stopped halfway through each run. It catches up on the first run when the second starts, and then
    // receives at most half of the second run.
    assert!((6099..=6099 + 6099 / 2).contains(&failed), "the failed node has {failed} records");
}

fn publish_with_failover_and_replay(root: &Path, flights: &[Flight]) {
    let network = InProcessNetwork::new();
    let [log, second, failing] = start_cluster(root, &network);
    let mut reader = open_at_end(&log);
    let start_offsets = positions(&reader);

    let producer = log.producer().open().unwrap();
    let (first_half, second_half) = flights.split_at(flights.len() / 2);
    publish(&producer, first_half);
    network.disconnect(NodeId(3));
    failing.close().unwrap();
    publish(&producer, second_half);
    producer.close().unwrap();

    let read = read_to_end(&log, &mut reader);
    assert!(by_key(&read) == by_key(flights), "the flights read differ from those published");

    for (partition, offset) in (0..).zip(start_offsets) {
        reader.seek((TOPIC, partition), offset).unwrap();
    }
    let replayed = read_to_end(&log, &mut reader);
    assert!(by_key(&replayed) == by_key(flights), "the replay by offset differs from the first read");

    // In each partition, the reader moves to the first record at or after `time`. An earlier run may have written that
    // record, so the replay can return more flights than this run published.
    let time = second_half[0].scheduled;
    reader.seek_to_time(TOPIC, time).unwrap();
    let replayed = read_to_end(&log, &mut reader);
    let count_from_time = |flights: &[Flight]| flights.iter().filter(|flight| flight.scheduled >= time).count();
    assert!(count_from_time(&replayed) >= count_from_time(flights), "the replay by timestamp starts too late");

    second.close().unwrap();
    log.close().unwrap();
}

fn cluster_config() -> ClusterConfig {
    ClusterConfig::new("quickstart", [NodeId(1)])
        .heartbeat_interval(Duration::from_millis(100))
        .session_timeout(Duration::from_secs(1))
        .shutdown_timeout(Duration::from_millis(500))
}

/// Returns once the topic exists, all its replicas are in sync, and every node leads some of its partitions.
fn start_cluster(root: &Path, network: &InProcessNetwork) -> [Log; 3] {
    let nodes = [NodeId(1), NodeId(2), NodeId(3)].map(|id| {
        let directory = root.join(format!("node-{id}"));
        Log::builder(directory).cluster(id, cluster_config(), network.join(id)).open().unwrap()
    });
    for node in &nodes {
        node.cluster().unwrap().wait_for_nodes(3, WATCHDOG).unwrap();
    }
    let log = &nodes[0];
    let config = TopicConfig::new().partitions(PARTITIONS).replication_factor(3).retention(Retention::forever());
    let differences = log.ensure_topic(TOPIC, config).unwrap().differences;
    assert!(differences.is_empty(), "{differences:?}");
    wait_until("the replicas have caught up", || {
        log.cluster().unwrap().describe().unwrap().under_replicated.is_empty()
    });
    log.cluster().unwrap().elect_preferred_leaders().unwrap();
    nodes
}

fn publish(producer: &Producer, flights: &[Flight]) {
    for flight in flights {
        let mut record = Record::new(&flight.line).timestamp(flight.scheduled);
        if let Some(tail) = &flight.tail {
            record = record.key(tail);
        }
        let _ = producer.send(TOPIC, record).unwrap();
    }
}

fn open_at_end(log: &Log) -> Reader {
    log.reader().topics([TOPIC]).start_offset(StartOffset::Latest).open().unwrap()
}

fn positions(reader: &Reader) -> Vec<Offset> {
    (0..PARTITIONS).map(|partition| reader.position((TOPIC, partition)).unwrap().offset).collect()
}

/// Reads all committed records after the reader's positions.
fn read_to_end(log: &Log, reader: &mut Reader) -> Vec<Flight> {
    let end_offsets = positions(&open_at_end(log));
    let mut flights = Vec::new();
    while positions(reader) != end_offsets {
        let records = reader.poll(WATCHDOG).unwrap();
        assert!(!records.is_empty(), "timed out waiting for records");
        for record in &records {
            flights.push(Flight {
                tail: record.key().map(|key| String::from_utf8(key.to_vec()).unwrap()),
                scheduled: record.timestamp().unwrap(),
                line: record.value_str().unwrap().to_owned(),
            });
        }
    }
    flights
}

/// Groups flights by tail number, keeping their order. Flights without one have no defined order and are sorted.
fn by_key(flights: &[Flight]) -> BTreeMap<Option<&str>, Vec<&Flight>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for flight in flights {
        groups.entry(flight.tail.as_deref()).or_default().push(flight);
    }
    groups.entry(None).or_default().sort_by_key(|flight| &flight.line);
    groups
}

/// Returns the number of flights in the segment files of one node.
fn stored_records(node: &Path) -> usize {
    let count = |partition| {
        let segment = fs::read(node.join(format!("flights-{partition}/00000000000000000000.log"))).unwrap();
        String::from_utf8_lossy(&segment).matches("\"scheduled\":").count()
    };
    (0..PARTITIONS).map(count).sum()
}
