//! A limit on the total size of a log.

use super::{DEFAULT_SEGMENT_BYTES, PartitionConfig};
use crate::error::{Error, Result};
use crate::types::named_variants;

/// A limit on the total size of the records in a log's directory, set with
/// `LogBuilder::disk_quota`. Kafka has no equivalent.
///
/// The quota applies to `LogStats::bytes`. Leave additional room on the disk for
/// indexes, metadata, preallocated space, the journal, compaction and deleted segments that readers still reference.
///
/// Offset commits and transaction markers count towards the quota, but are never rejected. In a cluster, each node
/// applies its own quota to all its replicas, whether they lead or follow.
///
/// Before it applies its [`QuotaPolicy`], the log rolls and compacts its compacted topics, including the internal ones,
/// regardless of their dirty ratio. Unless writes are failing, it skips a partition whose new records are less than a
/// sixteenth of its compacted ones. In a standalone log, an append that does not fit waits for that compaction.
///
/// Under either policy, the oldest uploaded segments of tiered topics leave the disk once three quarters of the quota
/// are used. Their records stay readable. The quota never deletes the records of a tiered topic. A segment leaves the
/// disk only after its copy in the object store has been verified, so none leaves while the store is down.
///
/// ```
/// use taffrail::config::{DiskQuota, QuotaPolicy};
/// # let directory = tempfile::tempdir()?;
/// let quota = DiskQuota::new(10 << 30, QuotaPolicy::DeleteOldest);
/// let log = taffrail::Log::builder(&directory).disk_quota(quota).open()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct DiskQuota {
    /// The limit in bytes.
    pub(crate) max_bytes: u64,
    /// The action that the log takes at the limit.
    pub(crate) policy: QuotaPolicy,
}

/// The action that a log takes when it reaches its [`DiskQuota`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum QuotaPolicy {
    /// An append that would exceed the quota fails as on a full disk. See [`Error::is_disk_full`].
    RejectWrites,
    /// The segments with the oldest timestamps are deleted, even if their retention has not expired or a consumer group
    /// in `Retention::hold_for_groups` has not read them. Deletion runs once per second, so the log can exceed the
    /// quota by what is appended in that time, and by records that are about to be compacted.
    ///
    /// Records held by a `RetentionPin`, records above the high watermark, and topics whose cleanup policy is only
    /// compaction are never deleted. While such data alone exceeds the quota, appends are rejected.
    DeleteOldest,
}

named_variants!(QuotaPolicy { RejectWrites = "reject-writes", DeleteOldest = "delete-oldest" });

impl DiskQuota {
    /// Creates a quota of `max_bytes`, which must be greater than zero. The log applies `policy` at that limit.
    #[must_use]
    pub const fn new(max_bytes: u64, policy: QuotaPolicy) -> Self {
        Self { max_bytes, policy }
    }

    pub(crate) fn validate(&self) -> Result<()> {
        if self.max_bytes == 0 {
            return Err(Error::InvalidConfig { setting: "disk_quota", reason: "must be at least 1 byte".to_owned() });
        }
        Ok(())
    }

    /// Reduces `segment_bytes`, if it has its default value, to a fraction of each partition's share of the quota. Only
    /// whole segments are deleted, so large segments would remove too much data at once.
    pub(crate) fn limit_segment_bytes(&self, config: &mut PartitionConfig, partitions: u32) {
        if config.segment_bytes == DEFAULT_SEGMENT_BYTES {
            let share = self.max_bytes / u64::from(partitions.max(1));
            config.segment_bytes = config.effective_segment_bytes().min(config.segment_bytes_for(share));
        }
    }
}
