//! Fetches and lookups of records that are only in the object store.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock as _, ManualClock};
use taffrail::config::TieringConfig;
use taffrail::storage::MemoryStorage;
use taffrail::tiering::{MemoryObjectStore, StoreFault};
use taffrail::wire::Server;
use taffrail::{Log, Offset, Record, Timestamp, TopicConfig};

use super::client::{Request, Response};
use super::{Broker, Fetched, NOW, fetch_request};

/// Starts a broker with the remote offsets 0 to 3, of which 2 is aborted by the marker at 3, and the local offset 4.
/// Offset 1 has the largest timestamp.
fn start(store: &Arc<MemoryObjectStore>) -> Broker {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(NOW));
    let builder = Log::builder("/log").storage(storage.shared()).clock(Arc::clone(&clock) as _);
    let builder = builder.object_store(Arc::clone(store) as _).tiering(TieringConfig::new().object_bytes(256));
    let log = builder.background_threads(false).advertised_address("broker", 9092).open().unwrap();
    let broker = Broker { server: Server::builder(&log).build().unwrap(), log, storage, clock };
    let config = TopicConfig::new().remote_storage(true).local_retention_bytes(Some(0));
    broker.log.create_topic("orders", config.upload_interval(Duration::from_secs(1))).unwrap();

    let producer = broker.log.producer().open().unwrap();
    let send = |value: &str, time| {
        producer.send("orders", Record::new(value).timestamp(Timestamp(NOW.0 + time))).unwrap().wait().unwrap();
    };
    send("a", 1);
    send("b", 9);
    let mut transactional = broker.log.transactional_producer("id").open().unwrap();
    let transaction = transactional.begin().unwrap();
    transaction.send("orders", Record::new("aborted")).unwrap().wait().unwrap();
    transaction.abort().unwrap();
    let partition = broker.log.partition(("orders", 0)).unwrap();
    partition.roll().unwrap();
    for _ in 0..10 {
        broker.clock.advance(Duration::from_secs(1));
        run_due_work(&broker);
    }
    assert_eq!(partition.local_log_start_offset(), Offset(4));
    send("c", 5);
    broker
}

fn run_due_work(broker: &Broker) {
    while broker.log.next_tick().is_some_and(|tick| tick <= broker.clock.monotonic()) {
        broker.log.tick();
    }
}

/// Waits for the response while the clock stands still, so that only a download can end a long poll.
fn call(broker: &Broker, request: &Request) -> Response {
    let mut client = broker.connect();
    client.send(request);
    loop {
        if let Some(frame) = client.try_read_frame().unwrap() {
            return Response(frame.slice(4..));
        }
        run_due_work(broker);
        assert!(client.was_woken());
    }
}

#[test]
fn fetch_waits_for_its_download_and_reports_store_errors() {
    let store = Arc::default();
    let broker = start(&store);
    let fetch = |offset| Fetched::parse(call(&broker, &fetch_request("orders", offset, 500)));
    store.intercept(|_| Some(StoreFault::Fail(ErrorKind::PermissionDenied)));
    assert_eq!(fetch(0).error, 56);
    store.intercept(|_| None);
    let fetched = [0, 1, 2, 3, 4].map(fetch);
    assert_eq!(fetched.each_ref().map(|fetched| fetched.values.concat()), ["a", "b", "aborted", "", "c"]);
    assert_eq!(fetched[2].aborted, [2]);
}

#[test]
fn offsets_are_listed_over_both_tiers() {
    let broker = start(&Arc::default());
    // Latest, earliest, the largest timestamp, earliest local, latest tiered, and two times.
    let found = [-1, -2, -3, -4, -5, NOW.0 + 2, NOW.0 + 10].map(|time| {
        let mut response = call(&broker, &Request::new(2, 1).i32(-1).partition("orders", 0).i64(time));
        assert_eq!(response.partition().i16(), 0);
        response.skip(8).i64()
    });
    assert_eq!(found, [5, 0, 1, 4, 3, 1, -1]);
}
