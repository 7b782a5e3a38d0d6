//! Removes open files under the rules of Windows. `FileStorage` on Windows and `MemoryStorage` share this code.
//!
//! Except on NTFS in recent versions of Windows, a deleted file keeps its name until its last handle is closed. Until
//! then it is listed, and the name cannot be used again. Such a file therefore first gets a unique name that listings
//! omit, which makes it a *pending removal*. A crash can leave these behind, so each listing also deletes them.

use std::ffi::{OsStr, OsString};
use std::io;
use std::path::Path;

use crate::error::is_out_of_space;

const SUFFIX: &str = ".removed.taffrail";

/// A file system with the rules of Windows.
pub(super) trait Volume {
    /// Deletes a file if that frees its name at once, and returns whether it did.
    fn try_remove_now(&mut self, path: &Path) -> bool;

    /// Deletes a file as soon as it is no longer open.
    fn remove_when_closed(&mut self, path: &Path) -> io::Result<()>;

    /// Renames a file, which may be open.
    fn rename_entry(&mut self, from: &Path, to: &Path) -> io::Result<()>;

    /// Returns all names in a directory, including those of deleted files that are still open.
    fn entry_names(&mut self, directory: &Path) -> io::Result<Vec<OsString>>;

    fn unique_number(&mut self) -> u64;
}

/// Removes a file and frees its name.
pub(super) fn remove(volume: &mut impl Volume, path: &Path) -> io::Result<()> {
    let is_removed = volume.try_remove_now(path);
    if is_removed {
        return Ok(());
    }
    let pending_removal = path.with_file_name(format!("{:016x}{SUFFIX}", volume.unique_number()));
    match volume.rename_entry(path, &pending_removal) {
        Ok(()) => {
            // After a failure, the next listing tries again.
            let _ = volume.remove_when_closed(&pending_removal);
            Ok(())
        }
        // A rename can need disk space, but removing a file must work on a full disk. Delete the file under its own
        // name instead. That name then stays in use until the file is closed.
        Err(error) if is_out_of_space(&error) => volume.remove_when_closed(path),
        Err(error) => Err(error),
    }
}

/// Returns the names in a directory without the pending removals, and deletes those.
pub(super) fn list(volume: &mut impl Volume, directory: &Path) -> io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for name in volume.entry_names(directory)? {
        if is_pending_removal(&name) {
            // This fails if the file is already deleted, or if this process may only read.
            let _ = volume.remove_when_closed(&directory.join(name));
        } else {
            names.push(name);
        }
    }
    Ok(names)
}

pub(super) fn is_pending_removal(path: impl AsRef<OsStr>) -> bool {
    path.as_ref().as_encoded_bytes().ends_with(SUFFIX.as_bytes())
}
