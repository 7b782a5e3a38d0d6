//! Replaces a private file atomically.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
#[cfg(unix)]
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{self, Path, PathBuf};

use crate::Result;

/// A temporary file that will replace its target. Only one can exist, so concurrent changes cannot undo each other.
pub(super) struct Replacement {
    file: File,
    temporary: PathBuf,
    target: PathBuf,
    is_renamed: bool,
}

impl Replacement {
    /// Creates the temporary file. On Unix, only its owner can read it.
    pub(super) fn start(path: &Path) -> Result<Self> {
        // Follow a symbolic link instead of replacing it.
        let target = if path.exists() { path.canonicalize()? } else { path::absolute(path)? };
        let temporary = target.with_added_extension("lock");
        let mut options = File::options();
        options.write(true).create_new(true);
        #[cfg(unix)]
        options.mode(0o600);
        match options.open(&temporary) {
            Ok(file) => Ok(Self { file, temporary, target, is_renamed: false }),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                Err(format!("{} exists; delete it unless another command is running", temporary.display()).into())
            }
            Err(error) => Err(format!("cannot write {}: {error}", path.display()).into()),
        }
    }

    /// Replaces the target durably. On Unix, an existing file keeps its owner, and also its permissions unless they
    /// let everyone in.
    pub(super) fn finish(mut self, text: &str) -> Result<()> {
        let result = self.write_and_rename(text);
        Ok(result.map_err(|error| format!("cannot write {}: {error}", self.target.display()))?)
    }

    fn write_and_rename(&mut self, text: &str) -> io::Result<()> {
        #[cfg(unix)]
        if self.target.try_exists()? {
            let metadata = self.target.metadata()?;
            fchown(&self.file, Some(metadata.uid()), Some(metadata.gid()))?;
            let is_public = metadata.mode() & 0o007 != 0;
            if !is_public {
                self.file.set_permissions(metadata.permissions())?;
            }
        }
        self.file.write_all(text.as_bytes())?;
        self.file.sync_all()?;
        fs::rename(&self.temporary, &self.target)?;
        self.is_renamed = true;
        #[cfg(unix)]
        if let Some(directory) = self.target.parent() {
            File::open(directory)?.sync_all()?;
        }
        Ok(())
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if !self.is_renamed {
            // If this fails, the next command reports the file.
            let _ = fs::remove_file(&self.temporary);
        }
    }
}
