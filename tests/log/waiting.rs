//! Makes each call that waits during each lasting fault. It must keep its timeout, and either succeed or fail.
//! A poll keeps waiting through an outage, and fails in the background instead.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::clock::{Clock, ManualClock, MonotonicTime, SystemClock};
use taffrail::config::GroupConfig;
use taffrail::partition::ReadOptions;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::{
    ClusterConfig, Consumer, Error, ErrorKind, InProcessNetwork, Log, LogBuilder, NodeId, Offset, Producer, Reader,
    Record, Result, StartOffset, Timestamp, TopicConfig, TransactionalProducer,
};

use crate::support::WATCHDOG;
use crate::support::broken_disk::BrokenDisk;
use crate::support::cluster::TestCluster;

/// The timeout that is passed to calls.
const SHORT: Duration = Duration::from_millis(100);
/// The value of each configured timeout.
const LONG: Duration = Duration::from_secs(2);
/// The precision of timeouts in a test cluster.
const TOLERANCE: Duration = Duration::from_millis(25);
/// This many short timeouts outlast two long ones.
const MAX_ATTEMPTS: usize = 50;
const PARTITION: (&str, u32) = ("t", 0);

/// Clients that were opened before the fault.
struct Clients {
    log: Log,
    producer: Producer,
    transactional: TransactionalProducer,
    reader: Reader,
    member: Consumer,
    joining: Consumer,
    assigned: Consumer,
}

impl Clients {
    fn open(log: Log) -> Self {
        log.create_topic("t", TopicConfig::new()).unwrap();
        let producer = log.producer().delivery_timeout(LONG).open().unwrap();
        producer.send("t", Record::new("v")).unwrap().wait().unwrap();
        let mut member = log.consumer("g").subscribe(["t"]).open().unwrap();
        assert!(!member.poll(10 * LONG).unwrap().is_empty());
        Self {
            producer,
            transactional: log.transactional_producer("a").delivery_timeout(LONG).open().unwrap(),
            reader: log.reader().topics(["t"]).open().unwrap(),
            member,
            joining: log.consumer("joining").subscribe(["t"]).open().unwrap(),
            assigned: log.consumer("assigned").assign([PARTITION]).open().unwrap(),
            log,
        }
    }
}

/// A name, a timeout, and a call that returns `None` if it has neither succeeded nor failed.
type Call = (&'static str, Duration, fn(&mut Clients) -> Option<Result<()>>);

const CALLS: &[Call] = &[
    ("first poll", SHORT, |c| poll(&c.log, &mut c.joining)),
    ("first poll of an assignment", SHORT, |c| poll(&c.log, &mut c.assigned)),
    ("commit", LONG, |c| Some(c.member.commit())),
    ("commit_offsets", LONG, |c| Some(c.assigned.commit_offsets([(PARTITION, Offset(0))]))),
    ("committed", LONG, |c| Some(c.member.committed([PARTITION]).map(drop))),
    ("position", LONG, |c| Some(c.assigned.position(PARTITION).map(drop))),
    ("seek_to_beginning", LONG, |c| Some(c.assigned.seek_to_beginning("t"))),
    ("seek that joins", LONG, |c| Some(c.joining.seek(PARTITION, Offset(0)))),
    ("later poll", SHORT, |c| {
        for partition in c.member.assignment() {
            c.member.seek(partition, Offset(0)).unwrap();
        }
        poll(&c.log, &mut c.member)
    }),
    ("unsubscribe", LONG, |c| Some(c.member.unsubscribe())),
    // A reader waits for a leader as it does for records.
    ("poll of a reader", SHORT, |c| Some(c.reader.poll(SHORT).map(drop))),
    ("seek_to_end", LONG, |c| Some(c.reader.seek_to_end("t"))),
    ("idle poll", SHORT, |c| Some(c.reader.poll(SHORT).map(drop))),
    ("poll_to", SHORT, |c| Some(c.reader.poll_to(PARTITION, Offset(9), SHORT).map(drop))),
    ("read", SHORT, |c| Some(read_at_end(&c.log))),
    ("wait", LONG, |c| Some(c.producer.send("t", Record::new("v")).unwrap().wait().map(drop))),
    // The next call gets the result of this record.
    ("wait_timeout", SHORT, |c| {
        Some(c.producer.send("t", Record::new("v")).map(|delivery| drop(delivery.wait_timeout(SHORT))))
    }),
    ("flush_timeout", SHORT, |c| c.producer.flush_timeout(SHORT)),
    ("flush", LONG, |c| Some(c.producer.send("t", Record::new("v")).and_then(|_| c.producer.flush()))),
    ("send to an unknown topic", LONG, |c| Some(c.producer.send("other", Record::new("v")).map(drop))),
    ("commit of a transaction", LONG, |c| Some(run_transaction(&mut c.transactional))),
    ("begin", LONG, |c| Some(c.transactional.begin().map(drop))),
    ("producer", LONG, |c| Some(c.log.producer().open().map(drop))),
    ("transactional_producer", LONG, |c| Some(c.log.transactional_producer("b").open().map(drop))),
    ("appender", LONG, |c| Some(c.log.appender(PARTITION).delivery_timeout(LONG).open().map(drop))),
    ("high_watermark", LONG, |c| Some(c.log.high_watermark(PARTITION).map(drop))),
    ("delete_records", LONG, |c| Some(c.log.delete_records(PARTITION, Offset(0)).map(drop))),
    ("fetch", LONG, |c| Some(c.log.fetch(PARTITION, Offset(0), ReadOptions::new()).map(drop))),
    ("commit_offset", LONG, |c| Some(c.log.commit_offset("remote", PARTITION, Offset(0)))),
    ("committed_offset", LONG, |c| Some(c.log.committed_offset("remote", PARTITION).map(drop))),
    ("high_watermark_async", SHORT, |c| poll_future(c.log.high_watermark_async(PARTITION))),
    ("delete_records_async", SHORT, |c| poll_future(c.log.delete_records_async(PARTITION, Offset(0)))),
    ("create_topic", LONG, |c| Some(c.log.create_topic("new", TopicConfig::new()).map(drop))),
    ("increase_partitions_to", LONG, |c| Some(c.log.increase_partitions_to("t", 2).map(drop))),
    ("describe_topic", LONG, |c| Some(c.log.describe_topic("t").map(drop))),
    ("list_groups", LONG, |c| Some(c.log.list_groups().map(drop))),
    ("describe_group", LONG, |c| Some(c.log.describe_group("g").map(drop))),
    ("lag", LONG, |c| Some(c.log.lag("g").map(drop))),
    ("stats", LONG, |c| Some(c.log.stats().map(drop))),
    ("reset_group_offsets", LONG, |c| Some(c.log.reset_group_offsets("h", "t", OffsetResetTarget::Latest).map(drop))),
    ("delete_group", LONG, |c| Some(c.log.delete_group("g"))),
    ("wait_for_nodes", SHORT, |c| Some(c.log.cluster().and_then(|cluster| cluster.wait_for_nodes(9, SHORT)))),
    ("wait_for_reassignments", SHORT, |c| Some(c.log.cluster().and_then(|all| all.wait_for_reassignments(SHORT)))),
    ("rebalance", LONG, |c| Some(c.log.cluster().and_then(|cluster| cluster.rebalance()).map(drop))),
    ("delete_topic", LONG, |c| Some(c.log.delete_topic("t"))),
];

fn poll(log: &Log, consumer: &mut Consumer) -> Option<Result<()>> {
    match consumer.poll(SHORT) {
        Ok(records) if records.is_empty() => log.background_errors().into_iter().find(Error::is_timeout).map(Err),
        result => Some(result.map(drop)),
    }
}

fn poll_future(future: impl Future<Output = Result<Offset>>) -> Option<Result<()>> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => Some(result.map(drop)),
        Poll::Pending => None,
    }
}

fn read_at_end(log: &Log) -> Result<()> {
    let partition = log.partition(PARTITION)?;
    partition.read(partition.log_end_offset(), ReadOptions::new().max_wait(SHORT)).map(drop)
}

fn run_transaction(producer: &mut TransactionalProducer) -> Result<()> {
    let transaction = producer.begin()?;
    transaction.send("t", Record::new("v"))?;
    transaction.commit()
}

fn start_cluster() -> TestCluster {
    let groups = GroupConfig::new().session_timeout(LONG).heartbeat_interval(LONG / 4);
    TestCluster::builder(3)
        .config(|config| config.api_timeout(LONG).offsets_topic_partitions(1).transaction_topic_partitions(1))
        .customize(move |_, builder| builder.groups(groups))
        .start()
}

/// Makes each call on `node`, after `inject` has caused a fault.
fn check_calls_in_cluster(node: u32, inject: impl Fn(&TestCluster)) {
    let cluster = start_cluster();
    let mut clients = Clients::open(cluster.log(node));
    inject(&cluster);
    let mut problems = Vec::new();
    for (name, timeout, call) in CALLS {
        let mut longest = Duration::ZERO;
        let mut result = None;
        for _ in 0..MAX_ATTEMPTS {
            let start = cluster.now();
            result = call(&mut clients);
            longest = longest.max(cluster.now().since(start));
            if result.is_some() {
                break;
            }
        }
        if longest > *timeout + TOLERANCE {
            problems.push(format!("{name} took {longest:?}"));
        }
        match result {
            None => problems.push(format!("{name} hides the fault")),
            Some(Err(error)) if error.to_string().contains(&format!("node {node} did not respond")) => {
                problems.push(format!("{name}: {error}"));
            }
            Some(_) => {}
        }
    }
    assert!(problems.is_empty(), "on node {node}: {problems:#?}");
}

#[test]
fn calls_on_an_isolated_node() {
    for node in 1..=3 {
        check_calls_in_cluster(node, |cluster| cluster.isolate(node));
    }
}

#[test]
fn calls_without_a_quorum() {
    check_calls_in_cluster(1, |cluster| cluster.kill(0));
}

#[test]
fn calls_without_replicas() {
    check_calls_in_cluster(0, |cluster| (1..=3).for_each(|id| cluster.kill(id)));
}

#[test]
fn calls_when_no_replica_can_write() {
    check_calls_in_cluster(1, |cluster| (1..=3).for_each(|id| BrokenDisk::ReadOnly.apply(&cluster.storage(id))));
}

/// A standalone log has nothing to wait for, so the first attempt has a result.
#[test]
fn calls_on_a_broken_disk() {
    let faults: [fn(&MemoryStorage); 4] = [
        |storage| BrokenDisk::ReadOnly.apply(storage),
        |storage| BrokenDisk::Dead.apply(storage),
        |storage| storage.fail_when(|operation| (operation.kind == OperationKind::Write).then_some(Fault::NoSpace)),
        |storage| storage.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::Io)),
    ];
    for (index, inject) in faults.into_iter().enumerate() {
        let storage = MemoryStorage::new(1);
        let log = Log::builder("data").storage(storage.shared()).background_threads(false).open().unwrap();
        let mut clients = Clients::open(log);
        inject(&storage);
        for (name, _, call) in CALLS {
            assert!(call(&mut clients).is_some(), "{name} hides fault {index}");
        }
    }
}

fn manual_builder(clock: &Arc<ManualClock>, storage: &MemoryStorage) -> LogBuilder {
    Log::builder("data").storage(storage.shared()).clock(clock.clone()).seed(1).background_threads(false)
}

/// Starts three nodes that share a manual clock. Nobody advances it or calls `tick`.
fn start_manual_nodes(network: &InProcessNetwork) -> [Log; 3] {
    let clock = Arc::default();
    let config = ClusterConfig::new("test", [NodeId(1)]).offsets_topic_partitions(1).transaction_topic_partitions(1);
    let config = config.shutdown_timeout(SHORT);
    let logs = [1, 2, 3].map(|id| {
        let storage = MemoryStorage::new(1);
        let builder = || manual_builder(&clock, &storage).seed(id.into());
        if id == 1 {
            builder().format(NodeId(id), &config).unwrap();
        }
        builder().cluster(NodeId(id), config.clone(), network.join(NodeId(id))).open().unwrap()
    });
    logs[1].cluster().unwrap().wait_for_nodes(3, 10 * LONG).unwrap();
    logs
}

/// Makes each call on a healthy log, and returns the names of those that fail.
fn failing_calls(log: Log) -> Vec<&'static str> {
    let mut clients = Clients::open(log);
    let mut failing = Vec::new();
    for (name, _, call) in CALLS {
        let result = (0..MAX_ATTEMPTS).find_map(|_| call(&mut clients));
        if result.expect(name).is_err() {
            failing.push(*name);
        }
    }
    clients.log.close().unwrap();
    failing
}

#[test]
fn manual_clock_gives_the_results_of_the_system_clock() {
    let builder = || manual_builder(&Arc::default(), &MemoryStorage::new(1));
    let expected = failing_calls(builder().clock(Arc::new(SystemClock)).open().unwrap());
    assert_eq!(failing_calls(builder().open().unwrap()), expected);
}

#[test]
fn manual_clock_lets_a_blocked_call_run_the_other_nodes() {
    let logs = start_manual_nodes(&InProcessNetwork::new());
    let expected =
        ["poll_to", "send to an unknown topic", "high_watermark_async", "delete_records_async", "wait_for_nodes"];
    assert_eq!(failing_calls(logs[1].clone()), expected);
}

#[test]
fn manual_clock_lets_a_call_time_out_on_an_isolated_node() {
    let network = InProcessNetwork::new();
    let logs = start_manual_nodes(&network);
    network.disconnect(NodeId(2));
    assert_retriable(&[logs[1].create_topic("t", TopicConfig::new()).map(drop)]);
}

#[test]
fn manual_clock_advances_by_the_timeout_of_an_idle_poll_on_any_thread() {
    let clock = Arc::default();
    let log = manual_builder(&clock, &MemoryStorage::new(1)).open().unwrap();
    let mut clients = Clients::open(log);
    let timeout = Duration::from_secs(600);
    let deadline = clock.monotonic().after(timeout);
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(clients.member.poll(timeout).unwrap().is_empty()));
    });
    assert_eq!(clock.monotonic(), deadline);
}

#[test]
fn blocked_call_advances_a_wrapped_manual_clock() {
    #[derive(Debug, Default)]
    struct SkewedClock(ManualClock);

    impl Clock for SkewedClock {
        fn wall(&self) -> Timestamp {
            self.0.wall() + LONG
        }

        fn monotonic(&self) -> MonotonicTime {
            self.0.monotonic()
        }

        fn as_manual(&self) -> Option<&ManualClock> {
            Some(&self.0)
        }
    }

    let clock = Arc::new(SkewedClock::default());
    let log = manual_builder(&Arc::default(), &MemoryStorage::new(1)).clock(clock.clone()).open().unwrap();
    let mut clients = Clients::open(log);
    let deadline = clock.monotonic().after(SHORT);
    assert!(clients.member.poll(SHORT).unwrap().is_empty());
    assert_eq!(clock.monotonic(), deadline);
}

#[test]
fn consumer_joins_once_the_disk_accepts_writes() {
    let storage = MemoryStorage::new(1);
    let log = Log::builder("data").storage(storage.shared()).background_threads(false).open().unwrap();
    let mut consumer = Clients::open(log.clone()).joining;
    BrokenDisk::ReadOnly.apply(&storage);
    for _ in 0..2 {
        let message = consumer.poll(WATCHDOG).unwrap_err().to_string();
        assert!(message.contains("__consumer_offsets"), "{message}");
    }
    BrokenDisk::repair(&storage);
    assert!(!consumer.poll(WATCHDOG).unwrap().is_empty());
}

/// Returns the results of the calls that wait for the controller before they report the topic `t` as unknown.
fn look_up_topic(log: &Log) -> Vec<Result<()>> {
    let producer = log.producer().idempotent(false).open().unwrap();
    let mut consumer = log.consumer("g").subscribe(["t"]).open().unwrap();
    vec![
        log.describe_topic("t").map(drop),
        log.partition(PARTITION).map(drop),
        log.reader().topics(["t"]).open().map(drop),
        log.consumer("g").assign([PARTITION]).open().map(drop),
        log.reset_group_offsets("g", "t", OffsetResetTarget::Latest).map(drop),
        producer.send("t", Record::new("v")).map(drop),
        consumer.commit_offsets([(PARTITION, Offset(0))]),
    ]
}

#[track_caller]
fn assert_retriable(results: &[Result<()>]) {
    let is_retriable = |result: &Result<()>| result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Retriable);
    assert!(results.iter().all(is_retriable), "{results:?}");
}

#[test]
fn topic_is_not_unknown_after_a_restart_without_a_quorum() {
    let cluster = start_cluster();
    cluster.create_topic("t", TopicConfig::new());
    cluster.kill(0);
    cluster.restart(1);
    let log = cluster.log(1);
    let mut results = look_up_topic(&log);
    results.extend([
        log.partition_states("t").map(drop),
        log.compact(PARTITION).map(drop),
        log.producer().idempotent(false).open().unwrap().try_send("t", Record::new("v")).map(drop),
        // This consumer would take the topic for a new one, and read it from the beginning.
        log.consumer("g").subscribe(["t"]).start_offset(StartOffset::Latest).open().map(drop),
    ]);
    assert_retriable(&results);
}

#[test]
fn topic_is_not_unknown_on_a_node_that_missed_its_creation() {
    let cluster = start_cluster();
    cluster.isolate(1);
    cluster.create_topic("t", TopicConfig::new());
    assert_retriable(&look_up_topic(&cluster.log(1)));
}
