//! Arguments and results of the administrative methods of [`Log`](crate::Log).

pub use crate::log::admin::groups::{
    GroupDescription, GroupListing, GroupMember, GroupOffset, MemberState, OffsetResetTarget,
};
pub use crate::log::admin::stats::LogStats;
pub use crate::log::admin::topics::{EnsureTopicResult, PartitionsAdded, TopicDescription};
pub use crate::log::group::state_machine::{GroupProtocol, GroupState};
pub use crate::tools::backup::{BackupOptions, BackupProgress, BackupReport};
pub use crate::tools::backup_dir::BackupInfo;
pub use crate::tools::kafka_export::{ExportOptions, ExportProgress, ExportReport};
pub use crate::tools::kafka_import::{ImportProgress, ImportReport, ImportedTopic, SkippedSetting};
pub use crate::tools::read_only::log::ReadOnlyLog;
pub use crate::tools::read_only::stored_log::StoredTopic;
