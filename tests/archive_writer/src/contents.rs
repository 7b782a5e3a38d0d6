//! The types of `expected.json`, and the code that reads them from a log and compares them.

use std::collections::BTreeMap;

use serde::Serialize;
use taffrail::partition::FetchData;
use taffrail::record::{Batch, ControlRecord, RecordView};
use taffrail::storage::MemoryStorage;
use taffrail::{IsolationLevel, Log, Offset, ReadOptions, StartOffset, TopicPartition};

use crate::Result;
use crate::files::Files;

/// The entry of one archive.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum Expected {
    Log(LogContents),
    Cluster(ClusterContents),
    Backup(BackupContents),
    Partition(LonePartitionContents),
    /// The offsets that have not expired at the time `open_at`.
    Offsets {
        open_at: i64,
        groups: Groups,
    },
}

/// The committed offsets, by group and by the name of the partition.
pub(crate) type Groups = BTreeMap<String, BTreeMap<String, StoredOffset>>;

/// The offset, its metadata, its leader epoch and the time of the commit.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct StoredOffset(pub(crate) u64, pub(crate) String, pub(crate) Option<i32>, pub(crate) i64);

/// The offset, timestamp, key, value and headers.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct StoredRecord(
    pub(crate) u64,
    pub(crate) Option<i64>,
    pub(crate) Option<String>,
    pub(crate) Option<String>,
    pub(crate) Vec<(String, Option<String>)>,
);

/// The base offset, last offset, leader epoch, producer id, producer epoch, base sequence and kind.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct StoredBatch(u64, u64, Option<i32>, Option<i64>, Option<i16>, Option<i32>, &'static str);

#[derive(Serialize)]
pub(crate) struct LonePartitionContents {
    pub(crate) partition: PartitionContents,
    pub(crate) user_metadata: &'static str,
    pub(crate) leader_epoch: i32,
    pub(crate) intact: bool,
    pub(crate) open_transactions: Vec<i64>,
    pub(crate) next_sequences: BTreeMap<i64, i32>,
}

#[derive(Serialize)]
pub(crate) struct ClusterContents {
    #[serde(flatten)]
    pub(crate) log: LogContents,
    #[serde(flatten)]
    pub(crate) state: ClusterState,
}

#[derive(Serialize)]
pub(crate) struct BackupContents {
    #[serde(flatten)]
    pub(crate) log: LogContents,
    /// The partitions that a partial backup lacks.
    pub(crate) missing: Vec<String>,
}

/// What only the metadata of a cluster has.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ClusterState {
    pub(crate) voters: Vec<u32>,
    /// The target replicas of each running reassignment.
    pub(crate) moving: BTreeMap<String, Vec<u32>>,
    /// The partitions whose possible loss has not been acknowledged.
    pub(crate) possible_loss: Vec<String>,
}

impl ClusterState {
    pub(crate) fn read(log: &Log) -> Result<Self> {
        let cluster = log.cluster()?;
        let description = cluster.describe()?;
        let mut moving = BTreeMap::new();
        for reassignment in cluster.reassignments()? {
            moving.insert(reassignment.partition.to_string(), reassignment.target.iter().map(|id| id.0).collect());
        }
        Ok(Self {
            voters: description.quorum.voters.iter().map(|voter| voter.id.0).collect(),
            moving,
            possible_loss: description.possible_loss.iter().map(|loss| loss.partition.to_string()).collect(),
        })
    }
}

#[derive(Clone, Serialize)]
pub(crate) struct LogContents {
    pub(crate) open_transactions: Vec<&'static str>,
    pub(crate) cluster_id: String,
    pub(crate) topics: BTreeMap<String, TopicContents>,
    pub(crate) groups: Groups,
}

impl LogContents {
    /// Reads all that the log can tell, which does not include the ids of the open transactions.
    pub(crate) fn read(log: &Log) -> Result<Self> {
        let mut topics = BTreeMap::new();
        for name in log.list_topics()? {
            let topic = TopicContents::read(log, &name)?;
            topics.insert(name, topic);
        }
        Ok(Self { open_transactions: Vec::new(), cluster_id: log.cluster_id(), topics, groups: read_groups(log)? })
    }

    /// Returns the contents that `directories` hold: these, or `reopened` if closing the log has aborted the open
    /// transactions. `reopened` is the result of [`Self::check`].
    pub(crate) fn or_aborted(self, reopened: Self, directories: &[&Files]) -> Result<Self> {
        let ends = stored_end_offsets(directories)?;
        if self.ends_at(&ends) {
            return Ok(self);
        }
        assert!(reopened.ends_at(&ends), "the segments end at unexpected offsets: {ends:?}");
        Ok(reopened)
    }

    /// Aborts the open transactions of a log that was opened from an archive, and checks that it has these contents.
    /// Returns the contents after the aborts.
    pub(crate) fn check(&self, log: &Log) -> Result<Self> {
        for &id in &self.open_transactions {
            log.transactional_producer(id).open()?.close()?;
        }
        let found = Self::read(log)?;
        assert_eq!(found.groups, self.groups);
        assert!(found.topics.keys().eq(self.topics.keys()), "the topics are {:?}", found.topics.keys());
        for ((name, expected), found) in self.topics.iter().zip(found.topics.values()) {
            assert_eq!(found.id, expected.id, "the id of {name}");
            assert_eq!(found.replicas, expected.replicas, "the replicas of {name}");
            assert_eq!(found.settings, expected.settings, "the settings of {name}");
            assert_eq!(found.partitions.len(), expected.partitions.len(), "the partitions of {name}");
            for (expected, found) in expected.partitions.iter().zip(&found.partitions) {
                expected.check(found, name);
            }
        }
        let errors = log.background_errors();
        assert!(errors.is_empty(), "background errors: {errors:?}");
        Ok(found)
    }

    fn ends_at(&self, ends: &BTreeMap<TopicPartition, Offset>) -> bool {
        self.topics.iter().all(|(name, topic)| {
            let mut partitions = (0..).zip(&topic.partitions);
            partitions.all(|(index, partition)| ends[&(name, index).into()] == Offset(partition.high_watermark))
        })
    }
}

/// Returns the log end offset of each partition's longest replica, without recovering the directories.
fn stored_end_offsets(directories: &[&Files]) -> Result<BTreeMap<TopicPartition, Offset>> {
    let mut ends = BTreeMap::new();
    for files in directories {
        let storage = MemoryStorage::new(0);
        files.write(&storage, "/log")?;
        let log = Log::builder("/log").storage(storage.shared()).open_read_only()?;
        for topic in log.list_topics()? {
            for index in topic.partitions {
                let partition = TopicPartition::from((&topic.name, index));
                let end = log.partition(&partition)?.status()?.log_end_offset;
                let longest = ends.entry(partition).or_insert(end);
                *longest = end.max(*longest);
            }
        }
    }
    Ok(ends)
}

pub(crate) fn read_groups(log: &Log) -> Result<Groups> {
    let mut groups = Groups::new();
    for group in log.list_groups()? {
        for offset in log.describe_group(&group.name)?.offsets {
            let committed = offset.committed;
            let epoch = committed.leader_epoch.map(i32::from);
            let stored = StoredOffset(committed.offset.0, committed.metadata, epoch, offset.timestamp.0);
            groups.entry(group.name.clone()).or_default().insert(offset.partition.to_string(), stored);
        }
    }
    Ok(groups)
}

#[derive(Clone, Serialize)]
pub(crate) struct TopicContents {
    id: String,
    replicas: Option<u32>,
    settings: BTreeMap<&'static str, String>,
    pub(crate) partitions: Vec<PartitionContents>,
}

impl TopicContents {
    fn read(log: &Log, name: &str) -> Result<Self> {
        let description = log.describe_topic(name)?;
        let config = description.config;
        let mut partitions = Vec::new();
        for index in 0..config.get_partitions() {
            let partition = TopicPartition::from((name, index));
            let reader = log.reader().partitions([&partition]).start_offset(StartOffset::Earliest).open()?;
            let start = reader.position(&partition)?.offset;
            let fetch = |offset, options| Ok(log.fetch(&partition, offset, options)?.0);
            partitions.push(PartitionContents::read(start, fetch)?);
        }
        Ok(Self {
            id: description.id.to_string(),
            replicas: config.get_replication_factor(),
            settings: config.settings().into_iter().collect(),
            partitions,
        })
    }
}

#[derive(Clone, Serialize)]
pub(crate) struct PartitionContents {
    pub(crate) log_start: u64,
    high_watermark: u64,
    pub(crate) records: Vec<StoredRecord>,
    pub(crate) read_committed: Vec<u64>,
    batches: Vec<StoredBatch>,
}

impl PartitionContents {
    pub(crate) fn read(start: Offset, fetch: impl Fn(Offset, ReadOptions) -> Result<FetchData>) -> Result<Self> {
        let fetch_all = |level| -> Result<Vec<FetchData>> {
            let mut fetches = Vec::new();
            let mut offset = start;
            loop {
                let data = fetch(offset, ReadOptions::new().isolation_level(level))?;
                let next_offset = data.next_offset();
                fetches.push(data);
                if next_offset <= offset {
                    return Ok(fetches);
                }
                offset = next_offset;
            }
        };
        let uncommitted = fetch_all(IsolationLevel::ReadUncommitted)?;
        let committed = fetch_all(IsolationLevel::ReadCommitted)?;
        Ok(Self {
            log_start: start.0,
            high_watermark: uncommitted.last().map_or(start, FetchData::high_watermark).0,
            records: uncommitted.iter().flatten().map(|record| stored_record(&record)).collect(),
            read_committed: committed.iter().flatten().map(|record| record.offset().0).collect(),
            batches: uncommitted.iter().flat_map(FetchData::batches).map(|batch| stored_batch(&batch)).collect(),
        })
    }

    /// Checks that `found` has these contents, followed by nothing but abort markers.
    pub(crate) fn check(&self, found: &Self, name: &str) {
        assert_eq!(found.log_start, self.log_start, "the log start offset of {name}");
        assert_eq!(found.records, self.records, "the records of {name}");
        assert_eq!(found.read_committed, self.read_committed, "the committed records of {name}");
        assert!(found.high_watermark >= self.high_watermark, "the high watermark of {name} has gone back");
        let Some(added) = found.batches.strip_prefix(self.batches.as_slice()) else {
            panic!("the batches of {name} are {:?} instead of {:?}", found.batches, self.batches);
        };
        assert!(added.iter().all(|StoredBatch(.., kind)| *kind == "abort"), "{name} has gained {added:?}");
    }
}

fn stored_record(record: &RecordView<'_>) -> StoredRecord {
    let headers = record.headers().map(|header| (latin1(header.name()), header.value().map(latin1)));
    let timestamp = record.timestamp().map(i64::from);
    StoredRecord(record.offset().0, timestamp, record.key().map(latin1), record.value().map(latin1), headers.collect())
}

fn stored_batch(batch: &Batch<'_>) -> StoredBatch {
    let header = batch.header();
    let kind = match batch.control() {
        Some(ControlRecord::Commit { .. }) => "commit",
        Some(ControlRecord::Abort { .. }) => "abort",
        Some(other) => panic!("unexpected control record {other:?}"),
        None if header.is_transactional() => "transactional",
        None => "plain",
    };
    StoredBatch(
        header.base_offset().0,
        header.last_offset().0,
        header.leader_epoch().map(i32::from),
        header.producer_id().map(i64::from),
        header.producer_epoch().map(i16::from),
        header.base_sequence().map(i32::from),
        kind,
    )
}

/// Returns a string with one character for each byte, because JSON has no byte strings.
pub(crate) fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}
