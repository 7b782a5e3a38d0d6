//! Keeps `findings.taffrail`, and the flag that requires that file, in step with the findings in memory.
//!
//! The flag is set after the file is durable, and is cleared before the file is removed. A crash therefore cannot make
//! the file look lost.

use std::path::Path;

use super::findings::{FINDINGS_FILE, Findings};
use super::tracker::{CorruptionTracker, FindingsFile};
use crate::error::{Error, Result};
use crate::partition::kind::PartitionKind;
use crate::partition::metadata::dir_files::DirFiles;
use crate::partition::metadata::flags::{FlagsStore, requires_findings_file};
use crate::storage::{Storage, checkpoint};
use crate::types::Offset;
use crate::util::trace;

/// Loads and saves the findings of an open partition. The metadata log stores none.
pub(crate) struct FindingsStore<'a> {
    pub(in crate::partition) files: &'a DirFiles,
    pub(in crate::partition) kind: PartitionKind,
    pub(in crate::partition) tracker: &'a CorruptionTracker,
    pub(in crate::partition) flags: FlagsStore<'a>,
}

impl FindingsStore<'_> {
    /// Loads the findings from `findings.taffrail`. If that file is itself corrupt or missing, reports that and makes
    /// recovery verify the whole log.
    pub(crate) fn load(&self, is_required: bool) -> Result<()> {
        let (stored, mut findings) = match self.read(is_required) {
            Ok(findings) => (FindingsFile::of(&findings), findings),
            Err(Error::CorruptFile { path, reason }) => {
                trace::warn!(self.files, path = &path, error = &reason, "verifying the whole log");
                let ranges = vec![Findings::stand_in(path, &reason)];
                let findings = Findings { ranges, replay_from: Some(Offset::ZERO), ..Findings::default() };
                (FindingsFile::Unknown, findings)
            }
            Err(error) => return Err(error),
        };
        if self.kind == PartitionKind::Replica {
            // A stand-in range reports that the findings file was unreadable. It belongs to no segment, so a replica
            // would wait forever for its repair.
            findings.ranges.retain(|range| !range.is_stand_in());
        }
        self.tracker.with_state(|state| {
            state.stored = stored;
            state.findings = findings;
        });
        Ok(())
    }

    fn read(&self, is_required: bool) -> Result<Findings> {
        if self.kind == PartitionKind::Metadata {
            return Ok(Findings::default());
        }
        match Findings::read_file(&*self.files.storage, &self.files.path)? {
            None if is_required => Err(missing_findings_error(&self.files.path)),
            findings => Ok(findings.unwrap_or_default()),
        }
    }

    /// Durably stores the findings if they have changed. Only recovery and the holder of the writer lock may call this.
    pub(crate) fn save(&self) -> Result<()> {
        if self.kind == PartitionKind::Metadata {
            return Ok(());
        }
        let wanted = FindingsFile::of(&self.tracker.findings());
        let has_findings = wanted != FindingsFile::Absent;
        if self.tracker.with_state(|state| state.stored != wanted) {
            let result = match &wanted {
                FindingsFile::Contains(bytes) => self.files.write_file(FINDINGS_FILE, bytes),
                _ => self.remove_file(),
            };
            let stored = if result.is_ok() { wanted } else { FindingsFile::Unknown };
            self.tracker.with_state(|state| state.stored = stored);
            result?;
        }
        if has_findings {
            // Even if the findings are unchanged, an interrupted call may not have set the flag.
            checkpoint::skip_if_disk_full(self.require_file())?;
        }
        Ok(())
    }

    /// Durably records that `findings.taffrail` must exist.
    fn require_file(&self) -> Result<()> {
        if requires_findings_file(&*self.files.storage, &self.files.path)? {
            return Ok(());
        }
        // The file must be durable before the flag, and may come from a process that did not sync the directory.
        self.files.sync_directory()?;
        self.flags.set_requires_findings(true)
    }

    fn remove_file(&self) -> Result<()> {
        if requires_findings_file(&*self.files.storage, &self.files.path)? {
            self.flags.set_requires_findings(false)?;
        } else {
            // An earlier attempt may have cleared the flag without syncing the directory.
            self.files.sync_directory()?;
        }
        self.files.remove(FINDINGS_FILE)?;
        self.files.sync_directory()
    }
}

/// Reads the findings (the unresolved corruption and data loss) from `findings.taffrail` in `directory`. A missing
/// file counts as empty, unless the flags require it.
pub(crate) fn read_findings(storage: &dyn Storage, directory: &Path) -> Result<Findings> {
    let was_required = requires_findings_file(storage, directory)?;
    if let Some(findings) = Findings::read_file(storage, directory)? {
        return Ok(findings);
    }
    // Read the flag again, because a running writer may have cleared it and removed the file in the meantime.
    if was_required && requires_findings_file(storage, directory)? {
        return Err(missing_findings_error(directory));
    }
    Ok(Findings::default())
}

fn missing_findings_error(directory: &Path) -> Error {
    Error::malformed_file(directory.join(FINDINGS_FILE), "the file is missing")
}
