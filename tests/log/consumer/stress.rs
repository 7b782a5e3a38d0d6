//! Stress test: eight consumer threads read 64 partitions while records are produced and members join, leave or hang.
//!
//! Every record must be processed at least once, no partition may have two live owners, and each owner must see a key's
//! records in order and without gaps.
//!
//! Only a member that is about to hang has short timeouts. The others keep the defaults, so a busy machine cannot make
//! them expire.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use taffrail::config::{Durability, GroupConfig};
use taffrail::consumer::{ConsumerRecords, ListenerResult, RebalanceContext, RebalanceListener};
use taffrail::{Consumer, Error, Log, Record, Result, TopicConfig, TopicPartition};

use crate::support::{counts, wait_until};

const TOPIC: &str = "orders";
const GROUP: &str = "workers";
const PARTITIONS: u32 = 64;
const WORKERS: usize = 8;
const KEYS: u64 = 200;
/// The session timeout and maximum poll interval of a member that hangs.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of records that are produced but not yet processed.
const MAX_BACKLOG: u64 = 5_000;

/// The test fails if processing stalls for this long, which is much longer than any rebalance should take.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

struct SharedState {
    /// The number of times each record was processed, indexed by record id.
    times_processed: Vec<AtomicUsize>,
    /// The number of records that were processed at least once.
    distinct_processed: AtomicU64,
    /// The id of the worker that owns each partition.
    owners: Mutex<BTreeMap<u32, usize>>,
    /// The time at which each hanging worker joined with short timeouts, by worker id.
    hanging_since: Mutex<BTreeMap<usize, Instant>>,
    start: Instant,
    shutdown: AtomicBool,
    /// The number of partitions that were taken over from expired members.
    takeovers: AtomicU64,
}

/// The state of a worker that other threads can access.
struct Member {
    /// The way in which the worker should exit, or `None` while it should keep running.
    exit: Mutex<Option<ExitMode>>,
}

#[derive(Clone, Copy, Debug)]
enum ExitMode {
    Close,
    Drop,
    /// See [`join_and_hang`].
    Hang,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

impl SharedState {
    /// Waits until `condition` holds for the number of processed records. Dumps the group state and panics if
    /// processing stalls.
    fn wait_until(&self, log: &Log, condition: impl Fn(u64) -> bool) {
        let mut last = 0;
        let mut since = Instant::now();
        loop {
            let distinct_processed = self.distinct_processed.load(Ordering::SeqCst);
            if condition(distinct_processed) {
                return;
            }
            if distinct_processed != last {
                last = distinct_processed;
                since = Instant::now();
            }
            if since.elapsed() > STALL_TIMEOUT {
                let remaining = self.times_processed.iter().filter(|count| count.load(Ordering::SeqCst) == 0).count();
                eprintln!("{:#?}", log.describe_group(GROUP));
                eprintln!("{:#?} {:?}", log.describe_topic(TOPIC).map(|topic| topic.partitions), lock(&self.owners));
                panic!("stalled with {remaining} unprocessed records");
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Returns whether the worker has hung for long enough that the coordinator could have removed it from the group.
    fn may_have_expired(&self, worker_id: usize) -> bool {
        lock(&self.hanging_since).get(&worker_id).is_some_and(|since| since.elapsed() >= MEMBER_TIMEOUT)
    }
}

/// Tracks partition ownership and asserts that it is exclusive.
struct OwnershipListener {
    shared: Arc<SharedState>,
    worker_id: usize,
    /// The last sequence number read since the assignment, by partition and key.
    last_sequences: Arc<Mutex<BTreeMap<u32, BTreeMap<u64, u64>>>>,
}

impl RebalanceListener for OwnershipListener {
    fn on_partitions_assigned(
        &mut self,
        _: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        for TopicPartition { partition, .. } in partitions {
            let previous = lock(&self.shared.owners).insert(*partition, self.worker_id);
            if let Some(previous) = previous.filter(|previous| *previous != self.worker_id) {
                assert!(
                    self.shared.may_have_expired(previous),
                    "partition {partition} was assigned to worker {} while worker {previous} still owns it",
                    self.worker_id
                );
                self.shared.takeovers.fetch_add(1, Ordering::Relaxed);
            }
            lock(&self.last_sequences).insert(*partition, BTreeMap::new());
        }
        Ok(())
    }

    fn on_partitions_revoked(&mut self, _: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> ListenerResult {
        let mut owners = lock(&self.shared.owners);
        for TopicPartition { partition, .. } in partitions {
            if owners.get(partition) == Some(&self.worker_id) {
                owners.remove(partition);
            }
            lock(&self.last_sequences).remove(partition);
        }
        Ok(())
    }
}

/// Polls, processes and commits until asked to exit.
fn run_worker(log: &Log, shared: &Arc<SharedState>, worker_id: usize, member: &Member) -> Result<()> {
    let last_sequences = Arc::new(Mutex::new(BTreeMap::new()));
    let listener =
        OwnershipListener { shared: Arc::clone(shared), worker_id, last_sequences: Arc::clone(&last_sequences) };
    let builder = log.consumer(GROUP).subscribe([TOPIC]);
    let mut consumer = builder.max_bytes(2_000).rebalance_listener(listener).open()?;
    loop {
        let records = consumer.poll(Duration::from_millis(20))?;
        process(shared, worker_id, &records, &last_sequences);
        commit(&mut consumer, worker_id)?;
        let exit = if shared.shutdown.load(Ordering::SeqCst) { Some(ExitMode::Close) } else { *lock(&member.exit) };
        match exit {
            None => {}
            Some(ExitMode::Close) => return leave(shared, worker_id, || consumer.close()),
            Some(ExitMode::Drop) => {
                return leave(shared, worker_id, || {
                    drop(consumer);
                    Ok(())
                });
            }
            Some(ExitMode::Hang) => {
                leave(shared, worker_id, || consumer.close())?;
                return join_and_hang(log, shared, worker_id);
            }
        }
    }
}

/// Joins with short timeouts and polls until the member owns a partition. Then stops polling without leaving the group.
fn join_and_hang(log: &Log, shared: &SharedState, worker_id: usize) -> Result<()> {
    lock(&shared.hanging_since).insert(worker_id, Instant::now());
    let builder = log.consumer(GROUP).subscribe([TOPIC]);
    let mut consumer = builder.max_poll_interval(MEMBER_TIMEOUT).session_timeout(MEMBER_TIMEOUT).open()?;
    wait_until("the member owns a partition", || {
        // These records are neither processed nor committed, so the next owner must read them again.
        consumer.try_poll().unwrap();
        let assignment = consumer.assignment();
        let mut owners = lock(&shared.owners);
        for TopicPartition { partition, .. } in assignment {
            let owner = owners.entry(partition).or_insert(worker_id);
            if shared.may_have_expired(*owner) {
                *owner = worker_id;
            }
            assert!(
                *owner == worker_id || shared.may_have_expired(worker_id),
                "partition {partition} was assigned to worker {worker_id} while worker {owner} still owns it"
            );
        }
        owners.values().any(|owner| *owner == worker_id)
    });
    std::mem::forget(consumer);
    Ok(())
}

/// Removes the worker from `owners`, then calls `leave_group`. In this order, no partition is reassigned while `owners`
/// still lists the worker.
fn leave(shared: &SharedState, worker_id: usize, leave_group: impl FnOnce() -> Result<()>) -> Result<()> {
    lock(&shared.owners).retain(|_, owner| *owner != worker_id);
    leave_group()
}

fn process(
    shared: &SharedState,
    worker_id: usize,
    records: &ConsumerRecords,
    last_sequences: &Mutex<BTreeMap<u32, BTreeMap<u64, u64>>>,
) {
    for record in records {
        let owner = lock(&shared.owners).get(&record.partition()).copied();
        assert!(
            owner == Some(worker_id),
            "worker {worker_id} processed partition {}, which is owned by {owner:?}",
            record.partition()
        );
        let text = record.value_str().unwrap();
        let mut fields = text.split(':').map(|field| field.parse::<u64>().unwrap());
        let [key, sequence, record_id] = std::array::from_fn(|_| fields.next().unwrap());
        let mut last_sequences = lock(last_sequences);
        let last = last_sequences.entry(record.partition()).or_default().insert(key, sequence);
        assert!(
            last.is_none_or(|last| sequence == last + 1),
            "worker {worker_id} read sequence {sequence} of key {key} after {last:?}"
        );
        let record_id = usize::try_from(record_id).unwrap();
        if shared.times_processed[record_id].fetch_add(1, Ordering::SeqCst) == 0 {
            shared.distinct_processed.fetch_add(1, Ordering::SeqCst);
        }
    }
}

/// Commits asynchronously for workers with odd ids, and synchronously for the others.
fn commit(consumer: &mut Consumer, worker_id: usize) -> Result<()> {
    if !worker_id.is_multiple_of(2) {
        consumer.commit_with_callback(|_| {});
        return Ok(());
    }
    match consumer.commit() {
        // A rebalance rejected the commit. The next poll handles the rebalance.
        Err(Error::UnknownMemberId { .. } | Error::FencedMemberEpoch { .. } | Error::StaleMemberEpoch { .. }) => Ok(()),
        other => other,
    }
}

struct WorkerPool {
    log: Log,
    shared: Arc<SharedState>,
    threads: Vec<(Arc<Member>, JoinHandle<()>)>,
    spawned: usize,
}

impl WorkerPool {
    fn spawn(&mut self) {
        let worker_id = self.spawned;
        self.spawned += 1;
        let member = Arc::new(Member { exit: Mutex::new(None) });
        let log = self.log.clone();
        let shared = Arc::clone(&self.shared);
        let thread_member = Arc::clone(&member);
        let thread = std::thread::spawn(move || run_worker(&log, &shared, worker_id, &thread_member).unwrap());
        self.threads.push((member, thread));
    }

    fn stop_oldest(&mut self, exit: ExitMode) {
        let (member, thread) = self.threads.remove(0);
        *lock(&member.exit) = Some(exit);
        thread.join().unwrap();
    }
}

#[test]
fn all_records_are_processed_under_member_churn() {
    let records = counts::GROUP_RECORDS.get();
    let changes = counts::GROUP_CHANGES.get();
    let directory = tempfile::tempdir().unwrap();
    let groups = GroupConfig::new().heartbeat_interval(Duration::from_millis(50));
    let log = Log::builder(directory.path().join("data")).groups(groups).open().unwrap();
    let config = TopicConfig::new().partitions(PARTITIONS).durability(Durability::Os);
    log.create_topic(TOPIC, config).unwrap();
    let shared = Arc::new(SharedState {
        times_processed: (0..records).map(|_| AtomicUsize::new(0)).collect(),
        distinct_processed: AtomicU64::new(0),
        owners: Mutex::new(BTreeMap::new()),
        hanging_since: Mutex::new(BTreeMap::new()),
        start: Instant::now(),
        shutdown: AtomicBool::new(false),
        takeovers: AtomicU64::new(0),
    });
    let mut pool = WorkerPool { log: log.clone(), shared: Arc::clone(&shared), threads: Vec::new(), spawned: 0 };
    (0..WORKERS).for_each(|_| pool.spawn());
    let mut producer = log.producer().open().unwrap();
    let mut exit_modes = [ExitMode::Hang, ExitMode::Drop, ExitMode::Close].into_iter().cycle();
    let mut sequences = BTreeMap::<u64, u64>::new();
    let mut next_change = 0;
    for record_id in 0..records {
        let key = record_id * record_id % KEYS;
        let sequence = sequences.entry(key).or_default();
        *sequence += 1;
        let record = format!("{key}:{sequence}:{record_id}");
        let _ = producer.send(TOPIC, Record::new(&record).key(&format!("key-{key}"))).unwrap();
        if record_id >= next_change {
            next_change += records / changes + 1;
            if record_id > 0 {
                pool.stop_oldest(exit_modes.next().unwrap());
                pool.spawn();
            }
        }
        shared.wait_until(&log, |distinct_processed| record_id < distinct_processed + MAX_BACKLOG);
    }
    producer.flush().unwrap();
    shared.wait_until(&log, |distinct_processed| distinct_processed == records);
    wait_until("a partition is taken over from an expired member", || shared.takeovers.load(Ordering::Relaxed) > 0);
    shared.shutdown.store(true, Ordering::SeqCst);
    for (_, thread) in pool.threads {
        thread.join().unwrap();
    }
    let total: usize = shared.times_processed.iter().map(|count| count.load(Ordering::SeqCst)).sum();
    let takeovers = shared.takeovers.load(Ordering::Relaxed);
    println!(
        "{records} records, {} members, {takeovers} partitions taken over from expired members, {} \
             duplicates, {:.1} s",
        pool.spawned,
        total as u64 - records,
        shared.start.elapsed().as_secs_f64()
    );
    log.close().unwrap();
}
