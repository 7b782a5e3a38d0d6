//! Replaces the module `remote_lookups` without the feature `tiering`. No lookup waits for an object store.
#![allow(clippy::unused_self, reason = "the signatures are those of the real module")]

use crate::consumer::subscription_state::{SubscriptionState, TopicPartitionState};
use crate::node::Node;
use crate::node::fetch::read_service::OffsetSpec;
use crate::types::IsolationLevel;
use crate::util::sync::Signal;

#[derive(Default)]
pub(in crate::consumer) struct RemoteLookups {}

impl RemoteLookups {
    pub(in crate::consumer) fn is_needed(_: &TopicPartitionState, _: OffsetSpec) -> bool {
        false
    }

    pub(in crate::consumer) fn poll(&mut self, _: &Node, _: &mut SubscriptionState, _: IsolationLevel, _: &Signal) {}
}
