//! Checks that a retry is recognized by whichever replica leads by then, which the main simulation seldom reaches.
//!
//! A producer's acknowledgements are lost while the partition goes through random changes: time passes, records are
//! deleted, settings change, and replicas leave, return, move and are damaged. Each record must then have been appended
//! at most once.

use std::time::Duration;

use taffrail::cluster::ReassignmentPlan;
use taffrail::config::{CleanupPolicy, Retention};
use taffrail::testkit::LogTestExt as _;
use taffrail::{Error, ErrorKind, NodeId, Offset, Partition, Record, TopicConfig};

use crate::plan::EVENTS;
use crate::rng::Rng;
use crate::support::cluster::TestCluster;
use crate::support::damage::{Damage, files_in};

const SECOND: Duration = Duration::from_secs(1);
/// The nodes that can hold the partition.
const HOSTS: [u32; 4] = [1, 2, 3, 4];
const CLIENT: u32 = 5;
/// A deletion can therefore end inside a batch.
const BATCH_RECORDS: u64 = 2;

#[test]
fn retries_are_recognized_after_any_change_of_replicas() {
    crate::episodes::for_each_seed(run);
}

/// Sends a record whose replies are lost for 80 s. During that time, producers expire after `expiration`.
fn retry_after_lost_replies(usual_expiration: Duration, expiration: Duration) -> taffrail::Result<Offset> {
    let cluster = TestCluster::builder(CLIENT).start();
    cluster.create_topic(EVENTS, TopicConfig::new().producer_id_expiration(usual_expiration));
    move_replicas(&cluster, &mut Rng::seeded(0));
    let producer = cluster.log(CLIENT).producer().open().unwrap();
    producer.send(EVENTS, Record::new("acknowledged")).unwrap().wait().unwrap();
    for host in HOSTS {
        cluster.block(host, CLIENT);
    }
    let delivery = producer.send(EVENTS, Record::new("value")).unwrap();
    cluster.run_for(SECOND);
    if expiration != usual_expiration {
        for host in HOSTS {
            cluster.block(CLIENT, host);
        }
    }
    for (setting, seconds) in [(expiration, 78), (usual_expiration, 1)] {
        cluster.log(0).set_topic_config(EVENTS, TopicConfig::new().producer_id_expiration(setting)).unwrap();
        cluster.run_for(seconds * SECOND);
    }
    cluster.heal();
    let result = delivery.wait().map(|metadata| metadata.offset);
    assert_eq!(leader(&cluster).log_end_offset(), Offset(2), "duplicate, with the result {result:?}");
    result
}

#[test]
fn retry_after_the_producer_has_expired_has_an_unknown_outcome() {
    let error = retry_after_lost_replies(30 * SECOND, 30 * SECOND).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown);
    assert!(format!("{error:#}").contains("producer_id_expiration"), "{error:#}");
}

#[test]
fn retry_after_a_temporarily_short_expiration_has_an_unknown_outcome() {
    let error = retry_after_lost_replies(86_400 * SECOND, 10 * SECOND).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutcomeUnknown);
}

#[test]
fn retry_before_the_producer_expires_gets_the_original_offset() {
    assert_eq!(retry_after_lost_replies(110 * SECOND, 110 * SECOND).unwrap(), Offset(1));
}

#[test]
fn retry_of_a_deleted_and_forgotten_batch_has_an_unknown_outcome() {
    let cluster = TestCluster::builder(CLIENT).start();
    cluster.create_topic(EVENTS, TopicConfig::new().producer_id_expiration(SECOND));
    move_replicas(&cluster, &mut Rng::seeded(0));
    let mut appender = cluster.log(CLIENT).appender((EVENTS, 0)).delivery_timeout(10_000 * SECOND).open().unwrap();
    let end = appender.next_offset().plus(1);
    let host = cluster.leader(EVENTS, 0);
    cluster.block(host, CLIENT);
    let delivery = appender.append(&[Record::new("value")]).unwrap();
    cluster.run_until("the batch is committed", || leader(&cluster).high_watermark() == end);
    cluster.block(CLIENT, host);
    leader(&cluster).delete_records(end).unwrap();
    // Until the request times out, the leader would only repeat its response.
    cluster.run_for(40 * SECOND);
    cluster.heal();

    let error = delivery.wait().unwrap_err();
    let Error::DeliveryUnknown { cause, .. } = &error else { panic!("{error}") };
    assert!(matches!(**cause, Error::LogEndOffsetMismatch { .. }), "{error}");
    assert_eq!(leader(&cluster).log_end_offset(), end);
}

#[test]
fn retry_is_recognized_after_a_lost_batch_is_deleted_before_its_repair() {
    let cluster = TestCluster::builder(CLIENT).start();
    cluster.create_topic(EVENTS, TopicConfig::new().segment_bytes(250)); // three batches in each
    move_replicas(&cluster, &mut Rng::seeded(0));
    let producer = cluster.log(CLIENT).producer().delivery_timeout(10_000 * SECOND).open().unwrap();
    producer.send(EVENTS, Record::new("acknowledged")).unwrap().wait().unwrap();
    for host in HOSTS {
        cluster.block(host, CLIENT);
    }
    let delivery = producer.send(EVENTS, Record::new("retried")).unwrap();
    cluster.run_for(SECOND);
    let follower = cluster.followers(EVENTS, 0)[0];
    let segment = format!("/log/{EVENTS}-0/{:020}.log", 0);
    let other = cluster.log(0).producer().open().unwrap();
    for _ in 0..2 {
        other.send(EVENTS, Record::new("other")).unwrap().wait().unwrap();
    }
    cluster.run_for(SECOND);

    cluster.stop(follower);
    cluster.run_until("the replica has left", || !cluster.isr(EVENTS, 0).contains(&follower));
    Damage::Empty.apply(&cluster.storage(follower), segment);
    leader(&cluster).delete_records(Offset(2)).unwrap();
    cluster.run_for(SECOND);
    cluster.restart(follower);
    settle(&cluster);
    elect(&cluster, NodeId(follower));
    assert_eq!(cluster.leader(EVENTS, 0), follower);
    cluster.heal();

    delivery.wait().unwrap();
    assert_eq!(leader(&cluster).log_end_offset(), Offset(4));
}

#[test]
fn expired_producer_does_not_return_with_an_earlier_sequence() {
    let cluster = TestCluster::builder(CLIENT).start();
    cluster.create_topic(EVENTS, TopicConfig::new().producer_id_expiration(20 * SECOND));
    move_replicas(&cluster, &mut Rng::seeded(0));
    let mut appender = cluster.log(CLIENT).appender((EVENTS, 0)).open().unwrap();
    leader(&cluster).delete_records(appender.next_offset()).unwrap();
    cluster.run_for(SECOND);
    let followers = cluster.followers(EVENTS, 0);
    // This replica receives the last batch late, so the producer expires only on the others.
    cluster.stop(followers[0]);
    appender.append(&[Record::new("value")]).unwrap().wait().unwrap();
    cluster.run_for(60 * SECOND);
    cluster.restart(followers[0]);
    settle(&cluster);

    cluster.stop(followers[1]);
    cluster.restart(followers[1]);
    settle(&cluster);
    elect(&cluster, NodeId(followers[1]));
    appender.append(&[Record::new("value")]).unwrap().wait().unwrap();
}

fn run(seed: u64) {
    let rng = &mut Rng::seeded(seed);
    let cluster = TestCluster::builder(CLIENT).seed(seed).config(|config| config.leader_balance_interval(None)).start();
    let policy = rng.pick(&[CleanupPolicy::Delete, CleanupPolicy::CompactAndDelete]);
    let config = TopicConfig::new().cleanup_policy(policy).retention(Retention::forever());
    cluster.create_topic(EVENTS, config);
    move_replicas(&cluster, rng);
    let producer = cluster.log(CLIENT).producer().delivery_timeout(10_000 * SECOND).open().unwrap();
    let send_batch = || {
        let [delivery, _] =
            [(); BATCH_RECORDS as usize].map(|()| producer.send(EVENTS, Record::new("value").key("key")).unwrap());
        cluster.run_for(SECOND / 10);
        delivery
    };
    let acknowledged = rng.below(3);
    for _ in 0..acknowledged {
        send_batch().wait().unwrap();
    }

    for host in HOSTS {
        cluster.block(host, CLIENT);
    }
    let deliveries: Vec<_> = (0..rng.between(1, 3)).map(|_| send_batch()).collect();
    // Another producer's batch lets a deletion pass all of those, and still end inside a batch.
    let other_batches = rng.below(2);
    for _ in 0..other_batches {
        let mut other = cluster.log(0).producer().open().unwrap();
        for _ in 0..BATCH_RECORDS {
            let _ = other.send(EVENTS, Record::new("other").key("other")).unwrap();
        }
        other.flush().unwrap();
    }
    let changes: [fn(&TestCluster, &mut Rng); 7] =
        [delete_records, delete_records, compact, move_replicas, restart_replica, wait, set_expiration];
    for _ in 0..rng.between(2, 6) {
        rng.pick(&changes)(&cluster, rng);
    }
    cluster.heal();

    let sent = (acknowledged + deliveries.len() as u64 + other_batches) * BATCH_RECORDS;
    for delivery in deliveries {
        // A producer snapshot identifies only the last batch, so the outcome of the others may remain unknown.
        if let Err(error) = delivery.wait() {
            assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
        }
    }
    assert!(leader(&cluster).log_end_offset() <= Offset(sent), "duplicate: the log has more records than were sent");
}

fn leader(cluster: &TestCluster) -> Partition {
    cluster.log(cluster.leader(EVENTS, 0)).raw_partition(EVENTS, 0).unwrap()
}

fn delete_records(cluster: &TestCluster, rng: &mut Rng) {
    let leader = leader(cluster);
    if rng.one_in(2) {
        leader.roll().unwrap();
    }
    let offset = leader.high_watermark().0.saturating_sub(rng.pick(&[0, 0, 1, 1, 2]));
    leader.delete_records(Offset(offset)).unwrap();
    cluster.run_for(SECOND);
}

fn wait(cluster: &TestCluster, rng: &mut Rng) {
    cluster.run_for(rng.pick(&[5, 35, 70]) * SECOND);
}

fn set_expiration(cluster: &TestCluster, rng: &mut Rng) {
    let config = TopicConfig::new().producer_id_expiration(rng.pick(&[1, 10, 40, 86_400]) * SECOND);
    cluster.log(0).set_topic_config(EVENTS, config).unwrap();
}

fn compact(cluster: &TestCluster, _: &mut Rng) {
    leader(cluster).roll().unwrap();
    if leader(cluster).config().get_cleanup_policy() == CleanupPolicy::CompactAndDelete {
        let result = cluster.log(cluster.leader(EVENTS, 0)).compact((EVENTS, 0));
        // Compaction can be the first to read a damaged segment.
        assert!(matches!(result, Ok(_) | Err(Error::Corrupt { .. })), "{result:?}");
        settle(cluster);
    }
}

fn move_replicas(cluster: &TestCluster, rng: &mut Rng) {
    let mut target = HOSTS.map(NodeId).to_vec();
    target.rotate_left(rng.index(HOSTS.len()));
    target.pop();
    assign(cluster, &target);
}

fn assign(cluster: &TestCluster, target: &[NodeId]) {
    let plan = ReassignmentPlan::new().assign((EVENTS, 0), target.iter().copied());
    cluster.log(0).cluster().unwrap().reassign(&plan).unwrap();
    cluster.run_until("the move is complete", || cluster.state(EVENTS, 0).replicas == target);
    settle(cluster);
}

/// Takes a replica away, and starts it again with its disk or without. Records may be deleted meanwhile.
fn restart_replica(cluster: &TestCluster, rng: &mut Rng) {
    let node = rng.pick(&cluster.state(EVENTS, 0).replicas).0;
    rng.pick(&[TestCluster::stop, TestCluster::power_loss, TestCluster::wipe, TestCluster::wipe])(cluster, node);
    cluster.run_until("the replica has left", || !cluster.isr(EVENTS, 0).contains(&node));
    cluster.run_for(SECOND);
    if rng.one_in(2) {
        delete_records(cluster, rng);
    }
    if rng.one_in(2) {
        damage_segment(cluster, node, rng);
    }
    cluster.restart(node);
    settle(cluster);
    if rng.one_in(2) {
        elect(cluster, NodeId(node));
    }
}

fn elect(cluster: &TestCluster, node: NodeId) {
    let mut replicas = cluster.state(EVENTS, 0).replicas;
    replicas.sort_by_key(|replica| *replica != node);
    assign(cluster, &replicas);
    cluster.log(0).cluster().unwrap().elect_preferred_leaders().unwrap();
    cluster.run_for(SECOND);
}

fn damage_segment(cluster: &TestCluster, node: u32, rng: &mut Rng) {
    let storage = cluster.storage(node);
    let mut segments = files_in(&storage, &format!("/log/{EVENTS}-0"));
    segments.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
    if segments.is_empty() {
        return;
    }
    let flip = Damage::Flip(rng.index(1_000));
    let damage = rng.pick(&[Damage::Empty, Damage::Halve, flip, flip]);
    damage.apply(&storage, &segments[rng.index(segments.len())]);
}

fn settle(cluster: &TestCluster) {
    cluster.run_until("all replicas are in sync", || cluster.isr(EVENTS, 0).len() == 3);
    cluster.run_for(SECOND);
}
