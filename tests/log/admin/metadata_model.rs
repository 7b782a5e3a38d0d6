//! Runs random topic admin commands under power loss and I/O errors. Acknowledged commands must be durable, and failed
//! commands must be atomic.
//!
//! Set `TEST_SCALE=soak` to inject a crash at every operation.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it. `storage.snapshot()` copies the in-memory storage, and is unrelated to metadata snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::Retention;
use taffrail::partition::ReadLimit;
use taffrail::storage::{Fault, MemoryStorage, OperationKind, Storage};
use taffrail::testkit::LogTestExt as _;
use taffrail::types::TopicId;
use taffrail::{
    BatchBuilder, Error, ErrorKind, Log, Offset, Partition, ReadOptions, Record, Result, Timestamp, TopicConfig,
};

use crate::support::{counts, fault_stride, scaled, seeds};

const TOPIC_NAMES: [&str; 4] = ["audit", "billing", "claims", "drafts"];

/// The expected state of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
struct TopicModel {
    /// The topic id, or `None` if it is unknown because the create command returned an error.
    id: Option<TopicId>,
    partitions: u32,
    retention_bytes: u64,
    /// The log start offset of partition 0.
    start_offset: u64,
    /// The record values in partition 0.
    values: Vec<String>,
}

type Model = BTreeMap<String, TopicModel>;

#[derive(Clone, Debug)]
enum Command {
    Create { name: String, partitions: u32, retention_bytes: u64 },
    Delete { name: String },
    AddPartitions { name: String, count: u32 },
    Configure { name: String, retention_bytes: u64 },
    Append { name: String, values: Vec<String> },
    DeleteRecords { name: String, before_offset: u64 },
}

/// A deterministic random number generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

/// Generates commands that are valid for the current model.
struct CommandGenerator {
    random: Random,
    /// Makes every generated value and setting unique.
    count: u64,
}

impl CommandGenerator {
    fn seeded(seed: u64) -> Self {
        Self { random: Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)), count: 0 }
    }

    fn next(&mut self, model: &Model) -> Command {
        self.count += 1;
        let name = TOPIC_NAMES[usize::try_from(self.random.below(TOPIC_NAMES.len() as u64)).unwrap()].to_owned();
        let Some(topic) = model.get(&name) else {
            let partitions = 1 + u32::try_from(self.random.below(3)).unwrap();
            return Command::Create { name, partitions, retention_bytes: 1_000_000 + self.count };
        };
        match self.random.below(6) {
            0 | 1 => Command::Delete { name },
            2 if topic.partitions < 6 => Command::AddPartitions { name, count: 1 },
            3 => Command::Configure { name, retention_bytes: 1_000_000 + self.count },
            4 if !topic.values.is_empty() => {
                let before_offset = topic.start_offset + 1 + self.random.below(topic.values.len() as u64);
                Command::DeleteRecords { name, before_offset }
            }
            _ => {
                let values = 0..=self.random.below(3);
                Command::Append { name, values: values.map(|value| format!("{}-{value}", self.count)).collect() }
            }
        }
    }
}

fn config(partitions: u32, retention_bytes: u64) -> TopicConfig {
    TopicConfig::new().partitions(partitions).retention(Retention::forever().bytes(retention_bytes))
}

fn append(partition: &Partition, values: &[String]) -> Result<()> {
    let mut batch = BatchBuilder::new();
    for value in values {
        batch.push(&Record::new(value))?;
    }
    partition.append(&mut batch)?.wait()
}

/// Returns the model after `command`. `id` is used if the command creates a topic.
fn apply_to_model(model: &Model, command: &Command, id: Option<TopicId>) -> Model {
    let mut model = model.clone();
    let mut change = |name: &String, change: &dyn Fn(&mut TopicModel)| change(model.get_mut(name).unwrap());
    match command {
        Command::Create { name, partitions, retention_bytes } => {
            let topic = TopicModel {
                id,
                partitions: *partitions,
                retention_bytes: *retention_bytes,
                start_offset: 0,
                values: Vec::new(),
            };
            model.insert(name.clone(), topic);
        }
        Command::Delete { name } => {
            model.remove(name);
        }
        Command::AddPartitions { name, count } => change(name, &|topic| topic.partitions += count),
        Command::Configure { name, retention_bytes } => change(name, &|topic| topic.retention_bytes = *retention_bytes),
        Command::Append { name, values } => change(name, &|topic| topic.values.extend(values.iter().cloned())),
        Command::DeleteRecords { name, before_offset } => change(name, &|topic| {
            topic.values.drain(..usize::try_from(before_offset - topic.start_offset).unwrap());
            topic.start_offset = *before_offset;
        }),
    }
    model
}

/// Runs a command and returns the topic id if it created a topic.
fn run(log: &Log, model: &Model, command: &Command) -> Result<Option<TopicId>> {
    match command {
        Command::Create { name, partitions, retention_bytes } => {
            log.create_topic(name, config(*partitions, *retention_bytes)).map(Some)
        }
        Command::Delete { name } => log.delete_topic(name).map(|()| None),
        Command::AddPartitions { name, count } => {
            let before = model[name].partitions;
            let added = log.increase_partitions_to(name, before + count)?;
            assert_eq!((added.previous_count, added.new_count), (before, before + count));
            Ok(None)
        }
        Command::Configure { name, retention_bytes } => {
            log.set_topic_config(name, config(model[name].partitions, *retention_bytes)).map(|()| None)
        }
        Command::Append { name, values } => append(&log.raw_partition(name, 0)?, values).map(|()| None),
        Command::DeleteRecords { name, before_offset } => {
            log.raw_partition(name, 0)?.delete_records(Offset(*before_offset)).map(|_| None)
        }
    }
}

fn open(storage: &MemoryStorage) -> Result<Log> {
    /// Each open needs a different seed, so that topic ids are not repeated.
    static SEED: AtomicU64 = AtomicU64::new(0);
    let seed = SEED.fetch_add(1, Ordering::Relaxed);
    Log::builder("data").storage(storage.shared()).background_threads(false).seed(seed).open()
}

/// Reads the actual state of a log.
fn observe(log: &Log) -> Model {
    let observe_topic = |name: String| {
        let description = log.describe_topic(&name).unwrap();
        let partition = log.partition((&name, 0)).unwrap();
        let mut values = Vec::new();
        let mut offset = partition.log_start_offset();
        while offset < partition.log_end_offset() {
            let fetched = partition.try_read(offset, ReadOptions::new().up_to(ReadLimit::LogEnd)).unwrap();
            values.extend(fetched.records().map(|record| record.value_str().unwrap().to_owned()));
            offset = fetched.next_offset();
        }
        assert_eq!(
            description.config.get_partitions() as usize,
            description.partitions.len(),
            "{name} is missing partitions"
        );
        let topic = TopicModel {
            id: Some(description.id),
            partitions: description.config.get_partitions(),
            retention_bytes: description.config.get_retention().get_bytes().unwrap(),
            start_offset: partition.log_start_offset().0,
            values,
        };
        (name, topic)
    };
    log.list_topics().unwrap().into_iter().map(observe_topic).collect()
}

/// Compares two models, ignoring the topic ids that `expected` does not know.
fn matches_model(actual: &Model, expected: &Model) -> bool {
    let topic_matches = |(actual, expected): (&TopicModel, &TopicModel)| {
        let id = expected.id.or(actual.id);
        *actual == TopicModel { id, ..expected.clone() }
    };
    actual.keys().eq(expected.keys()) && actual.values().zip(expected.values()).all(topic_matches)
}

/// Asserts that the log matches one of `models` and has exactly the corresponding directories. Returns its state.
fn assert_matches_any(log: &Log, storage: &MemoryStorage, models: &[Model], context: &dyn Fn() -> String) -> Model {
    let actual = observe(log);
    let has_match = models.iter().any(|model| matches_model(&actual, model));
    assert!(has_match, "{}: found\n{actual:#?}\nexpected one of\n{models:#?}", context());
    let names = actual.iter().flat_map(|(name, topic)| (0..topic.partitions).map(move |n| format!("{name}-{n}")));
    let expected_dirs: BTreeSet<String> = names.chain(["__taffrail_metadata-0".to_owned()]).collect();
    let entries = storage.list(Path::new("data")).unwrap().into_iter();
    let actual_dirs: BTreeSet<String> = entries.filter(|entry| entry.is_directory).map(|entry| entry.name).collect();
    assert_eq!(actual_dirs, expected_dirs, "{}: directories", context());
    actual
}

/// Runs commands until one fails, and returns the possible resulting states.
fn run_until_error(log: &Log, model: &Model, commands: &[Command]) -> Vec<Model> {
    let mut model = model.clone();
    for command in commands {
        match run(log, &model, command) {
            Ok(id) => model = apply_to_model(&model, command, id),
            Err(_) => return vec![apply_to_model(&model, command, None), model],
        }
    }
    vec![model]
}

/// Opens the log and runs `command_count` commands. Then repeats that run with a power loss at each storage operation
/// selected by `counts::CRASH_STRIDE`, and checks that the recovered log is consistent and usable. Returns the storage
/// and model from the run without a crash.
fn crash_at_each_operation(
    base: &MemoryStorage,
    model: &Model,
    generator: &mut CommandGenerator,
    command_count: usize,
    seed: u64,
) -> (MemoryStorage, Model) {
    let baseline = base.snapshot();
    let log = open(&baseline).unwrap();
    let mut expected = assert_matches_any(&log, &baseline, std::slice::from_ref(model), &|| format!("seed {seed}"));
    let mut planned = Vec::new();
    for _ in 0..command_count {
        let command = generator.next(&expected);
        let id = run(&log, &expected, &command).unwrap();
        expected = apply_to_model(&expected, &command, id);
        planned.push(command);
    }
    let operations = baseline.operation_count();
    let stride = counts::CRASH_STRIDE.get();
    for operation in (seed % stride..operations).step_by(usize::try_from(stride).unwrap() * fault_stride()) {
        let crashed = base.snapshot();
        crashed.crash_at(operation);
        let models = match open(&crashed) {
            Ok(log) => run_until_error(&log, model, &planned),
            Err(_) => vec![model.clone()],
        };
        let after_crash = crashed.crash(seed ^ operation);
        let context = || format!("seed {seed}, crash at operation {operation} of {operations}, commands {planned:?}");
        let log = open(&after_crash).unwrap_or_else(|error| panic!("{}: {error}", context()));
        let mut actual = assert_matches_any(&log, &after_crash, &models, &context);
        for _ in 0..2 {
            let command = generator.next(&actual);
            let id = run(&log, &actual, &command).unwrap_or_else(|error| panic!("{}: {command:?}: {error}", context()));
            actual = apply_to_model(&actual, &command, id);
        }
        drop(log);
        let log = open(&after_crash).unwrap_or_else(|error| panic!("{}: {error}", context()));
        assert_matches_any(&log, &after_crash, &[actual], &context);
    }
    std::mem::forget(log);
    (baseline.kill(), expected)
}

/// Returns the first `1 / divisor` of the configured seeds, for expensive tests.
fn reduced_seeds(divisor: u64) -> std::ops::Range<u64> {
    let range = seeds();
    range.start..range.start + (range.end - range.start).div_ceil(divisor)
}

#[test]
fn admin_commands_survive_power_loss() {
    for seed in reduced_seeds(100) {
        let mut generator = CommandGenerator::seeded(seed);
        let mut storage = MemoryStorage::new(seed);
        let mut model = Model::new();
        for _ in 0..3 {
            (storage, model) = crash_at_each_operation(&storage, &model, &mut generator, 5, seed);
        }
    }
}

/// Guards against a deleted topic's log start offset staying in the checkpoint file, which would hide the first records
/// of a new topic with the same name after a power loss.
#[test]
fn recreated_topic_does_not_inherit_checkpoints() {
    let storage = MemoryStorage::new(1);
    let log = open(&storage).unwrap();
    log.create_topic("audit", config(1, 1_000_001)).unwrap();
    let old = log.raw_partition("audit", 0).unwrap();
    append(&old, &["1", "2", "3", "4", "5"].map(str::to_owned)).unwrap();
    old.delete_records(Offset(4)).unwrap();
    log.delete_topic("audit").unwrap();
    let id = log.create_topic("audit", config(1, 1_000_002)).unwrap();
    append(&log.raw_partition("audit", 0).unwrap(), &["new".to_owned()]).unwrap();
    let after_crash = storage.crash(1);
    let log = open(&after_crash).unwrap();
    let topic = TopicModel {
        id: Some(id),
        partitions: 1,
        retention_bytes: 1_000_002,
        start_offset: 0,
        values: vec!["new".to_owned()],
    };
    assert_matches_any(&log, &after_crash, &[Model::from([("audit".to_owned(), topic)])], &|| "afterwards".to_owned());
}

/// Returns the size of `snapshot.taffrail`, which is the snapshot of the cluster metadata.
fn metadata_snapshot_size(storage: &MemoryStorage) -> Option<usize> {
    storage.contents("data/__taffrail_metadata-0/snapshot.taffrail").map(|bytes| bytes.len())
}

/// Runs enough commands to trigger several metadata snapshots, and injects power losses around each one.
#[test]
fn metadata_snapshots_survive_power_loss() {
    let mut generator = CommandGenerator::seeded(99);
    let mut storage = MemoryStorage::new(99);
    let mut model = Model::new();
    let mut commands = 0;
    let mut snapshots = 0;
    while commands < scaled::<u64>(2_500) || snapshots < scaled::<u64>(3) {
        let log = open(&storage).unwrap();
        let mut storage_before = storage.snapshot();
        let mut model_before = model.clone();
        let old_snapshot = storage.contents("data/__taffrail_metadata-0/snapshot.taffrail");
        for step in 0.. {
            if step % 8 == 0 {
                storage_before = storage.snapshot();
                model_before = model.clone();
            }
            let command = generator.next(&model);
            let id = run(&log, &model, &command).unwrap();
            model = apply_to_model(&model, &command, id);
            commands += 1;
            if storage.contents("data/__taffrail_metadata-0/snapshot.taffrail") != old_snapshot {
                break;
            }
        }
        snapshots += 1;
        // `storage_before` is at most eight commands older than the metadata snapshot. Run new commands from that
        // state, with power losses.
        let (_, _) = crash_at_each_operation(&storage_before, &model_before, &mut generator, 9, snapshots);
        let is_segment = |path: &&std::path::PathBuf| {
            path.starts_with("data/__taffrail_metadata-0") && path.extension().is_some_and(|e| e == "log")
        };
        let paths = storage.paths();
        assert!(paths.iter().filter(is_segment).count() <= 2, "old metadata segments were not deleted: {paths:?}");
        std::mem::forget(log);
        storage = storage.kill();
        let log = open(&storage).unwrap();
        model = assert_matches_any(&log, &storage, &[model], &|| format!("after snapshot {snapshots}"));
        log.close().unwrap();
    }
    assert!(metadata_snapshot_size(&storage).is_some());
    println!("{commands} commands, {snapshots} snapshots");
}

fn random_fault(random: &mut Random) -> Fault {
    match random.below(4) {
        0 => Fault::NoSpace,
        1 => Fault::Io,
        2 => Fault::SyncFailure,
        _ => Fault::ShortWrite(random.below(60)),
    }
}

/// A failed command must take effect either completely or not at all.
#[test]
fn recovers_from_io_errors_without_reopening() {
    for seed in seeds() {
        let mut generator = CommandGenerator::seeded(seed);
        let mut random = Random(seed);
        let storage = MemoryStorage::new(seed);
        let clock = Arc::new(ManualClock::at(Timestamp(1_000)));
        let builder = Log::builder("data").storage(storage.shared()).clock(Arc::clone(&clock) as Arc<_>);
        let log = builder.background_threads(false).seed(seed).open().unwrap();
        let mut model = Model::new();
        for round in 0..6 {
            let context = || format!("seed {seed}, round {round}");
            for _ in 0..4 {
                let command = generator.next(&model);
                let id = run(&log, &model, &command).unwrap_or_else(|e| panic!("{}: {command:?}: {e}", context()));
                model = apply_to_model(&model, &command, id);
            }
            let models = run_with_faults(&log, &storage, &model, &mut generator, &mut random);
            storage.clear_faults();
            // After a failed metadata write, the controller reloads its log on the next admin call, so create and
            // delete a throwaway topic. The `tick` below then creates any missing partitions.
            let probe = log.ensure_topic("probe", config(1, 1));
            probe.unwrap_or_else(|error| panic!("{}: {error}", context()));
            log.delete_topic("probe").unwrap_or_else(|error| panic!("{}: {error}", context()));
            clock.advance(Duration::from_secs(10));
            log.tick();
            model = assert_matches_any(&log, &storage, &models, &context);
        }
        std::mem::forget(log);
        let after_crash = if seed % 2 == 0 { storage.kill() } else { storage.crash(seed) };
        assert_matches_any(&open(&after_crash).unwrap(), &after_crash, &[model], &|| {
            format!("seed {seed}, after reopening")
        });
    }
}

/// Runs admin commands with intermittent I/O errors, and returns the possible resulting states.
fn run_with_faults(
    log: &Log,
    storage: &MemoryStorage,
    model: &Model,
    generator: &mut CommandGenerator,
    random: &mut Random,
) -> Vec<Model> {
    let mut models = vec![model.clone()];
    for _ in 0..2 {
        let start = storage.operation_count() + random.below(40);
        storage.fail_between(start..start + 1 + random.below(4), random_fault(random));
        // `models` has only one element here, because the function returns as soon as a command fails.
        let command = generator.next(&models[0]);
        if matches!(command, Command::Append { .. } | Command::DeleteRecords { .. }) {
            continue;
        }
        match run(log, &models[0], &command) {
            Ok(id) => models = models.iter().map(|model| apply_to_model(model, &command, id)).collect(),
            Err(error) => {
                assert_ne!(error.kind(), ErrorKind::Corruption, "{error}");
                let applied = apply_to_model(&models[0], &command, None);
                models.push(applied);
                return models;
            }
        }
    }
    models
}

#[test]
fn failed_command_returns_storage_error() {
    let storage = MemoryStorage::new(1);
    let log = open(&storage).unwrap();
    storage.fail_from(storage.operation_count(), Fault::SyncFailure);
    let error = log.create_topic("audit", config(1, 1)).unwrap_err();
    assert!(matches!(error, Error::Poisoned { .. } | Error::Io { .. }), "{error}");
    assert!(matches!(error.kind(), ErrorKind::Poisoned | ErrorKind::Retriable));
    let error = log.create_topic("audit", config(1, 1)).unwrap_err();
    assert!(matches!(error, Error::Poisoned { .. } | Error::Io { .. }), "{error}");
    storage.clear_faults();
    log.ensure_topic("audit", config(1, 1)).unwrap();
    log.partition(("audit", 0)).unwrap();
    storage.set_disk_full();
    let error = log.create_topic("billing", config(1, 1)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Retriable, "{error}");
    storage.clear_disk_full();
    log.ensure_topic("billing", config(1, 1)).unwrap();
}

/// Guards against a command that never gets a reply because the controller fails again while reloading.
#[test]
fn commands_do_not_hang_while_metadata_writes_fail() {
    let storage = MemoryStorage::new(1);
    let log = open(&storage).unwrap();
    let is_metadata_log = |path: &Path| path.starts_with("data/__taffrail_metadata-0");
    storage.fail_when(move |operation| {
        let writes = matches!(operation.kind, OperationKind::Write | OperationKind::Extend);
        (writes && is_metadata_log(&operation.path)).then_some(Fault::Io)
    });
    for _ in 0..3 {
        let error = log.create_topic("audit", config(1, 1)).unwrap_err();
        assert!(matches!(error.kind(), ErrorKind::Retriable | ErrorKind::Poisoned), "{error}");
    }
    storage.clear_faults();
    log.create_topic("audit", config(1, 1)).unwrap();
}
