//! Saves copies of the files that a repair is about to change. They go to the subdirectory `.repair.<n>`, which has the
//! same layout as the repaired directory.
//!
//! While the metadata log is being replaced, `repair.taffrail` holds the name of that subdirectory. While that file
//! exists, the log refuses to open, and the next repair starts again from the saved metadata log.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};

use crate::directory::log_dir::REPAIR_MARKER_FILE;
use crate::error::{Error, Result};
use crate::storage::Storage;
use crate::storage::checkpoint::{read_framed, write_framed};
use crate::storage::directory::{LOCK_FILE_NAME, list, list_or_create, restrict_access, sync_directory};
use crate::storage::formats;
use crate::storage::unreadable::read_or_zeros;
use crate::storage::untrusted::is_plain_name;

const REPAIR_MARKER_VERSION: u16 = formats::REPAIR.version;
const MAX_REPAIR_MARKER_BYTES: u64 = 255;
const COPY_BYTES: u64 = 1 << 20;

/// The directory for the original files of one repair.
pub(super) struct Originals<'a> {
    storage: &'a dyn Storage,
    root: &'a Path,
    name: String,
}

impl<'a> Originals<'a> {
    pub(super) fn create(storage: &'a dyn Storage, root: &'a Path) -> Result<Self> {
        let entries = list(storage, root)?;
        let mut names = (1..=entries.len() + 1).map(|number| format!(".repair.{number}"));
        let name = names.find(|name| entries.iter().all(|entry| entry.name != *name)).unwrap_or_default();
        list_or_create(storage, &root.join(&name))?;
        sync_directory(storage, root)?;
        Ok(Self { storage, root, name })
    }

    /// Returns the directory with the original files of a repair that was interrupted while it replaced the metadata
    /// log.
    pub(super) fn find_unfinished(storage: &dyn Storage, root: &Path) -> Result<Option<PathBuf>> {
        let name =
            read_framed(storage, &root.join(REPAIR_MARKER_FILE), REPAIR_MARKER_VERSION, MAX_REPAIR_MARKER_BYTES)?;
        let Some(name) = name else { return Ok(None) };
        let name = String::from_utf8_lossy(&name);
        if !is_plain_name(&name) {
            return Err(Error::malformed_file(root.join(REPAIR_MARKER_FILE), format!("invalid path {name}")));
        }
        let path = root.join(&*name);
        // Fail if the directory is missing or unreadable.
        list(storage, &path)?;
        Ok(Some(path))
    }

    pub(super) fn path(&self) -> PathBuf {
        self.root.join(&self.name)
    }

    pub(super) fn mark_unfinished(&self) -> Result<()> {
        write_framed(self.storage, &self.root.join(REPAIR_MARKER_FILE), REPAIR_MARKER_VERSION, self.name.as_bytes())
    }

    /// Durably saves the selected files of `directory`, which is the root or one of its subdirectories.
    pub(super) fn save(&self, directory: &Path, is_selected: &dyn Fn(&str) -> bool) -> Result<()> {
        let mut target = self.path();
        if directory != self.root
            && let Some(name) = directory.file_name()
        {
            target.push(name);
        }
        list_or_create(self.storage, &target)?;
        restrict_access(self.storage, &target, directory)?;
        for entry in list_or_create(self.storage, directory)? {
            if !entry.is_directory && entry.name != LOCK_FILE_NAME && is_selected(&entry.name) {
                let source = directory.join(&entry.name);
                let copy = target.join(&entry.name);
                if let Err(error) = self.copy(&source, &copy) {
                    // Remove the incomplete copy, because it could be mistaken for the original.
                    // If that fails too, the first error is still the one to report.
                    let _ = self.storage.remove(&copy);
                    return Err(Error::io("save a copy of", source, error));
                }
            }
        }
        sync_directory(self.storage, &target)?;
        sync_directory(self.storage, &self.path())
    }

    /// Removes the saved files, as far as possible. Call this only if the repair has not changed anything yet.
    pub(super) fn discard(&self) {
        // The caller is already returning an error, and leftover copies only take up space.
        let _ = self.remove_tree(&self.path());
    }

    fn remove_tree(&self, directory: &Path) -> io::Result<()> {
        for entry in self.storage.list(directory)? {
            let path = directory.join(&entry.name);
            if entry.is_directory {
                self.remove_tree(&path)?;
            } else {
                self.storage.remove(&path)?;
            }
        }
        self.storage.remove_directory(directory)
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        let source = self.storage.open(from, 0)?;
        let copy = self.storage.create(to, 0)?;
        let len = source.len()?;
        for position in (0..len.div_ceil(COPY_BYTES)).map(|chunk| chunk * COPY_BYTES) {
            let end = len.min(position + COPY_BYTES);
            let bytes = read_or_zeros(&*source, position..end)?;
            copy.write(position, &[IoSlice::new(&bytes)])?;
        }
        copy.sync()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::MemoryStorage;
    use crate::storage::checkpoint::read_all;
    use crate::util::pinned_bytes::frame;

    #[test]
    fn repair_marker_is_pinned() {
        let storage = MemoryStorage::new(0);
        let root = Path::new("/log");
        list_or_create(&storage, root).unwrap();
        Originals::create(&storage, root).unwrap().mark_unfinished().unwrap();
        let file = read_all(&storage, &root.join("repair.taffrail"), 100).unwrap().unwrap();
        assert_eq!(file, frame(0, "2e7265706169722e31"));
        assert_eq!(Originals::find_unfinished(&storage, root).unwrap(), Some(root.join(".repair.1")));
    }
}
