//! Tests of incremental fetch sessions (KIP-227).

use taffrail::{Offset, TopicConfig};

use super::client::{Client, Request, Response};
use super::{Broker, batch, produce_result, values};

/// A client's session for the topic `t`, with requests of version 7.
struct Session {
    client: Client,
    id: i32,
    epoch: i32,
    max_wait_ms: i32,
    min_bytes: i32,
    max_bytes: i32,
    partition_max_bytes: i32,
}

impl Session {
    /// Creates the topic, and opens a session for its three partitions.
    fn open(broker: &Broker) -> Self {
        broker.log.ensure_topic("t", TopicConfig::new().partitions(3)).unwrap();
        let client = broker.connect();
        let mut session =
            Self { client, id: 0, epoch: 0, max_wait_ms: 0, min_bytes: 1, max_bytes: 1000, partition_max_bytes: 1000 };
        assert_eq!(session.fetch(&[(0, 0), (1, 0), (2, 0)], &[]), "0: 1: 2:");
        assert_ne!(session.id, 0);
        session
    }

    fn send(&mut self, offsets: &[(i32, i64)], forgotten: &[i32]) {
        let mut request = Request::new(1, 7).i32(-1).i32(self.max_wait_ms).i32(self.min_bytes).i32(self.max_bytes);
        request = request.i8(0).i32(self.id).i32(self.epoch);
        request = request.i32(1).string("t").i32(offsets.len().try_into().unwrap());
        for &(partition, offset) in offsets {
            request = request.i32(partition).i64(offset).i64(-1).i32(self.partition_max_bytes);
        }
        request = request.i32(1).string("t").i32(forgotten.len().try_into().unwrap());
        for &partition in forgotten {
            request = request.i32(partition);
        }
        self.client.send(&request);
    }

    /// Describes the response's error, or the index and the values or error of each of its partitions.
    fn receive(&mut self) -> String {
        let mut response = self.client.receive().unwrap();
        let error = response.skip(4).i16();
        if error != 0 {
            return format!("error {error}");
        }
        self.id = response.i32();
        self.epoch += 1;
        let topics = response.array(|topic| {
            assert_eq!(topic.string(), "t");
            topic.array(describe_partition)
        });
        topics.concat().join(" ")
    }

    fn fetch(&mut self, offsets: &[(i32, i64)], forgotten: &[i32]) -> String {
        self.send(offsets, forgotten);
        self.receive()
    }
}

fn describe_partition(response: &mut Response) -> String {
    let index = response.i32();
    let error = response.i16();
    let values = values(response.skip(28).bytes()).concat();
    if error == 0 { format!("{index}:{values}") } else { format!("{index}:error {error}") }
}

fn produce(broker: &Broker, partition: i32, value: &str) {
    let request = Request::new(0, 3).nullable(None).i16(-1).i32(30_000).partition("t", partition).bytes(&batch(value));
    produce_result(broker.connect().call(&request)).unwrap();
}

#[test]
fn response_has_only_partitions_with_records_errors_or_new_offsets() {
    let broker = Broker::new();
    let mut session = Session::open(&broker);
    assert_eq!(session.fetch(&[], &[]), "");
    produce(&broker, 1, "a");
    // Records and errors are repeated until the client moves on.
    assert_eq!(session.fetch(&[], &[]), "1:a");
    assert_eq!(session.fetch(&[], &[]), "1:a");
    assert_eq!(session.fetch(&[(1, 1), (2, 9)], &[]), "2:error 1");
    assert_eq!(session.fetch(&[], &[]), "2:error 1");
    assert_eq!(session.fetch(&[(2, 0)], &[]), "2:");
    assert_eq!(session.fetch(&[], &[]), "");
    broker.log.delete_records(("t", 1), Offset(1)).unwrap();
    assert_eq!(session.fetch(&[], &[]), "1:");

    produce(&broker, 0, "b");
    assert_eq!(session.fetch(&[], &[0]), "");
    assert_eq!(session.fetch(&[(0, 0)], &[1, 2]), "0:b");
    assert_eq!(session.fetch(&[(0, 1)], &[]), "");
    broker.log.delete_topic("t").unwrap();
    assert_eq!(session.fetch(&[], &[]), "0:error 3");
}

#[test]
fn incremental_fetch_waits_for_min_bytes_from_unlisted_partitions() {
    let broker = Broker::new();
    let mut session = Session { max_wait_ms: 500, min_bytes: 100, ..Session::open(&broker) };
    session.send(&[], &[]);
    for (partition, value) in [(2, "a"), (0, "b")] {
        session.client.was_woken();
        assert!(session.client.try_read_frame().unwrap().is_none() && !session.client.was_woken());
        produce(&broker, partition, value);
        assert!(session.client.was_woken());
    }
    assert_eq!(session.receive(), "0:b 2:a");
}

#[test]
fn size_limits_starve_no_partition() {
    let broker = Broker::new();
    let mut session = Session { max_bytes: 1, ..Session::open(&broker) };
    (0..3).for_each(|partition| produce(&broker, partition, "a"));
    for expected in ["0:a 1: 2:", "1:a", "2:a", "0:a", "1:a", "2:a"] {
        assert_eq!(session.fetch(&[], &[]), expected);
    }
    session.max_bytes = 1000;
    session.partition_max_bytes = 1;
    assert_eq!(session.fetch(&[(1, 0)], &[]), "0:a 2:a");
    assert_eq!(session.fetch(&[], &[]), "1:a 2:a 0:a");
}

#[test]
fn session_errors_have_kafkas_codes() {
    let broker = Broker::new();
    let mut session = Session::open(&broker);
    let id = session.id;
    session.epoch = 2;
    assert_eq!(session.fetch(&[], &[]), "error 71");

    let with_topic_ids = Request::new(1, 13).i8(0).i32(-1).i32(0).i32(1).i32(1000).i8(0).i32(id).i32(1);
    assert_eq!(session.client.call(&with_topic_ids.raw(&[1, 1, 1, 0])).skip(5).i16(), 106);

    // A session outlives its connection.
    session.client = broker.connect();
    session.epoch = 1;
    assert_eq!(session.fetch(&[], &[]), "");
    session.epoch = -1;
    assert_eq!(session.fetch(&[(1, 0)], &[]), "1:");
    assert_eq!(session.id, 0);
    assert_eq!(Session { id, epoch: 2, ..session }.fetch(&[], &[]), "error 70");
}
