//! Replaces the module `eviction` without the feature `tiering`. No segment is uploaded, so none can be evicted.
#![allow(clippy::unused_self, reason = "the signatures are those of the real module")]

use std::sync::Arc;

use crate::clock::ClockReading;
use crate::directory::local_topics::LocalTopics;
use crate::error::Error;
use crate::partition::{DiskFullHandler, QuotaUsage};
use crate::runtime::environment::Environment;

pub(crate) struct Evictor;

impl Evictor {
    pub(super) fn new(_: Arc<Environment>, _: Arc<LocalTopics>, _: Option<Arc<QuotaUsage>>) -> Self {
        Self
    }

    pub(super) fn maintain(&self, _: ClockReading) {}

    pub(super) fn maintain_full_disk(&self, _: ClockReading) {}
}

impl DiskFullHandler for Evictor {
    fn free_space(&self, _: u64, _: &Error) -> bool {
        false
    }
}
