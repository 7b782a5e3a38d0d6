//! Copies of a directory, which move between simulated disks and the real one.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use taffrail::bytes::Bytes;
use taffrail::storage::{MemoryStorage, Storage};

use crate::Result;

/// The files below a directory at one moment, by their relative paths.
///
/// A copy of a running log has what a kill would leave: all writes, whether they were synced or not.
#[derive(Clone, Default)]
pub(crate) struct Files {
    contents: BTreeMap<PathBuf, Bytes>,
}

impl Files {
    pub(crate) fn read(storage: &MemoryStorage, root: &str) -> Self {
        let mut files = Self::default();
        for path in storage.paths() {
            if let Ok(relative) = path.strip_prefix(root) {
                let bytes = storage.contents(&path).expect("a listed file exists");
                files.contents.insert(relative.to_owned(), bytes);
            }
        }
        files
    }

    pub(crate) fn read_from_disk(root: &Path) -> Result<Self> {
        let mut files = Self::default();
        let mut directories = vec![root.to_owned()];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory)? {
                let path = entry?.path();
                if path.is_dir() {
                    directories.push(path);
                } else {
                    files.contents.insert(path.strip_prefix(root)?.to_owned(), fs::read(&path)?.into());
                }
            }
        }
        Ok(files)
    }

    pub(crate) fn write(&self, storage: &MemoryStorage, root: &str) -> Result {
        for (path, bytes) in &self.contents {
            storage.set_contents(Path::new(root).join(path), bytes)?;
        }
        Ok(())
    }

    pub(crate) fn write_to_disk(&self, root: &Path) -> Result {
        for (path, bytes) in &self.contents {
            let path = root.join(path);
            fs::create_dir_all(path.parent().unwrap_or(root))?;
            fs::write(path, bytes)?;
        }
        Ok(())
    }

    pub(crate) fn get(&self, path: &str) -> Option<&Bytes> {
        self.contents.get(Path::new(path))
    }

    /// Returns the paths of the files that contain `text`.
    pub(crate) fn containing(&self, text: &str) -> Vec<&Path> {
        let mut paths = Vec::new();
        for (path, bytes) in &self.contents {
            if bytes.windows(text.len()).any(|window| window == text.as_bytes()) {
                paths.push(path.as_path());
            }
        }
        paths
    }
}

/// Removes everything below `directory`.
pub(crate) fn clear_directory(storage: &MemoryStorage, directory: &Path) -> Result {
    for entry in storage.list(directory)? {
        let path = directory.join(&entry.name);
        if entry.is_directory {
            clear_directory(storage, &path)?;
            storage.remove_directory(&path)?;
        } else {
            storage.remove(&path)?;
        }
    }
    Ok(())
}
