//! The ways to examine a log. Each returns a [`View`] of what it found and reported.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use taffrail::admin::GroupDescription;
use taffrail::config::CorruptionPolicy;
use taffrail::error::LogDirProblem;
use taffrail::partition::FetchData;
use taffrail::record::{Batches, RecordView};
use taffrail::tools::BackupOptions;
use taffrail::tools::verify::{Problem, ProblemKind, RepairMode, RepairReport, Verifier};
use taffrail::tools::{KafkaExport, ReadOnlyLog};
use taffrail::{Error, IsolationLevel, Log, Offset, ReadOptions, Result, TopicConfig, TopicPartition};

use crate::damage::is_segment;
use crate::history::TRANSACTIONAL_ID;
use crate::machine::{Machine, START};
use crate::model::{Model, RecordId, Variable};
use crate::support::kafka::FORMATTED_BROKER;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Observer {
    Verify,
    ReadOnly,
    Backup,
    Export,
    Open,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Seen {
    pub(crate) offset: u64,
    pub(crate) key: Vec<u8>,
    pub(crate) value: Option<Bytes>,
}

#[derive(Debug, Default)]
pub(crate) struct PartitionView {
    pub(crate) start: u64,
    /// The records of a read-uncommitted read.
    pub(crate) records: BTreeMap<RecordId, Seen>,
    /// The records of a read-committed read.
    pub(crate) committed: BTreeSet<RecordId>,
    /// The offset at which the read-committed read ended.
    pub(crate) stable_end: u64,
}

impl PartitionView {
    fn add(&mut self, record: &RecordView<'_>) {
        let key = record.key().unwrap_or_default().to_vec();
        let seen = Seen { offset: record.offset().0, key, value: record.value().map(Bytes::copy_from_slice) };
        assert!(seen.key != b"forged", "the record at offset {} was part of a value, and nobody sent it", seen.offset);
        let previous = self.records.insert(id_of(record), seen);
        assert!(previous.is_none(), "record {} is returned twice", id_of(record));
    }

    /// Reads from `start` at both isolation levels, up to the end or the first error.
    fn read(&mut self, start: Offset, mut fetch: impl FnMut(Offset, ReadOptions) -> Result<FetchData>) -> Result<()> {
        self.start = start.0;
        for level in [IsolationLevel::ReadUncommitted, IsolationLevel::ReadCommitted] {
            let mut position = start;
            loop {
                let fetched = fetch(position, ReadOptions::new().isolation_level(level).max_bytes(3000))?;
                if fetched.next_offset() <= position {
                    break;
                }
                for record in &fetched {
                    assert!(record.offset() >= position, "offset {} is out of order", record.offset());
                    position = Offset(record.offset().0 + 1);
                    if level == IsolationLevel::ReadCommitted {
                        self.committed.insert(id_of(&record));
                    } else {
                        self.add(&record);
                    }
                }
                position = fetched.next_offset();
                if level == IsolationLevel::ReadCommitted {
                    self.stable_end = position.0;
                }
            }
        }
        Ok(())
    }
}

fn id_of(record: &RecordView<'_>) -> RecordId {
    record.timestamp().unwrap().0 - START.0
}

/// What a report is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// The metadata, or a call that failed as a whole.
    Log,
    Partition(TopicPartition),
    /// The committed offsets or the state of the transactions.
    InternalTopic,
    /// A file whose repair loses nothing.
    DerivedFile,
    /// The log must be opened first, because some records are only in the journal.
    UnreplayedJournal,
}

impl Subject {
    fn of_partition(name: &TopicPartition) -> Self {
        match name.topic.as_str() {
            "__taffrail_metadata" => Self::Log,
            "__consumer_offsets" | "__transaction_state" => Self::InternalTopic,
            _ => Self::Partition(name.clone()),
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Report {
    pub(crate) subject: Subject,
    pub(crate) text: String,
}

impl Report {
    fn new(subject: Subject, text: impl Display) -> Self {
        let text = text.to_string();
        let needs_replay = text.contains(&LogDirProblem::UnreplayedJournal.to_string());
        Self { subject: if needs_replay { Subject::UnreplayedJournal } else { subject }, text }
    }

    pub(crate) fn of_problem(problem: &Problem) -> Self {
        let partition = problem.path.iter().rev().take(2).filter_map(|name| name.to_str()?.parse().ok()).last();
        let subject = match (problem.kind, partition) {
            (ProblemKind::DerivedFile, _) => Subject::DerivedFile,
            (ProblemKind::Metadata, _) | (_, None) => Subject::Log,
            (_, Some(name)) => Subject::of_partition(&name),
        };
        Self::new(subject, problem)
    }
}

#[derive(Debug)]
pub(crate) struct View {
    pub(crate) observer: Observer,
    pub(crate) partitions: BTreeMap<TopicPartition, PartitionView>,
    pub(crate) variables: BTreeMap<Variable, Option<u64>>,
    pub(crate) reports: Vec<Report>,
}

impl View {
    fn new(observer: Observer) -> Self {
        Self { observer, partitions: BTreeMap::new(), variables: BTreeMap::new(), reports: Vec::new() }
    }

    pub(crate) fn of_failure(observer: Observer, error: &Error) -> Self {
        Self { reports: vec![Report::new(Subject::Log, error)], ..Self::new(observer) }
    }

    /// Returns whether a report is about `subject`, or about everything.
    pub(crate) fn warns_of(&self, subject: &Subject) -> bool {
        self.reports
            .iter()
            .any(|report| [subject, &Subject::Log, &Subject::UnreplayedJournal].contains(&&report.subject))
    }

    /// Counts a cluster's warning of a possible loss in `directory` as a report. Any power loss can cause one, too.
    pub(crate) fn add_unclean_election(&mut self, log: &Log, directory: &str) {
        let Ok(description) = log.cluster().and_then(|cluster| cluster.describe()) else { return };
        let is_affected = |name: &TopicPartition| directory.is_empty() || name.to_string() == directory;
        for loss in description.possible_loss.iter().filter(|loss| is_affected(&loss.partition)) {
            self.report(Subject::of_partition(&loss.partition), format_args!("{loss:?}"));
        }
    }

    /// Reports the losses that no read finds, because their offsets are used again.
    fn add_missing_offsets(&mut self, log: &ReadOnlyLog, model: &Model) {
        for name in model.partitions.keys() {
            let missing = log.partition(name).and_then(|mut partition| partition.missing_offsets());
            for offsets in missing.unwrap_or_default() {
                self.report(Subject::of_partition(name), format_args!("{name} lacks {offsets:?}"));
            }
        }
    }

    fn report(&mut self, subject: Subject, text: impl Display) {
        self.reports.push(Report::new(subject, text));
    }

    fn read_partitions(&mut self, model: &Model, read: impl Fn(&TopicPartition, &mut PartitionView) -> Result<()>) {
        for name in model.partitions.keys() {
            match read(name, self.partitions.entry(name.clone()).or_default()) {
                // To deny that a partition exists is not to report its loss.
                Ok(()) | Err(Error::UnknownTopic { .. } | Error::UnknownPartition { .. }) => {}
                Err(error) => self.report(Subject::of_partition(name), error),
            }
        }
    }

    fn read_variables(
        &mut self,
        model: &Model,
        config: impl Fn(&str) -> Result<Option<TopicConfig>>,
        group: impl Fn(&str) -> Result<GroupDescription>,
    ) {
        let setting = |config: Option<TopicConfig>| Some(config?.partition_config().get_max_message_bytes().into());
        let offset = |group: GroupDescription| group.offsets.first().map(|offset| offset.committed.offset.0);
        for variable in model.variables.keys() {
            let (result, subject) = match variable {
                Variable::Setting(name) => (config(name).map(setting), Subject::Partition((name.as_str(), 0).into())),
                Variable::Offset(name) => (group(name).map(offset), Subject::InternalTopic),
            };
            let value = match result {
                Ok(value) => value,
                Err(Error::UnknownTopic { .. } | Error::UnknownGroup { .. }) => None,
                Err(error) => {
                    self.report(subject, error);
                    continue;
                }
            };
            self.variables.insert(variable.clone(), value);
        }
    }
}

/// Examines the log in a directory. The model only tells it which names to ask for.
#[derive(Clone, Copy)]
pub(crate) struct Observers<'a> {
    pub(crate) machine: &'a Machine,
    pub(crate) directory: &'a Path,
    pub(crate) model: &'a Model,
}

impl Observers<'_> {
    fn verifier(self) -> Verifier<'static> {
        Verifier::new(self.directory).storage(self.machine.process.shared()).decode_records(true)
    }

    fn open_read_only(self) -> Result<ReadOnlyLog> {
        self.machine.builder(self.directory).open_read_only()
    }

    pub(crate) fn verify(self) -> View {
        match self.verifier().verify() {
            Ok(report) => View {
                reports: report.problems.iter().map(Report::of_problem).collect(),
                ..View::new(Observer::Verify)
            },
            Err(error) => View::of_failure(Observer::Verify, &error),
        }
    }

    pub(crate) fn repair(self) -> Result<RepairReport> {
        self.verifier().repair(RepairMode::Write)
    }

    pub(crate) fn read_only(self) -> View {
        let log = match self.open_read_only() {
            Ok(log) => log,
            Err(error) => return View::of_failure(Observer::ReadOnly, &error),
        };
        let mut view = View::new(Observer::ReadOnly);
        view.read_partitions(self.model, |name, seen| {
            let mut partition = log.partition(name)?;
            seen.read(partition.status()?.log_start_offset, |offset, options| {
                if partition.position() != Some(offset) {
                    partition.seek(offset);
                }
                partition.read(options)
            })
        });
        if self.machine.plan.corruption_policy == CorruptionPolicy::Tolerate {
            view.add_missing_offsets(&log, self.model);
        }
        let config = |name: &str| {
            let topic = log.topic(name)?;
            // A node lists the directory of a deleted topic until it has removed it.
            let is_leftover = topic.imported && log.is_cluster_node();
            Ok(if is_leftover { None } else { Some(topic.config) })
        };
        view.read_variables(self.model, config, |name| log.describe_group(name));
        view
    }

    /// Creates or updates the backup in `target`, and reads it.
    pub(crate) fn back_up(self, target: &Path) -> View {
        // The backup of a node that has crashed needs this option, and must still have the right records.
        let options = BackupOptions::new().allow_partial(true);
        if let Err(error) = self.open_read_only().and_then(|log| log.backup_with(target, &options)) {
            return View::of_failure(Observer::Backup, &error);
        }
        let backup = Observers { directory: target, ..self };
        let view = backup.read_only();
        let reports = [backup.verify().reports, view.reports.clone()].concat();
        assert!(reports.is_empty(), "a successful backup is damaged: {reports:?}");
        View { observer: Observer::Backup, ..view }
    }

    /// Exports the log to a new broker's directory, and reads the segments there.
    pub(crate) fn export(self) -> View {
        let Machine { disk, process, clock, .. } = self.machine;
        let target = self.machine.new_path("broker");
        for (name, bytes) in FORMATTED_BROKER {
            disk.write(&target.join(name), bytes);
        }
        let export = KafkaExport::new(self.directory, &target).storage(process.shared()).clock(clock.clone());
        if let Err(error) = export.topics(self.machine.plan.topics.iter().map(|topic| &topic.name)).run() {
            return View::of_failure(Observer::Export, &error);
        }
        let files = disk.files(&target);
        let mut view = View::new(Observer::Export);
        for name in self.model.partitions.keys() {
            let seen = view.partitions.entry(name.clone()).or_default();
            for (_, bytes) in files.iter().filter(|(path, _)| is_segment(path) && path.starts_with(name.to_string())) {
                let batches = Batches::parse(bytes.clone(), 1 << 30).expect("an export should have only valid batches");
                for batch in batches.iter().filter(|batch| !batch.header().is_control()) {
                    batch.records().for_each(|record| seen.add(&record));
                }
            }
        }
        view
    }

    fn end_transactions(self, log: &Log) -> Result<()> {
        log.transactional_producer(TRANSACTIONAL_ID).open()?;
        let is_stable = |name| log.partition(name).is_ok_and(|it| it.last_stable_offset() == it.log_end_offset());
        for _ in 0..100 {
            if self.model.partitions.keys().all(is_stable) {
                break;
            }
            self.machine.pass_time(log, Duration::from_millis(100));
        }
        Ok(())
    }

    /// Reads an open log, after ending any transaction of an earlier process.
    pub(crate) fn read_open(self, log: &Log) -> View {
        let mut view = View::new(Observer::Open);
        for (name, report) in log.recovery_problems() {
            // An ignored file excuses no missing record.
            let has_loss =
                !report.corrupt_ranges.is_empty() || report.lost_offsets.is_some() || report.restarted_at.is_some();
            let subject = if has_loss { Subject::of_partition(&name) } else { Subject::DerivedFile };
            view.report(subject, format_args!("{name}: {report:?}"));
        }
        if let Ok(description) = log.cluster().and_then(|cluster| cluster.describe()) {
            for name in description.offline {
                view.report(Subject::of_partition(&name), format_args!("{name} has no leader"));
            }
        }
        let can_write = view.reports.is_empty() && !self.machine.is_full();
        if can_write
            && !self.model.transactions.is_empty()
            && let Err(error) = self.end_transactions(log)
        {
            view.report(Subject::InternalTopic, error);
        }
        view.read_partitions(self.model, |name, seen| {
            let partition = log.partition(name)?;
            seen.read(partition.log_start_offset(), |offset, options| partition.try_read(offset, options))
        });
        view.read_variables(
            self.model,
            |name| Ok(Some(log.describe_topic(name)?.config)),
            |name| log.describe_group(name),
        );
        for error in log.group_load_errors() {
            view.report(Subject::InternalTopic, error);
        }
        view
    }
}
