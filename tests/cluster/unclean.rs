//! Unclean leader elections, the reports of the data that they may lose, and the transactions that they leave open.
//!
//! By default, node 0 is the controller and holds no replicas. The data nodes are numbered from 1.

use std::time::Duration;

use taffrail::cluster::DataLoss;
use taffrail::error::TimeoutReason;
use taffrail::{Error, Offset, Record, TopicConfig};

use crate::support::cluster::TestCluster;

const SECOND: Duration = Duration::from_secs(1);
const STATE_TOPIC: &str = "__transaction_state";

fn send(cluster: &TestCluster, value: &str) {
    cluster.log(0).producer().open().unwrap().send("t", Record::new(value)).unwrap().wait().unwrap();
}

fn restart_and_join(cluster: &TestCluster, id: u32) {
    cluster.restart(id);
    cluster.log(id).cluster().unwrap().wait_for_nodes(1, 60 * SECOND).unwrap();
}

/// Lets the metadata propagate, and returns the possible losses that node `id` reports.
fn losses(cluster: &TestCluster, id: u32) -> Vec<DataLoss> {
    cluster.run_for(SECOND);
    cluster.log(id).cluster().unwrap().describe().unwrap().possible_loss
}

/// Returns the first offset and end offset of each possible loss that node `id` reports. `None` means unknown.
fn lost_offsets(cluster: &TestCluster, id: u32) -> Vec<(Option<u64>, Option<u64>)> {
    let number = |offset: Option<Offset>| offset.map(|offset| offset.0);
    losses(cluster, id).iter().map(|loss| (number(loss.first_offset), number(loss.end_offset))).collect()
}

/// Returns a cluster in which node `n` has `n` records of `t-0`, and all three data nodes are down.
fn with_unequal_replicas() -> TestCluster {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().min_insync_replicas(1));
    for (id, value) in (1..).zip(["a", "b", "c"]) {
        send(&cluster, value);
        cluster.stop(id);
    }
    cluster
}

#[test]
fn description_lists_unhealthy_partitions() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new());
    for (id, expected) in (1..).zip([[1, 0, 0], [1, 1, 0], [1, 1, 1]]) {
        cluster.stop(id);
        let found = cluster.log(0).cluster().unwrap().describe().unwrap();
        assert_eq!([found.under_replicated.len(), found.under_min_isr.len(), found.offline.len()], expected);
    }
}

#[test]
fn election_chooses_the_longest_log_and_reports_the_lost_offsets() {
    let cluster = with_unequal_replicas();
    assert!(matches!(
        cluster.log(0).cluster().unwrap().elect_unclean_leader(("t", 0)),
        Err(Error::LeaderNotAvailable { .. })
    ));
    assert!(matches!(
        cluster.log(0).cluster().unwrap().elect_unclean_leader(("t", 1)),
        Err(Error::UnknownPartition { .. })
    ));
    (1..=2).for_each(|id| restart_and_join(&cluster, id));
    cluster.run_for(20 * SECOND);
    assert_eq!(cluster.state("t", 0).leader, None);

    cluster.clog(2, 1, 3 * SECOND);
    let loss = cluster.log(1).cluster().unwrap().elect_unclean_leader(("t", 0)).unwrap().unwrap();
    assert_eq!((cluster.leader("t", 0), loss.first_offset, loss.end_offset), (2, Some(Offset(2)), None));
    assert_eq!(cluster.log(1).cluster().unwrap().elect_unclean_leader(("t", 0)).unwrap(), None);
    send(&cluster, "d");
    send(&cluster, "e");
    restart_and_join(&cluster, 3);
    assert_eq!(lost_offsets(&cluster, 1), [(Some(2), Some(3))]);
    assert_eq!(cluster.values(3, "t", 0), ["a", "b", "d", "e"]);
}

#[test]
fn topic_setting_elects_automatically_and_consumers_notice_the_truncation() {
    let cluster = with_unequal_replicas();
    restart_and_join(&cluster, 3);
    let mut reader = cluster.log(0).reader().topics(["t"]).open().unwrap();
    assert_eq!(reader.poll(SECOND).unwrap().iter().count(), 3);
    cluster.stop(3);
    (1..=2).for_each(|id| restart_and_join(&cluster, id));
    let config = TopicConfig::new().set("unclean.leader.election.enable", "true").unwrap();
    cluster.log(1).set_topic_config("t", config).unwrap();
    assert_eq!(cluster.wait_for_new_leader("t", 0, 3), 2);
    assert_eq!(lost_offsets(&cluster, 0), [(Some(2), None)]);
    assert!(matches!(reader.poll(10 * SECOND), Err(Error::LogTruncation { divergent_offset: Offset(2), .. })));
}

#[test]
fn loss_report_survives_restarts_until_the_latest_loss_is_acknowledged() {
    let cluster = with_unequal_replicas();
    let [older, newer] = [2, 1].map(|id| {
        restart_and_join(&cluster, id);
        let loss = cluster.log(0).cluster().unwrap().elect_unclean_leader(("t", 0)).unwrap().unwrap();
        cluster.stop(id);
        loss
    });
    cluster.log(0).cluster().unwrap().acknowledge_data_loss(&older).unwrap();
    // Make 1,000 metadata changes, so that the controller writes a snapshot.
    for bytes in 1000..2000 {
        cluster.log(0).set_topic_config("t", TopicConfig::new().index_interval_bytes(bytes)).unwrap();
    }
    restart_and_join(&cluster, 0);
    assert_eq!(lost_offsets(&cluster, 0), [(Some(1), None)]);
    cluster.log(0).cluster().unwrap().acknowledge_data_loss(&newer).unwrap();
    (0..=3).for_each(|id| restart_and_join(&cluster, id));
    assert_eq!(losses(&cluster, 3), []);
}

#[test]
fn automatic_election_after_a_lost_disk_reports_the_lost_offsets() {
    let cluster = with_unequal_replicas();
    cluster.wipe(3);
    for id in [3, 1, 2] {
        restart_and_join(&cluster, id);
        cluster.run_for(SECOND);
    }
    assert_eq!(lost_offsets(&cluster, 0), [(Some(1), Some(2))]);
}

#[test]
fn election_times_out_without_a_controller() {
    let cluster = with_unequal_replicas();
    restart_and_join(&cluster, 1);
    cluster.kill(0);
    let result = cluster.log(1).cluster().unwrap().elect_unclean_leader(("t", 0));
    assert!(
        matches!(result, Err(Error::TimedOut { reason: TimeoutReason::Request { .. } | TimeoutReason::Operation, .. })),
        "{result:?}"
    );
}

/// Returns the values that a read-committed consumer gets.
fn read_committed(cluster: &TestCluster) -> Vec<String> {
    let mut reader = cluster.log(0).reader().topics(["t"]).open().unwrap();
    let mut values = Vec::new();
    while let Some(records) = Some(reader.poll(10 * SECOND).unwrap()).filter(|records| !records.is_empty()) {
        values.extend(records.iter().map(|record| record.value_str().unwrap().to_owned()));
    }
    values
}

#[test]
fn lost_markers_are_written_again_and_running_transactions_continue() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", TopicConfig::new().replication_factor(2));
    let leader = cluster.leader("t", 0);
    let follower = cluster.followers("t", 0)[0];
    let mut producers =
        ["committed", "aborted", "running"].map(|id| (id, cluster.log(0).transactional_producer(id).open().unwrap()));
    // Raise the coordinator epoch by restarting the nodes. The markers of the `earlier` transactions record that epoch
    // in the partition, which then rejects markers with a lower coordinator epoch.
    for id in 1..=3 {
        restart_and_join(&cluster, id);
        cluster.run_for(SECOND);
    }
    let [committed, aborted, running] = producers.each_mut().map(|(id, producer)| {
        let earlier = producer.begin().unwrap();
        earlier.send("t", Record::new("earlier")).unwrap().wait().unwrap();
        earlier.abort().unwrap();
        let transaction = producer.begin().unwrap();
        transaction.send("t", Record::new(*id)).unwrap().wait().unwrap();
        transaction
    });
    cluster.stop(follower);
    committed.commit().unwrap();
    aborted.abort().unwrap();
    cluster.run_for(SECOND);
    cluster.stop(leader);
    restart_and_join(&cluster, follower);
    cluster.log(0).cluster().unwrap().elect_unclean_leader(("t", 0)).unwrap().unwrap();
    assert_eq!(read_committed(&cluster), ["committed"]);
    running.commit().unwrap();
    assert_eq!(read_committed(&cluster), ["committed", "running"]);
}

#[test]
fn transaction_that_the_coordinator_lost_is_aborted() {
    let cluster = TestCluster::builder(2).config(|config| config.transaction_topic_partitions(1)).start();
    cluster.create_topic("t", TopicConfig::new().replication_factor(1));
    // The data nodes are 1 and 2, so subtracting one id from 3 gives the other.
    let leader = cluster.leader("t", 0);
    let other = 3 - cluster.leader("t", 0);
    let mut producer = cluster.log(0).transactional_producer("id").open().unwrap();
    cluster.stop(other);
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("forgotten")).unwrap().wait().unwrap();
    send(&cluster, "after");
    cluster.stop(leader);
    restart_and_join(&cluster, other);
    cluster.log(0).cluster().unwrap().elect_unclean_leader((STATE_TOPIC, 0)).unwrap().unwrap();
    restart_and_join(&cluster, leader);
    assert_eq!(read_committed(&cluster), ["after"]);
}
