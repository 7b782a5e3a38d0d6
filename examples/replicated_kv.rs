//! A replicated key-value store with compare-and-set, linearizable reads, failover and snapshots.
//!
//! ```text
//! cargo run --release --features raft --example replicated_kv
//! ```
//!
//! `Store` is the whole database. The rest starts three nodes and increments a counter, while first one writer is
//! isolated and then the next is killed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;
use std::{fs, thread};

use taffrail::consumer::Position;
use taffrail::producer::Appender;
use taffrail::types::{LeaderEpoch, TopicId};
use taffrail::{ClusterConfig, Error, InProcessNetwork, Log, NodeId, Offset, Reader, Record, Retention, TopicConfig};

type AppResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
type State = BTreeMap<String, u64>;

const WAL: (&str, u32) = ("wal", 0);
const TIMEOUT: Duration = Duration::from_secs(30);

/// One node's copy of the database. Any node can read, and a node becomes the writer by writing.
struct Store {
    log: Log,
    /// The result of the records before the reader's position. A missing key counts as 0.
    state: State,
    reader: Reader,
    appender: Option<Appender>,
    /// A directory that all nodes can read. In production, it would be an object store or a request to a peer.
    snapshots: PathBuf,
}

impl Store {
    fn open(log: Log, snapshots: PathBuf) -> AppResult<Self> {
        let mut reader = log.reader().partitions([WAL]).open()?;
        // With an explicit position, the reader reports deleted records instead of skipping them.
        reader.seek(WAL, Offset(0))?;
        Ok(Self { log, state: State::new(), reader, appender: None, snapshots })
    }

    /// Returns a value that reflects every write that finished before this call, on any node.
    fn get(&mut self, key: &str) -> AppResult<u64> {
        self.apply_to(self.log.high_watermark(WAL)?)?;
        Ok(self.local_value(key))
    }

    /// Sets `key` to `new` if it is `expected`, and returns whether it was. After an error, the outcome is unknown.
    fn compare_and_set(&mut self, key: &str, expected: u64, new: u64) -> AppResult<bool> {
        loop {
            let mut appender = match self.appender.take() {
                Some(appender) => appender,
                None => self.log.appender(WAL).delivery_timeout(TIMEOUT).open()?,
            };
            self.apply_to(appender.next_offset())?;
            if self.local_value(key) != expected {
                // Without an append, nothing would reveal that another node has taken over.
                let latest = self.get(key)?;
                if latest != expected {
                    self.appender = Some(appender);
                    return Ok(false);
                }
            }
            match appender.append(&[Record::new(&new.to_string()).key(key)])?.wait() {
                Ok(_) => {
                    self.appender = Some(appender);
                    return Ok(true);
                }
                Err(Error::AppendConflict { .. }) => {} // Nothing was written, so take over and compare again.
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Saves a snapshot, and deletes the records that it covers.
    fn trim(&self) -> AppResult<Offset> {
        let position = self.reader.position(WAL)?;
        save_snapshot(&self.snapshots, position, &self.state)?;
        Ok(self.log.delete_records(WAL, position.offset)?)
    }

    fn apply_to(&mut self, end: Offset) -> AppResult<()> {
        loop {
            match self.reader.poll_to(WAL, end, TIMEOUT) {
                Ok(None) => return Ok(()),
                Ok(Some(records)) => {
                    for record in &records {
                        let key = record.key_str().ok_or("a record has no key")?;
                        self.state.insert(key.to_owned(), record.value_str().unwrap_or_default().parse()?);
                    }
                }
                Err(Error::OffsetOutOfRange { requested, log_start_offset, .. }) if requested < log_start_offset => {
                    let (position, state) = load_snapshot(&self.snapshots, log_start_offset)?;
                    self.reader.seek(WAL, position)?;
                    self.state = state;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    fn local_value(&self, key: &str) -> u64 {
        self.state.get(key).copied().unwrap_or(0)
    }
}

fn save_snapshot(directory: &Path, position: Position, state: &State) -> AppResult<()> {
    let file = tempfile::NamedTempFile::new_in(directory)?;
    let epoch = position.leader_epoch.map(|epoch| epoch.0);
    let topic_id = position.topic_id.map(|id| id.0);
    serde_json::to_writer(&file, &(epoch, topic_id, state))?;
    file.as_file().sync_all()?;
    file.persist(directory.join(format!("{}.json", position.offset)))?;
    #[cfg(unix)]
    fs::File::open(directory)?.sync_all()?;
    Ok(())
}

/// Loads the oldest snapshot from which a log that starts at `log_start` can be replayed.
fn load_snapshot(directory: &Path, log_start: Offset) -> AppResult<(Position, State)> {
    let mut offsets = Vec::new();
    for entry in fs::read_dir(directory)? {
        if let Some(offset) = entry?.file_name().to_string_lossy().strip_suffix(".json") {
            offsets.push(Offset(offset.parse()?));
        }
    }
    let offset = offsets.into_iter().filter(|offset| *offset >= log_start).min().ok_or("a snapshot is missing")?;
    let bytes = fs::read(directory.join(format!("{offset}.json")))?;
    let (epoch, topic_id, state): (Option<i32>, Option<[u8; 16]>, State) = serde_json::from_slice(&bytes)?;
    let position = Position::from(offset).leader_epoch(epoch.map(LeaderEpoch)).topic_id(topic_id.map(TopicId));
    Ok((position, state))
}

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const KEY: &str = "counter";
const WRITES_PER_ROUND: u64 = 100;

pub(crate) fn main() -> ExitCode {
    if let Err(error) = run() {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run() -> AppResult<()> {
    let root = tempfile::tempdir()?;
    let network = InProcessNetwork::new();
    let mut logs = start_cluster(root.path(), &network)?;
    // The first replica leads the partition, and the second is elected next. Writing is fastest on the leader.
    let replicas = logs[&NODES[0]].partition_states(WAL.0)?.remove(0).replicas;
    let mut open = |id| Store::open(logs.remove(&id).ok_or("unknown node")?, root.path().to_owned());
    let mut first = open(replicas[0])?;
    let mut second = open(replicas[1])?;
    let mut third = open(replicas[2])?;

    let mut counts = Counts::default();
    counts.increment(&mut first, &mut third)?;
    let value = first.get(KEY)?;
    network.disconnect(replicas[0]);
    println!("isolated the writer, node {}, which tries to replace {value}", replicas[0]);
    let late_write = thread::spawn(move || (first.compare_and_set(KEY, value, value + 1), first));
    counts.increment(&mut second, &mut third)?;
    network.reconnect(replicas[0]);
    let (result, mut first) = late_write.join().map_err(|_| "the writer panicked")?;
    let was_set = result?;
    counts.writes += u64::from(was_set);
    println!("node {} took over; the late compare-and-set returned {was_set}", replicas[1]);

    counts.increment(&mut second, &mut third)?;
    println!("saved a snapshot, and deleted the records below offset {}", second.trim()?);
    network.disconnect(replicas[1]); // To the other nodes, this is a crash.
    println!("killed the writer, node {}; node {} continues from the snapshot", replicas[1], replicas[0]);
    counts.increment(&mut first, &mut third)?;

    let Counts { writes, stale_reads } = counts;
    let lost = writes.abs_diff(third.get(KEY)?);
    println!("writes {writes}, lost {lost}, stale reads {stale_reads}");
    if lost > 0 || stale_reads > 0 {
        return Err("the store is not linearizable".into());
    }
    Ok(())
}

#[derive(Default)]
struct Counts {
    writes: u64,
    stale_reads: u64,
}

impl Counts {
    /// Increments the counter repeatedly on one node, and reads it on another after each write.
    fn increment(&mut self, writer: &mut Store, observer: &mut Store) -> AppResult<()> {
        let mut value = writer.get(KEY)?;
        for _ in 0..WRITES_PER_ROUND {
            let was_set = writer.compare_and_set(KEY, value, value + 1)?;
            self.writes += u64::from(was_set);
            value = observer.get(KEY)?;
            self.stale_reads += u64::from(value < self.writes);
        }
        Ok(())
    }
}

fn start_cluster(directory: &Path, network: &InProcessNetwork) -> AppResult<BTreeMap<NodeId, Log>> {
    // With the default timeouts, a failover would take several seconds.
    let cluster = ClusterConfig::new("example", NODES)
        .heartbeat_interval(Duration::from_millis(100))
        .session_timeout(Duration::from_secs(1))
        .election_timeout(Duration::from_millis(300))
        .shutdown_timeout(Duration::from_millis(500));
    let mut logs = BTreeMap::new();
    for id in NODES {
        let builder = Log::builder(directory.join(format!("node-{id}"))).format_if_empty(true);
        logs.insert(id, builder.cluster(id, cluster.clone(), network.join(id)).open()?);
    }
    let log = &logs[&NODES[0]];
    log.create_topic(WAL.0, TopicConfig::new().replication_factor(3).retention(Retention::forever()))?;
    Ok(logs)
}
