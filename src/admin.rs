//! Arguments and results of the administrative methods of [`Log`](crate::Log).

pub use crate::log::admin::groups::{
    GroupDescription, GroupListing, GroupMember, GroupOffset, MemberState, OffsetResetTarget,
};
pub use crate::log::admin::stats::LogStats;
pub use crate::log::admin::topics::{EnsureTopicResult, PartitionsAdded, TopicDescription};
pub use crate::log::group::state_machine::{GroupProtocol, GroupState};
