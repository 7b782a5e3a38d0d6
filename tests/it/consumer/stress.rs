//! Stress test: eight consumer threads read 64 partitions while records are produced and members join, leave or hang.
//!
//! Every record must be processed at least once, no partition may have two live owners, and each owner must see a key's
//! records in order and without gaps.
//!
//! A member that does not poll for 500 ms is removed from the group. That can happen to any member on a busy machine,
//! so such a member no longer counts as live and does not fail the test.
//!
//! `TAFFRAIL_GROUP_RECORDS` sets the number of records, and `TAFFRAIL_GROUP_CHANGES` the number of membership changes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use taffrail::config::{Durability, GroupConfig};
use taffrail::consumer::{ConsumerRecords, RebalanceContext, RebalanceListener};
use taffrail::{Consumer, Error, Log, Record, Result, TopicConfig, TopicPartition};

use crate::support::env_count;

const TOPIC: &str = "orders";
const GROUP: &str = "workers";
const PARTITIONS: u32 = 64;
const WORKERS: usize = 8;
const KEYS: u64 = 200;
/// The session timeout and maximum poll interval.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum number of records that are produced but not yet processed.
const MAX_BACKLOG: u64 = 5_000;

/// Much longer than any rebalance should take.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

struct SharedState {
    /// The number of times each record was processed, indexed by record id.
    processed: Vec<AtomicUsize>,
    distinct: AtomicU64,
    published: AtomicU64,
    owners: Mutex<BTreeMap<u32, usize>>,
    members: Mutex<BTreeMap<usize, Arc<Member>>>,
    start: Instant,
    shutdown: AtomicBool,
    takeovers: AtomicU64,
}

/// The state of a worker that other threads can access.
struct Member {
    /// Start of the last poll, in nanoseconds since the test started. The group's timer cannot start earlier.
    last_poll: AtomicU64,
    exit: Mutex<Option<ExitMode>>,
}

#[derive(Clone, Copy, Debug)]
enum ExitMode {
    Close,
    Drop,
    /// The consumer stops polling but is never dropped.
    Leak,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

impl SharedState {
    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap()
    }

    /// Waits until `condition` holds for the number of processed records. Dumps the group state and aborts if
    /// processing stalls.
    fn wait_until(&self, log: &Log, condition: impl Fn(u64) -> bool) {
        let (mut last, mut since) = (0, Instant::now());
        loop {
            let distinct = self.distinct.load(Ordering::SeqCst);
            if condition(distinct) {
                return;
            }
            if distinct != last {
                (last, since) = (distinct, Instant::now());
            }
            if since.elapsed() > STALL_TIMEOUT {
                let remaining = self.processed.iter().filter(|count| count.load(Ordering::SeqCst) == 0).count();
                eprintln!("stalled with {remaining} unprocessed records: {:#?}", log.describe_group(GROUP));
                eprintln!("{:#?} {:?}", log.describe_topic(TOPIC).map(|topic| topic.partitions), lock(&self.owners));
                std::process::abort();
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Returns whether the member has gone long enough without polling to have been removed.
    fn may_have_expired(&self, member: usize) -> bool {
        let members = lock(&self.members);
        let Some(member) = members.get(&member) else { return true };
        Duration::from_nanos(self.now() - member.last_poll.load(Ordering::SeqCst)) >= MEMBER_TIMEOUT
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
    fn on_partitions_assigned(&mut self, _: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> Result<()> {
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

    fn on_partitions_revoked(&mut self, _: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> Result<()> {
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
    let builder =
        log.consumer(GROUP).subscribe([TOPIC]).max_poll_interval(MEMBER_TIMEOUT).session_timeout(MEMBER_TIMEOUT);
    let mut consumer = builder.max_bytes(2_000).rebalance_listener(listener).open()?;
    loop {
        member.last_poll.store(shared.now(), Ordering::SeqCst);
        let records = consumer.poll(Duration::from_millis(20))?;
        process(shared, worker_id, member, &records, &last_sequences);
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
            Some(ExitMode::Leak) => {
                std::mem::forget(consumer);
                return Ok(());
            }
        }
    }
}

/// Clears the worker's ownership before it leaves, and so before its partitions can be reassigned.
fn leave(shared: &SharedState, worker_id: usize, leave_group: impl FnOnce() -> Result<()>) -> Result<()> {
    lock(&shared.owners).retain(|_, owner| *owner != worker_id);
    leave_group()
}

fn process(
    shared: &SharedState,
    worker_id: usize,
    member: &Member,
    records: &ConsumerRecords,
    last_sequences: &Mutex<BTreeMap<u32, BTreeMap<u64, u64>>>,
) {
    let may_have_expired =
        || Duration::from_nanos(shared.now() - member.last_poll.load(Ordering::SeqCst)) >= MEMBER_TIMEOUT;
    for record in records {
        let owner = lock(&shared.owners).get(&records.partition()).copied();
        assert!(
            owner == Some(worker_id) || may_have_expired(),
            "worker {worker_id} processed partition {}, which is owned by {owner:?}",
            records.partition()
        );
        let text = record.value_str().unwrap();
        let mut fields = text.split(':').map(|field| field.parse::<u64>().unwrap());
        let [key, sequence, record_id] = std::array::from_fn(|_| fields.next().unwrap());
        let mut last_sequences = lock(last_sequences);
        let last = last_sequences.entry(records.partition()).or_default().insert(key, sequence);
        assert!(
            last.is_none_or(|last| sequence == last + 1),
            "worker {worker_id} read sequence {sequence} of key {key} after {last:?}"
        );
        let record_id = usize::try_from(record_id).unwrap();
        if shared.processed[record_id].fetch_add(1, Ordering::SeqCst) == 0 {
            shared.distinct.fetch_add(1, Ordering::SeqCst);
        }
    }
}

fn commit(consumer: &mut Consumer, worker_id: usize) -> Result<()> {
    if !worker_id.is_multiple_of(2) {
        consumer.commit_async(|_| {});
        return Ok(());
    }
    match consumer.commit() {
        // The member was removed, which the next poll handles.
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
        let member = Arc::new(Member { last_poll: AtomicU64::new(self.shared.now()), exit: Mutex::new(None) });
        lock(&self.shared.members).insert(worker_id, Arc::clone(&member));
        let (log, shared, thread_member) = (self.log.clone(), Arc::clone(&self.shared), Arc::clone(&member));
        let thread = std::thread::spawn(move || {
            // A failure in any worker aborts the test.
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                run_worker(&log, &shared, worker_id, &thread_member)
            }));
            match result {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    eprintln!("{worker_id}: {error}");
                    std::process::abort();
                }
                Err(_) => std::process::abort(),
            }
        });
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
    let records = env_count("TAFFRAIL_GROUP_RECORDS", 60_000);
    let changes = env_count("TAFFRAIL_GROUP_CHANGES", 12);
    let directory = tempfile::tempdir().unwrap();
    let groups = GroupConfig::new().session_timeout(MEMBER_TIMEOUT).heartbeat_interval(Duration::from_millis(50));
    let log = Log::builder(directory.path().join("data")).groups(groups).open().unwrap();
    let config = TopicConfig::new().partitions(PARTITIONS).durability(Durability::Os);
    log.create_topic(TOPIC, config).unwrap();
    let shared = Arc::new(SharedState {
        processed: (0..records).map(|_| AtomicUsize::new(0)).collect(),
        distinct: AtomicU64::new(0),
        published: AtomicU64::new(0),
        owners: Mutex::new(BTreeMap::new()),
        members: Mutex::new(BTreeMap::new()),
        start: Instant::now(),
        shutdown: AtomicBool::new(false),
        takeovers: AtomicU64::new(0),
    });
    let mut pool = WorkerPool { log: log.clone(), shared: Arc::clone(&shared), threads: Vec::new(), spawned: 0 };
    (0..WORKERS).for_each(|_| pool.spawn());
    let producer = log.producer().open().unwrap();
    let mut exit_modes = [ExitMode::Leak, ExitMode::Drop, ExitMode::Close].into_iter().cycle();
    let (mut sequences, mut next_change) = (BTreeMap::<u64, u64>::new(), 0);
    for record_id in 0..records {
        let key = record_id * record_id % KEYS;
        let sequence = sequences.entry(key).or_default();
        *sequence += 1;
        let record = format!("{key}:{sequence}:{record_id}");
        producer.send(TOPIC, Record::new(&record).key(&format!("key-{key}"))).unwrap();
        shared.published.store(record_id + 1, Ordering::SeqCst);
        if record_id >= next_change {
            next_change += records / changes + 1;
            if record_id > 0 {
                pool.stop_oldest(exit_modes.next().unwrap());
                pool.spawn();
            }
        }
        shared.wait_until(&log, |distinct| record_id < distinct + MAX_BACKLOG);
    }
    producer.flush().unwrap();
    shared.wait_until(&log, |distinct| distinct == records);
    shared.shutdown.store(true, Ordering::SeqCst);
    for (_, thread) in pool.threads {
        thread.join().unwrap();
    }
    let total: usize = shared.processed.iter().map(|count| count.load(Ordering::SeqCst)).sum();
    let takeovers = shared.takeovers.load(Ordering::Relaxed);
    println!(
        "{records} records, {} members, {takeovers} partitions taken over from expired members, {} \
             duplicates, {:.1} s",
        pool.spawned,
        total as u64 - records,
        shared.start.elapsed().as_secs_f64()
    );
    assert!(takeovers > 0, "expected a takeover from an expired member");
    log.close().unwrap();
}
