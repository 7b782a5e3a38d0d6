//! Tests which commits of Kafka's clients the coordinator accepts while their group rebalances or is reset.

use taffrail::admin::OffsetResetTarget;
use taffrail::{Offset, Record, TopicConfig};

use super::Broker;
use super::client::{Client, Request};

const UNKNOWN_MEMBER_ID: i16 = 25;
const STALE_MEMBER_EPOCH: i16 = 113;

/// A consumer of the topic `t` in the group `g`, with a connection of its own.
struct KafkaConsumer {
    client: Client,
    /// Empty for a consumer that assigns its partitions itself.
    id: &'static str,
    epoch: i32,
    topic_id: [u8; 16],
    owned: Vec<i32>,
}

impl KafkaConsumer {
    fn without_membership(broker: &Broker) -> Self {
        let mut client = broker.connect();
        assert_eq!(client.call(&Request::new(10, 0).string("g")).i16(), 0);
        let topic_id = broker.log.describe_topic("t").unwrap().id.0;
        Self { client, id: "", epoch: -1, topic_id, owned: Vec::new() }
    }

    fn join(broker: &Broker, id: &'static str) -> Self {
        let mut member = Self { id, epoch: 0, ..Self::without_membership(broker) };
        member.heartbeat(broker);
        member
    }

    /// Reports the owned partitions, and then takes over the new assignment.
    fn heartbeat(&mut self, broker: &Broker) {
        let request = Request::flexible(68, 0).compact("g").compact(self.id).i32(self.epoch).i16(0).i32(30_000);
        let request = request.count(1).compact("t").i8(0);
        let request = if self.owned.is_empty() {
            request.count(0)
        } else {
            request.count(1).raw(&self.topic_id).numbers(&self.owned).end(1)
        };
        let mut response = self.client.call(&request.end(1));
        assert_eq!(response.skip(5).i16(), 0);
        self.epoch = response.skip(3).i32();
        let members = broker.log.describe_group("g").unwrap().members;
        let assigned = members.into_iter().filter(|member| member.id == self.id).flat_map(|member| member.assigned);
        self.owned = assigned.map(|partition| partition.partition.cast_signed()).collect();
    }

    /// Sends heartbeats until the member has released and received what it can.
    fn reconcile(&mut self, broker: &Broker) {
        (0..3).for_each(|_| self.heartbeat(broker));
    }

    /// Commits each `(partition, offset)`, and returns their error codes.
    fn commit_at(&mut self, epoch: i32, offsets: &[(i32, i64)]) -> Vec<i16> {
        let request = Request::flexible(8, 9).compact("g").i32(epoch).compact(self.id).i8(0).count(1).compact("t");
        let mut request = request.count(offsets.len());
        for &(partition, offset) in offsets {
            request = request.i32(partition).i64(offset).i32(-1).compact("").end(1);
        }
        let mut response = self.client.call(&request.end(2));
        response.skip(9);
        let mut errors = Vec::new();
        for _ in offsets {
            errors.push(response.skip(4).i16());
            response.skip(1);
        }
        errors
    }

    fn commit(&mut self, offsets: &[(i32, i64)]) -> Vec<i16> {
        self.commit_at(self.epoch, offsets)
    }

    fn fetch_offset(&mut self, partition: i32) -> i64 {
        self.client.call(&Request::new(9, 1).string("g").partition("t", partition)).partition().i64()
    }
}

/// Returns a broker whose topic `t` has two partitions of ten records.
fn setup() -> Broker {
    let broker = Broker::new();
    broker.log.create_topic("t", TopicConfig::new().partitions(2)).unwrap();
    let producer = broker.log.producer().open().unwrap();
    for number in 0..20 {
        producer.send("t", Record::new("v").partition(number % 2)).unwrap().wait().unwrap();
    }
    broker
}

fn reset(broker: &Broker, offset: u64) {
    broker.log.reset_running_group("g", ("t", 0), OffsetResetTarget::Offset(Offset(offset))).unwrap();
}

fn committed(broker: &Broker) -> Vec<u64> {
    broker.log.describe_group("g").unwrap().offsets.iter().map(|entry| entry.committed.offset.0).collect()
}

#[test]
fn an_earlier_epoch_can_commit_the_partitions_that_its_member_has_kept() {
    let broker = setup();
    let mut member = KafkaConsumer::join(&broker, "a");
    let first_epoch = member.epoch;
    let mut other = KafkaConsumer::join(&broker, "b");
    member.reconcile(&broker);
    other.reconcile(&broker);
    let (kept, moved) = (member.owned[0], other.owned[0]);
    assert!(member.epoch > first_epoch);
    assert_eq!(member.commit_at(first_epoch, &[(kept, 1)]), [0]);
    assert_eq!(member.commit_at(first_epoch, &[(moved, 1)]), [STALE_MEMBER_EPOCH]);

    other.epoch = -1;
    other.heartbeat(&broker);
    member.reconcile(&broker);
    assert_eq!(member.owned, [0, 1]);
    assert_eq!(member.commit_at(first_epoch, &[(kept, 2)]), [0]);
    assert_eq!(member.commit_at(first_epoch, &[(kept, 3), (moved, 3)]), [STALE_MEMBER_EPOCH; 2]);
    assert_eq!(committed(&broker), [2]);
}

/// The application commits a map of the last offset that it has processed in each partition, whatever has happened.
#[test]
fn a_members_own_offsets_do_not_undo_a_reset() {
    for (stale, target) in [(8, 2_i64), (2, 8)] {
        let broker = setup();
        let mut member = KafkaConsumer::join(&broker, "a");
        assert_eq!(member.commit(&[(0, stale), (1, 1)]), [0, 0]);
        reset(&broker, target.cast_unsigned());
        for progress in 2..6 {
            assert_eq!(member.commit(&[(0, stale), (1, progress)]), [UNKNOWN_MEMBER_ID, 0]);
            assert_eq!(committed(&broker), [target, progress].map(i64::cast_unsigned));
            member.heartbeat(&broker);
        }
        assert_eq!((member.fetch_offset(0), &member.owned), (target, &vec![0, 1]));
        assert_eq!(member.commit(&[(0, stale)]), [UNKNOWN_MEMBER_ID]);
        if stale < target {
            member.client = broker.connect();
            assert_eq!(member.commit(&[(0, stale)]), [UNKNOWN_MEMBER_ID]);
        }
        assert_eq!(member.commit(&[(0, target + 1)]), [0]);
        assert_eq!(member.commit(&[(0, 0)]), [0]);
    }
}

#[test]
fn a_member_that_commits_only_its_own_partitions_can_replay_to_its_old_offset() {
    let broker = setup();
    let mut member = KafkaConsumer::join(&broker, "a");
    assert_eq!(member.commit(&[(0, 8)]), [0]);
    reset(&broker, 2);
    assert_eq!(member.commit(&[(0, 8)]), [UNKNOWN_MEMBER_ID]);
    member.reconcile(&broker);
    assert_eq!(member.fetch_offset(0), 2);
    assert_eq!(member.commit(&[(0, 8)]), [0]);
}

#[test]
fn a_consumer_with_assigned_partitions_must_read_a_reset_before_it_commits() {
    let broker = setup();
    let mut consumer = KafkaConsumer::without_membership(&broker);
    assert_eq!(consumer.fetch_offset(0), -1);
    reset(&broker, 3);
    assert_eq!(consumer.commit(&[(0, 9)]), [UNKNOWN_MEMBER_ID]);
    // A client that arrives after the reset has no progress from before it.
    assert_eq!(KafkaConsumer::without_membership(&broker).commit(&[(0, 4)]), [0]);
    assert_eq!(consumer.commit(&[(0, 9)]), [UNKNOWN_MEMBER_ID]);
    assert_eq!(consumer.fetch_offset(0), 4);
    assert_eq!(consumer.commit(&[(0, 5)]), [0]);
}

/// librdkafka commits nothing in a partition from which it has read nothing.
#[test]
fn an_added_partition_has_lag_although_an_old_one_has_no_offset() {
    for partition in 0..2 {
        let broker = setup();
        let mut member = KafkaConsumer::join(&broker, "a");
        assert_eq!(member.commit(&[(partition, 10)]), [0]);
        member.epoch = -1;
        member.heartbeat(&broker);
        broker.log.increase_partitions_to("t", 3).unwrap();
        broker.log.producer().open().unwrap().send("t", Record::new("v").partition(2)).unwrap().wait().unwrap();
        let lags = broker.log.lag("g").unwrap().partitions;
        assert_eq!(lags.last().map(|lag| (lag.partition.partition, lag.records)), Some((2, 1)));
    }
}
