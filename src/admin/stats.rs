//! Statistics for all partitions on a node.

use crate::error::Result;
use crate::lag::{MonitorRegistry, Rate};
use crate::node::Node;
use crate::node::peers::Peers;

/// A snapshot of a log's statistics, returned by [`Log::stats`](crate::Log::stats).
///
/// Totals include internal topics but not the metadata log. Cumulative counters do not decrease when a topic is
/// deleted.
///
/// In a cluster, the topic counts and the produce rate cover the whole cluster. The other values cover the replicas on
/// this node; [`Log::describe_topic`](crate::Log::describe_topic) returns the statistics of the leaders.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct LogStats {
    /// The number of topics, excluding internal topics.
    pub topics: usize,
    /// The number of internal topics.
    pub internal_topics: usize,
    /// The number of partitions.
    pub partitions: usize,
    /// The number of partitions that reject writes until they are reopened.
    pub poisoned_partitions: usize,
    /// The number of segments.
    pub segments: usize,
    /// The number of partitions that report a [`cleanup_stall`](crate::partition::PartitionHandle::cleanup_stall).
    pub stalled_partitions: usize,
    /// The number of [background errors](crate::Log::background_errors).
    pub background_errors: usize,
    /// The total size of all segments, in bytes.
    pub bytes: u64,
    /// The size in bytes of deleted segments that readers still reference.
    pub pending_delete_bytes: u64,
    /// The size in bytes of the uploaded records of the partitions that this node leads.
    #[cfg(feature = "tiering")]
    pub remote_bytes: u64,
    /// The size in bytes of the stable records of tiered partitions that are not uploaded yet.
    #[cfg(feature = "tiering")]
    pub upload_lag_bytes: u64,
    /// The current size in bytes of the [disk reserve](crate::LogBuilder::disk_reserve_bytes), which shrinks on a full
    /// disk.
    pub disk_reserve_bytes: u64,
    /// The number of records appended since the log was opened, including transaction markers.
    pub appended_records: u64,
    /// The number of bytes appended since the log was opened. The count is updated once per second, so it misses data
    /// that is compacted or deleted before the next update.
    pub appended_bytes: u64,
    /// The recent append rate of all non-internal topics, or `None` until a [`LagMonitor`](crate::lag::LagMonitor) has
    /// taken two samples.
    pub produce_rate: Option<Rate>,
    /// The number of syncs of appended records since the log was opened.
    pub syncs: u64,
    /// The number of bytes that [scrubbing](crate::LogBuilder::scrub_interval) has verified since the log was opened.
    pub scrubbed_bytes: u64,
    /// The number of scrubbing passes that have ended since the log was opened.
    pub scrub_passes: u64,
    /// The number of groups with members or committed offsets, or `None` if the groups cannot be loaded. In a cluster,
    /// counts only the groups that this node coordinates.
    pub groups: Option<usize>,
    /// The number of open files, or `None` if the storage backend does not report it. Includes the files of all logs
    /// that share the [limit](crate::storage::FileStorage::max_open_files).
    pub open_files: Option<usize>,
    /// The number of frames (network messages) from other nodes that were dropped because they could not be decoded.
    pub malformed_frames: u64,
    /// The number of frames from other nodes that had another cluster id, or an unknown protocol version or API key.
    pub rejected_frames: u64,
}

impl LogStats {
    pub(crate) fn collect(node: &Node, monitors: &MonitorRegistry) -> Result<Self> {
        node.check_open()?;
        let totals = node.log_manager().metrics().totals();
        Ok(Self {
            topics: totals.topics,
            internal_topics: totals.internal_topics,
            partitions: totals.partitions,
            poisoned_partitions: totals.poisoned_partitions,
            segments: totals.segments,
            stalled_partitions: totals.stalled_partitions,
            background_errors: node.env().current_errors().len(),
            bytes: totals.bytes,
            pending_delete_bytes: totals.pending_delete_bytes,
            #[cfg(feature = "tiering")]
            remote_bytes: totals.remote_bytes,
            #[cfg(feature = "tiering")]
            upload_lag_bytes: totals.upload_lag_bytes,
            disk_reserve_bytes: node.log_manager().reserve().bytes(),
            appended_records: totals.counters.appended.records,
            appended_bytes: totals.counters.appended.bytes,
            produce_rate: monitors.total_produce_rate(node.clock().monotonic()),
            syncs: totals.counters.syncs,
            scrubbed_bytes: node.scrubber().bytes(),
            scrub_passes: node.scrubber().passes(),
            groups: node.groups().local_group_count().ok(),
            open_files: node.log_manager().open_files(),
            malformed_frames: node.peers().map_or(0, Peers::malformed_frames),
            rejected_frames: node.peers().map_or(0, Peers::rejected_frames),
        })
    }
}
