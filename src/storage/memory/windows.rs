//! Simulates the rules of Windows for open files, as on its strictest file systems: an open file cannot be replaced,
//! and a deleted file keeps its name until it is closed. The rules apply if `has_windows_rules` is set.

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::Arc;

use super::machine::{HandleState, SimulatedMachine, path_error};
use super::namespace::{NamespaceChange, Node};
use super::normalize_path;
use crate::storage::pending_removals::Volume;

impl SimulatedMachine {
    /// Fails if the rules apply, and the file at `path` is open through a handle other than `closing`. That is
    /// the handle that replaces its own file, which `FileStorage` would close first.
    pub(super) fn check_replaceable(&self, path: &str, closing: Option<u64>) -> io::Result<()> {
        if self.has_windows_rules && self.is_open(path, closing) {
            return Err(path_error(io::ErrorKind::PermissionDenied, "is open, so Windows cannot replace it", path));
        }
        Ok(())
    }

    /// Opens a lock file, so that it counts as open while the lock is held. Returns `None` unless the rules apply and
    /// the file exists.
    pub(super) fn hold_lock_file(&mut self, path: &str) -> Option<u64> {
        if !self.has_windows_rules {
            return None;
        }
        let inode = self.lookup_file(path).ok()?;
        Some(self.add_handle(inode, path))
    }

    /// Removes the names of the deleted files that are no longer open.
    pub(super) fn finish_deletions(&mut self) {
        for path in std::mem::take(&mut self.pending_deletions) {
            if self.is_open(&path, None) {
                self.pending_deletions.push(path);
            } else {
                self.change_namespace(NamespaceChange::Remove { path });
            }
        }
    }

    fn is_open(&self, path: &str, closing: Option<u64>) -> bool {
        let Some(Node::File(inode)) = self.namespace.current().get(path) else { return false };
        let mut handles = self.handles.iter().filter(|(number, _)| Some(**number) != closing);
        handles.any(|(_, handle)| handle.inode == inode && handle.state != HandleState::Released)
    }
}

impl Volume for SimulatedMachine {
    fn try_remove_now(&mut self, path: &Path) -> bool {
        let Ok(path) = normalize_path(path) else { return false };
        if self.is_open(&path, None) {
            return false;
        }
        self.change_namespace(NamespaceChange::Remove { path: Arc::from(path) });
        true
    }

    fn remove_when_closed(&mut self, path: &Path) -> io::Result<()> {
        let path: Arc<str> = Arc::from(normalize_path(path)?);
        self.lookup_file(&path)?;
        if self.pending_deletions.contains(&path) {
            return Err(path_error(io::ErrorKind::PermissionDenied, "is already deleted", &path));
        }
        self.pending_deletions.push(path);
        self.finish_deletions();
        Ok(())
    }

    fn rename_entry(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let from = normalize_path(from)?;
        let to = normalize_path(to)?;
        let node = Node::File(self.lookup_file(&from)?);
        self.change_namespace(NamespaceChange::Rename { from: Arc::from(from), to: Arc::from(to), node });
        Ok(())
    }

    fn entry_names(&mut self, directory: &Path) -> io::Result<Vec<OsString>> {
        let entries = self.namespace.current().list(&normalize_path(directory)?);
        Ok(entries.into_iter().map(|(name, _)| OsString::from(name)).collect())
    }

    fn unique_number(&mut self) -> u64 {
        self.next_sequence()
    }
}
