//! Tests every blocking call on a node that starts before its peers, or has lost them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::clock::MonotonicTime;
use taffrail::consumer::StartOffset;
use taffrail::{Error, ErrorKind, Log, NodeId, Offset, ReadOptions, Record, Result, TopicConfig};

use crate::support::cluster::TestCluster;

const API_TIMEOUT: Duration = Duration::from_secs(20);
const SECOND: Duration = Duration::from_secs(1);
const PARTITION: (&str, u32) = ("t", 0);

/// Returns whether the answer reflects what [`fill`] has stored.
type Call = fn(&Log) -> Result<bool>;

fn done<T>(result: Result<T>) -> Result<bool> {
    result.map(|_| true)
}

const CALLS: &[(&str, Call)] = &[
    ("create_topic", |log| done(log.create_topic("new", TopicConfig::new()))),
    ("ensure_topic", |log| Ok(!log.ensure_topic("t", TopicConfig::new())?.created)),
    ("delete_topic", |log| done(log.delete_topic("t"))),
    ("increase_partitions_to", |log| done(log.increase_partitions_to("t", 2))),
    ("set_topic_config", |log| done(log.set_topic_config("t", TopicConfig::new().max_message_bytes(4096)))),
    ("describe_topic", |log| Ok(log.describe_topic("t")?.unavailable.is_empty())),
    ("list_topics", |log| Ok(log.list_topics()? == ["t"])),
    ("list_internal_topics", |log| Ok(!log.list_internal_topics()?.is_empty())),
    ("high_watermark", |log| Ok(log.high_watermark(PARTITION)? == Offset(2))),
    ("fetch", |log| done(log.fetch(PARTITION, Offset(0), ReadOptions::default()))),
    ("commit_offset", |log| done(log.commit_offset("g", PARTITION, Offset(2)))),
    ("committed_offset", |log| Ok(log.committed_offset("g", PARTITION)?.is_some())),
    ("delete_records", |log| done(log.delete_records(PARTITION, Offset(1)))),
    ("partition", |log| done(log.partition(PARTITION))),
    ("reopen_partition", |log| done(log.reopen_partition(PARTITION))),
    ("lag", |log| Ok(log.lag("g")?.partitions.iter().map(|lag| lag.records).eq([1]))),
    ("list_groups", |log| Ok(log.list_groups()?.len() == 1)),
    ("describe_group", |log| Ok(log.describe_group("g")?.offsets.len() == 1)),
    ("reset_group_offsets", |log| done(log.reset_group_offsets("g", "t", OffsetResetTarget::Latest))),
    ("delete_group_offsets", |log| done(log.delete_group_offsets("g", [PARTITION]))),
    ("delete_group", |log| done(log.delete_group("g"))),
    ("remove_static_member", |log| match log.remove_static_member("g", "absent") {
        Err(error) if error.to_string().contains("absent") => Ok(true),
        result => result.map(|()| false),
    }),
    ("producer", |log| done(log.producer().open())),
    ("send", |log| done(log.producer().idempotent(false).open()?.send("t", Record::new("c")))),
    ("transactional_producer", |log| done(log.transactional_producer("id").open())),
    ("appender", |log| Ok(log.appender(PARTITION).open()?.next_offset() == Offset(3))),
    ("reader", |log| done(log.reader().topics(["t"]).open())),
    ("reader at the end", |log| done(log.reader().topics(["t"]).start_offset(StartOffset::Latest).open())),
    ("assigned consumer", |log| done(log.consumer("g").assign([PARTITION]).open())),
    ("consumer at the end", |log| done(log.consumer("g").subscribe(["t"]).start_offset(StartOffset::Latest).open())),
    ("poll", |log| {
        // A poll does not fail in an outage, but reports it in the background.
        let records = log.consumer("g").subscribe(["t"]).open()?.poll(API_TIMEOUT).unwrap();
        match log.background_errors().into_iter().find(Error::is_timeout) {
            Some(error) if records.is_empty() => Err(error),
            _ => Ok(records.len() == 1),
        }
    }),
    ("committed", |log| Ok(log.consumer("g").subscribe(["t"]).open()?.committed([PARTITION])?.len() == 1)),
    ("elect_unclean_leader", |log| match log.cluster()?.elect_unclean_leader(PARTITION) {
        // This call must not wait for replicas, because the first to return may have the fewest records.
        Err(error) if error.to_string().contains("has no leader") => Ok(true),
        result => result.map(|loss| loss.is_none()),
    }),
    ("elect_preferred_leaders", |log| done(log.cluster()?.elect_preferred_leaders())),
    ("add_voter", |log| done(log.cluster()?.add_voter(NodeId(1)))),
    ("remove_voter", |log| done(log.cluster()?.remove_voter(NodeId(3)))),
    ("wait_for_nodes", |log| done(log.cluster()?.wait_for_nodes(3, API_TIMEOUT))),
    ("reassignments", |log| done(log.cluster()?.reassignments())),
    ("wait_for_reassignments", |log| done(log.cluster()?.wait_for_reassignments(API_TIMEOUT))),
    ("cancel_reassignments", |log| done(log.cluster()?.cancel_reassignments([PARTITION]))),
    ("rebalance", |log| done(log.cluster()?.rebalance())),
    ("set_replication_factor", |log| done(log.cluster()?.set_replication_factor("t", 3))),
    ("cordon_node", |log| done(log.cluster()?.cordon_node(NodeId(1)))),
];

fn fill(cluster: &TestCluster) {
    cluster.create_topic("t", TopicConfig::new().replication_factor(3));
    let producer = cluster.log(0).producer().open().unwrap();
    for value in ["a", "b"] {
        producer.send("t", Record::new(value)).unwrap().wait().unwrap();
    }
    cluster.log(0).reset_group_offsets("g", "t", OffsetResetTarget::Offset(Offset(1))).unwrap();
}

/// Returns a filled cluster whose nodes have all been closed.
fn stopped_cluster(voters: &[u32]) -> Arc<TestCluster> {
    let builder = TestCluster::builder(3).voters(voters.iter().copied());
    let cluster = builder.config(|config| config.api_timeout(API_TIMEOUT)).start();
    fill(&cluster);
    for id in 0..=3 {
        cluster.stop(id);
    }
    Arc::new(cluster)
}

/// Returns three voters that have never run.
fn new_cluster(formatted: &[u32]) -> Arc<TestCluster> {
    let cluster = TestCluster::builder(3).voters(1..=3).config(|config| config.api_timeout(API_TIMEOUT)).start();
    for id in 0..=3 {
        cluster.wipe(id);
    }
    cluster.run_for(SECOND); // The frames in flight are dropped.
    for &id in formatted {
        cluster.format(id).unwrap();
    }
    Arc::new(cluster)
}

/// Starts `nodes` after `delay`, even if the test is inside a blocking call by then.
fn start_later(cluster: &Arc<TestCluster>, nodes: &'static [u32], delay: Duration) {
    let start = cluster.now().after(delay);
    let has_started = AtomicBool::new(false);
    let weak = Arc::downgrade(cluster);
    cluster.on_step(move || {
        let Some(cluster) = weak.upgrade().filter(|cluster| cluster.now() >= start) else { return start };
        if !has_started.swap(true, Ordering::Relaxed) {
            for &id in nodes {
                cluster.restart(id);
            }
        }
        MonotonicTime(u64::MAX)
    });
}

/// Makes each call on `node`, which has just started in a cluster from `prepare`.
#[track_caller]
fn check_calls(
    node: u32,
    prepare: impl Fn() -> Arc<TestCluster>,
    is_expected: impl Fn(Result<bool>, Duration) -> bool,
) {
    let mut failures = Vec::new();
    for (name, call) in CALLS {
        let cluster = prepare();
        cluster.restart(node);
        let start = cluster.now();
        let result = call(&cluster.log(node));
        let elapsed = cluster.now().since(start);
        if !is_expected(result.clone(), elapsed) {
            failures.push(format!("{name} after {elapsed:?}: {:?}", result.map_err(|error| error.to_string())));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn is_timeout(result: Result<bool>, elapsed: Duration, text: &str) -> bool {
    let Err(error) = result else { return false };
    let is_retriable_timeout = error.is_timeout() && error.kind() == ErrorKind::Retriable;
    elapsed.abs_diff(API_TIMEOUT) < SECOND && is_retriable_timeout && error.to_string().contains(text)
}

/// Returns `false` if a call has failed at its deadline with anything but a timeout.
fn reports_deadline(result: Result<bool>, elapsed: Duration) -> bool {
    elapsed + 2 * SECOND < API_TIMEOUT || result.err().is_none_or(|error| error.is_timeout())
}

#[test]
fn calls_succeed_once_the_peers_have_restarted() {
    let prepare = || {
        let cluster = stopped_cluster(&[1, 2, 3]);
        start_later(&cluster, &[1, 2], 5 * SECOND);
        cluster
    };
    check_calls(3, prepare, |result, elapsed| matches!(result, Ok(true)) && elapsed < 15 * SECOND);
}

#[test]
fn calls_are_answered_once_a_new_cluster_has_formed() {
    let prepare = || {
        let cluster = new_cluster(&[1, 2, 3]);
        start_later(&cluster, &[2, 3], 5 * SECOND);
        cluster
    };
    check_calls(1, prepare, |result, elapsed| {
        elapsed > 5 * SECOND && matches!(result, Ok(_) | Err(Error::UnknownTopic { .. } | Error::UnknownGroup { .. }))
    });
}

#[test]
fn calls_fail_after_one_timeout_without_the_peers() {
    let cluster = stopped_cluster(&[1, 2, 3]);
    check_calls(1, || Arc::clone(&cluster), |result, elapsed| is_timeout(result, elapsed, "majority of the voters"));
}

#[test]
fn steps_of_a_call_share_its_timeout() {
    // The metadata arrives late, and the leaders never do.
    let prepare = || {
        let cluster = stopped_cluster(&[0]);
        start_later(&cluster, &[0], 2 * SECOND);
        cluster
    };
    check_calls(4, prepare, |result, elapsed| elapsed < API_TIMEOUT + SECOND && reports_deadline(result, elapsed));
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn calls_report_a_timeout_whichever_nodes_are_lost() {
    // The caller loses every leader, the controller, a majority of the voters, or the minimum ISR.
    let cases: [(&[u32], &[u32]); 4] = [(&[0], &[1, 2, 3]), (&[1], &[1]), (&[1, 2, 3], &[1, 2]), (&[0], &[1, 2])];
    let mut failures = Vec::new();
    for (voters, lost) in cases {
        for (name, call) in CALLS {
            let builder = TestCluster::builder(3).voters(voters.iter().copied());
            let cluster = builder.config(|config| config.api_timeout(API_TIMEOUT)).start();
            fill(&cluster);
            for &id in lost {
                cluster.kill(id);
            }
            let start = cluster.now();
            let result = call(&cluster.log(0));
            if !reports_deadline(result.clone(), cluster.now().since(start)) {
                failures.push(format!("{name} with voters {voters:?}, without {lost:?}: {result:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn commit_shares_its_timeout_with_earlier_commits() {
    let cluster = TestCluster::builder(3).config(|config| config.api_timeout(API_TIMEOUT)).start();
    fill(&cluster);
    let mut consumer = cluster.log(0).consumer("g").assign([PARTITION]).open().unwrap();
    assert_eq!(consumer.poll(API_TIMEOUT).unwrap().len(), 1);
    cluster.isolate(0);
    let start = cluster.now();
    consumer.commit_with_callback(|result| assert!(result.is_err()));
    consumer.commit().unwrap_err();
    let elapsed = cluster.now().since(start);
    assert!(elapsed.abs_diff(API_TIMEOUT) < SECOND, "{elapsed:?}");
}

#[test]
fn errors_name_the_voters_that_are_not_formatted() {
    let cases: [(&[u32], &[u32], &str); 3] = [
        (&[], &[2, 3], "voters [1, 2, 3] are not formatted"),
        (&[1, 2], &[2, 3], "voters [3] are not formatted"),
        (&[1, 2, 3], &[2], "voters [3] have not responded"),
    ];
    for (formatted, peers, text) in cases {
        let cluster = new_cluster(formatted);
        for &id in peers {
            cluster.restart(id);
        }
        check_calls(1, || Arc::clone(&cluster), |result, elapsed| is_timeout(result, elapsed, text));
        let error = cluster.log(1).partition_states("t").unwrap_err();
        assert!(error.to_string().contains("formatted"), "{error}");
    }
}

#[test]
fn replaced_disk_waits_for_a_majority_whether_or_not_it_was_formatted() {
    for is_formatted in [false, true] {
        let cluster = stopped_cluster(&[1, 2, 3]);
        cluster.wipe(1);
        if is_formatted {
            cluster.format(1).unwrap();
        }
        cluster.restart(1);
        cluster.restart(2);
        let error = cluster.log(1).ensure_topic("t", TopicConfig::new()).unwrap_err().to_string();
        assert!(error.contains("majority of the voters") && !error.contains("format"), "{error}");
        cluster.restart(3);
        assert_eq!(cluster.log(1).high_watermark(PARTITION).unwrap(), Offset(2));
    }
}

#[test]
fn replaced_disk_that_was_formatted_serves_while_a_peer_is_down() {
    let cluster = TestCluster::builder(5).voters(1..=5).start();
    fill(&cluster);
    cluster.stop(5);
    cluster.wipe(1);
    cluster.format(1).unwrap();
    cluster.restart(1);
    let log = cluster.log(1);
    assert_eq!(log.high_watermark(PARTITION).unwrap(), Offset(2));
    assert!(!log.ensure_topic("t", TopicConfig::new()).unwrap().created);
    log.producer().open().unwrap().send("t", Record::new("c")).unwrap().wait().unwrap();
}
