//! The options and result of a backup.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use crate::tools::progress::Progress;
use crate::types::{Offset, TopicPartition};

/// Options for [`Log::backup_with`](crate::Log::backup_with) and
/// [`ReadOnlyLog::restore_backup_with`](crate::tools::ReadOnlyLog::restore_backup_with).
#[derive(Clone, Default)]
#[must_use]
pub struct BackupOptions {
    pub(super) allow_partial: bool,
    pub(super) hard_links: bool,
    pub(super) local_only: bool,
    pub(super) on_progress: Option<Arc<dyn Fn(Progress) + Send + Sync>>,
}

impl BackupOptions {
    /// Creates the default options.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets whether a node of a cluster is backed up even if it may lack acknowledged records, because it has crashed,
    /// is cut off, or has no in-sync replica of some partition. Default: `false`.
    ///
    /// **Such a backup can have a part of a transaction, or a commit without the records that preceded it.** Its
    /// [`BackupReport`] lists the partitions that are affected, and so does the report of its restore. A restore
    /// ignores this option.
    pub const fn allow_partial(mut self, enabled: bool) -> Self {
        self.allow_partial = enabled;
        self
    }

    /// Sets whether new sealed segments are hard-linked instead of copied. Default: `false`.
    ///
    /// Links take no space, but corruption of a linked segment affects both the log and the backup. A segment that
    /// cannot be linked, for example across file systems, is copied. A link has the permissions of its segment.
    pub const fn hard_links(mut self, enabled: bool) -> Self {
        self.hard_links = enabled;
        self
    }

    /// Sets whether the records that are only in the object store are left out. Default: `false`.
    ///
    /// [`BackupReport::omitted_offsets`] lists them. An update also removes them from the earlier backup.
    #[cfg(feature = "tiering")]
    pub const fn local_only(mut self, enabled: bool) -> Self {
        self.local_only = enabled;
        self
    }

    /// Sets a function that is called after each partition, and after about every MiB that is copied.
    pub fn on_progress(mut self, callback: impl Fn(Progress) + Send + Sync + 'static) -> Self {
        self.on_progress = Some(Arc::new(callback));
        self
    }
}

impl fmt::Debug for BackupOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupOptions")
            .field("allow_partial", &self.allow_partial)
            .field("hard_links", &self.hard_links)
            .field("local_only", &self.local_only)
            .finish_non_exhaustive()
    }
}

/// The result of [`Log::backup`](crate::Log::backup) or
/// [`ReadOnlyLog::restore_backup`](crate::tools::ReadOnlyLog::restore_backup).
///
/// The lists of what the backup lacks are empty, unless it was made with [`BackupOptions::allow_partial`] or
/// `local_only`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupReport {
    /// The log end offset of each partition in the backup, including those of internal topics.
    pub end_offsets: BTreeMap<TopicPartition, Offset>,
    /// The partitions of a cluster that had no replica on the node. They are empty after a restore.
    pub missing_partitions: Vec<TopicPartition>,
    /// The partitions of a cluster whose replica on the node was not known to be in sync. The backup may lack any
    /// number of their latest records.
    pub out_of_sync_partitions: Vec<TopicPartition>,
    /// The offsets that such a replica had above its high watermark, which the backup has left out.
    ///
    /// The node has not learned that these records are committed, but **they may have been acknowledged**. If the other
    /// nodes are lost, keep this node's directory. Recover the cluster from it with `LogBuilder::plan_recovery` or
    /// `taffrail recover`, which keeps these records, and then back it up again.
    pub unconfirmed_offsets: BTreeMap<TopicPartition, Range<Offset>>,
    /// The offsets that the option `local_only` has left out, because they are only in the object store.
    pub omitted_offsets: BTreeMap<TopicPartition, Range<Offset>>,
    /// The size of the whole backup in bytes.
    pub size_bytes: u64,
    /// How many of those bytes this call has copied. The others are from the earlier backup, or are hard links.
    pub copied_bytes: u64,
}
