//! [`Backend`], and the descriptions that it returns.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::admin::{GroupDescription, OffsetResetTarget};
use taffrail::clock::{Clock as _, SystemClock};
use taffrail::consumer::PartitionSelector;
use taffrail::lag::GroupLag;
use taffrail::partition::{DeletedSegment, FetchData};
use taffrail::types::{IsolationLevel, LeaderEpoch, TopicId};
use taffrail::{Offset, Timestamp, TopicConfig, TopicPartition};

use super::outcome::{Line, Outcome};
use crate::Result;
use crate::arguments::selection::{Position, Selector, as_plausible_time, beyond_end};
use crate::arguments::settings::Settings;
use crate::interrupt::Interrupt;
use crate::output::format_time;
use crate::output::record_json::InputRecord;

/// What a command is going to do with its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Prints records.
    ReadRecords,
    /// Shows offsets, sizes or groups, which mislead if they are out of date.
    ReadState,
    /// Makes a change without reading any partition first.
    Write,
    /// Reads partitions to plan a change, and makes that change if `write` is set.
    Plan { write: bool },
    /// Creates a topic, and also the log if that is allowed and necessary.
    CreateTopic { may_create_log: bool },
}

pub(crate) struct Topic {
    pub(crate) name: String,
    pub(crate) id: TopicId,
    pub(crate) partition_count: u32,
    /// The partitions that can be read. The directory of a cluster's node may have only some.
    pub(crate) partitions: Vec<u32>,
    pub(crate) is_internal: bool,
    /// Whether the topic is known only from its partition directories.
    pub(crate) imported: bool,
    /// `None` if the user may not read it.
    pub(crate) config: Option<TopicConfig>,
}

impl Topic {
    pub(crate) fn is_tiered(&self) -> bool {
        self.config.as_ref().is_some_and(TopicConfig::get_remote_storage)
    }
}

/// The offsets and the size of a partition.
#[derive(Clone, Copy)]
pub(crate) struct Status {
    pub(crate) log_start_offset: Offset,
    pub(crate) last_stable_offset: Offset,
    pub(crate) high_watermark: Offset,
    pub(crate) log_end_offset: Offset,
    pub(crate) segments: usize,
    pub(crate) size_bytes: u64,
    /// A running total, which starts again with each `leader_epoch`.
    pub(crate) appended_bytes: u64,
    pub(crate) leader_epoch: Option<LeaderEpoch>,
}

impl Status {
    /// Returns the offset after the last record that can be read with `isolation`.
    pub(crate) const fn visible_end(&self, isolation: IsolationLevel) -> Offset {
        match isolation {
            IsolationLevel::ReadCommitted => self.last_stable_offset,
            _ => self.high_watermark,
        }
    }
}

/// The status of a partition, with the parts that take longer to find.
pub(crate) struct Details {
    pub(crate) status: Status,
    pub(crate) tier: Option<Tier>,
    pub(crate) has_all_segments: bool,
}

/// The part of a partition that is in the object store.
#[derive(Clone, Copy)]
pub(crate) struct Tier {
    pub(crate) local_log_start_offset: Offset,
    /// The offset at which the uploaded records end.
    pub(crate) tiered_offset: Offset,
    pub(crate) size_bytes: Option<u64>,
}

pub(crate) struct Segment {
    pub(crate) base_offset: Offset,
    pub(crate) end_offset: Offset,
    pub(crate) bytes: u64,
    /// The time of the last write, if it is known.
    pub(crate) modified: Option<Timestamp>,
}

/// The arguments of a group's reset.
#[derive(Clone, Copy)]
pub(crate) struct Reset<'a> {
    pub(crate) group: &'a str,
    pub(crate) selector: PartitionSelector<'a>,
    pub(crate) target: OffsetResetTarget,
    /// Whether to reset the group even if it has members, which then give up their partitions (`--running`).
    pub(crate) is_running: bool,
}

/// A log. Its errors are those of the library wherever a command may need to tell them apart.
pub(crate) trait Backend {
    /// Returns a short description for a screen, with the age of the answers if that matters.
    fn title(&self) -> Result<String>;
    /// Returns how far the answers can be behind the log.
    fn staleness(&self) -> Result<Duration>;
    /// Returns whether committed records can be above the reported high watermarks. That is so in the directory of a
    /// cluster's node, whose stored high watermarks can lag behind the cluster's.
    fn has_outdated_high_watermarks(&self) -> bool;
    /// Returns whether the members that a group lists are running. If not, a stopped application has left them behind,
    /// and they do not prevent a change to the group.
    fn are_members_running(&self) -> bool;

    /// Returns all topics, including internal ones, sorted by name.
    fn topics(&mut self) -> Result<Vec<Topic>>;
    fn topic(&mut self, name: &str) -> Result<Topic>;
    /// Returns whether deleting `topic` deletes its records in the object store.
    fn owns_remote_records(&mut self, topic: &str) -> Result<bool>;
    /// Returns one result for each of the topic's `partitions`, without waiting for those that are unavailable.
    fn statuses(&mut self, topic: &Topic) -> Result<Vec<Result<Status>>>;
    /// Like [`Self::statuses`], with details.
    fn details(&mut self, topic: &Topic) -> Result<Vec<Result<Details>>>;

    fn status(&mut self, partition: &TopicPartition) -> Result<Status>;
    /// Returns the segments on the disk, oldest first.
    fn segments(&mut self, partition: &TopicPartition) -> Result<Vec<Segment>>;
    /// Returns the offset of the first record at or after `time`, or the last stable offset if there is none.
    fn offset_for_timestamp(&mut self, partition: &TopicPartition, time: Timestamp) -> Result<Offset>;
    /// Returns the offset of the next read, or `None` if that read starts at the log start offset.
    fn position(&self, partition: &TopicPartition) -> Option<Offset>;
    fn seek(&mut self, partition: &TopicPartition, offset: Offset) -> Result<()>;
    /// Reads once without waiting for new records, and advances the position.
    fn read(&mut self, partition: &TopicPartition, isolation: IsolationLevel) -> Result<FetchData>;

    fn group_names(&mut self) -> Result<Vec<String>>;
    fn describe_group(&mut self, name: &str) -> Result<GroupDescription>;
    /// Returns a group's lag. The rates come from the earlier calls.
    fn lag(&mut self, group: &str) -> Result<GroupLag>;

    /// Returns the id and the partition count of the new topic.
    fn create_topic(&mut self, name: &str, partitions: Option<u32>, settings: &Settings) -> Result<(TopicId, u32)>;
    /// Fails if the log has limits of its own that `settings` would exceed.
    fn check_settings(&mut self, topic: &str, settings: &Settings) -> Result<()>;
    /// Returns the segments that retention has deleted, or `None` if retention runs in the background.
    fn configure(&mut self, topic: &str, settings: &Settings) -> Result<Option<Vec<DeletedSegment>>>;
    /// Advances the log start offsets, and passes each partition that is done to `report`, with the bytes that were
    /// freed. Stops at the first error.
    fn delete_records(
        &mut self,
        new_starts: &BTreeMap<TopicPartition, Offset>,
        report: &mut dyn FnMut(&TopicPartition, u64),
    ) -> Result<()>;
    fn delete_topic(&mut self, name: &str) -> Result<()>;
    /// Returns the new offsets.
    fn reset_group(&mut self, reset: Reset<'_>) -> Result<Vec<(TopicPartition, Offset)>>;
    fn delete_group(&mut self, name: &str) -> Result<()>;
    fn writer<'a>(&'a mut self, topic: &'a str) -> Result<Box<dyn Writer + 'a>>;

    /// Returns the selected partitions that can be read.
    fn select(&mut self, selector: &Selector) -> Result<Vec<TopicPartition>> {
        let Topic { name, partitions, partition_count, .. } = self.topic(&selector.topic)?;
        let Some(index) = selector.partition else {
            return Ok(partitions.into_iter().map(|index| (&name, index).into()).collect());
        };
        let partition = (&name, index).into();
        if index >= partition_count || !partitions.contains(&index) {
            // The log's own error says why the partition is missing.
            self.status(&partition)?;
        }
        Ok(vec![partition])
    }

    /// Returns the offset that `position` refers to. An explicit offset may be outside the log, with one exception. A
    /// number such as 1700000000000 is probably a time whose `@` was forgotten, so it is refused if it is beyond the
    /// end.
    fn resolve(&mut self, partition: &TopicPartition, position: Position) -> Result<Offset> {
        match position {
            Position::Earliest => Ok(self.status(partition)?.log_start_offset),
            Position::Latest => Ok(self.status(partition)?.last_stable_offset),
            Position::Offset(offset) if as_plausible_time(offset).is_some() => {
                let end = self.status(partition)?.log_end_offset;
                if offset > end { Err(beyond_end(offset, partition, end).into()) } else { Ok(offset) }
            }
            Position::Offset(offset) => Ok(offset),
            Position::Time(time) => self.offset_for_timestamp(partition, time),
        }
    }

    /// Like [`Self::resolve`], for a change that deletes or skips the records before `position`. Refuses a position
    /// beyond the end, because such a typing error would delete or skip every record.
    fn resolve_for_change(&mut self, partition: &TopicPartition, position: Position) -> Result<Offset> {
        /// A time may be this far ahead of this machine's clock, because it can come from another machine.
        const CLOCK_TOLERANCE_MILLIS: i64 = 60_000;

        let status = self.status(partition)?;
        let offset = self.resolve(partition, position)?;
        let affects_any_record = offset > status.log_start_offset;
        let affects_all_records = affects_any_record && offset >= status.last_stable_offset;
        let is_in_future = |time: Timestamp| time.0 > SystemClock.wall().0 + CLOCK_TOLERANCE_MILLIS;
        match position {
            Position::Offset(_) if offset > status.high_watermark => {
                Err(beyond_end(offset, partition, status.high_watermark).into())
            }
            Position::Time(time) if affects_all_records && is_in_future(time) => {
                let time = format_time(time);
                Err(format!(
                    "{time} is in the future, and after all records of {partition}; check its year, zone and unit"
                )
                .into())
            }
            _ => Ok(offset),
        }
    }
}

/// Writes the lines of `produce` to one topic, in order, and adds their results to an [`Outcome`].
pub(crate) trait Writer {
    fn send(&mut self, line: Line, record: InputRecord, outcome: &mut Outcome);
    /// Collects the results that are known. `is_idle` means that no further line has arrived, so the writer must not
    /// hold records back to fill a request.
    fn poll(&mut self, is_idle: bool, outcome: &mut Outcome);
    /// Waits for all results. An error means that a step after the writes has failed.
    fn finish(self: Box<Self>, interrupt: &Interrupt, outcome: &mut Outcome) -> Result<()>;
}
