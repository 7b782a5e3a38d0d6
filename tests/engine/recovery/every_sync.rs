//! Fails each sync of a generated workload in turn, continues, and then loses power.
//!
//! The workload notes what each successful call has promised, as *facts* such as "topic 3". After the failure, a copy
//! of the storage loses power after each step, and must still show exactly those facts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use fastrand::Rng;
use taffrail::admin::OffsetResetTarget;
use taffrail::clock::ManualClock;
use taffrail::config::{Durability, JournalConfig, Retention};
use taffrail::partition::TruncateMode;
use taffrail::storage::{Fault, MemoryStorage, Operation, OperationKind, Storage as _};
use taffrail::testkit::LogTestExt as _;
use taffrail::{Log, LogBuilder, Offset, Partition, Record, Result, Segment, Timestamp, TopicConfig};

use crate::support::{counts, sample, wal};

const DIRECTORY: &str = "var/lib/data";
const BACKUP: &str = "mnt/disk/backup";
const PARTITIONS: u32 = 4;
/// The failed step counts too. Later steps would mostly hide a missing sync behind their own.
const STEPS_AFTER_FAILURE: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Step {
    Append,
    /// Closes the subject, and hard-links the files whose names end in this suffix.
    CloseAndLink(&'static str),
    Roll,
    Truncate,
    DeleteRecords,
    /// Sets a partition's user metadata, or creates a topic.
    ChangeMetadata,
    CommitOffsets,
    Transaction,
    Backup,
}

/// What the application does after an error, before it tries again.
#[derive(Clone, Copy, Debug)]
enum Reaction {
    Continue,
    Restart,
    Kill,
}

const REACTIONS: [Reaction; 3] = [Reaction::Continue, Reaction::Restart, Reaction::Kill];

#[derive(Default)]
struct Promises {
    /// Whether each fact must be present or absent.
    facts: BTreeMap<String, bool>,
    /// The acknowledged records that a step may remove.
    records: Vec<(Offset, String)>,
}

impl Promises {
    fn add(&mut self, fact: String) {
        self.facts.insert(fact, true);
    }

    fn remove_record(&mut self, index: usize, remove: impl FnOnce(Offset) -> Result<Offset>) -> Result<()> {
        let Some((offset, value)) = self.records.get(index).cloned() else { return Ok(()) };
        self.facts.remove(&value);
        remove(offset)?;
        self.records.remove(index);
        self.facts.insert(value, false);
        Ok(())
    }
}

trait Subject: Sized {
    const STEPS: &[Step];
    fn start(storage: &MemoryStorage, durability: Durability) -> Result<Self>;
    /// `name` differs for each attempt.
    fn step(&mut self, step: Step, name: String, promises: &mut Promises) -> Result<()>;
    fn facts(&self, storage: &MemoryStorage) -> Result<BTreeSet<String>>;
}

impl Subject for Segment {
    const STEPS: &[Step] = &[Step::CloseAndLink(""), Step::CloseAndLink(".log")];

    fn start(storage: &MemoryStorage, _: Durability) -> Result<Self> {
        let builder = Self::builder(DIRECTORY, Offset(0)).storage(storage.shared());
        builder.clone().open().or_else(|_| builder.create())
    }

    fn step(&mut self, _: Step, name: String, promises: &mut Promises) -> Result<()> {
        self.append(&mut wal::batch(1, &name))?;
        self.sync()?;
        promises.add(name);
        Ok(())
    }

    fn facts(&self, _: &MemoryStorage) -> Result<BTreeSet<String>> {
        self.read(Offset(0)).map(|record| Ok(record?.value_str().unwrap().to_owned())).collect()
    }
}

impl Subject for Partition {
    const STEPS: &[Step] = &[
        Step::Append,
        Step::CloseAndLink(""),
        Step::CloseAndLink(".log"),
        Step::Roll,
        Step::Truncate,
        Step::Truncate,
        Step::DeleteRecords,
        Step::ChangeMetadata,
    ];

    fn start(storage: &MemoryStorage, durability: Durability) -> Result<Self> {
        wal::try_open(storage, DIRECTORY, wal::config().index_interval_bytes(1).durability(durability))
    }

    fn step(&mut self, step: Step, name: String, promises: &mut Promises) -> Result<()> {
        if self.poison_cause().is_some() {
            self.reopen()?;
        }
        match step {
            Step::Roll => self.roll()?,
            Step::Truncate => {
                let last = promises.records.len().saturating_sub(1);
                promises.remove_record(last, |offset| self.truncate_to(offset, TruncateMode::Force))?;
            }
            Step::DeleteRecords => promises.remove_record(0, |offset| self.delete_records(offset.plus(1)))?,
            Step::ChangeMetadata => {
                self.set_user_metadata(name.as_bytes())?;
                promises.add(name);
            }
            _ => {
                let offset = self.append(&mut wal::batch(1, &name))?.offsets.start;
                self.sync()?;
                promises.records.push((offset, name.clone()));
                promises.add(name);
            }
        }
        Ok(())
    }

    fn facts(&self, _: &MemoryStorage) -> Result<BTreeSet<String>> {
        let mut facts: BTreeSet<_> = wal::read_all(self)?.into_iter().map(|(_, value)| value).collect();
        facts.extend(self.user_metadata()?.map(|value| String::from_utf8_lossy(&value).into_owned()));
        if self.recovery().is_intact() {
            return Ok(facts);
        }
        Ok(BTreeSet::from([format!("{:?}", self.recovery())]))
    }
}

fn log_builder(storage: &MemoryStorage, directory: &str) -> LogBuilder {
    Log::builder(directory)
        .storage(storage.shared())
        .clock(Arc::new(ManualClock::at(Timestamp(1_000_000))))
        .background_threads(false)
        .seed(1)
        .disk_reserve_bytes(0)
        .journal(JournalConfig::new().max_bytes(3_000))
}

fn log_facts(log: &Log) -> Result<BTreeSet<String>> {
    let mut facts = BTreeSet::from_iter(log.list_topics()?);
    facts.extend(log.list_groups()?.into_iter().map(|group| group.name.clone()));
    for index in 0..PARTITIONS {
        for record in log.partition(("t", index))?.range(..) {
            facts.insert(record?.value_str().unwrap().to_owned());
        }
    }
    if log.recovery_problems().is_empty() {
        return Ok(facts);
    }
    Ok(BTreeSet::from([format!("{:?}", log.recovery_problems())]))
}

impl Subject for Log {
    const STEPS: &[Step] = &[
        Step::CloseAndLink(".log"),
        Step::Roll,
        Step::DeleteRecords,
        Step::ChangeMetadata,
        Step::CommitOffsets,
        Step::Transaction,
        Step::Backup,
        Step::Backup,
    ];

    fn start(storage: &MemoryStorage, _: Durability) -> Result<Self> {
        let log = log_builder(storage, DIRECTORY).open()?;
        log.ensure_topic("t", TopicConfig::new().partitions(PARTITIONS).retention(Retention::forever()))?;
        Ok(log)
    }

    fn step(&mut self, step: Step, name: String, promises: &mut Promises) -> Result<()> {
        self.tick();
        let partitions = (0..PARTITIONS).map(|index| self.raw_partition("t", index)).collect::<Result<Vec<_>>>()?;
        for partition in partitions.iter().filter(|partition| partition.poison_cause().is_some()) {
            self.reopen_partition(partition.name().clone())?;
        }
        match step {
            Step::Roll => partitions[0].roll()?,
            Step::DeleteRecords => promises.remove_record(0, |offset| self.delete_records(("t", 0), offset.plus(1)))?,
            Step::ChangeMetadata => {
                self.create_topic(&name, TopicConfig::new())?;
                promises.add(name);
            }
            Step::CommitOffsets => {
                self.reset_group_offsets(&name, "t", OffsetResetTarget::Latest)?;
                promises.add(name);
            }
            Step::Transaction => {
                let mut producer = self.transactional_producer("id").open()?;
                let transaction = producer.begin()?;
                transaction.send("t", Record::new("aborted").partition(1))?.wait()?;
                transaction.abort()?;
                promises.facts.insert("aborted".to_owned(), false);
                let transaction = producer.begin()?;
                for index in [1, 2] {
                    transaction.send("t", Record::new(&format!("{name}/{index}")).partition(index))?.wait()?;
                }
                transaction.commit()?;
                promises.add(format!("{name}/1"));
                promises.add(format!("{name}/2"));
            }
            Step::Backup => {
                promises.facts.retain(|fact, _| !fact.starts_with("backup of "));
                self.backup(BACKUP)?;
                for (fact, is_present) in promises.facts.clone() {
                    promises.facts.insert(format!("backup of {fact}"), is_present);
                }
            }
            _ => {
                // Appending to all partitions before the first sync makes them use the journal.
                let offset = partitions[0].log_end_offset();
                for (index, partition) in partitions.iter().enumerate() {
                    let _ = partition.append(&mut wal::batch(1, &format!("{name}/{index}")))?;
                }
                for partition in &partitions {
                    partition.sync()?;
                }
                promises.records.push((offset, format!("{name}/0")));
                promises.facts.extend((0..PARTITIONS).map(|index| (format!("{name}/{index}"), true)));
            }
        }
        Ok(())
    }

    fn facts(&self, storage: &MemoryStorage) -> Result<BTreeSet<String>> {
        let mut facts = log_facts(self)?;
        if storage.list(Path::new(BACKUP)).is_ok() {
            let backup = log_builder(storage, BACKUP).restore_backup_in_place()?;
            facts.extend(log_facts(&backup)?.iter().map(|fact| format!("backup of {fact}")));
        }
        Ok(facts)
    }
}

/// One run of a workload with one failed sync.
#[derive(Clone, Debug)]
struct Case {
    seed: u64,
    steps: Vec<Step>,
    durability: Durability,
    fault: Fault,
    reaction: Reaction,
    power_losses: u64,
}

impl Case {
    /// Fails the sync that has the given `index` among those that `is_selected`. Returns `false` if there are fewer.
    fn run<S: Subject>(&self, index: usize, is_selected: fn(&Operation) -> bool) -> bool {
        let mut storage = MemoryStorage::new(self.seed + index as u64);
        let failed = fail_sync(&storage, self.fault, index, is_selected);
        let mut subject: Option<S> = None;
        let mut promises = Promises::default();
        let mut checked_steps = 0;
        for (number, &step) in self.steps.iter().enumerate() {
            let describe = || format!("in step {number}, after failing {}, in {self:?}", failed.get().unwrap());
            if let Step::CloseAndLink(suffix) = step {
                subject = None;
                link_files(&storage, suffix, number);
                continue;
            }
            for attempt in 0.. {
                let result = subject.take().map_or_else(|| S::start(&storage, self.durability), Ok);
                let name = format!("{step:?}-{number}-{attempt}");
                let result = result.and_then(|started| subject.insert(started).step(step, name, &mut promises));
                let Err(error) = result else { break };
                assert!(failed.get().is_some(), "{error}");
                assert!(attempt < 3, "{error} {}", describe());
                match self.reaction {
                    Reaction::Continue if attempt == 0 => continue,
                    Reaction::Continue | Reaction::Restart => {}
                    Reaction::Kill => storage = storage.kill(),
                }
                subject = None;
            }
            if failed.get().is_some() {
                self.check_power_losses::<S>(&storage, &promises, &describe());
                checked_steps += 1;
            }
            if checked_steps == STEPS_AFTER_FAILURE {
                break;
            }
        }
        failed.get().is_some()
    }

    fn check_power_losses<S: Subject>(&self, storage: &MemoryStorage, promises: &Promises, context: &str) {
        for outcome in 0..self.power_losses {
            let survivor = storage.snapshot().crash(self.seed + storage.operation_count() + outcome);
            let facts = S::start(&survivor, self.durability).and_then(|subject| subject.facts(&survivor));
            let facts = facts.unwrap_or_else(|error| panic!("{error} {context}"));
            for (fact, &is_present) in &promises.facts {
                let problem = if is_present { "is lost" } else { "has returned" };
                assert!(facts.contains(fact) == is_present, "{fact} {problem} {context}; found {facts:?}");
            }
        }
    }
}

/// Returns a cell that receives the failed operation.
fn fail_sync(
    storage: &MemoryStorage,
    fault: Fault,
    index: usize,
    is_selected: fn(&Operation) -> bool,
) -> Arc<OnceLock<Operation>> {
    let failed = Arc::new(OnceLock::new());
    let cell = Arc::clone(&failed);
    let count = AtomicUsize::new(0);
    storage.fail_when(move |operation| {
        if !matches!(operation.kind, OperationKind::Sync | OperationKind::SyncDirectory) || !is_selected(operation) {
            return None;
        }
        let earlier = count.fetch_add(1, Ordering::Relaxed);
        if earlier != index {
            return None;
        }
        cell.set(operation.clone()).unwrap();
        Some(fault)
    });
    failed
}

fn link_files(storage: &MemoryStorage, suffix: &str, copy: usize) {
    let mut paths = storage.paths();
    paths.retain(|path| !path.has_root() && path.to_string_lossy().ends_with(suffix));
    for (index, path) in paths.iter().enumerate() {
        storage.link(path, Path::new(&format!("/link-{copy}-{index}"))).unwrap();
    }
}

fn fail_each_sync<S: Subject>(seeds: std::ops::Range<u64>, power_losses: u64) {
    for seed in seeds {
        let mut random = Rng::with_seed(seed);
        let mut steps = [S::STEPS, &[Step::Append; 6]].concat();
        random.shuffle(&mut steps);
        steps.insert(0, Step::Append);
        steps.push(Step::Append);
        let durability = random.choice([Durability::Sync, Durability::Os]).unwrap();
        for index in sample(0..usize::MAX) {
            // A sync can also fail for lack of space, which much of the code tolerates in a write.
            let fault = random.choice([Fault::SyncFailure, Fault::NoSpace]).unwrap();
            let reaction = random.choice(REACTIONS).unwrap();
            let case = Case { seed, steps: steps.clone(), durability, fault, reaction, power_losses };
            let has_failed = case.run::<S>(index, |_| true);
            if !has_failed {
                break;
            }
        }
    }
}

/// Fails each selected sync of a fixed workload, with each reaction.
fn fail_selected_syncs<S: Subject>(steps: &[Step], is_selected: fn(&Operation) -> bool) {
    for reaction in REACTIONS {
        let (durability, fault) = (Durability::Sync, Fault::SyncFailure);
        let case = Case { seed: 0, steps: steps.to_vec(), durability, fault, reaction, power_losses: 4 };
        let failures = (0..usize::MAX).take_while(|&index| case.run::<S>(index, is_selected)).count();
        assert!(failures > 0);
    }
}

#[test]
fn segment_keeps_its_promises_after_any_failed_sync() {
    fail_each_sync::<Segment>(counts::FAILED_SYNC_SEEDS.seeds(), 4);
}

#[test]
fn partition_keeps_its_promises_after_any_failed_sync() {
    fail_each_sync::<Partition>(counts::FAILED_SYNC_SEEDS.seeds(), 3);
}

#[test]
fn log_and_backup_keep_their_promises_after_any_failed_sync() {
    fail_each_sync::<Log>(counts::LOG_FAILED_SYNC_SEEDS.seeds(), 1);
}

const APPEND_TO_LINK: &[Step] = &[Step::Append, Step::CloseAndLink(".log"), Step::Append];

#[test]
fn append_to_a_linked_segment_waits_for_the_sync_of_its_directory() {
    fail_selected_syncs::<Partition>(APPEND_TO_LINK, |sync| sync.path == Path::new(DIRECTORY));
}

#[test]
fn reopened_segment_repeats_a_failed_sync_of_its_directories() {
    fail_selected_syncs::<Segment>(APPEND_TO_LINK, |sync| sync.kind == OperationKind::SyncDirectory);
}

#[test]
fn reopened_segment_rewrites_the_records_of_a_failed_sync() {
    fail_selected_syncs::<Segment>(&[Step::Append; 4], |sync| sync.kind == OperationKind::Sync);
}

#[test]
fn backup_repeats_the_failed_sync_after_replacing_a_linked_segment() {
    let steps = [Step::Append, Step::Backup, Step::CloseAndLink(".log"), Step::Append, Step::Backup];
    fail_selected_syncs::<Log>(&steps, |sync| sync.path.ends_with("backup/t-0"));
}

#[test]
fn partition_does_not_open_while_an_ancestor_cannot_be_synced() {
    let storage = MemoryStorage::new(1);
    storage.fail_when(|operation| (operation.path == Path::new("var")).then_some(Fault::SyncFailure));
    for attempt in 0..3 {
        assert!(Partition::start(&storage, Durability::Sync).is_err(), "attempt {attempt} succeeded");
    }
}

/// An index entry that returned after a power loss could point into the value of a newer record.
#[test]
fn truncation_fails_if_the_offset_index_cannot_be_synced() {
    let storage = MemoryStorage::new(1);
    let partition = Partition::start(&storage, Durability::Sync).unwrap();
    for _ in 0..4 {
        wal::append(&partition, 1, "value");
    }
    partition.roll().unwrap();
    let failed = fail_sync(&storage, Fault::SyncFailure, 0, |sync| sync.path.extension() == Some("index".as_ref()));
    let result = partition.truncate_to(Offset(1), TruncateMode::Force);
    assert!(failed.get().is_some());
    result.unwrap_err();
}
