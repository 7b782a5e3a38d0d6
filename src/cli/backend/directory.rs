//! A log's directory as a [`Backend`]. Reading takes no lock. Each change opens the log, and closes it again.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use taffrail::admin::GroupDescription;
use taffrail::lag::GroupLag;
use taffrail::partition::{DeletedSegment, FetchData, ReadOnlyPartition};
use taffrail::tools::{DirectoryState, ReadOnlyLog, StoredTopic};
use taffrail::types::{IsolationLevel, TopicId};
use taffrail::{Log, Offset, ReadOptions, Timestamp, TopicConfig, TopicPartition};

use super::interface::{Access, Backend, Details, Reset, Segment, Status, Tier, Topic, Writer};
use super::writers::DirectoryWriter;
use crate::Result;
use crate::arguments::settings::Settings;
use crate::directory::{self, PausedLog};
use crate::output::{format_duration, format_time, note, time_since};
use crate::store::Store;

pub(super) struct Directory<'a> {
    path: &'a Path,
    store: &'a Store,
    /// `None` if the command is about to create the log.
    log: Option<ReadOnlyLog>,
    readers: BTreeMap<TopicPartition, ReadOnlyPartition>,
    /// The readers for [`Backend::statuses`]. They are kept between calls, because each counts the bytes that were
    /// appended since its first call. The id distinguishes a recreated topic.
    counters: BTreeMap<TopicPartition, (TopicId, ReadOnlyPartition)>,
}

impl<'a> Directory<'a> {
    pub(super) fn open(path: &'a Path, store: &'a Store, access: Access) -> Result<Self> {
        let log = match access {
            Access::ReadRecords | Access::ReadState => {
                let log = store.add_to(Log::builder(path))?.open_read_only()?;
                note_age(&log, access)?;
                Some(log)
            }
            Access::Write => Some(directory::preview(path, store)?),
            Access::Plan { write } => Some(directory::preview_partitions(path, store, write)?),
            Access::CreateTopic { may_create_log } => preview_or_allow_creation(path, store, may_create_log)?,
        };
        Ok(Self { path, store, log, readers: BTreeMap::new(), counters: BTreeMap::new() })
    }

    fn log(&self) -> Result<&ReadOnlyLog> {
        Ok(self.log.as_ref().ok_or_else(|| format!("{} contains no log", self.path.display()))?)
    }

    fn reader(&mut self, partition: &TopicPartition) -> Result<&mut ReadOnlyPartition> {
        let log = self.log.as_ref().ok_or("the directory contains no log")?;
        match self.readers.entry(partition.clone()) {
            Entry::Occupied(entry) => Ok(entry.into_mut()),
            Entry::Vacant(entry) => Ok(entry.insert(log.partition(partition)?)),
        }
    }

    fn counted_status(&mut self, topic: &Topic, index: u32) -> Result<Status> {
        let name = TopicPartition::from((&topic.name, index));
        let mut reader = match self.counters.remove(&name) {
            Some((id, reader)) if id == topic.id => reader,
            _ => self.log()?.partition(&name)?,
        };
        let status = status_of(&mut reader)?;
        self.counters.insert(name, (topic.id, reader));
        Ok(status)
    }

    fn partition_details(&self, topic: &str, index: u32) -> Result<Details> {
        let mut reader = self.log()?.partition((topic, index))?;
        let has_all_segments = reader.missing_offsets()?.is_empty();
        let tier = reader.tier_status()?.map(|tier| Tier {
            local_log_start_offset: tier.local_log_start_offset,
            tiered_offset: tier.tiered_offset,
            size_bytes: tier.size_bytes,
        });
        Ok(Details { status: status_of(&mut reader)?, tier, has_all_segments })
    }

    /// Opens the log for a change to `group`, without the members that a stopped application has left behind.
    fn open_without_members(&self, group: &str) -> Result<PausedLog> {
        let paused = PausedLog::open(self.path, self.store)?;
        if paused.log.describe_group(group).is_ok_and(|group| !group.members.is_empty()) {
            paused.expire_members();
        }
        Ok(paused)
    }
}

impl Backend for Directory<'_> {
    fn title(&self) -> Result<String> {
        let scope = if self.log()?.is_cluster_node() { " (this node's replicas)" } else { "" };
        let age = self.staleness()?;
        if age.is_zero() {
            return Ok(format!("{}{scope}", self.path.display()));
        }
        Ok(format!("{}{scope} as of {} ago; --server is current", self.path.display(), format_duration(age)))
    }

    fn staleness(&self) -> Result<Duration> {
        let log = self.log()?;
        let freshness = log.freshness()?;
        // A cluster's node has only its own replicas and its stored high watermarks, even while it is running.
        let is_current = freshness.state == DirectoryState::Running && !log.is_cluster_node();
        Ok(if is_current { Duration::ZERO } else { time_since(freshness.as_of) })
    }

    fn has_outdated_high_watermarks(&self) -> bool {
        self.log.as_ref().is_some_and(ReadOnlyLog::is_cluster_node)
    }

    fn are_members_running(&self) -> bool {
        // A change takes the directory's lock, so no application that could run a member has the log open.
        false
    }

    fn topics(&mut self) -> Result<Vec<Topic>> {
        let Some(log) = &self.log else { return Ok(Vec::new()) };
        Ok(log.list_topics()?.into_iter().map(topic_of).collect())
    }

    fn topic(&mut self, name: &str) -> Result<Topic> {
        Ok(topic_of(self.log()?.topic(name)?))
    }

    fn owns_remote_records(&mut self, _topic: &str) -> Result<bool> {
        Ok(self.log()?.may_write_to_store()?)
    }

    fn statuses(&mut self, topic: &Topic) -> Result<Vec<Result<Status>>> {
        Ok(topic.partitions.iter().map(|index| self.counted_status(topic, *index)).collect())
    }

    fn details(&mut self, topic: &Topic) -> Result<Vec<Result<Details>>> {
        Ok(topic.partitions.iter().map(|index| self.partition_details(&topic.name, *index)).collect())
    }

    fn status(&mut self, partition: &TopicPartition) -> Result<Status> {
        status_of(self.reader(partition)?)
    }

    fn segments(&mut self, partition: &TopicPartition) -> Result<Vec<Segment>> {
        let directory = self.path.join(partition.to_string());
        let segments = self.reader(partition)?.segments()?.into_iter().map(|segment| Segment {
            base_offset: segment.base_offset,
            end_offset: segment.end_offset,
            bytes: segment.bytes,
            modified: modified(&directory.join(format!("{:020}.log", segment.base_offset.0))),
        });
        Ok(segments.collect())
    }

    fn offset_for_timestamp(&mut self, partition: &TopicPartition, time: Timestamp) -> Result<Offset> {
        let reader = self.reader(partition)?;
        let end = reader.status()?.last_stable_offset;
        Ok(reader.offset_for_timestamp(time)?.unwrap_or(end))
    }

    fn position(&self, partition: &TopicPartition) -> Option<Offset> {
        self.readers.get(partition)?.position()
    }

    fn seek(&mut self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        self.reader(partition)?.seek(offset);
        Ok(())
    }

    fn read(&mut self, partition: &TopicPartition, isolation: IsolationLevel) -> Result<FetchData> {
        Ok(self.reader(partition)?.read(ReadOptions::new().isolation_level(isolation))?)
    }

    fn group_names(&mut self) -> Result<Vec<String>> {
        Ok(self.log()?.list_groups()?.into_iter().map(|group| group.name).collect())
    }

    fn describe_group(&mut self, name: &str) -> Result<GroupDescription> {
        Ok(self.log()?.describe_group(name)?)
    }

    fn lag(&mut self, group: &str) -> Result<GroupLag> {
        Ok(self.log()?.lag(group)?)
    }

    fn create_topic(&mut self, name: &str, partitions: Option<u32>, settings: &Settings) -> Result<(TopicId, u32)> {
        let config = settings.apply(TopicConfig::new().partitions(partitions.unwrap_or(1)))?;
        let partitions = config.get_partitions();
        let paused = PausedLog::open(self.path, self.store)?;
        let created = paused.log.create_topic(name, config);
        if created.is_err() && paused.log.list_topics().is_ok_and(|topics| topics.iter().any(|topic| topic == name)) {
            note("note: the topic now exists, and the log creates its remaining files when it can");
        }
        let id = created?;
        paused.close()?;
        Ok((id, partitions))
    }

    fn check_settings(&mut self, _topic: &str, _settings: &Settings) -> Result<()> {
        // Only a server has limits of its own on the settings.
        Ok(())
    }

    fn configure(&mut self, topic: &str, settings: &Settings) -> Result<Option<Vec<DeletedSegment>>> {
        let config = settings.apply(self.log()?.topic(topic)?.config)?;
        let partitions = config.get_partitions();
        let paused = PausedLog::open(self.path, self.store)?;
        paused.log.set_topic_config(topic, config)?;
        // A log that has just opened keeps its uploaded segments on the disk until it has checked the object store, and
        // an upload makes that check. If it fails, still apply retention, and return the error afterwards.
        let store_check = paused.upload();
        let mut deleted = Vec::new();
        for index in 0..partitions {
            let report = paused.log.partition((topic, index))?.maintain()?;
            deleted.extend(report.deleted_segments);
        }
        if let Err(error) = store_check {
            paused.log.close()?;
            return Err(error);
        }
        paused.close()?;
        Ok(Some(deleted))
    }

    fn delete_records(
        &mut self,
        new_starts: &BTreeMap<TopicPartition, Offset>,
        report: &mut dyn FnMut(&TopicPartition, u64),
    ) -> Result<()> {
        // A reader could keep the space of a deleted file in use.
        self.readers.clear();
        let paused = PausedLog::open(self.path, self.store)?;
        for (name, start) in new_starts {
            let partition = paused.log.partition(name)?;
            let bytes_before = partition.stats().bytes;
            paused.log.delete_records(name, *start)?;
            report(name, bytes_before.saturating_sub(partition.stats().bytes));
        }
        paused.close()
    }

    fn delete_topic(&mut self, name: &str) -> Result<()> {
        self.counters.clear();
        let paused = PausedLog::open(self.path, self.store)?;
        paused.log.delete_topic(name)?;
        paused.close()
    }

    fn reset_group(&mut self, reset: Reset<'_>) -> Result<Vec<(TopicPartition, Offset)>> {
        let paused = self.open_without_members(reset.group)?;
        let offsets = paused.log.reset_group_offsets(reset.group, reset.selector, reset.target)?;
        paused.close()?;
        Ok(offsets)
    }

    fn delete_group(&mut self, name: &str) -> Result<()> {
        let paused = self.open_without_members(name)?;
        paused.log.delete_group(name)?;
        paused.close()
    }

    fn writer<'a>(&'a mut self, topic: &'a str) -> Result<Box<dyn Writer + 'a>> {
        let log = directory::builder(self.path, self.store)?.open()?;
        Ok(Box::new(DirectoryWriter::new(log, topic)?))
    }
}

/// Returns `None` if the directory is unused, and the command may create a log in it.
fn preview_or_allow_creation(path: &Path, store: &Store, may_create_log: bool) -> Result<Option<ReadOnlyLog>> {
    if directory::is_unused(path) {
        if !may_create_log {
            return Err(format!("{} contains no log; check the path, or add --create-log", path.display()).into());
        }
        return Ok(None);
    }
    if may_create_log && Log::open_read_only(path).is_err() {
        note(format_args!("note: --create-log needs an empty directory, and {} is not empty", path.display()));
    }
    directory::preview(path, store).map(Some)
}

/// Prints a note on how old the answers from `log` are. Reading records from a standalone log needs no note, because
/// its directory has all of them, whether or not the log is running.
fn note_age(log: &ReadOnlyLog, access: Access) -> Result<()> {
    let freshness = log.freshness()?;
    let is_node = log.is_cluster_node();
    if freshness.state == DirectoryState::Backup {
        return directory::note_backup(log);
    }
    if !is_node && access == Access::ReadRecords {
        return Ok(());
    }
    if !is_node && freshness.state == DirectoryState::Running {
        note("note: the log is running, so this answer is current");
        return Ok(());
    }
    let state = match freshness.state {
        DirectoryState::Running => "is running",
        DirectoryState::Closed => "is closed",
        _ => "has crashed, or runs where this command cannot see it",
    };
    let (subject, scope) =
        if is_node { ("this is one node of a cluster, which", " its replicas") } else { ("the log", " it") };
    let (time, age) = (format_time(freshness.as_of), format_duration(time_since(freshness.as_of)));
    note(format_args!(
        "note: {subject} {state}; this answer shows{scope} as of {age} ago ({time}); use --server for a current one"
    ));
    Ok(())
}

fn modified(file: &Path) -> Option<Timestamp> {
    let since_epoch = file.metadata().ok()?.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    since_epoch.as_millis().try_into().ok().map(Timestamp)
}

fn topic_of(StoredTopic { name, id, config, imported, is_internal, partitions, .. }: StoredTopic) -> Topic {
    Topic {
        name,
        id,
        partition_count: config.get_partitions(),
        partitions,
        is_internal,
        imported,
        config: Some(config),
    }
}

fn status_of(reader: &mut ReadOnlyPartition) -> Result<Status> {
    let status = reader.status()?;
    Ok(Status {
        log_start_offset: status.log_start_offset,
        last_stable_offset: status.last_stable_offset,
        high_watermark: status.high_watermark,
        log_end_offset: status.log_end_offset,
        segments: status.segments,
        size_bytes: status.size_bytes,
        appended_bytes: status.appended_bytes,
        leader_epoch: None,
    })
}
