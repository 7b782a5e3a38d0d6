//! Damages the files of a log while it is running.
//!
//! Two logs execute the same steps, and only one of them is damaged. Every step must have the same result in both,
//! because no damage touches a segment. The first steps damage only derived files, and include restarts. The later ones
//! damage the other files too. The log must then not stop, because an open would rightly report such damage.
//!
//! A tiered log finally runs out of space while its store is down, and must keep its segments.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::ErrorKind;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use taffrail::clock::{Clock as _, ManualClock};
use taffrail::config::{CleanerConfig, DiskQuota, JournalConfig, QuotaPolicy, TieringConfig};
use taffrail::partition::TruncateMode;
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::testkit::LogTestExt as _;
use taffrail::tiering::{MemoryObjectStore, StoreFault};
use taffrail::{CleanupPolicy, Log, Offset, Partition, ReadOptions, Record, Result, Retention, Timestamp, TopicConfig};

use crate::machine::START;
use crate::plan::{one_in, weighted};
use crate::support::counts::RUNNING_DAMAGE_SEEDS;
use crate::support::damage::files_in;
use crate::trace;

const DIRECTORY: &str = "/log";
const TOPIC: &str = "t";
const PARTITION_DIRECTORY: &str = "/log/t-0";
/// The timestamps are so close together that many are equal, and that a flipped bit can turn one into another.
const TIMESTAMP_JITTER: i64 = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Append,
    Commit,
    Abort,
    Roll,
    Idle,
    Read,
    SearchTimestamps,
    Compact,
    DeleteRecords,
    Truncate,
    Backup,
    ReopenPartition,
    Restart,
    Kill,
    Damage,
}

/// The files that a step may damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Targets {
    Derived,
    AllButSegments,
}

/// Only `aborted.taffrail` shows that a segment had a transaction index, so a run destroys only one of the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expendable {
    TxnIndexes,
    TxnChecksums,
}

#[derive(Clone, Copy, Debug)]
enum Change {
    Delete,
    Shorten { len: usize },
    Zero { start: usize, len: usize },
    Flip { position: usize, bit: u8 },
}

#[derive(Clone, Debug)]
struct Plan {
    seed: u64,
    topic: TopicConfig,
    is_tiered: bool,
    is_compacted: bool,
    quota: Option<DiskQuota>,
    expendable: Expendable,
}

impl Plan {
    fn new(seed: u64, rng: &mut Rng) -> Self {
        let is_compacted = one_in(rng, 3);
        let is_tiered = one_in(rng, 4);
        let topic = TopicConfig::new()
            .partitions(1)
            .cleanup_policy(if is_compacted { CleanupPolicy::Compact } else { CleanupPolicy::Delete })
            .retention(Retention::forever())
            .segment_bytes(rng.choice([2 << 10, 1 << 20]).unwrap())
            .index_interval_bytes(rng.choice([1, 1, 200]).unwrap())
            .remote_storage(is_tiered)
            .upload_interval(Duration::from_secs(1));
        let policy = rng.choice([None, Some(QuotaPolicy::RejectWrites), Some(QuotaPolicy::DeleteOldest)]).unwrap();
        let quota = policy.map(|policy| DiskQuota::new(1 << 30, policy));
        let expendable = weighted(rng, &[(2, Expendable::TxnIndexes), (1, Expendable::TxnChecksums)]);
        Self { seed, topic, is_tiered, is_compacted, quota, expendable }
    }

    fn choose_step(&self, targets: Targets, rng: &mut Rng) -> Step {
        let may_stop = u32::from(targets == Targets::Derived);
        let steps = [
            (12, Step::Append),
            (4, Step::Commit),
            (6, Step::Abort),
            (2, Step::Roll),
            (8, Step::Idle),
            (3, Step::Read),
            (3, Step::SearchTimestamps),
            (3 * u32::from(self.is_compacted), Step::Compact),
            (u32::from(!self.is_compacted), Step::DeleteRecords),
            (2 * u32::from(!self.is_tiered), Step::Truncate),
            (1, Step::Backup),
            (may_stop, Step::ReopenPartition),
            (2 * may_stop, Step::Restart),
            (may_stop, Step::Kill),
            (14, Step::Damage),
        ];
        weighted(rng, &steps)
    }
}

/// A log with its disk, store and clock.
struct Node {
    plan: Plan,
    storage: MemoryStorage,
    store: Arc<MemoryObjectStore>,
    clock: Arc<ManualClock>,
    log: Log,
    starts: u64,
    backups: u32,
    /// Earlier log end offsets at which no transaction was open.
    ends: Vec<Offset>,
    /// The smallest timestamp of the next record.
    time: Timestamp,
}

impl Node {
    fn new(plan: &Plan) -> Self {
        let storage = MemoryStorage::new(plan.seed);
        let store = Arc::default();
        let clock = Arc::new(ManualClock::at(START));
        let log = open(plan, &storage, &store, &clock, 0);
        log.create_topic(TOPIC, plan.topic.clone()).unwrap();
        Self { plan: plan.clone(), storage, store, clock, log, starts: 0, backups: 0, ends: Vec::new(), time: START }
    }

    fn partition(&self) -> Partition {
        self.log.raw_partition(TOPIC, 0).unwrap()
    }

    /// Executes a step other than damage, and describes its result.
    fn execute(&mut self, step: Step, rng: &mut Rng) -> Result<String> {
        let start = self.partition().log_start_offset();
        let end = self.partition().log_end_offset();
        self.ends.retain(|offset| (start..end).contains(offset));
        self.ends.push(end);
        let earlier_end = *rng.choice(&self.ends).unwrap();
        match step {
            Step::Append => self.append(rng)?,
            Step::Commit | Step::Abort => self.transact(step, rng)?,
            Step::Roll => self.partition().roll()?,
            Step::Idle => self.pass_time(Duration::from_secs(rng.choice([11, 61]).unwrap())),
            Step::Read => return self.read_from_each_offset(),
            Step::SearchTimestamps => return self.search_each_timestamp(),
            Step::Compact => _ = self.log.compact((TOPIC, 0))?,
            Step::DeleteRecords => _ = self.partition().delete_records(earlier_end)?,
            Step::Truncate => _ = self.partition().truncate_to(earlier_end, TruncateMode::Force)?,
            Step::Backup => return self.read_backup(),
            Step::ReopenPartition => self.log.reopen_partition((TOPIC, 0))?,
            Step::Restart => {
                self.log.clone().close()?;
                self.start();
            }
            Step::Kill => {
                self.storage = self.storage.kill();
                self.start();
            }
            Step::Damage => {}
        }
        let partition = self.partition();
        assert!(partition.recovery().is_intact(), "{step:?}: {:?}", partition.recovery());
        Ok(format!("{:?}", [partition.log_start_offset(), partition.last_stable_offset(), partition.log_end_offset()]))
    }

    fn start(&mut self) {
        self.starts += 1;
        self.log = open(&self.plan, &self.storage, &self.store, &self.clock, self.starts);
    }

    fn pass_time(&self, duration: Duration) {
        for _ in 0..3 {
            self.clock.advance(duration / 3);
            while self.log.next_tick().is_some_and(|tick| tick <= self.clock.monotonic()) {
                self.log.tick();
            }
        }
    }

    fn next_record(&mut self, rng: &mut Rng) -> Record<'static> {
        self.time.0 += rng.i64(0..=1);
        let timestamp = Timestamp(self.time.0 + rng.i64(0..TIMESTAMP_JITTER));
        Record::new("value").key(rng.choice(["a", "b", "c", "d", "e", "f", "g", "h"]).unwrap()).timestamp(timestamp)
    }

    fn append(&mut self, rng: &mut Rng) -> Result<()> {
        let mut producer = self.log.producer().idempotent(rng.bool()).open()?;
        for _ in 0..rng.u32(1..8) {
            for _ in 0..rng.u32(1..3) {
                drop(producer.send(TOPIC, self.next_record(rng))?);
            }
            producer.flush()?;
        }
        Ok(())
    }

    fn transact(&mut self, ending: Step, rng: &mut Rng) -> Result<()> {
        let mut producer = self.log.transactional_producer(rng.choice(["x", "y"]).unwrap()).open()?;
        let transaction = producer.begin()?;
        for _ in 0..rng.u32(1..3) {
            transaction.send(TOPIC, self.next_record(rng))?.wait()?;
            if one_in(rng, 8) {
                self.partition().roll()?;
            }
        }
        if ending == Step::Commit {
            transaction.commit()?;
        } else {
            transaction.abort()?;
        }
        // Neither call waits until its marker is committed.
        self.partition().sync()?;
        // Until the coordinator has seen that, it would write the marker again after a truncation, at a time that
        // depends on the background work.
        self.pass_time(Duration::from_millis(30));
        Ok(())
    }

    /// Lists the committed records of the first batch that has any, from each offset. Empty batches are not compared,
    /// because compaction ends one at each leader epoch, and damage can make an open start another epoch.
    fn read_from_each_offset(&self) -> Result<String> {
        let partition = self.partition();
        let mut text = String::new();
        let end = partition.last_stable_offset();
        let read = |offset| partition.read(offset, ReadOptions::new().max_bytes(1));
        for offset in partition.log_start_offset().0..end.0 {
            let mut fetched = read(Offset(offset))?;
            while fetched.records().next().is_none() && fetched.next_offset() < end {
                let position = fetched.next_offset();
                fetched = read(position)?;
                assert!(fetched.next_offset() > position, "a read from {position} has not advanced");
            }
            let offsets: Vec<_> = fetched.records().map(|record| record.offset().0).collect();
            writeln!(text, "from {offset}: {offsets:?}, then {}", fetched.next_offset()).unwrap();
        }
        Ok(text)
    }

    fn search_each_timestamp(&self) -> Result<String> {
        let partition = self.partition();
        let mut text = String::new();
        for timestamp in START.0..=self.time.0 + TIMESTAMP_JITTER {
            let found = partition.offset_for_timestamp(Timestamp(timestamp))?;
            writeln!(text, "at {timestamp}: {:?}", found.map(|found| found.offset)).unwrap();
        }
        Ok(text)
    }

    /// Makes a backup, and lists its committed records.
    fn read_backup(&mut self) -> Result<String> {
        self.backups += 1;
        let directory = format!("/backup{}", self.backups);
        self.log.backup(&directory)?;
        let backup = Log::builder(&directory).storage(self.storage.shared()).open_read_only()?;
        let mut partition = backup.partition((TOPIC, 0))?;
        let end = partition.status()?.last_stable_offset;
        let mut offsets = Vec::new();
        loop {
            let fetched = partition.read(ReadOptions::new())?;
            offsets.extend(fetched.records().map(|record| record.offset().0));
            if fetched.next_offset() >= end {
                return Ok(format!("{offsets:?}"));
            }
        }
    }

    /// Returns the checksums in the names of the index checkpoints, by the offset and the sizes that they describe.
    fn index_checksums(&self) -> BTreeMap<String, String> {
        let entries = self.storage.list(PARTITION_DIRECTORY.as_ref()).unwrap();
        let checkpoints = entries.iter().filter(|entry| entry.name.starts_with("indexed-"));
        let parts = checkpoints.map(|entry| entry.name.rsplit_once('-').unwrap());
        parts.map(|(sizes, checksum)| (sizes.to_owned(), checksum.to_owned())).collect()
    }

    /// The log never indexes a segment's first batch. A zeroed entry does, and is correct if that batch has one record.
    fn has_index_entry_for_first_batch(&self) -> bool {
        let mut indexes = files_in(&self.storage, PARTITION_DIRECTORY);
        indexes.retain(|path| path.extension().is_some_and(|extension| extension == "index"));
        indexes.iter().any(|path| self.storage.contents(path).unwrap().starts_with(&[0; 8]))
    }

    /// Returns whether an aborted transaction began in a segment that has since been deleted.
    fn has_abort_from_deleted_segment(&self) -> bool {
        let files = files_in(&self.storage, PARTITION_DIRECTORY);
        let with_extension =
            |wanted: &'static str| files.iter().filter(move |path| path.extension() == Some(wanted.as_ref()));
        let bases =
            with_extension("log").map(|path| path.file_stem().unwrap().to_str().unwrap().parse::<u64>().unwrap());
        let first_base = bases.min().unwrap();
        // An entry of 34 bytes has the transaction's first offset at position 10.
        let begins_earlier = |entry: &[u8; 34]| u64::from_be_bytes(entry[10..18].try_into().unwrap()) < first_base;
        with_extension("txnindex")
            .any(|path| self.storage.contents(path).unwrap().as_chunks().0.iter().any(begins_earlier))
    }

    fn damage(&self, targets: Targets, intact: &MemoryStorage, rng: &mut Rng) {
        let Some(path) = self.choose_file(targets, rng) else { return };
        let mut bytes = self.storage.contents(&path).unwrap().to_vec();
        // The check of a time index entry starts at the previous one, so such a file is damaged once at a time.
        let is_damaged = bytes.iter().zip(&intact.contents(&path).unwrap_or_default()).any(|(own, other)| own != other);
        if is_damaged && path.extension().is_some_and(|extension| extension == "timeindex") {
            return;
        }
        let change = self.choose_change(&path, bytes.len(), rng);
        trace(format_args!("    {} of {} bytes: {change:?}", path.display(), bytes.len()));
        match change {
            Change::Delete => self.storage.remove(&path).unwrap(),
            Change::Shorten { len } => self.storage.set_contents(&path, &bytes[..len]).unwrap(),
            Change::Zero { start, len } => {
                bytes[start..start + len].fill(0);
                self.storage.set_contents(&path, &bytes).unwrap();
            }
            Change::Flip { position, bit } => self.storage.flip_bit(&path, position as u64, bit).unwrap(),
        }
    }

    /// Chooses a kind of file, and then a file of that kind. Prefers the topic's indexes, and its newest files.
    fn choose_file(&self, targets: Targets, rng: &mut Rng) -> Option<PathBuf> {
        let wants_index = !one_in(rng, if targets == Targets::Derived { 4 } else { 2 });
        let mut by_kind: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
        for path in files_in(&self.storage, DIRECTORY) {
            let kind = path.file_name().unwrap().to_str().unwrap().replace(char::is_numeric, "");
            let is_index = path.starts_with(PARTITION_DIRECTORY) && kind.ends_with("index");
            let is_target = match targets {
                Targets::Derived => is_derived(&kind),
                Targets::AllButSegments => !kind.starts_with(".lo"),
            };
            let is_spared = match kind.as_str() {
                "aborted.taffrail" => self.plan.expendable != Expendable::TxnChecksums,
                // The log start offset is stored in these two files, so a run damages only one of them.
                "inventory.taffrail" => self.plan.seed.is_multiple_of(2),
                "log-start-offset-checkpoint" => !self.plan.seed.is_multiple_of(2),
                _ => false,
            };
            if is_target && !is_spared && is_index == wants_index {
                by_kind.entry(kind).or_default().push(path);
            }
        }
        let mut paths = rng.choice(by_kind.into_values())?;
        if rng.bool() { paths.pop() } else { rng.choice(paths) }
    }

    fn choose_change(&self, path: &Path, len: usize, rng: &mut Rng) -> Change {
        if len == 0 {
            return Change::Delete;
        }
        // The last entries of an index have the most uses.
        let position = if rng.bool() { rng.usize(len.saturating_sub(24)..len) } else { rng.usize(..len) };
        let is_txn_index = path.extension().is_some_and(|extension| extension == "txnindex");
        let may_destroy = u32::from(!is_txn_index || self.plan.expendable == Expendable::TxnIndexes);
        // In a number, the last byte has the flips that are hardest to notice.
        let last_of_four = (position | 3).min(len - 1);
        let changes = [
            (may_destroy, Change::Delete),
            (may_destroy, Change::Shorten { len: position }),
            (1, Change::Zero { start: position, len: rng.usize(1..=len - position) }),
            (5, Change::Flip { position, bit: rng.u8(..8) }),
            (5, Change::Flip { position: last_of_four, bit: rng.u8(..3) }),
        ];
        weighted(rng, &changes)
    }

    fn fill_disk_during_outage(&mut self, rng: &mut Rng) {
        self.store.intercept(|_| Some(StoreFault::Fail(ErrorKind::TimedOut)));
        let local_start = self.partition().local_log_start_offset();
        self.storage.set_capacity(Some(self.storage.used_bytes()));
        // The appends may use up space that was preallocated or reserved.
        for _ in 0..20 {
            let _outcome = self.append(rng);
        }
        self.pass_time(Duration::from_secs(3));
        assert!(self.partition().local_log_start_offset() == local_start, "a segment was evicted without verification");
    }
}

fn open(
    plan: &Plan,
    storage: &MemoryStorage,
    store: &Arc<MemoryObjectStore>,
    clock: &Arc<ManualClock>,
    starts: u64,
) -> Log {
    let mut builder = Log::builder(DIRECTORY)
        .storage(storage.shared())
        .clock(Arc::clone(clock) as _)
        .background_threads(false)
        .seed(plan.seed << 16 | starts)
        .cleaner(CleanerConfig::new().dedupe_buffer_size(64 << 10))
        .journal(JournalConfig::new().max_bytes(8 << 10).min_partitions(1))
        .disk_reserve_bytes(4 << 10);
    if plan.is_tiered {
        builder = builder.object_store(Arc::clone(store) as _).tiering(TieringConfig::new().object_bytes(1024));
    }
    if let Some(quota) = plan.quota {
        builder = builder.disk_quota(quota);
    }
    builder.open().unwrap()
}

fn is_derived(kind: &str) -> bool {
    let prefixes = [".index", ".timeindex", ".txnindex", ".snapshot", "aborted", "indexed", "timestamps", "append-"];
    prefixes.iter().any(|prefix| kind.starts_with(prefix))
}

struct Twins {
    intact: Node,
    damaged: Node,
    /// The checksums of correct indexes that differed from the intact ones. A checkpoint outlasts a rebuild.
    incomparable_checksums: BTreeSet<String>,
}

impl Twins {
    fn step(&mut self, step: Step, targets: Targets, rng: &mut Rng) {
        trace(format_args!("{step:?}"));
        if step == Step::Damage {
            return self.damaged.damage(targets, &self.intact.storage, rng);
        }
        let seed = rng.u64(..);
        let expected = self.intact.execute(step, &mut Rng::with_seed(seed));
        let expected = expected.unwrap_or_else(|error| panic!("{step:?} fails without damage: {error}"));
        let found = match self.damaged.execute(step, &mut Rng::with_seed(seed)) {
            Ok(found) => found,
            // A backup reads the directory as another process would, and reports the damage that an open reports.
            Err(_) if step == Step::Backup && targets == Targets::AllButSegments => return,
            Err(error) => panic!("{step:?} fails: {error}"),
        };
        for (found, expected) in found.lines().zip(expected.lines()) {
            assert!(found == expected, "{step:?} gives {found} instead of {expected}");
        }
        assert!(found == expected, "{step:?} gives a different number of results");

        // Damage can make an open start another leader epoch, and the checksums cover that field of the last batches.
        let has_other_epoch = self.damaged.partition().leader_epoch() != self.intact.partition().leader_epoch();
        if has_other_epoch || self.damaged.has_index_entry_for_first_batch() {
            self.incomparable_checksums.extend(self.damaged.index_checksums().into_values());
            return;
        }
        let true_checksums = self.intact.index_checksums();
        for (sizes, checksum) in self.damaged.index_checksums() {
            if self.incomparable_checksums.contains(&checksum) {
                continue;
            }
            // A rebuilt transaction index is correct, but omits the aborted records that were compacted or deleted.
            let has_aborts = !sizes.ends_with("-0");
            if has_aborts && (self.intact.plan.is_compacted || self.intact.has_abort_from_deleted_segment()) {
                continue;
            }
            let is_wrong = true_checksums.get(&sizes).is_some_and(|expected| *expected != checksum);
            assert!(!is_wrong, "{step:?} has recorded damage in the checksum of {sizes}");
        }
    }
}

fn run(seed: u64) {
    let rng = &mut Rng::with_seed(seed);
    let plan = Plan::new(seed, rng);
    trace(format_args!("{plan:?}"));
    let mut twins =
        Twins { intact: Node::new(&plan), damaged: Node::new(&plan), incomparable_checksums: BTreeSet::new() };
    for (targets, count) in [(Targets::Derived, 60), (Targets::AllButSegments, 25)] {
        for _ in 0..count {
            twins.step(plan.choose_step(targets, rng), targets, rng);
        }
        for step in [Step::SearchTimestamps, Step::Read] {
            twins.step(step, targets, rng);
        }
    }
    if plan.is_tiered {
        twins.intact.fill_disk_during_outage(rng);
    }
}

#[test]
fn damage_under_a_running_log_changes_no_result() {
    crate::check_seeds(RUNNING_DAMAGE_SEEDS.seeds(), |seed| {
        catch_unwind(|| run(seed)).map_err(|panic| {
            let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
            message.unwrap_or_default().to_owned()
        })
    });
}
