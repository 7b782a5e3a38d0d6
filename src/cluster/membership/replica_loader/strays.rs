//! Tracks where the directories of deleted topics and removed replicas may be.

use crate::directory::log_dir::LogDir;
use crate::error::Result;
use crate::storage::DirEntry;
use crate::util::collections::SortedSet;

pub(super) enum Strays {
    /// Only the directories with these names. A deletion then costs the same however many others there are.
    Among(SortedSet<String>),
    /// The state at the start, and after a failure.
    Anywhere,
}

impl Strays {
    pub(super) const fn none() -> Self {
        Self::Among(SortedSet::new())
    }

    pub(super) fn is_none(&self) -> bool {
        matches!(self, Self::Among(names) if names.is_empty())
    }

    pub(super) fn suspect(&mut self, directory: String) {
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
