//! [`PartitionKind`], which is chosen when a partition is opened.

/// What a partition is used for. This decides who owns its checkpoints, and what becomes of corrupt or missing records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PartitionKind {
    /// A partition outside a log. It has its own lock and checkpoints, and reports a loss to the application.
    Unmanaged,
    /// The only copy of a topic's partition. It reports a loss to the application.
    Standalone,
    /// A replica in a cluster, whose node restores lost records from the other replicas. It starts as a follower, and
    /// always uses `HighWatermarkMode::Manual`, because replication advances its high watermark.
    Replica,
    /// The metadata log. Opening fails if there is damage that no crash explains. It therefore writes neither the
    /// inventory (the list of expected segments) nor the findings (the record of unresolved corruption).
    Metadata,
}

impl PartitionKind {
    /// Returns whether a loss stays in the findings until the application has acknowledged it.
    pub(crate) const fn reports_losses(self) -> bool {
        matches!(self, Self::Unmanaged | Self::Standalone)
    }
}
