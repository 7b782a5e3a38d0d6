//! Keeps records from delaying other frames.

use crate::cluster::transport::Frame;

/// Selects one of the two connections to a peer: `Bulk` for frames that transfer records, and `Control` for all others,
/// such as heartbeats. Also used as an array index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    Control = 0,
    Bulk = 1,
}

impl Priority {
    pub(super) const ALL: [Self; 2] = [Self::Control, Self::Bulk];

    pub(super) const fn of(frame: &Frame) -> Self {
        if frame.is_bulk() { Self::Bulk } else { Self::Control }
    }
}
