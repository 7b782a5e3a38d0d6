//! File operations in a partition's directory, which do not depend on what the files contain.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::storage::directory::{list, remove_if_exists, sync_directory};
use crate::storage::{DirEntry, Storage, checkpoint};
use crate::types::{NodeId, TopicPartition};
use crate::util::sync::Mutex;
use crate::util::sync::atomic::{AtomicBool, Ordering};
use crate::util::trace;

/// Lists, replaces, removes and syncs the files of one partition.
#[derive(Debug)]
pub(crate) struct DirFiles {
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) path: PathBuf,
    pub(crate) name: TopicPartition,
    /// The cluster node that has this replica, for events.
    pub(crate) node_id: Option<NodeId>,
    /// The listing made on open, until [`Self::take_listing`] consumes it.
    initial_entries: Mutex<Option<Vec<DirEntry>>>,
    /// Set while a new directory inside a log is being populated. Directory syncs are deferred to
    /// [`Self::sync_after_creation`].
    is_creating: AtomicBool,
}

impl DirFiles {
    /// `entries` is the current listing of the directory at `path`.
    pub(super) fn new(
        storage: Arc<dyn Storage>,
        path: &Path,
        name: TopicPartition,
        node_id: Option<NodeId>,
        entries: Vec<DirEntry>,
    ) -> Self {
        Self {
            storage,
            path: path.to_owned(),
            name,
            node_id,
            initial_entries: Mutex::new(Some(entries)),
            is_creating: AtomicBool::new(false),
        }
    }

    pub(crate) fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub(crate) fn list(&self) -> Result<Vec<DirEntry>> {
        list(&*self.storage, &self.path)
    }

    /// Lists the directory. The first call reuses the listing made on open.
    pub(crate) fn take_listing(&self) -> Result<Vec<DirEntry>> {
        let entries = self.initial_entries.lock().take();
        match entries {
            Some(entries) => Ok(entries),
            None => self.list(),
        }
    }

    /// Defers the syncs of a new directory to [`Self::sync_after_creation`].
    pub(super) fn begin_creation(&self) {
        self.is_creating.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_creating(&self) -> bool {
        self.is_creating.load(Ordering::Relaxed)
    }

    /// Performs the directory sync that was deferred during creation. Later syncs are not deferred.
    pub(super) fn sync_after_creation(&self) -> Result<()> {
        self.sync_directory()?;
        self.is_creating.store(false, Ordering::Relaxed);
        Ok(())
    }

    /// Syncs the directory, unless [`Self::sync_after_creation`] will do so.
    pub(crate) fn sync_unless_creating(&self) -> Result<()> {
        if self.is_creating() { Ok(()) } else { self.sync_directory() }
    }

    /// Replaces a file atomically. It is durable on return or, in a new directory, after [`Self::sync_after_creation`].
    pub(crate) fn write_file(&self, name: &str, bytes: &[u8]) -> Result<()> {
        checkpoint::write_and_rename(&*self.storage, &self.join(name), bytes)?;
        self.sync_unless_creating()
    }

    /// Replaces a file atomically, unless it already contains `bytes`.
    ///
    /// Such a file gets its name only after a successful sync, so visible contents are durable. The name need not be,
    /// after a killed process or a failed sync. The caller must therefore sync the directory in either case.
    pub(super) fn replace_if_changed(&self, name: &str, bytes: &[u8]) -> Result<()> {
        let path = self.join(name);
        match checkpoint::read_all(&*self.storage, &path, bytes.len() as u64) {
            Ok(Some(stored)) if stored == bytes => Ok(()),
            Ok(_) | Err(Error::CorruptFile { .. }) => checkpoint::write_and_rename(&*self.storage, &path, bytes),
            Err(error) => Err(error),
        }
    }

    /// Replaces a file without syncing it, so a crash may lose or tear it.
    pub(crate) fn write_unsynced(&self, name: &str, bytes: &[u8]) -> Result<()> {
        self.remove(name)?;
        let path = self.join(name);
        let file = self.storage.create(&path, 0).map_err(|error| Error::io("create", &path, error))?;
        let result = file.write(0, &[IoSlice::new(bytes)]).map_err(|error| Error::io("write", &path, error));
        if result.is_err() {
            self.remove(name)?;
        }
        result
    }

    pub(crate) fn sync_directory(&self) -> Result<()> {
        sync_directory(&*self.storage, &self.path)
    }

    pub(crate) fn remove(&self, name: &str) -> Result<()> {
        remove_if_exists(&*self.storage, &self.join(name))
    }

    /// Renames a file through a handle, which works even if readers have the file open.
    pub(crate) fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        let file = self.storage.open(from, 0).map_err(|error| Error::io("open", from, error))?;
        file.rename(to).map_err(|error| Error::io("rename", from, error))
    }
}

impl trace::Subject for DirFiles {
    fn event_fields(&self) -> trace::Fields<'_> {
        self.path.event_fields().node(self.node_id).partition(&self.name)
    }
}
