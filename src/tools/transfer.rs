//! The settings that an import from Kafka and an export to Kafka share.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::clock::{Clock, SystemClock};
use crate::storage::{FileStorage, Storage};

/// The two directories of an import or export, with the storage that holds both and the time source.
pub(super) struct Transfer {
    pub(super) source: PathBuf,
    pub(super) target: PathBuf,
    pub(super) storage: Arc<dyn Storage>,
    pub(super) clock: Arc<dyn Clock>,
}

impl Transfer {
    /// Uses the file system and the system's clock.
    pub(super) fn new(source: &Path, target: &Path) -> Self {
        Self {
            source: source.to_owned(),
            target: target.to_owned(),
            storage: Arc::new(FileStorage::new()),
            clock: Arc::new(SystemClock),
        }
    }

    /// Writes the `Debug` output of the public type `name`.
    pub(super) fn fmt_summary(&self, name: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct(name).field("source", &self.source).field("target", &self.target).finish_non_exhaustive()
    }
}
