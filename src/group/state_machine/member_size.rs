//! Estimates the memory of a group member.

use super::protocol::{MemberDetails, PatternScope, Subscription};
use crate::types::TopicId;

/// The assumed number of copies of each string, in the state, in records and in responses.
pub(super) const COPIES: usize = 4;
const MEMBER_BYTES: usize = 1024;
/// The size of an assigned partition, or of a subscribed topic without its name.
pub(super) const ENTRY_BYTES: usize = 64;

pub(super) fn member_bytes(group: &str, member_id: &str, details: &MemberDetails) -> usize {
    let Subscription { topics, pattern, pattern_scope } = &details.subscription;
    let mut name_bytes = group.len() + member_id.len() + details.client_id.len();
    for name in [&details.instance_id, &details.rack, pattern].into_iter().flatten() {
        name_bytes += name.len();
    }
    let mut topic_bytes: usize = topics.iter().map(|topic| ENTRY_BYTES + topic.len()).sum();
    if let PatternScope::Authorized(ids) = pattern_scope {
        topic_bytes += ids.len() * size_of::<TopicId>();
    }
    MEMBER_BYTES + COPIES * name_bytes + topic_bytes
}
