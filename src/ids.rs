//! The ids and epochs that are not part of the public API. The public ones are in [`crate::types`].

use std::fmt;

/// Identifies one registration of a node with the controller (Kafka: broker epoch). A node that restarts gets a higher
/// epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeEpoch(pub(crate) u64);

impl NodeEpoch {
    /// Returns the version of the first metadata image that contains the registration.
    pub(crate) const fn metadata_version(self) -> u64 {
        self.0
    }
}

impl fmt::Display for NodeEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
