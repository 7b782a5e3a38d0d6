//! A running server as a [`Backend`]. The node that the command connects to finds the leaders and coordinators.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::admin::GroupDescription;
use taffrail::consumer::Position;
use taffrail::lag::GroupLag;
use taffrail::partition::{DeletedSegment, FetchData};
use taffrail::types::{IsolationLevel, TopicId};
use taffrail::wire::{PartitionInfo, TopicInfo};
use taffrail::{Error, Offset, ReadOptions, Timestamp, TopicConfig, TopicPartition};

use super::interface::{Backend, Details, Reset, Segment, Status, Tier, Topic, Writer};
use super::session::Session;
use super::writers::ServerWriter;
use crate::Result;
use crate::arguments::settings::Settings;
use crate::cluster::connection::{Client, ConnectionArguments};

const FETCH_BYTES: usize = 1 << 20;
const PARTITIONS_KEY: &str = "num.partitions";
const REPLICATION_FACTOR_KEY: &str = "replication.factor";

pub(super) struct Server<'a> {
    session: Session<'a>,
    positions: BTreeMap<TopicPartition, Position>,
}

impl<'a> Server<'a> {
    pub(super) fn connect(arguments: &'a ConnectionArguments, address: &'a str) -> Result<Self> {
        Ok(Self { session: Session::connect(arguments, address)?, positions: BTreeMap::new() })
    }
}

impl Backend for Server<'_> {
    fn title(&self) -> Result<String> {
        Ok(format!("server {}", self.session.address))
    }

    fn staleness(&self) -> Result<Duration> {
        Ok(Duration::ZERO)
    }

    fn has_outdated_high_watermarks(&self) -> bool {
        false
    }

    fn are_members_running(&self) -> bool {
        true
    }

    fn topics(&mut self) -> Result<Vec<Topic>> {
        Ok(self.session.query(Client::topics)?.into_iter().map(topic_of).collect())
    }

    fn topic(&mut self, name: &str) -> Result<Topic> {
        self.session.query(|client| client.topic(name)).map(topic_of)
    }

    fn owns_remote_records(&mut self, topic: &str) -> Result<bool> {
        Ok(self.session.query(|client| client.topic(topic))?.owns_remote_records)
    }

    fn statuses(&mut self, topic: &Topic) -> Result<Vec<Result<Status>>> {
        Ok(self.details(topic)?.into_iter().map(|details| Ok(details?.status)).collect())
    }

    fn details(&mut self, topic: &Topic) -> Result<Vec<Result<Details>>> {
        let partitions = self.session.query(|client| client.partitions(&topic.name))?;
        // The topic may have grown since it was described.
        let known = partitions.into_iter().take(topic.partitions.len());
        Ok(known
            .map(|info| info.map(|info| details_of(&info)).map_err(|error| self.session.rejection(error)))
            .collect())
    }

    fn status(&mut self, partition: &TopicPartition) -> Result<Status> {
        Ok(details_of(&self.session.query(|client| client.partition(partition))?).status)
    }

    fn segments(&mut self, partition: &TopicPartition) -> Result<Vec<Segment>> {
        let segments = self.session.query(|client| client.segments(partition))?;
        let segments = segments.into_iter().map(|(segment, modified)| Segment {
            base_offset: segment.base_offset,
            end_offset: segment.end_offset,
            bytes: segment.bytes,
            modified: Some(modified),
        });
        Ok(segments.collect())
    }

    fn offset_for_timestamp(&mut self, partition: &TopicPartition, time: Timestamp) -> Result<Offset> {
        self.session.query(|client| client.offset_for_timestamp(partition, time))
    }

    fn position(&self, partition: &TopicPartition) -> Option<Offset> {
        self.positions.get(partition).map(|position| position.offset)
    }

    fn seek(&mut self, partition: &TopicPartition, offset: Offset) -> Result<()> {
        self.positions.insert(partition.clone(), offset.into());
        Ok(())
    }

    fn read(&mut self, partition: &TopicPartition, isolation: IsolationLevel) -> Result<FetchData> {
        let options = ReadOptions::new().isolation_level(isolation).max_bytes(FETCH_BYTES);
        let stored = self.positions.get(partition).copied();
        let mut position = stored.unwrap_or_else(|| Offset::ZERO.into());
        loop {
            let error = match self.session.query(|client| client.fetch(partition, position, options)) {
                Ok((fetched, next)) => {
                    self.positions.insert(partition.clone(), next);
                    return Ok(fetched);
                }
                Err(error) => error,
            };
            match error.downcast_ref() {
                // Without a stored position, the read starts at the log start offset, which this error reveals.
                // Retention can advance that offset again before the next attempt, hence the loop.
                Some(&Error::OffsetOutOfRange { log_start_offset, .. })
                    if stored.is_none() && log_start_offset > position.offset =>
                {
                    position = log_start_offset.into();
                }
                _ => return Err(error),
            }
        }
    }

    fn group_names(&mut self) -> Result<Vec<String>> {
        Ok(self.session.query(Client::list_groups)?.into_iter().map(|group| group.name).collect())
    }

    fn describe_group(&mut self, name: &str) -> Result<GroupDescription> {
        self.session.query(|client| client.describe_group(name))
    }

    fn lag(&mut self, group: &str) -> Result<GroupLag> {
        self.session.query(|client| client.lag(group))
    }

    fn create_topic(&mut self, name: &str, partitions: Option<u32>, settings: &Settings) -> Result<(TopicId, u32)> {
        let config = settings.apply(TopicConfig::new())?;
        // The count of partitions can also be given as a setting, which then takes precedence over the argument.
        let sets_partitions = settings.pairs().iter().any(|(key, _)| *key == PARTITIONS_KEY);
        let partitions = if sets_partitions { Some(config.get_partitions()) } else { partitions };
        let replicas = config.get_replication_factor();
        let settings = without_counts(settings);
        self.session.change(|client| client.create_topic(name, partitions, replicas, &settings))?;
        let topic = self.topic(name).map_err(|error| format!("created the topic, but cannot describe it: {error}"))?;
        Ok((topic.id, topic.partition_count))
    }

    fn check_settings(&mut self, topic: &str, settings: &Settings) -> Result<()> {
        self.session.query(|client| client.check_topic_settings(topic, &without_counts(settings)))
    }

    fn configure(&mut self, topic: &str, settings: &Settings) -> Result<Option<Vec<DeletedSegment>>> {
        self.session.change(|client| client.configure_topic(topic, &without_counts(settings)))?;
        Ok(None)
    }

    fn delete_records(
        &mut self,
        new_starts: &BTreeMap<TopicPartition, Offset>,
        report: &mut dyn FnMut(&TopicPartition, u64),
    ) -> Result<()> {
        for (partition, start) in new_starts {
            // Compare the lists of segments. The change in the partition's size would include concurrent appends.
            let before = self.segments(partition)?;
            self.session.change(|client| client.delete_records(partition, *start))?;
            let first_kept = self.segments(partition)?.first().map_or(*start, |segment| segment.base_offset);
            let deleted = before.iter().filter(|segment| segment.base_offset < first_kept);
            report(partition, deleted.map(|segment| segment.bytes).sum());
        }
        Ok(())
    }

    fn delete_topic(&mut self, name: &str) -> Result<()> {
        self.session.change(|client| client.delete_topic(name))
    }

    fn reset_group(&mut self, reset: Reset<'_>) -> Result<Vec<(TopicPartition, Offset)>> {
        let Reset { group, selector, target, is_running } = reset;
        if is_running {
            self.session.change(|client| client.reset_running_group(group, selector, target))
        } else {
            self.session.change(|client| client.reset_group_offsets(group, selector, target))
        }
    }

    fn delete_group(&mut self, name: &str) -> Result<()> {
        self.session.change(|client| client.delete_group(name))
    }

    fn writer<'a>(&'a mut self, topic: &'a str) -> Result<Box<dyn Writer + 'a>> {
        Ok(Box::new(ServerWriter::new(&mut self.session, topic)))
    }
}

/// Leaves out the counts of partitions and replicas, which Kafka's requests do not treat as settings.
fn without_counts(settings: &Settings) -> Vec<(&str, &str)> {
    let mut pairs = settings.pairs();
    pairs.retain(|(key, _)| ![PARTITIONS_KEY, REPLICATION_FACTOR_KEY].contains(key));
    pairs
}

fn topic_of(TopicInfo { name, id, partitions, is_internal, imported, config, .. }: TopicInfo) -> Topic {
    Topic {
        name,
        id,
        partition_count: partitions,
        partitions: (0..partitions).collect(),
        is_internal,
        imported,
        config,
    }
}

fn details_of(info: &PartitionInfo) -> Details {
    let status = Status {
        log_start_offset: info.log_start_offset,
        last_stable_offset: info.last_stable_offset,
        high_watermark: info.high_watermark,
        log_end_offset: info.log_end_offset,
        segments: info.segments,
        size_bytes: info.size_bytes,
        appended_bytes: info.appended_bytes,
        leader_epoch: info.leader_epoch,
    };
    let tier = match (info.local_log_start_offset, info.tiered_offset) {
        (Some(local_log_start_offset), Some(tiered_offset)) => {
            Some(Tier { local_log_start_offset, tiered_offset, size_bytes: info.remote_bytes })
        }
        _ => None,
    };
    // A running log reports missing segments as an error of the partition.
    Details { status, tier, has_all_segments: true }
}
