//! Checks that clean restarts fail no call and log no warning, whatever the voters and the replication factor are.
//!
//! The clients run on a node that never restarts. The other nodes restart one at a time, with batches in flight.

use std::time::Duration;

use taffrail::cluster::Readiness;
use taffrail::{Record, TopicConfig};

use crate::plan::{EVENTS, millis};
use crate::rng::Rng;
use crate::support::cluster::TestCluster;

const HOSTS: [u32; 3] = [1, 2, 3];
const CLIENT: u32 = 4;
const PARTITIONS: u32 = 3;
const OUTPUT: &str = "output";

#[test]
fn clean_restarts_fail_no_call_and_log_no_warning() {
    crate::episodes::for_each_seed(|seed| {
        let rng = &mut Rng::seeded(seed);
        let cluster = start(seed, rng);
        let warnings = warnings_of(|| restart_under_load(&cluster, rng));
        assert!(warnings.is_empty(), "{warnings}");
    });
}

#[cfg(feature = "tracing")]
#[test]
fn crash_logs_a_warning_however_soon_the_node_returns() {
    for (downtime, expected) in [(0, "did not close"), (5_000, "node 1 was fenced")] {
        let cluster = TestCluster::new(1);
        let warnings = warnings_of(|| {
            cluster.kill(1);
            cluster.run_for(millis(downtime));
            cluster.restart(1);
        });
        assert!(warnings.contains(expected), "{warnings}");
    }
}

fn start(seed: u64, rng: &mut Rng) -> TestCluster {
    let voters: &[u32] = if cfg!(feature = "raft") && !rng.one_in(3) { &HOSTS } else { &[rng.pick(&[0, 1])] };
    let builder = TestCluster::builder(CLIENT).seed(seed).voters(voters.iter().copied());
    let builder = builder.customize(|id, builder| builder.client_only(!HOSTS.contains(&id)));
    let cluster = builder.interleave_workers(true).start();
    cluster.set_round_trip(millis(rng.pick(&[2, 2, 20])));
    let config = TopicConfig::new().partitions(PARTITIONS);
    let config = match rng.below(4) {
        0 => config.replication_factor(3),
        1 => config.replication_factor(2).min_insync_replicas(2),
        _ => config.replication_factor(1),
    };
    for topic in [EVENTS, OUTPUT] {
        cluster.create_topic(topic, config.clone());
    }
    cluster
}

fn restart_under_load(cluster: &TestCluster, rng: &mut Rng) {
    let log = cluster.log(CLIENT);
    let producer = log.producer().batch_size(1).open().unwrap();
    let mut transactional = log.transactional_producer("billing").open().unwrap();
    let mut consumer = log.consumer("billing").subscribe([EVENTS]).open().unwrap();
    let records = |count| (0..count).map(|index| Record::new("value").partition(index % PARTITIONS));
    let mut sent = 0;
    let mut read = 0;
    for _ in 0..3 {
        let transaction = transactional.begin().unwrap();
        for record in records(PARTITIONS) {
            let _ = transaction.send(OUTPUT, record).unwrap();
        }
        // The transaction is either open during the restart, or its markers are in flight.
        let mut open_transaction = Some(transaction);
        if rng.one_in(2) {
            open_transaction.take().unwrap().commit().unwrap();
        }
        let deliveries: Vec<_> = records(150).map(|record| producer.send(EVENTS, record).unwrap()).collect();
        sent += deliveries.len();
        cluster.run_for(millis(rng.below(12)));

        restart(cluster, rng.pick(&[0, 1, 1, 2, 3]), millis(rng.pick(&[0, 300, 4_000])));

        for delivery in deliveries {
            delivery.wait().unwrap();
        }
        if let Some(transaction) = open_transaction {
            transaction.commit().unwrap();
        }
        while read < sent {
            let count = consumer.poll(Duration::from_secs(30)).unwrap().len();
            assert!(count > 0, "only {read} of {sent} records were read");
            read += count;
        }
        consumer.commit().unwrap();
        let stored: u64 = (0..PARTITIONS).map(|partition| log.high_watermark((EVENTS, partition)).unwrap().0).sum();
        assert_eq!(stored, sent as u64);
    }
}

fn restart(cluster: &TestCluster, node: u32, downtime: Duration) {
    cluster.stop(node);
    cluster.run_for(downtime);
    cluster.restart(node);
    let is_ready = |id| cluster.log(id).cluster().unwrap().readiness().unwrap() == Readiness::Ready;
    cluster.run_until("all nodes are ready", || (0..=CLIENT).all(is_ready));
}

/// Runs `action`, and returns the warnings and errors that the nodes have logged meanwhile.
#[cfg(feature = "tracing")]
fn warnings_of(action: impl FnOnce()) -> String {
    use tracing::subscriber::{NoSubscriber, with_default};

    // With only one subscriber, `tracing` disables an event for all threads if another test emits it first.
    let _second_subscriber = tracing::Dispatch::new(NoSubscriber::default());
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(file.reopen().unwrap());
    with_default(subscriber.finish(), action);
    std::fs::read_to_string(file.path()).unwrap()
}

#[cfg(not(feature = "tracing"))]
fn warnings_of(action: impl FnOnce()) -> String {
    action();
    String::new()
}
