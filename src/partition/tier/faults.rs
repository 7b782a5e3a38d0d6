//! Tracks the faults in the bucket that concern one replica. Performs no I/O.
//!
//! A *fault* is a sign that the manifest or a data object is missing, corrupt, outdated or another log's. One failed
//! request does not prove that: a transfer can end early, and retention can delete an object just before it is read.
//! The node therefore *inspects* the bucket by reading the object again, and then dismisses or confirms the fault.

use crate::types::{Fault, Offset};
use crate::util::collections::SortedSet;

/// The faults that keep a replica from relying on the bucket.
#[derive(Clone, Debug, Default)]
pub(crate) struct Faults {
    confirmed: Option<Fault>,
    /// This replica's own requests have failed on these.
    seen: SortedSet<Fault>,
    /// Other replicas have seen these. This replica passes one on only after confirming it. Otherwise, the replicas
    /// would keep reporting a dismissed fault to each other.
    reported: SortedSet<Fault>,
}

impl Faults {
    pub(crate) fn is_empty(&self) -> bool {
        self.first().is_none()
    }

    /// Returns the fault to inspect next.
    pub(crate) fn first(&self) -> Option<Fault> {
        self.announced().or_else(|| self.reported.first().copied())
    }

    pub(crate) const fn confirmed(&self) -> Option<Fault> {
        self.confirmed
    }

    /// Returns the fault that the other replicas should hear about.
    pub(crate) fn announced(&self) -> Option<Fault> {
        [self.confirmed, self.seen.first().copied()].into_iter().flatten().min()
    }

    /// Returns the first offset of a damaged data object, which is the only fault that is stored on the disk. A fault
    /// in the manifest need not be stored, because a leader reads the manifest again after a restart, before it lets
    /// any replica remove uploaded records from its disk.
    pub(crate) fn damaged_offset(&self) -> Option<Offset> {
        match [self.announced(), self.reported.first().copied()].into_iter().flatten().min()? {
            Fault::Object(offset) => Some(offset),
            Fault::Manifest => None,
        }
    }

    pub(crate) fn add_seen(&mut self, fault: Fault) {
        self.seen.insert(fault);
    }

    pub(crate) fn add_reported(&mut self, fault: Fault) {
        self.reported.insert(fault);
    }

    /// Records a fault that an inspection has found. An unusable manifest does not displace a damaged object.
    pub(crate) fn confirm(&mut self, fault: Fault) {
        if fault != Fault::Manifest || self.confirmed.is_none() {
            self.confirmed = Some(fault);
        }
    }

    pub(crate) fn dismiss(&mut self, fault: Fault) {
        self.seen.remove(&fault);
        self.reported.remove(&fault);
        if self.confirmed == Some(fault) {
            self.confirmed = None;
        }
    }
}
