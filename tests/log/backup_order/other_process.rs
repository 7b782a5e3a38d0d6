//! Backs up a running node of a cluster from its files, as the command does.

use std::sync::Arc;
use std::time::Duration;

use taffrail::{Log, Offset, Record, Retention, Timestamp, TopicConfig};

use super::{bill, committed_offset, restore};
use crate::support::cluster::{DIRECTORY, TestCluster};
use crate::support::counts;
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::pipeline::{append_numbers, values_below};

#[test]
fn backup_from_the_files_of_a_running_node_has_the_output_of_a_commit() {
    let cluster =
        Arc::new(TestCluster::builder(3).voters([1]).config(|config| config.offsets_topic_partitions(1)).start());
    cluster.create_topic("orders", TopicConfig::new().retention(Retention::forever()));
    cluster.log(0).consumer("billing").assign([("orders", 0)]).open().unwrap().commit().unwrap();
    for round in 0..5 {
        // Each partition stores its high watermark on a schedule of its own, which begins when it is created.
        cluster.run_for(Duration::from_millis(1100));
        let output = format!("output-{round}");
        cluster.create_topic(&output, TopicConfig::new().retention(Retention::forever()));
        let first_input = committed_offset(&cluster.log(0), "billing");
        for _ in 0..24 {
            bill(&cluster.log(0), &output);
            cluster.run_for(Duration::from_millis(500));
        }
        let hooked = HookedStorage::new(cluster.storage(1).shared());
        let running = Arc::clone(&cluster);
        let mut consecutive_reads = 0;
        // Virtual time passes while the backup polls the checkpoint. Windows could not replace it while it is open.
        hooked.set_non_reentrant_hook(HookPoint::BeforeOpen, move |path| {
            consecutive_reads = if path.ends_with("replication-offset-checkpoint") { consecutive_reads + 1 } else { 0 };
            if consecutive_reads > 5 {
                running.run_for(Duration::from_millis(500));
            }
        });
        let files = Log::builder(DIRECTORY).storage(hooked.shared()).open_read_only().unwrap();
        let report = files.backup("backup").unwrap();

        let restored = restore(&cluster.storage(1));
        let committed = committed_offset(&restored, "billing").saturating_sub(first_input);
        let end = report.end_offsets[&(output.as_str(), 0).into()];
        assert!(end.0 >= committed as u64, "{committed} inputs are committed, but {output} ends at {end}");
    }
}

/// Moves the next order to two topics, in one transaction with its offset.
fn bill_exactly_once(log: &Log) {
    append_numbers(log, "orders", 0..1);
    let mut producer = log.transactional_producer("billing").open().unwrap();
    let mut consumer = log.consumer("billing").assign([("orders", 0)]).open().unwrap();
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    for order in &transaction.poll(Duration::from_secs(10)).unwrap() {
        for topic in ["Invoices", "receipts"] {
            transaction.send(topic, Record::from(order)).unwrap();
        }
    }
    transaction.commit().unwrap();
}

#[test]
fn backup_of_a_running_node_has_each_transaction_entirely_or_not_at_all() {
    for (reads_per_transaction, skew_ms) in [(3, 0), (5, 0), (4, 600_000)] {
        let cluster = Arc::new(TestCluster::builder(3).voters([1]).start());
        for topic in ["orders", "Invoices", "receipts"] {
            cluster.create_topic(topic, TopicConfig::new().retention(Retention::forever()));
        }
        for node in 1..=3 {
            cluster.clock_skew(node).set_wall(Timestamp(skew_ms * i64::from(node)));
        }
        bill_exactly_once(&cluster.log(0));
        let hooked = HookedStorage::new(cluster.storage(1).shared());
        let running = Arc::clone(&cluster);
        let (mut segment_reads, mut checkpoint_reads) = (0, 0);
        hooked.set_non_reentrant_hook(HookPoint::BeforeRead, move |path| {
            checkpoint_reads = if path.ends_with("replication-offset-checkpoint") { checkpoint_reads + 1 } else { 0 };
            let is_segment = path.starts_with(DIRECTORY) && path.extension().is_some_and(|suffix| suffix == "log");
            segment_reads += u32::from(is_segment);
            if checkpoint_reads > 5 || (is_segment && segment_reads % reads_per_transaction == 0) {
                bill_exactly_once(&running.log(0));
                running.run_for(Duration::from_secs(1));
            }
        });
        Log::builder(DIRECTORY).storage(hooked.shared()).open_read_only().unwrap().backup("backup").unwrap();

        let restored = restore(&cluster.storage(1));
        // Opening the producer ends its open transaction.
        restored.transactional_producer("billing").open().unwrap();
        let committed = committed_offset(&restored, "billing");
        assert!(committed > 0);
        for topic in ["Invoices", "receipts"] {
            assert_eq!(values_below(&restored, topic, 0, Offset::MAX).len(), committed, "{topic}");
        }
    }
}

/// Transactional ids that have different coordinators.
const MIXED_IDS: [&str; 3] = ["a", "b", "c"];
const MIXED_TOPICS: [&str; 2] = ["even", "odd"];

/// Writes `plain-{step}` without a transaction, behind the marker of the previous step. Then commits
/// `committed-{step}` to the other topic.
fn write_mixed_records(log: &Log, step: usize) {
    let [previous_topic, topic] = [step + 1, step].map(|step| MIXED_TOPICS[step % 2]);
    log.producer().open().unwrap().send(previous_topic, Record::new(&format!("plain-{step}"))).unwrap().wait().unwrap();
    let mut producer = log.transactional_producer(MIXED_IDS[step % MIXED_IDS.len()]).open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send(topic, Record::new(&format!("committed-{step}"))).unwrap();
    transaction.commit().unwrap();
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn backup_of_a_running_node_has_the_records_before_its_commits_whatever_the_clocks_say() {
    for seed in counts::SKEWED_BACKUP_SEEDS.seeds() {
        for skew_ms in [0, 600_000, -600_000] {
            let cluster = Arc::new(TestCluster::builder(3).voters([1]).start());
            for topic in MIXED_TOPICS {
                cluster.create_topic(topic, TopicConfig::new().retention(Retention::forever()));
            }
            cluster.clock_skew(2).set_wall(Timestamp(skew_ms));
            for step in 0..MIXED_IDS.len() {
                write_mixed_records(&cluster.log(0), step);
            }
            let hooked = HookedStorage::new(cluster.storage(1).shared());
            let running = Arc::clone(&cluster);
            let mut rng = fastrand::Rng::with_seed(seed);
            let (mut step, mut checkpoint_reads) = (MIXED_IDS.len(), 0);
            hooked.set_non_reentrant_hook(HookPoint::BeforeRead, move |path| {
                let is_checkpoint = path.ends_with("replication-offset-checkpoint");
                checkpoint_reads = if is_checkpoint { checkpoint_reads + 1 } else { 0 };
                let is_segment = path.starts_with(DIRECTORY) && path.extension().is_some_and(|suffix| suffix == "log");
                if checkpoint_reads > 5 || (is_segment && rng.u32(..3) == 0) {
                    write_mixed_records(&running.log(0), step);
                    step += 1;
                    running.run_for(Duration::from_secs(1));
                }
            });
            let files = Log::builder(DIRECTORY).storage(hooked.shared()).clock(cluster.clock());
            if let Err(error) = files.open_read_only().unwrap().backup("backup") {
                assert!(skew_ms != 0 && error.to_string().contains("clocks differ"), "seed {seed}: {error}");
                continue;
            }

            let restored = restore(&cluster.storage(1));
            for id in MIXED_IDS {
                // Opening a producer ends its open transaction.
                restored.transactional_producer(id).open().unwrap();
            }
            let values = MIXED_TOPICS.map(|topic| values_below(&restored, topic, 0, Offset::MAX)).concat();
            for step in values.iter().filter_map(|value| value.strip_prefix("committed-")) {
                assert!(values.contains(&format!("plain-{step}")), "seed {seed}, skew {skew_ms}: {values:?}");
            }
            assert!(values.len() >= 2 * MIXED_IDS.len());
        }
    }
}
