//! Consumers that fetch from followers (KIP-392).
//!
//! By default, node 0 is the controller and holds no replicas. The data nodes are numbered from 1.
//!
//! `cluster.block(from, to)` drops the messages that one node sends to another, until `cluster.heal()`.

use std::time::Duration;

use taffrail::consumer::Reader;
use taffrail::{Error, Offset, Record, TopicConfig};

use crate::support::cluster::TestCluster;

const SECOND: Duration = Duration::from_secs(1);
/// Much shorter than the time for which a replica lets an empty fetch wait (a long poll).
const BRIEFLY: Duration = Duration::from_millis(50);
const LEADER: u32 = 1;
const FOLLOWER: u32 = 2;
/// A client-only node in the rack of [`FOLLOWER`].
const CLIENT: u32 = 4;

fn start() -> TestCluster {
    let cluster = TestCluster::builder(4)
        .config(|config| config.fetch_from_followers(true))
        .customize(|id, builder| match id {
            CLIENT => builder.client_only(true).rack(FOLLOWER.to_string()),
            _ => builder.rack(id.to_string()),
        })
        .start();
    cluster.create_topic("t", TopicConfig::new());
    assert_eq!(cluster.leader("t", 0), LEADER);
    cluster
}

fn send(cluster: &TestCluster, value: &str) {
    cluster.log(0).producer().open().unwrap().send("t", Record::new(value)).unwrap().wait().unwrap();
}

fn reader(cluster: &TestCluster, id: u32) -> Reader {
    cluster.log(id).reader().topics(["t"]).open().unwrap()
}

/// Polls once and returns the concatenated record values.
#[track_caller]
fn poll(reader: &mut Reader, timeout: Duration) -> String {
    reader.poll(timeout).unwrap().iter().map(|record| record.value_str().unwrap().to_owned()).collect()
}

#[test]
fn followers_return_committed_records_without_waiting_for_a_long_poll() {
    let cluster = start();
    cluster.block(LEADER, CLIENT);
    let mut readers = [CLIENT, FOLLOWER].map(|id| reader(&cluster, id));
    let mut producer = cluster.log(0).transactional_producer("id").open().unwrap();
    for (value, should_commit) in [("a", true), ("b", false), ("c", true)] {
        let transaction = producer.begin().unwrap();
        transaction.send("t", Record::new(value)).unwrap().wait().unwrap();
        assert_eq!(readers.each_mut().map(|reader| poll(reader, 2 * SECOND)), ["", ""]);
        if should_commit { transaction.commit() } else { transaction.abort() }.unwrap();
        let committed_at = cluster.now();
        assert_eq!(readers.each_mut().map(|reader| poll(reader, SECOND)), [if should_commit { value } else { "" }; 2]);
        assert!(!should_commit || cluster.now().since(committed_at) < BRIEFLY);
        readers.reverse();
    }
    cluster.isolate(FOLLOWER);
    assert_eq!(poll(&mut reader(&cluster, FOLLOWER), Duration::ZERO), "ac");
}

#[test]
fn consumer_uses_the_leader_while_the_follower_is_unreachable() {
    let cluster = start();
    let mut reader = reader(&cluster, CLIENT);
    cluster.block(FOLLOWER, CLIENT);
    for (value, timeout) in [("a", 3 * SECOND), ("b", BRIEFLY)] {
        send(&cluster, value);
        assert_eq!(poll(&mut reader, timeout), value);
    }
    cluster.heal();
    cluster.run_for(60 * SECOND);
    for value in ["c", "d"] {
        send(&cluster, value);
        assert_eq!(poll(&mut reader, BRIEFLY), value);
        cluster.block(LEADER, CLIENT);
    }
}

#[test]
fn follower_with_a_stale_high_watermark_does_not_block_the_consumer() {
    let cluster = start();
    send(&cluster, "a");
    cluster.block(LEADER, FOLLOWER);
    assert_eq!(poll(&mut reader(&cluster, CLIENT), 2 * SECOND), "a");
    assert_eq!(cluster.log(FOLLOWER).partition(("t", 0)).unwrap().high_watermark(), Offset(0));
}

#[test]
fn only_the_leader_decides_that_a_position_is_invalid() {
    let cluster = start();
    // Cut the client off from the controller, so that it does not learn that the follower leaves the ISR.
    cluster.block(0, CLIENT);
    cluster.block(LEADER, FOLLOWER);
    send(&cluster, "a");
    send(&cluster, "b");
    let mut client = reader(&cluster, CLIENT);
    client.seek(("t", 0), Offset(1)).unwrap();
    assert_eq!(poll(&mut client, BRIEFLY), "b");
    client.seek(("t", 0), Offset(0)).unwrap();
    assert_eq!(poll(&mut client, BRIEFLY), "ab");

    cluster.heal();
    cluster.run_until("the follower is in sync", || cluster.isr("t", 0).len() == 3);
    cluster.run_for(SECOND);
    for mut reader in [client, reader(&cluster, FOLLOWER)] {
        reader.seek(("t", 0), Offset(9)).unwrap();
        assert!(matches!(reader.poll(SECOND), Err(Error::OffsetOutOfRange { log_end_offset: Offset(2), .. })));
    }
}

#[test]
fn consumer_reads_each_record_once_while_nodes_fail() {
    let cluster = start();
    let mut reader = reader(&cluster, CLIENT);
    for id in [FOLLOWER, LEADER, 3, FOLLOWER] {
        cluster.kill(id);
        send(&cluster, "down");
        assert_eq!(poll(&mut reader, SECOND), "down");
        cluster.restart(id);
        cluster.run_until("all replicas are in sync", || cluster.isr("t", 0).len() == 3);
        send(&cluster, "up");
        assert_eq!(poll(&mut reader, SECOND), "up");
    }
}
