//! Tests that a partition whose file operations block delays no other partition.
//!
//! The nodes have real threads, and one regular worker each. The operations stay blocked until the other partition has
//! been served, so no result depends on speed.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use taffrail::cluster::ReassignmentPlan;
use taffrail::config::Durability;
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::testkit::LogTestExt as _;
use taffrail::{
    BatchBuilder, ClusterConfig, InProcessNetwork, Log, NodeId, Offset, Producer, Reader, Record, Timestamp,
    TopicConfig,
};

use crate::support::hooked_storage::{HookPoint, HookedStorage};

const TIME_LIMIT: Duration = Duration::from_secs(30);
const NEVER: Duration = Duration::from_secs(3600);
/// The nodes with replicas. Each leads one partition of each topic.
const SERVERS: [usize; 3] = [0, 1, 2];
const CLIENT: usize = 3;
const PARTITIONS: u32 = 3;

/// A cluster with the topics `history`, which gets blocked, and `live`.
struct Cluster {
    network: InProcessNetwork,
    disks: Vec<HookedStorage>,
    logs: Vec<Log>,
}

impl Cluster {
    fn start() -> Self {
        let disks = (0..=CLIENT).map(|_| HookedStorage::new(MemoryStorage::new(0).shared())).collect();
        let mut cluster = Self { network: InProcessNetwork::new(), disks, logs: Vec::new() };
        Log::builder("/log").storage(cluster.disks[0].shared()).format(NodeId(0), &config()).unwrap();
        cluster.logs = (0..=CLIENT).map(|node| cluster.open(node)).collect();
        cluster.logs[0].cluster().unwrap().wait_for_nodes(4, TIME_LIMIT).unwrap();
        for topic in ["history", "live"] {
            cluster.logs[0].create_topic(topic, TopicConfig::new().partitions(PARTITIONS)).unwrap();
            wait_until(|| cluster.logs.iter().all(|log| log.partition_states(topic).is_ok()));
        }
        cluster
    }

    fn open(&self, node: usize) -> Log {
        let id = NodeId(node.try_into().unwrap());
        let builder = Log::builder("/log").storage(self.disks[node].shared()).disk_reserve_bytes(16 << 10);
        builder.cluster(id, config(), self.network.join(id)).client_only(node == CLIENT).open().unwrap()
    }

    fn producer(&self, node: usize) -> Producer {
        self.logs[node].producer().open().unwrap()
    }

    /// Blocks an operation on the segments of `history`.
    fn block(&self, nodes: &[usize], point: HookPoint) -> Blockade {
        self.block_topic("history", nodes, point)
    }

    fn block_topic(&self, topic: &'static str, nodes: &[usize], point: HookPoint) -> Blockade {
        let (sender, receiver) = crossbeam_channel::unbounded::<()>();
        let blocked = Arc::new(AtomicUsize::new(0));
        for &node in nodes {
            let receiver = receiver.clone();
            let blocked = Arc::clone(&blocked);
            self.disks[node].set_hook(point, move |path| {
                let path = path.to_string_lossy();
                if path.contains(topic) && path.contains(".log") {
                    blocked.fetch_add(1, Ordering::SeqCst);
                    receiver.recv().unwrap_err();
                }
                Ok(())
            });
        }
        Blockade { _sender: sender, blocked }
    }

    /// Writes and reads each partition of `live` from each node.
    fn use_live_topic(&self) {
        for (node, log) in self.logs.iter().enumerate() {
            write(&self.producer(node), "live");
            read(&mut log.reader().topics(["live"]).open().unwrap(), 3 * (node + 1));
        }
    }
}

struct Blockade {
    _sender: crossbeam_channel::Sender<()>,
    blocked: Arc<AtomicUsize>,
}

impl Blockade {
    /// Waits until `count` operations are blocked, and releases them after `work` has finished.
    fn outlast(self, count: usize, work: impl FnOnce() + Send) {
        wait_until(|| self.blocked.load(Ordering::SeqCst) >= count);
        let (finished, receiver) = mpsc::channel();
        thread::scope(|scope| {
            scope.spawn(move || {
                work();
                finished.send(()).unwrap();
            });
            let result = receiver.recv_timeout(TIME_LIMIT);
            drop(self);
            result.expect("the work should not wait for the blocked partitions");
        });
    }
}

/// No failover or timeout may come to the rescue.
fn config() -> ClusterConfig {
    let config = ClusterConfig::new("test", [NodeId(0)]).offsets_topic_partitions(1).transaction_topic_partitions(1);
    config.io_threads(1).session_timeout(NEVER).max_replica_lag(NEVER).shutdown_timeout(Duration::from_secs(1))
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIME_LIMIT, "the condition should become true");
        thread::sleep(Duration::from_millis(1));
    }
}

fn send(producer: &Producer, topic: &str) -> Vec<taffrail::Delivery> {
    (0..PARTITIONS).map(|index| producer.send(topic, Record::new("a").partition(index)).unwrap()).collect()
}

fn write(producer: &Producer, topic: &str) {
    for delivery in send(producer, topic) {
        delivery.wait().unwrap();
    }
}

fn read(reader: &mut Reader, count: usize) {
    let mut received = 0;
    while received < count {
        received += reader.poll(Duration::from_millis(100)).unwrap().iter().count();
    }
    assert_eq!(received, count);
}

#[test]
fn blocked_appends_of_leaders_delay_no_other_partition() {
    let cluster = Cluster::start();
    let mut producer = cluster.producer(1);
    let blockade = cluster.block(&SERVERS, HookPoint::BeforeWrite);
    send(&producer, "history");
    blockade.outlast(3, || cluster.use_live_topic());
    producer.flush().unwrap();
}

#[test]
fn blocked_appends_of_followers_delay_neither_other_partitions_nor_metadata() {
    let cluster = Cluster::start();
    let mut producer = cluster.producer(CLIENT);
    let blockade = cluster.block(&[1], HookPoint::BeforeWrite);
    send(&producer, "history");
    blockade.outlast(3, || {
        cluster.use_live_topic();
        cluster.logs[1].create_topic("new", TopicConfig::new().partitions(PARTITIONS)).unwrap();
        write(&cluster.producer(1), "new");
    });
    producer.flush().unwrap();
}

#[test]
fn blocked_reads_for_in_sync_followers_delay_no_other_partition() {
    let cluster = Cluster::start();
    let blockade = cluster.block(&SERVERS, HookPoint::BeforeRead);
    for (state, index) in cluster.logs[0].partition_states("history").unwrap().iter().zip(0..) {
        // A leader does not keep a batch in memory that is appended directly.
        let leader = cluster.logs[state.leader.unwrap().0 as usize].raw_partition("history", index).unwrap();
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new("a")).unwrap();
        let _ = leader.append(&mut batch).unwrap();
    }
    blockade.outlast(3, || cluster.use_live_topic());
}

#[test]
fn blocked_reads_for_a_follower_that_catches_up_delay_no_other_partition() {
    let mut cluster = Cluster::start();
    cluster.logs[2].clone().close().unwrap();
    write(&cluster.producer(CLIENT), "history");
    let blockade = cluster.block(&[0, 1], HookPoint::BeforeRead);
    cluster.logs[2] = cluster.open(2);
    blockade.outlast(3, || {
        wait_until(|| cluster.logs[2].partition_states("live").is_ok());
        wait_until(|| cluster.logs[0].partition_states("live").unwrap().iter().all(|state| state.isr.len() == 3));
        cluster.use_live_topic();
    });
    for index in 0..PARTITIONS {
        wait_until(|| cluster.logs[2].raw_partition("history", index).unwrap().log_end_offset() == Offset(1));
    }
}

#[test]
fn blocked_reads_of_a_consumer_do_not_even_delay_its_other_partitions() {
    let cluster = Cluster::start();
    write(&cluster.producer(CLIENT), "history");
    let mut reader = cluster.logs[CLIENT].reader().topics(["history", "live"]).open().unwrap();
    let blockade = cluster.block(&SERVERS, HookPoint::BeforeRead);
    while blockade.blocked.load(Ordering::SeqCst) < 3 {
        assert!(reader.poll(Duration::from_millis(1)).unwrap().is_empty());
    }
    blockade.outlast(3, || {
        cluster.use_live_topic();
        read(&mut reader, 12);
    });
    read(&mut reader, 3);
}

#[test]
fn blocked_reads_on_every_thread_for_old_records_delay_no_slow_write() {
    const THREADS: u32 = 3 * 80;
    let cluster = Cluster::start();
    let config = TopicConfig::new().partitions(THREADS + 15).replication_factor(1);
    cluster.logs[CLIENT].create_topic("long-history", config).unwrap();
    let mut producer = cluster.producer(CLIENT);
    for index in 0..THREADS + 15 {
        let _ = producer.send("long-history", Record::new("a").partition(index)).unwrap();
    }
    producer.flush().unwrap();
    // After this time, the records count as old.
    thread::sleep(Duration::from_millis(600));
    let mut reader = cluster.logs[CLIENT].reader().topics(["long-history"]).open().unwrap();
    let blockade = cluster.block(&SERVERS, HookPoint::BeforeRead);
    let start = Instant::now();
    while blockade.blocked.load(Ordering::SeqCst) < THREADS as usize && start.elapsed() < TIME_LIMIT {
        reader.poll(Duration::from_millis(10)).unwrap();
    }
    for disk in &cluster.disks {
        disk.set_hook(HookPoint::BeforeWrite, |_| {
            thread::sleep(Duration::from_millis(4));
            Ok(())
        });
    }
    blockade.outlast(THREADS as usize, || {
        write(&producer, "live");
        write(&producer, "live");
    });
}

#[test]
fn blocked_sync_of_one_partition_delays_no_sync_of_another() {
    let cluster = Cluster::start();
    let log = &cluster.logs[CLIENT];
    let synced = TopicConfig::new().durability(Durability::Sync);
    log.create_topic("stuck", synced.clone()).unwrap();
    log.create_topic("synced", synced.partitions(PARTITIONS)).unwrap();
    let producers = [CLIENT; 3].map(|node| cluster.producer(node));
    producers[0].send("stuck", Record::new("a")).unwrap().wait().unwrap();
    let leader = log.partition_states("stuck").unwrap()[0].leader.unwrap().0 as usize;
    let replica = cluster.logs[leader].raw_partition("stuck", 0).unwrap();
    let blockade = cluster.block_topic("stuck", &[leader], HookPoint::BeforeSync);
    // Each append requests another sync.
    for (end, producer) in (2..).zip(&producers) {
        let _ = producer.send("stuck", Record::new("a")).unwrap();
        wait_until(|| replica.log_end_offset() == Offset(end) && blockade.blocked.load(Ordering::SeqCst) > 0);
    }
    blockade.outlast(1, || write(&cluster.producer(CLIENT), "synced"));
}

#[test]
fn blocked_syncs_on_all_flush_threads_stop_no_other_partition() {
    let cluster = Cluster::start();
    let synced = TopicConfig::new().durability(Durability::Sync).partitions(PARTITIONS);
    let producer = cluster.producer(CLIENT);
    for topic in ["stuck", "synced"] {
        cluster.logs[CLIENT].create_topic(topic, synced.clone()).unwrap();
        write(&producer, topic);
    }
    let blockade = cluster.block_topic("stuck", &[1], HookPoint::BeforeSync);
    for index in 0..2 {
        let _ = producer.send("stuck", Record::new("a").partition(index)).unwrap();
        wait_until(|| blockade.blocked.load(Ordering::SeqCst) > index as usize);
    }
    blockade.outlast(2, || {
        // The maintenance thread syncs too, but only once a second.
        let producer = cluster.producer(CLIENT);
        for _ in 0..50 {
            write(&producer, "synced");
        }
    });
}

#[test]
fn blocked_transaction_markers_delay_no_other_partition() {
    let cluster = Cluster::start();
    let mut producer = cluster.logs[CLIENT].transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    for index in 0..PARTITIONS {
        transaction.send("history", Record::new("a").partition(index)).unwrap().wait().unwrap();
    }
    let blockade = cluster.block(&SERVERS, HookPoint::BeforeWrite);
    thread::scope(|scope| {
        scope.spawn(|| blockade.outlast(3, || cluster.use_live_topic()));
        transaction.commit().unwrap();
    });
}

#[test]
fn blocked_first_batch_of_a_transaction_delays_no_other_partition() {
    let cluster = Cluster::start();
    let mut producer = cluster.logs[CLIENT].transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    let blockade = cluster.block(&SERVERS, HookPoint::BeforeWrite);
    transaction.send("history", Record::new("a")).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| blockade.outlast(1, || cluster.use_live_topic()));
        transaction.commit().unwrap();
    });
}

#[test]
fn blocked_searches_by_time_delay_no_request_for_another_partition() {
    let cluster = Cluster::start();
    cluster.logs[CLIENT].create_topic("more-history", TopicConfig::new().partitions(PARTITIONS)).unwrap();
    write(&cluster.producer(CLIENT), "history");
    write(&cluster.producer(CLIENT), "more-history");
    let blockade = cluster.block(&SERVERS, HookPoint::BeforeRead);
    thread::scope(|scope| {
        for topic in ["history", "more-history"] {
            for index in 0..PARTITIONS {
                let mut reader = cluster.logs[CLIENT].reader().topics([topic]).open().unwrap();
                scope.spawn(move || reader.seek_to_time((topic, index), Timestamp(1)).unwrap());
            }
        }
        blockade.outlast(6, || {
            cluster.use_live_topic();
            let mut reader = cluster.logs[CLIENT].reader().topics(["live"]).open().unwrap();
            reader.seek_to_time(("live", 0), Timestamp(1)).unwrap();
            assert_eq!(cluster.logs[CLIENT].delete_records(("live", 0), Offset(1)).unwrap(), Offset(1));
        });
    });
}

#[test]
fn blocked_coordinators_delay_no_other_partition() {
    for topic in ["__consumer_offsets", "__transaction_state"] {
        let cluster = Cluster::start();
        let log = &cluster.logs[CLIENT];
        write(&cluster.producer(CLIENT), "history");
        let blockade = cluster.block_topic(topic, &SERVERS, HookPoint::BeforeWrite);
        thread::scope(|scope| {
            scope.spawn(|| blockade.outlast(1, || cluster.use_live_topic()));
            log.transactional_producer("id").open().unwrap();
            log.consumer("group").subscribe(["history"]).open().unwrap().poll(TIME_LIMIT).unwrap();
        });
    }
}

#[test]
fn blocked_appends_delay_no_role_change_of_another_partition() {
    let cluster = Cluster::start();
    let mut producer = cluster.producer(CLIENT);
    let blockade = cluster.block(&[0, 1], HookPoint::BeforeWrite);
    send(&producer, "history");
    // Both nodes block as the leader of one partition, and as a follower of node 2.
    blockade.outlast(4, || {
        cluster.logs[2].clone().close().unwrap();
        write(&cluster.producer(CLIENT), "live");
        cluster.logs[1].create_topic("new", TopicConfig::new().partitions(PARTITIONS).replication_factor(2)).unwrap();
        write(&cluster.producer(1), "new");
    });
    producer.flush().unwrap();
}

/// Moves all replicas of `history` off node 1.
fn move_history_away(cluster: &Cluster) {
    let plan = (0..PARTITIONS)
        .fold(ReassignmentPlan::new(), |plan, index| plan.assign(("history", index), [NodeId(0), NodeId(2)]));
    cluster.logs[CLIENT].cluster().unwrap().reassign(&plan).unwrap();
}

/// Needs node 1 to apply new metadata.
fn use_new_topic(cluster: &Cluster) {
    cluster.logs[1].create_topic("new", TopicConfig::new().partitions(PARTITIONS)).unwrap();
    write(&cluster.producer(1), "new");
}

#[test]
fn blocked_removal_of_a_moved_replica_delays_no_metadata() {
    let cluster = Cluster::start();
    let blockade = cluster.block(&[1], HookPoint::BeforeRemove);
    move_history_away(&cluster);
    blockade.outlast(1, || use_new_topic(&cluster));
}

#[test]
fn blocked_close_of_a_replica_that_is_moved_back_delays_no_other_move() {
    let cluster = Cluster::start();
    let log = &cluster.logs[CLIENT];
    let assign = |topic, nodes: &[u32]| {
        let plan = ReassignmentPlan::new().assign((topic, 0), nodes.iter().copied().map(NodeId));
        log.cluster().unwrap().reassign(&plan).unwrap();
    };
    let isr_size = |topic| cluster.logs[1].partition_states(topic).unwrap()[0].isr.len();
    write(&cluster.producer(CLIENT), "history");
    let blockade = cluster.block(&[1], HookPoint::BeforeSync);
    for topic in ["history", "live"] {
        assign(topic, &[0, 2]);
        wait_until(|| isr_size(topic) == 2);
    }
    blockade.outlast(1, || {
        assign("history", &[0, 2, 1]);
        assign("live", &[0, 2, 1]);
        wait_until(|| isr_size("live") == 3);
        assert_eq!(isr_size("history"), 2);
    });
    wait_until(|| isr_size("history") == 3);
}

#[test]
fn blocked_creation_of_a_replica_delays_no_metadata() {
    let cluster = Cluster::start();
    let blockade = cluster.block_topic("stalled", &[1], HookPoint::BeforeCreate);
    cluster.logs[CLIENT].create_topic("stalled", TopicConfig::new().partitions(PARTITIONS)).unwrap();
    blockade.outlast(1, || use_new_topic(&cluster));
}

#[test]
fn blocked_replica_delays_no_metadata_when_its_topic_is_reconfigured_and_deleted() {
    let cluster = Cluster::start();
    let producer = cluster.logs[CLIENT].producer().acks(taffrail::Acks::Leader).open().unwrap();
    let blockade = cluster.block(&[1], HookPoint::BeforeWrite);
    send(&producer, "history");
    blockade.outlast(3, || {
        let config = cluster.logs[1].describe_topic("history").unwrap().config;
        cluster.logs[1].set_topic_config("history", config.segment_bytes(1 << 20)).unwrap();
        cluster.logs[1].delete_topic("history").unwrap();
        use_new_topic(&cluster);
    });
}

#[test]
fn topic_is_created_again_before_the_files_of_its_predecessor_are_removed() {
    let cluster = Cluster::start();
    write(&cluster.producer(CLIENT), "history");
    // The first removal ends when node 1 knows the new topic. Those from the renamed directories last.
    let (first_sender, first) = crossbeam_channel::unbounded::<()>();
    let (sender, renamed) = crossbeam_channel::unbounded::<()>();
    let blocked = Arc::new(AtomicUsize::new(0));
    let blockade = Blockade { _sender: sender, blocked: Arc::clone(&blocked) };
    cluster.disks[1].set_hook(HookPoint::BeforeRemove, move |path| {
        let path = path.to_string_lossy();
        if path.contains("history") {
            blocked.fetch_add(1, Ordering::SeqCst);
            let receiver = if path.contains("-delete") { &renamed } else { &first };
            receiver.recv().unwrap_err();
        }
        Ok(())
    });
    cluster.logs[CLIENT].delete_topic("history").unwrap();
    blockade.outlast(1, || {
        cluster.logs[CLIENT].create_topic("history", TopicConfig::new()).unwrap();
        wait_until(|| cluster.logs[1].partition_states("history").is_ok_and(|states| states.len() == 1));
        drop(first_sender);
        let delivery = cluster.producer(CLIENT).send("history", Record::new("b")).unwrap();
        assert_eq!(delivery.wait().unwrap().offset, Offset::ZERO);
    });
    wait_until(|| cluster.disks[1].list("/log".as_ref()).unwrap().iter().all(|entry| !entry.name.ends_with("-delete")));
}

#[test]
fn replica_that_hangs_while_it_becomes_the_leader_hands_over() {
    let cluster = Cluster::start();
    let log = &cluster.logs[CLIENT];
    let states = || log.partition_states("history").unwrap();
    let index = states().iter().position(|state| state.leader != Some(NodeId(1))).unwrap();
    let first_epoch = states()[index].leader_epoch;
    let plan = ReassignmentPlan::new().assign(("history", index.try_into().unwrap()), [1, 0, 2].map(NodeId));
    write(&cluster.producer(CLIENT), "history");

    // The change of the role waits for the write that the replica has begun as a follower.
    let blockade = cluster.block(&[1], HookPoint::BeforeWrite);
    let producer = log.producer().acks(taffrail::Acks::Leader).open().unwrap();
    let record = || Record::new("a").partition(index.try_into().unwrap());
    producer.send("history", record()).unwrap().wait().unwrap();
    wait_until(|| blockade.blocked.load(Ordering::SeqCst) > 0);
    log.cluster().unwrap().reassign(&plan).unwrap();
    wait_until(|| states()[index].leader_epoch > first_epoch);
    blockade.outlast(1, || {
        let producer = cluster.producer(CLIENT);
        for _ in 0..100 {
            producer.send("history", record()).unwrap().wait().unwrap();
        }
        let state = &states()[index];
        assert!(state.leader_epoch.0 <= first_epoch.0 + 3, "the replica keeps resigning: {state:?}");
    });
}
