//! Keeps two partitions from sharing a directory on a file system that ignores case, as is usual on macOS and Windows.
//!
//! A log rejects a new topic whose name differs from an existing one only in case, such as `Orders` and `orders`. Both
//! names can still occur in a log that comes from Kafka. They can also occur if the directory of a deleted topic
//! remains, as it does in a backup.

use std::io;
use std::path::Path;

use super::Storage;
use super::directory::{LOCK_FILE_NAME, file_exists, list};
use crate::error::{Error, Result};
use crate::util::collections::SortedMap;

/// The names that are in use in a directory.
pub(crate) struct DirectoryNames<'a> {
    directory: &'a Path,
    /// Each name by its lower-case form, or `None` if the file system distinguishes case.
    names: Option<SortedMap<String, String>>,
}

impl<'a> DirectoryNames<'a> {
    /// Reads the names in `directory`, which must have a lock file.
    pub(crate) fn read(storage: &dyn Storage, directory: &'a Path) -> Result<Self> {
        // The file `.lock` is also found as `.LOCK` if the file system ignores case.
        let ignores_case = file_exists(storage, &directory.join(LOCK_FILE_NAME.to_ascii_uppercase()))?;
        if !ignores_case {
            return Ok(Self { directory, names: None });
        }
        let mut names = SortedMap::new();
        for entry in list(storage, directory)? {
            names.insert(entry.name.to_ascii_lowercase(), entry.name);
        }
        Ok(Self { directory, names: Some(names) })
    }

    /// Adds `name`, which may be in use already. Fails if the file system would mistake it for another name.
    pub(crate) fn insert(&mut self, name: &str) -> Result<()> {
        let Some(names) = &mut self.names else { return Ok(()) };
        let existing = names.entry(name.to_ascii_lowercase()).or_insert(name.to_owned());
        if existing == name {
            return Ok(());
        }
        let reason = format!(
            "the file system cannot tell this name from {existing:?}; remove that directory if its topic was deleted, \
             or use a file system that distinguishes case"
        );
        Err(Error::io("create", self.directory.join(name), io::Error::new(io::ErrorKind::AlreadyExists, reason)))
    }
}
