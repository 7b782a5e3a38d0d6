//! Keeps two partitions from sharing a directory on a file system that ignores case, as is usual on macOS and Windows.
//!
//! A new topic cannot differ from an existing one only in case. Such names still meet in logs that come from Kafka, and
//! where a directory outlives its topic, as it does in a backup.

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
