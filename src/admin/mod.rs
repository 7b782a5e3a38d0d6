//! Arguments and results of the administrative methods of [`Log`](crate::Log).

pub(crate) mod fetch;
pub(crate) mod groups;
pub(crate) mod records;
pub(crate) mod stats;
pub(crate) mod topics;

pub use crate::group::state_machine::{GroupProtocol, GroupState};
pub use groups::{GroupDescription, GroupListing, GroupMember, GroupOffset, MemberState, OffsetResetTarget};
pub use stats::LogStats;
pub use topics::{EnsureTopicResult, PartitionsAdded, TopicDescription};
