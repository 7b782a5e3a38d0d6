//! Arguments and results of the administrative methods of [`Log`](crate::Log).

pub use crate::group::GroupState;
pub use crate::log::{
    EnsureTopicResult, GroupDescription, GroupListing, GroupMember, GroupOffset, LogStats, MemberState,
    OffsetResetTarget, PartitionsAdded, TopicDescription,
};
