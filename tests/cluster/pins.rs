//! Retention pins on followers.

use std::time::Duration;

use taffrail::{Offset, Record, TopicConfig};

use crate::support::cluster::TestCluster;

#[test]
fn follower_keeps_pinned_records_that_the_leader_deleted_while_it_was_disconnected() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().replication_factor(3));
    let follower = cluster.followers("t", 0)[0];
    let producer = cluster.log(0).producer().open().unwrap();
    let send = |value: &str| producer.send("t", Record::new(value)).unwrap().wait().unwrap().offset;
    send("a");
    let replica = cluster.log(follower).partition(("t", 0)).unwrap();
    cluster.run_until("the follower has committed the record", || replica.high_watermark() == Offset(1));
    let pin = replica.pin(Offset(0)).unwrap();

    cluster.isolate(follower);
    // Let the waiting fetch end. Its response could otherwise deliver the next record once the link is back.
    cluster.run_for(Duration::from_secs(1));
    send("b");
    cluster.log(0).delete_records(("t", 0), send("c")).unwrap();
    cluster.heal();
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.values(follower, "t", 0), ["a"]);

    // The holder has read all that the replica has.
    let _next_pin = replica.pin(Offset(1)).unwrap();
    drop(pin);
    cluster.run_until("the follower is in sync", || cluster.isr("t", 0).contains(&follower));
    assert_eq!(cluster.values(follower, "t", 0), ["c"]);
}
