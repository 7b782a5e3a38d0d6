//! Detects a metadata log that was rolled back, for example by restoring a voter from a backup.
//!
//! The version of a metadata image is the number of events applied to it. Comparing versions is not enough, because new
//! events soon bring a rolled-back log to its former version. However, a voter registers with a random incarnation id
//! whenever it starts, so a log that was rolled back has different registrations at the same versions. The image
//! remembers the most recent registrations for this comparison.

use std::collections::VecDeque;

use crate::ids::IncarnationId;
use crate::protocol::stored_struct;

/// The number of registrations to remember. An image that is older than all of these registrations cannot be used to
/// detect a rollback.
const MAX_REGISTRATIONS: usize = 1024;

stored_struct! {
    /// Identifies a metadata image and the events that led to it.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct MetadataPosition {
        /// The image version, which is the number of events applied.
        pub(crate) version: u64,
        /// The incarnation id of the latest registration of any node, or zeros if no node has registered.
        pub(crate) incarnation_id: IncarnationId,
    }
}

stored_struct! {
    /// The positions of the most recent registrations, oldest first.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(super) struct History {
        registrations: VecDeque<MetadataPosition>,
    }
}

impl History {
    pub(super) fn push(&mut self, registration: MetadataPosition) {
        if self.registrations.len() >= MAX_REGISTRATIONS {
            self.registrations.pop_front();
        }
        self.registrations.push_back(registration);
    }

    /// Returns the incarnation id of the latest registration up to `version`, if it is remembered.
    pub(super) fn incarnation_at(&self, version: u64) -> Option<IncarnationId> {
        let latest = self.registrations.iter().rfind(|position| position.version <= version)?;
        Some(latest.incarnation_id)
    }
}
