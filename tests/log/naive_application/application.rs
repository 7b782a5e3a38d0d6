//! The steps of a generated application.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use taffrail::clock::Clock as _;
use taffrail::consumer::{ConsumerRecords, PartitionSelector, StartOffset};
use taffrail::storage::{Fault, MemoryStorage, OperationKind, Storage as _};
use taffrail::tools::ReadOnlyLog;
use taffrail::{CleanupPolicy, Consumer, Durability, Error, Log, NodeId, Producer, Record, Result, TopicConfig};

use super::deployment::Deployment;
use super::model::{DAY, Model, Place, SentRecord, Setting, Settings, Topic};
use crate::support::cluster::DIRECTORY;
use crate::support::counts;

const STEPS: usize = 50;
const SECOND: Duration = Duration::from_secs(1);
/// The number of polls after which a record counts as missing. They outlast the session of a killed consumer.
const MAX_POLLS: usize = 100;
const TOPICS: &[&str] = &["orders", "stock"];
const GROUPS: &[&str] = &["billing", "alerts"];
/// The group that is not interested in the records from before its first run.
const LATEST_GROUP: &str = "alerts";
const BACKUPS: &[&str] = &["/daily", "/weekly"];

#[derive(Clone, Copy, Debug)]
enum Step {
    Send,
    RunJob(Job),
    Read,
    Inspect,
    /// Opens a consumer that stays open until its node stops.
    Watch,
    Configure(Setting),
    AddPartition,
    DeleteTopic,
    Idle {
        days: u32,
    },
    RestartNode,
    RestartAll,
    RestartWithReadErrors(Job),
    BackUp(&'static str),
    LoseDirectory {
        restore_from: Option<&'static str>,
    },
}

/// Opens a consumer, performs the actions and closes it.
#[derive(Clone, Copy, Debug)]
struct Job {
    group: &'static str,
    actions: [Action; 3],
}

#[derive(Clone, Copy, Debug)]
enum Action {
    PollOnce,
    PollAll,
    SeekToBeginning,
    SeekToEnd,
    Commit,
}

struct Backup {
    model: Model,
    /// Whether the current log made this backup, or was restored from it.
    belongs_to_log: bool,
}

pub(super) struct Application<D> {
    // The nodes end first, so that the clients have nothing to wait for when they are dropped.
    deployment: D,
    producers: BTreeMap<NodeId, Producer>,
    watchers: BTreeMap<NodeId, Consumer>,
    random: fastrand::Rng,
    model: Model,
    backups: BTreeMap<&'static str, Backup>,
    today: u32,
}

impl<D: Deployment> Application<D> {
    const IS_STANDALONE: bool = D::NODES.len() == 1;

    pub(super) fn new(seed: u64) -> Self {
        Self {
            deployment: D::new(seed),
            producers: BTreeMap::new(),
            watchers: BTreeMap::new(),
            random: fastrand::Rng::with_seed(!seed),
            model: Model::default(),
            backups: BTreeMap::new(),
            today: 0,
        }
    }

    pub(super) fn run(mut self) {
        // Each application leaves out some kinds of steps, so that the others follow each other more often.
        let omitted: Vec<_> = (0..4).map(|_| std::mem::discriminant(&self.random_rare_step())).collect();
        self.start_all();
        for _ in 0..STEPS {
            let step = match self.random.u8(..10) {
                0..2 => Step::Send,
                2..5 => Step::RunJob(self.random_job()),
                _ => self.random_rare_step(),
            };
            if !omitted.contains(&std::mem::discriminant(&step)) {
                let topic = self.choose(TOPICS);
                self.perform(topic, step);
            }
        }
        for topic in TOPICS {
            self.perform(topic, Step::Read);
        }
    }

    fn choose<T: Copy>(&mut self, values: &[T]) -> T {
        *self.random.choice(values).unwrap()
    }

    fn random_rare_step(&mut self) -> Step {
        match self.random.u8(..if Self::IS_STANDALONE { 18 } else { 16 }) {
            0 => Step::Read,
            1 => Step::Inspect,
            2 => Step::Watch,
            3..6 => Step::Configure(self.random_setting()),
            6 => Step::AddPartition,
            7 => Step::DeleteTopic,
            8..10 => Step::Idle { days: self.choose(&[1, 8, 31]) },
            10 => Step::RestartNode,
            11..13 => Step::RestartAll,
            13 => Step::RestartWithReadErrors(Job { group: self.choose(GROUPS), actions: [Action::PollOnce; 3] }),
            14..16 => Step::BackUp(self.choose(BACKUPS)),
            16 => Step::LoseDirectory { restore_from: None },
            _ => Step::LoseDirectory { restore_from: Some(self.choose(BACKUPS)) },
        }
    }

    fn random_setting(&mut self) -> Setting {
        let days = self.choose(&[3, 7, 90]);
        match self.random.u8(..6) {
            0 => Setting::KeepForever,
            1 => Setting::KeepDays(days),
            2 => Setting::KeepDaysOrUntilRead(days, self.choose(GROUPS)),
            3 => Setting::Policy(self.choose(&[CleanupPolicy::Compact, CleanupPolicy::Delete])),
            4 => Setting::Durability(self.choose(&[Durability::Sync, Durability::Auto])),
            _ => Setting::MaxMessageBytes(self.random.u32(100_000..2_000_000)),
        }
    }

    fn random_job(&mut self) -> Job {
        use Action::{Commit, PollAll, PollOnce, SeekToBeginning, SeekToEnd};
        let any = [PollOnce, PollOnce, PollAll, PollAll, PollAll, PollAll, SeekToBeginning, SeekToEnd, Commit];
        let actions = [self.choose(&any), self.choose(&any), self.choose(&[Commit, Commit, Commit, PollOnce])];
        Job { group: self.choose(GROUPS), actions }
    }

    fn random_delay(&mut self) -> Duration {
        Duration::from_millis(self.choose(&[0, 0, 20, 400, 3000, 5000]))
    }

    /// Performs a step on any running node.
    fn perform(&mut self, topic: &'static str, step: Step) {
        let (node, log) = loop {
            let node = self.choose(D::NODES);
            match self.deployment.log(node) {
                Some(log) => break (node, log),
                None => self.deployment.run_for(Duration::from_millis(10)),
            }
        };
        if counts::repeats_one_seed() {
            println!("{} ms, node {node}, {topic}: {step:?}", self.deployment.clock().monotonic().0 / 1_000_000);
        }
        if let Err(error) = self.try_perform(node, &log, topic, step) {
            panic!("a call failed: {error}, in {step:?}");
        }
        for topic in self.model.topics.values_mut() {
            topic.allow_cleanup(self.today);
        }
    }

    fn try_perform(&mut self, node: NodeId, log: &Log, topic: &'static str, step: Step) -> Result<()> {
        if !self.model.topics.contains_key(topic) {
            self.create_topic(log, topic)?;
        }
        match step {
            Step::Send => self.send(node, log, topic)?,
            Step::RunJob(job) => self.run_job(log, topic, job)?,
            Step::Read => self.read(log, topic)?,
            Step::Inspect => self.inspect(log, topic)?,
            Step::Watch => {
                let mut consumer = log.consumer("dashboard").subscribe([topic]).open()?;
                let polled = self.deployment.poll(|timeout| consumer.poll(timeout));
                // This group never commits, so retention can pass the start that its first poll has stored.
                let partition = consumer.last_error_partition().map(|failed| failed.partition);
                let model = &self.model.topics[topic];
                check_poll(model, &mut model.beginning(), polled, partition)?;
                self.watchers.insert(node, consumer);
            }
            Step::Configure(setting @ Setting::Policy(CleanupPolicy::Compact)) if self.topic(topic).has_grown => {
                let result = log.set_topic_config(topic, setting.to_config());
                assert!(result.is_err(), "a topic that has grown has become compacted");
            }
            Step::Configure(setting) => {
                log.set_topic_config(topic, setting.to_config())?;
                self.topic(topic).settings.apply(setting);
                self.check_settings(log, topic)?;
            }
            Step::AddPartition if self.topic(topic).settings.policy == CleanupPolicy::Compact => {
                let result = log.increase_partitions_to(topic, self.topic(topic).partition_count() + 1);
                assert!(result.is_err(), "a compacted topic has grown");
            }
            Step::AddPartition => {
                self.topic(topic).add_partition();
                log.increase_partitions_to(topic, self.topic(topic).partition_count())?;
            }
            Step::DeleteTopic => {
                log.delete_topic(topic)?;
                self.model.topics.remove(topic);
            }
            Step::Idle { days } => self.idle(days),
            Step::RestartNode => {
                self.stop(node)?;
                let delay = self.random_delay();
                self.deployment.start_later(node, delay);
            }
            Step::RestartAll => {
                self.stop_all()?;
                self.start_all();
            }
            Step::RestartWithReadErrors(job) => self.restart_with_read_errors(node, topic, job)?,
            Step::BackUp(directory) if Self::IS_STANDALONE => self.back_up(log, directory)?,
            Step::BackUp(directory) => self.back_up_node(node, log, directory)?,
            Step::LoseDirectory { restore_from } => self.lose_directory(node, restore_from)?,
        }
        Ok(())
    }

    fn topic(&mut self, name: &str) -> &mut Topic {
        self.model.topics.get_mut(name).unwrap()
    }

    fn create_topic(&mut self, log: &Log, name: &'static str) -> Result<()> {
        let partitions = self.choose(&[1, 1, 2, 4]);
        let setting = self.random_setting();
        let result = log.ensure_topic(name, setting.to_config().partitions(partitions))?;
        assert!(result.created, "a topic existed before it was created");
        self.model.topics.insert(name, Topic::new(partitions, setting));
        for state in log.partition_states(name)? {
            assert_eq!(state.replicas.len(), D::NODES.len(), "a topic has too few replicas");
        }
        Ok(())
    }

    fn check_settings(&mut self, log: &Log, name: &str) -> Result<()> {
        let config = log.describe_topic(name)?.config;
        assert_eq!(Settings::of(&config), self.topic(name).settings, "a setting changed by itself");
        Ok(())
    }

    fn inspect(&mut self, log: &Log, name: &str) -> Result<()> {
        let topic = self.topic(name);
        for (group, places) in &topic.groups {
            // A commit before the first poll does not create the group.
            if places.iter().any(|place| matches!(place, Place::At(_))) {
                log.lag(group)?;
            }
        }
        for index in 0..topic.partition_count() {
            assert!(Some(log.high_watermark((name, index))?) > topic.last_offset(index), "an end offset is too low");
        }
        let result = log.ensure_topic(name, TopicConfig::new())?;
        assert!(!result.created, "a topic has disappeared");
        self.check_settings(log, name)
    }

    fn send(&mut self, node: NodeId, log: &Log, name: &str) -> Result<()> {
        let producer = match self.producers.remove(&node) {
            Some(producer) => producer,
            None => log.producer().open()?,
        };
        for _ in 0..self.random.u8(1..5) {
            let key = format!("customer-{}", self.random.u8(..6));
            let value = self.random.u64(..).to_string();
            let metadata = producer.send(name, Record::new(&value).key(&key))?.wait()?;
            self.model.history.push(value.clone());
            let record = SentRecord::new(metadata.offset, key, value, self.today);
            let topic = self.topic(name);
            assert!(Some(metadata.offset) > topic.last_offset(metadata.partition), "an offset was used again");
            topic.partitions[metadata.partition as usize].push(record);
        }
        self.producers.insert(node, producer);
        Ok(())
    }

    fn read(&self, log: &Log, name: &str) -> Result<()> {
        let topic = &self.model.topics[name];
        let mut reader = log.reader().topics([name]).open()?;
        poll_all(topic, &mut topic.beginning(), |places| {
            let polled = self.deployment.poll(|timeout| reader.poll(timeout));
            let partition = reader.last_error_partition().map(|failed| failed.partition);
            match check_poll(topic, places, polled, partition)? {
                Some(expired) => reader.seek_to_beginning((name, expired)),
                None => Ok(()),
            }
        })
    }

    fn run_job(&mut self, log: &Log, name: &str, Job { group, actions }: Job) -> Result<()> {
        let topic = self.model.topics.get_mut(name).unwrap();
        let mut builder = log.consumer(group).subscribe([name]);
        if group == LATEST_GROUP {
            builder = builder.start_offset(StartOffset::Latest);
        }
        let mut consumer = builder.open()?;
        if group == LATEST_GROUP && !self.model.has_latest_group {
            self.model.has_latest_group = true;
            topic.groups.insert(group, topic.end());
            topic.allow_cleanup(self.today);
        }
        let mut places = topic.groups.get(group).cloned().unwrap_or_else(|| topic.beginning());
        for action in actions {
            let mut poll = |places: &mut [Place]| {
                let polled = self.deployment.poll(|timeout| consumer.poll(timeout));
                let partition = consumer.last_error_partition().map(|failed| failed.partition);
                match check_poll(topic, places, polled, partition)? {
                    Some(expired) => consumer.seek_to_beginning((name, expired)),
                    None => Ok(()),
                }
            };
            match action {
                Action::PollOnce => poll(&mut places)?,
                Action::PollAll => poll_all(topic, &mut places, poll)?,
                Action::SeekToBeginning => {
                    consumer.seek_to_beginning(PartitionSelector::All)?;
                    places = topic.beginning();
                }
                Action::SeekToEnd => {
                    consumer.seek_to_end(PartitionSelector::All)?;
                    places = topic.end();
                }
                Action::Commit => {
                    consumer.commit()?;
                    topic.groups.insert(group, places.clone());
                    topic.allow_cleanup(self.today);
                }
            }
        }
        consumer.close()
    }

    /// Lets days pass. The nodes run for only a few seconds of each half, which saves real time.
    fn idle(&mut self, days: u32) {
        for _ in 0..2 {
            self.deployment.clock().advance(DAY * days / 2);
            self.deployment.run_for(2 * SECOND);
        }
        self.today += days;
    }

    fn shuffled_nodes(&mut self) -> Vec<NodeId> {
        let mut nodes = D::NODES.to_vec();
        self.random.shuffle(&mut nodes);
        nodes
    }

    fn start_all(&mut self) {
        for node in self.shuffled_nodes() {
            let delay = self.random_delay();
            self.deployment.start_later(node, delay);
        }
    }

    fn stop_all(&mut self) -> Result<()> {
        for node in self.shuffled_nodes() {
            self.stop(node)?;
            let delay = self.random_delay();
            self.deployment.run_for(delay);
        }
        Ok(())
    }

    fn stop(&mut self, node: NodeId) -> Result<()> {
        let is_orderly = self.random.u8(..4) > 0;
        if is_orderly && let Some(log) = self.deployment.log(node) {
            let started = self.deployment.clock().monotonic();
            if let Some(consumer) = self.watchers.remove(&node) {
                // Without its coordinator, a consumer cannot leave its group. This one has nothing to commit.
                let _ = consumer.close();
            }
            if let Some(producer) = self.producers.remove(&node) {
                producer.close()?;
            }
            log.close()?;
            let elapsed = self.deployment.clock().monotonic().since(started);
            assert!(elapsed < 30 * SECOND, "stopping took too long: {elapsed:?}");
        }
        self.deployment.kill(node);
        self.watchers.remove(&node);
        self.producers.remove(&node);
        Ok(())
    }

    /// Makes the segments of one directory unreadable while a node starts, and runs a job before and after the disk
    /// recovers. The calls of these runs may fail, but must not return wrong records.
    fn restart_with_read_errors(&mut self, node: NodeId, topic: &str, job: Job) -> Result<()> {
        self.stop(node)?;
        let storage = self.deployment.storage(node);
        let is_segment =
            |path: &Path| path.starts_with(DIRECTORY) && path.extension().is_some_and(|name| name == "log");
        let mut segments = storage.paths();
        segments.retain(|path| is_segment(path) && storage.contents(path).is_some_and(|bytes| !bytes.is_empty()));
        let directories: BTreeSet<PathBuf> = segments.iter().map(|path| path.parent().unwrap().to_owned()).collect();
        if let Some(directory) = self.random.choice(directories) {
            if counts::repeats_one_seed() {
                println!("{} is unreadable", directory.display());
            }
            storage.fail_when(move |operation| {
                let is_affected = is_segment(&operation.path) && operation.path.starts_with(&directory);
                (is_affected && operation.kind == OperationKind::Read).then_some(Fault::Io)
            });
        }
        let started = self.deployment.start(node);
        self.deployment.run_for(SECOND);
        if started.is_ok() {
            let _ = self.run_job(&self.deployment.log(node).unwrap(), topic, job);
        }
        storage.clear_faults();
        if started.is_ok() {
            let _ = self.run_job(&self.deployment.log(node).unwrap(), topic, job);
        }
        self.deployment.kill(node);
        self.deployment.start(node)?;
        // A standalone partition that recovery could not read is offline until the operator does what its error says.
        // The model still expects all of its records.
        let log = self.deployment.log(node).unwrap();
        for (name, _) in log.recovery_problems() {
            let partition = log.partition(&name)?;
            if partition.is_offline() {
                partition.acknowledge_corruption()?;
                self.topic(&name.topic).has_unused_offsets = true;
            }
        }
        Ok(())
    }

    fn back_up(&mut self, log: &Log, directory: &'static str) -> Result<()> {
        let result = log.backup(directory);
        if let Some(earlier) = self.backups.get(directory) {
            if result.is_err() && !earlier.belongs_to_log {
                return Ok(());
            }
            assert!(self.model.history.starts_with(&earlier.model.history), "another log's backup was replaced");
        }
        result?;
        self.backups.insert(directory, Backup { model: self.model.clone(), belongs_to_log: true });
        Ok(())
    }

    /// A replica can lag, so this only checks that the backup of a node keeps the topics that it had.
    fn back_up_node(&self, node: NodeId, log: &Log, directory: &str) -> Result<()> {
        let topics = || self.open_backup(node, directory).and_then(|backup| backup.list_topics()).unwrap_or_default();
        let before = topics();
        log.backup(directory)?;
        let after = topics();
        for topic in before {
            let exists = log.describe_topic(&topic.name).is_ok_and(|current| current.id == topic.id);
            assert!(!exists || after.iter().any(|kept| kept.id == topic.id), "a backup has lost a topic");
        }
        Ok(())
    }

    fn open_backup(&self, node: NodeId, directory: &str) -> Result<ReadOnlyLog> {
        let storage = self.deployment.storage(node).shared();
        Log::builder(directory).storage(storage).clock(self.deployment.clock()).open_read_only()
    }

    /// Starts the application again without its directory, or with one that is restored from a backup.
    fn lose_directory(&mut self, node: NodeId, restore_from: Option<&str>) -> Result<()> {
        self.stop(node)?;
        remove_tree(&self.deployment.storage(node), Path::new(DIRECTORY));
        self.model = Model::default();
        for (directory, backup) in &mut self.backups {
            backup.belongs_to_log = restore_from == Some(directory);
        }
        if let Some((directory, backup)) = self.backups.iter().find(|(_, backup)| backup.belongs_to_log) {
            self.open_backup(node, directory)?.restore_backup(DIRECTORY)?;
            self.model = backup.model.clone();
        }
        self.deployment.start(node)
    }
}

fn remove_tree(storage: &MemoryStorage, directory: &Path) {
    for entry in storage.list(directory).unwrap() {
        let path = directory.join(entry.name);
        if entry.is_directory {
            remove_tree(storage, &path);
        } else {
            storage.remove(&path).unwrap();
        }
    }
    storage.remove_directory(directory).unwrap();
}

/// Polls at least once, and until no record is missing.
fn poll_all(topic: &Topic, places: &mut [Place], mut poll: impl FnMut(&mut [Place]) -> Result<()>) -> Result<()> {
    for _ in 0..MAX_POLLS {
        poll(places)?;
        if !topic.has_unread_records(places) {
            return Ok(());
        }
    }
    panic!("records never arrived: at {places:?} of {:?}", topic.end());
}

/// Checks the result of a poll, and advances `places`. If retention has deleted the next record, returns its partition,
/// in which the caller must seek to the beginning.
fn check_poll(
    topic: &Topic,
    places: &mut [Place],
    polled: Result<ConsumerRecords>,
    failed_partition: Option<u32>,
) -> Result<Option<u32>> {
    if let Err(error @ Error::OffsetOutOfRange { .. }) = &polled {
        let partition = failed_partition.unwrap() as usize;
        assert!(topic.may_have_expired(partition, places[partition]), "records were deleted early: {error}");
        places[partition] = Place::Beginning;
        return Ok(failed_partition);
    }
    for record in &polled? {
        let partition = record.partition() as usize;
        places[partition] = topic.check_next(partition, places[partition], record.offset(), record.value_str());
    }
    Ok(None)
}
