//! Tests of malformed requests, and of clients that try to exhaust the server.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use taffrail::storage::MemoryStorage;
use taffrail::testkit::fuzzing;
use taffrail::types::{Compression, LeaderEpoch};
use taffrail::wire::Disconnect;
use taffrail::{BatchBuilder, Offset, Partition, ReadOptions, Record, TopicConfig};

use super::client::Request;
use super::{Broker, batch, batch_with, fetch, fetch_request, produce, produce_request, produce_result};

#[test]
fn malformed_request_closes_only_its_connection() {
    let broker = Broker::with(|server| server.max_request_bytes(4 << 20));
    let mut other = broker.connect();
    for (frame, reason) in [
        (Request::new(3, 1).i32(0x7fff_ffff).frame(), "unexpected end of input in field topics"),
        (Request::new(3, 1).i32(-2).frame(), "invalid length in field topics"),
        (Request::new(3, 1).i32(1).i16(-2).frame(), "invalid length in field name"),
        // A million empty names would take far more memory than their two bytes each.
        (Request::new(3, 1).i32(1 << 20).raw(&vec![0; 2 << 20]).frame(), "memory limit exceeded"),
        ((-1_i32).to_be_bytes().to_vec(), "size of -1 bytes"),
        (i32::MAX.to_be_bytes().to_vec(), "not between 0 and 4194304"),
        (vec![0, 0, 0, 0], "malformed header"),
        (Request::new(1, 3).frame(), "version 3 of API key 1"),
        // Requests between nodes are not available to clients.
        (Request::new(56, 3).frame(), "API key 56"),
        (Request::new(62, 4).frame(), "API key 62"),
        (Request::new(10_400, 18).frame(), "API key 10400"),
    ] {
        let mut client = broker.connect();
        client.send(&produce_request(None, -1, "orders", &batch("before")));
        client.write(&frame).unwrap();
        client.write(&produce_request(None, -1, "orders", &batch("after")).frame()).unwrap();
        let offset = produce_result(client.receive().unwrap()).unwrap();
        let error = client.receive().unwrap_err();
        assert!(matches!(&error, Disconnect::InvalidRequest(text) if text.contains(reason)), "{error}");
        assert_eq!(fetch(&mut other, "orders", offset).values, ["before"]);
    }
}

#[test]
fn invalid_batches_get_error_codes_and_are_not_stored() {
    let broker = Broker::new();
    let mut client = broker.connect();
    broker.log.create_topic("source", TopicConfig::new()).unwrap();
    let mut producer = broker.log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("source", Record::new("a")).unwrap().wait().unwrap();
    transaction.commit().unwrap();
    broker.log.partition(("source", 0)).unwrap().sync().unwrap();
    let marker = client.call(&fetch_request("source", 1, 0)).skip(4).partition().skip(22).bytes();
    assert_eq!(produce_result(client.call(&produce_request(Some("id"), -1, "source", &marker))), Err(87));
    assert_eq!(produce(&mut client, "orders", &marker), Err(87));

    let limited = TopicConfig::new().set("taffrail.decompressed.bytes.max", "2000000").unwrap();
    broker.log.set_topic_config("orders", limited).unwrap();
    for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
        let bomb = batch_with(BatchBuilder::new().compression(codec), &"0".repeat(3 << 20));
        assert!(bomb.len() < 200_000);
        assert_eq!(produce(&mut client, "orders", &bomb), Err(10), "{codec}");
    }

    let mut corrupt = batch("a");
    *corrupt.last_mut().unwrap() ^= 1;
    assert_eq!(produce(&mut client, "orders", &corrupt), Err(2));
    assert_eq!(produce(&mut client, "orders", &[]), Err(2));
    assert_eq!(produce(&mut client, "orders", &batch("a").repeat(2)), Err(87));
    assert_eq!(produce(&mut client, "__transaction_state", &batch("a")), Err(17));
    let legacy = Request::new(0, 2).i16(1).i32(1000).partition("orders", 0).bytes(&batch("a"));
    assert_eq!(produce_result(client.call(&legacy)), Err(43));
    assert_eq!(broker.log_end_offset(), 0);
}

/// Returns a zstd batch with one uncompressed frame for each window descriptor (RFC 8878). The last has the record.
fn zstd_batch(window_descriptors: &[u8]) -> Vec<u8> {
    let mut bytes = batch("a");
    let records = bytes.split_off(61);
    for (index, descriptor) in window_descriptors.iter().enumerate() {
        let content = if index + 1 == window_descriptors.len() { &records[..] } else { &[] };
        bytes.extend([0x28, 0xb5, 0x2f, 0xfd, 0, *descriptor]);
        bytes.extend(&(content.len() << 3 | 1).to_le_bytes()[..3]);
        bytes.extend(content);
    }
    let length = u32::try_from(bytes.len() - 12).unwrap();
    bytes[8..12].copy_from_slice(&length.to_be_bytes());
    bytes[22] = 4;
    let checksum = crc_fast::crc32_iscsi(&bytes[21..]);
    bytes[17..21].copy_from_slice(&checksum.to_be_bytes());
    bytes
}

/// The descriptor of a window of 2^27 bytes. The next one is an eighth larger, and 8 more is twice as large.
const LARGEST_WINDOW: u8 = 17 << 3;

#[test]
fn zstd_window_that_java_cannot_decode_is_refused() {
    let broker = Broker::new();
    let mut client = broker.connect();
    for windows in [&[LARGEST_WINDOW + 1][..], &[LARGEST_WINDOW + 8], &[0, LARGEST_WINDOW + 8], &[0xff]] {
        assert_eq!(produce(&mut client, "orders", &zstd_batch(windows)), Err(87), "{windows:?}");
    }
    assert_eq!(produce(&mut client, "orders", &zstd_batch(&[0, LARGEST_WINDOW])), Ok(0));
}

#[test]
fn stored_batch_with_a_large_zstd_window_is_replicated_recovered_and_read() {
    let storage = MemoryStorage::new(1);
    let open = |storage: &MemoryStorage| Partition::builder("/orders-0").storage(storage.shared()).open().unwrap();
    let follower = open(&storage);
    let mut stored = zstd_batch(&[LARGEST_WINDOW + 8]);
    stored[12..16].fill(0); // the leader epoch
    let _ = follower.append_as_follower(&stored, LeaderEpoch(0)).unwrap();
    follower.sync().unwrap();
    let recovered = open(&storage.crash(1));
    let fetched = recovered.read(Offset::ZERO, ReadOptions::new()).unwrap();
    assert_eq!(fetched.iter().next().unwrap().value_str().unwrap(), "a");
}

#[test]
fn large_compressed_batch_is_accepted_up_to_the_topics_limit() {
    let broker = Broker::new();
    let limited = TopicConfig::new().set("taffrail.decompressed.bytes.max", "4000000").unwrap();
    broker.log.set_topic_config("orders", limited).unwrap();
    let results = [3 << 20, 4 << 20].map(|size| {
        let batch = batch_with(BatchBuilder::new().compression(Compression::Zstd), &"0".repeat(size));
        produce(&mut broker.connect(), "orders", &batch)
    });
    assert_eq!(results, [Ok(0), Err(10)]);
}

#[test]
fn client_that_never_reads_is_throttled_and_then_disconnected() {
    let broker = Broker::new();
    for request in [fetch_request("orders", 0, 0), produce_request(None, 1, "orders", &batch("a"))] {
        let mut client = broker.connect();
        let frames = request.frame().repeat(100_000);
        assert!(client.write(&frames).unwrap() < 20_000);
        assert_eq!(client.write(&frames).unwrap(), 0);
        produce(&mut broker.connect(), "orders", &batch("a")).unwrap();
        assert_eq!(client.connection.timeout(), Duration::from_secs(600));
        broker.clock.advance(Duration::from_secs(600));
        assert!(matches!(client.write(&[]), Err(Disconnect::TimedOut)));
    }
}

#[test]
fn client_that_waits_for_a_response_is_not_idle() {
    let broker = Broker::with(|server| server.idle_timeout(Duration::from_secs(1)));
    let mut client = broker.connect();
    client.send(&fetch_request("orders", 0, 5000));
    assert!(client.try_read_frame().unwrap().is_none());
    broker.clock.advance(Duration::from_secs(5));
    client.write(&[]).unwrap();
    client.receive().unwrap();
    assert_eq!(client.connection.timeout(), Duration::from_secs(1));
}

#[test]
fn large_requests_wait_for_memory_but_small_ones_do_not() {
    let broker = Broker::with(|server| server.max_request_bytes(1 << 20).max_buffered_bytes(3 << 20));
    let frame = produce_request(None, 1, "orders", &batch(&"v".repeat(900_000))).frame();
    // Announcing a size reserves nothing.
    let mut clients = [(); 10].map(|()| broker.connect());
    assert!(clients.iter_mut().all(|client| client.write(&frame[..100]).unwrap() == 100));
    let [mut first, mut second, mut waiting, ..] = clients;
    for stalled in [&mut first, &mut second] {
        assert_eq!(stalled.write(&frame[100..500_000]).unwrap(), 499_900);
    }
    broker.clock.advance(Duration::from_secs(20));
    let written = 100 + waiting.write(&frame[100..]).unwrap();
    assert!(written <= 64 << 10 && !waiting.was_woken());
    assert_eq!(produce(&mut broker.connect(), "orders", &batch(&"v".repeat(60_000))), Ok(0));

    broker.clock.advance(Duration::from_secs(10));
    assert!(matches!(first.write(&[]), Err(Disconnect::TimedOut)));
    drop(first);
    assert!(waiting.was_woken());
    assert_eq!(waiting.write(&frame[written..]).unwrap(), frame.len() - written);
    assert_eq!(produce_result(waiting.receive().unwrap()), Ok(1));
}

#[test]
fn transfer_timeout_starts_when_a_request_gets_shared_memory() {
    let broker = Broker::new();
    let frame = produce_request(None, 1, "orders", &batch(&"v".repeat(900_000))).frame();
    let mut connection = broker.server.accept("host").unwrap();
    let context = &mut Context::from_waker(Waker::noop());
    let Poll::Ready(Ok(buffer)) = connection.poll_input(context) else { panic!("expected a buffer") };
    let count = buffer.len();
    buffer.copy_from_slice(&frame[..count]);
    connection.advance_input(count);
    assert!(connection.poll_input(context).is_ready());
    assert_eq!(connection.timeout(), Duration::from_secs(30));
}

#[test]
fn connections_are_limited() {
    let broker = Broker::with(|server| server.max_connections(1));
    let mut client = broker.connect();
    client.call(&Request::new(18, 0));
    assert!(matches!(broker.server.accept("host"), Err(Disconnect::TooManyConnections)));
    drop(client);
    broker.connect();
}

#[test]
fn random_requests_of_every_version_get_valid_responses() {
    let broker = Broker::new();
    let apis = broker.connect().call(&Request::new(18, 0)).skip(2).array(|api| (api.i16(), api.i16()..=api.i16()));
    let mut input = Vec::new();
    for (key, versions) in apis {
        for (version, seed) in versions.flat_map(|version| (0..8).map(move |seed| (version, seed))) {
            input.extend([key.try_into().unwrap(), version.try_into().unwrap(), 0, seed]);
        }
    }
    assert_eq!(fuzzing::wire(&input).invalid_requests, 0);
}
