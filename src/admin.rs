//! Arguments and results of the administrative methods of [`Log`](crate::Log).

pub use crate::group::{GroupProtocol, GroupState};
pub use crate::log::{
    ClusterDescription, DataLoss, EnsureTopicResult, GroupDescription, GroupListing, GroupMember, GroupOffset,
    LogStats, MemberState, NodeDescription, OffsetResetTarget, PartitionsAdded, QuorumDescription, QuorumMember,
    ReadOnlyLog, ReassignmentPlan, ReassignmentProgress, TopicDescription,
};
pub use crate::node::{
    BackupInfo, BackupOptions, BackupProgress, BackupReport, ExportOptions, ExportProgress, ExportReport,
    ImportProgress, ImportReport, ImportedTopic, SkippedSetting, StoredTopic,
};
