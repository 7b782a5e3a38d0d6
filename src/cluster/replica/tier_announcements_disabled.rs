//! Replaces the module `tier_announcements` without the feature `tiering`. A replica has nothing to announce.

use super::tier::LeaderTier;
use crate::partition::{LogState, Partition};
use crate::types::Fault;

impl LeaderTier {
    pub(super) fn of(_: &Partition, _: &LogState) -> Option<Self> {
        None
    }
}

pub(super) fn announced_fault(_: &Partition) -> Option<Fault> {
    None
}

pub(super) fn receive_fault(_: &Partition, _: Option<Fault>, _: Option<Fault>) {}
