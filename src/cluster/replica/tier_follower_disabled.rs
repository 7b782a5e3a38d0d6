//! Replaces the module `tier_follower` without the feature `tiering`. A follower copies all records from its leader.
#![allow(clippy::unused_self, reason = "the signatures are those of the real module")]

use crate::partition::{LogState, Partition};

#[derive(Debug, Default)]
pub(super) struct TierFollower {}

impl TierFollower {
    pub(super) fn follow_tiered_offset(&self, _: &Partition, _: &LogState) {}

    pub(super) fn poll_download(&mut self) -> bool {
        false
    }
}
