//! Tracks which directories may be *strays*: those of deleted topics, and of replicas that were moved off this node.

use crate::directory::log_dir::LogDir;
use crate::error::Result;
use crate::storage::DirEntry;
use crate::util::collections::SortedSet;

/// The directories that the next search for strays must examine.
pub(super) enum Strays {
    /// Only the directories with these names. Deleting a topic then takes the same time however many other directories
    /// the node has.
    Among(SortedSet<String>),
    /// All directories. This is the state at startup, and whenever the names are unknown, for example after a failure.
    Anywhere,
}

impl Strays {
    pub(super) const fn none() -> Self {
        Self::Among(SortedSet::new())
    }

    pub(super) fn is_none(&self) -> bool {
        matches!(self, Self::Among(names) if names.is_empty())
    }

    pub(super) fn add_possible(&mut self, directory: String) {
        if let Self::Among(names) = self {
            names.insert(directory);
        }
    }

    /// Returns the entries of `log_dir` that must be examined.
    pub(super) fn list(&self, log_dir: &LogDir) -> Result<Vec<DirEntry>> {
        match self {
            Self::Among(names) => log_dir.list_at_least(names),
            Self::Anywhere => log_dir.list(),
        }
    }
}
