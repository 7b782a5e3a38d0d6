//! The names and versions of taffrail's framed files, and the check that refuses the files of other releases. A *frame*
//! is a header with a checksum and a version, followed by the content.
//!
//! The check runs before anything in a directory changes. Without it, recovery would take a file that it does not
//! understand for a lost one, and replace it.
//!
//! A type that is declared with `protocol::stored` can gain a tagged field (KIP-482) without a new version. Any other
//! change to a file, even a new flag, needs a higher version.
//!
//! Some values are stored in the name of an empty file, which has no version of its own. To add a field to such a name,
//! raise the version of [`FLAGS`] or [`NODE`], so that earlier releases refuse the directory.

use std::path::Path;

use super::checkpoint::{framed, read_all};
use super::directory::NODE_STATE_FILE;
use super::{DirEntry, Storage};
use crate::error::{Error, Result};
use crate::types::TopicPartition;

/// The size limit of the largest framed file, which is a metadata snapshot, with room for a later release.
const MAX_FILE_BYTES: u64 = 512 << 20;

/// A file that starts with a [frame](framed).
#[derive(Clone, Copy, Debug)]
pub(crate) struct FramedFile {
    pub(crate) name: &'static str,
    /// The version that this release writes. It reads no other.
    pub(crate) version: u16,
    /// The size of the first frame, if more follows it. Like the frame's layout, this size never changes.
    pub(crate) first_frame_bytes: Option<usize>,
}

pub(crate) const ABORTED: FramedFile = FramedFile::new("aborted.taffrail", 2);
pub(crate) const APPEND_TIMES: FramedFile = FramedFile::new("append-times.taffrail", 1);
pub(crate) const BACKUP: FramedFile = FramedFile::new("backup.taffrail", 1);
pub(crate) const BACKUP_GAPS: FramedFile = FramedFile::new("backup-gaps.taffrail", 1);
pub(crate) const CLOCK: FramedFile = FramedFile::new("clock.taffrail", 1);
pub(crate) const FINDINGS: FramedFile = FramedFile::new("findings.taffrail", 1);
pub(crate) const FLAGS: FramedFile = FramedFile::new("flags.taffrail", 1);
pub(crate) const INVENTORY: FramedFile = FramedFile::new("inventory.taffrail", 1).with_first_frame_of(8);
pub(crate) const JOURNAL_0: FramedFile = FramedFile::new("journal-0.taffrail", 1).with_first_frame_of(0);
pub(crate) const JOURNAL_1: FramedFile = FramedFile { name: "journal-1.taffrail", ..JOURNAL_0 };
pub(crate) const NODE: FramedFile = FramedFile::new(NODE_STATE_FILE, 1);
pub(crate) const PENDING_BACKUP: FramedFile = FramedFile { name: "backup-pending.taffrail", ..BACKUP };
pub(crate) const RECEIVED_SNAPSHOT: FramedFile = FramedFile { name: "received-snapshot.taffrail", ..SNAPSHOT };
pub(crate) const REPAIR: FramedFile = FramedFile::new("repair.taffrail", 0);
pub(crate) const SCRUB: FramedFile = FramedFile::new("scrub.taffrail", 1);
pub(crate) const SNAPSHOT: FramedFile = FramedFile::new("snapshot.taffrail", 0);
pub(crate) const TIMESTAMPS: FramedFile = FramedFile::new("timestamps.taffrail", 1);
pub(crate) const USER_METADATA: FramedFile = FramedFile::new("user-metadata.taffrail", 1);
pub(crate) const VERIFICATION: FramedFile = FramedFile::new("verification.taffrail", 1);
pub(crate) const VOTER: FramedFile = FramedFile::new("voter.taffrail", 1);

const FRAMED_FILES: [FramedFile; 20] = [
    ABORTED,
    APPEND_TIMES,
    BACKUP,
    BACKUP_GAPS,
    CLOCK,
    FINDINGS,
    FLAGS,
    INVENTORY,
    JOURNAL_0,
    JOURNAL_1,
    NODE,
    PENDING_BACKUP,
    RECEIVED_SNAPSHOT,
    REPAIR,
    SCRUB,
    SNAPSHOT,
    TIMESTAMPS,
    USER_METADATA,
    VERIFICATION,
    VOTER,
];

/// Every partition of a build from before the first release has one of these files, and no release writes them.
const RETIRED_NAMES: [&str; 4] = ["catalogue.taffrail", "corruption.taffrail", "history.taffrail", "segments.taffrail"];

impl FramedFile {
    const fn new(name: &'static str, version: u16) -> Self {
        Self { name, version, first_frame_bytes: None }
    }

    const fn with_first_frame_of(self, content_bytes: usize) -> Self {
        Self { first_frame_bytes: Some(framed::HEADER_BYTES + content_bytes), ..self }
    }

    /// Fails with [`Error::UnsupportedVersion`] if the file's first frame is intact and has another version.
    ///
    /// If the header has the expected version, the rest of the file is not read. Otherwise, the frame's checksum tells
    /// whether the file comes from another release or is corrupt.
    fn check_version(self, storage: &dyn Storage, path: &Path) -> Result<()> {
        let read_error = |error| Error::io("read", path, error);
        let file = storage.open_read_only(path).map_err(read_error)?;
        let start_bytes = self.first_frame_bytes.unwrap_or(framed::HEADER_BYTES);
        let start = file.read(0..start_bytes as u64).map_err(read_error)?;
        if framed::unchecked_version(&start).is_none_or(|version| version == self.version) {
            return Ok(());
        }
        let frame = match self.first_frame_bytes {
            Some(_) => start,
            None => read_all(storage, path, MAX_FILE_BYTES)?.unwrap_or_default(),
        };
        framed::unframe(&frame, self.version).map_err(|error| error.with_path(path))?;
        Ok(())
    }
}

/// Returns `Err` only if `result` is [`Error::UnsupportedVersion`]. A check of formats leaves damage and I/O errors to
/// the code that uses the file, which has its own rules for them.
pub(crate) fn only_unsupported<T>(result: Result<T>) -> Result<()> {
    match result {
        Err(error @ Error::UnsupportedVersion { .. }) => Err(error),
        _ => Ok(()),
    }
}

/// Fails if one of the `entries` of `directory` is a file whose format this release does not support.
pub(crate) fn check_files(storage: &dyn Storage, directory: &Path, entries: &[DirEntry]) -> Result<()> {
    for entry in entries.iter().filter(|entry| !entry.is_directory && entry.name.ends_with(".taffrail")) {
        let path = directory.join(&entry.name);
        if RETIRED_NAMES.contains(&entry.name.as_str()) {
            return Err(Error::retired_file(path));
        }
        if let Some(file) = FRAMED_FILES.iter().find(|file| file.name == entry.name) {
            only_unsupported(file.check_version(storage, &path))?;
        }
    }
    Ok(())
}

/// Like [`check_files`], and also checks the files of each partition among `entries`.
pub(crate) fn check_tree(storage: &dyn Storage, directory: &Path, entries: &[DirEntry]) -> Result<()> {
    check_files(storage, directory, entries)?;
    for entry in entries {
        let is_partition = entry.is_directory && TopicPartition::from_directory_name(&entry.name).is_ok();
        let path = directory.join(&entry.name);
        if is_partition && let Ok(files) = storage.list(&path) {
            check_files(storage, &path, &files)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::frame;

    #[test]
    fn names_and_versions_are_pinned() {
        let describe = |file: FramedFile| format!("{} {}", file.name.trim_end_matches(".taffrail"), file.version);
        assert_eq!(
            FRAMED_FILES.map(describe).join(", "),
            "aborted 2, append-times 1, backup 1, backup-gaps 1, clock 1, findings 1, flags 1, inventory 1, \
             journal-0 1, journal-1 1, node 1, backup-pending 1, received-snapshot 0, repair 0, scrub 1, snapshot 0, \
             timestamps 1, user-metadata 1, verification 1, voter 1"
        );
        assert_eq!(framed::frame(0x0102, b"ab"), frame(0x0102, "6162"));
    }
}
