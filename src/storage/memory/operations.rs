//! Implements the storage and file operations on the simulated machine.
//!
//! Each operation gets a number, which fault injection uses. The number is assigned before the operation is validated,
//! so failed calls count too. State changes come after everything that can fail, except for partial writes and failed
//! syncs.
//!
//! If `has_windows_rules` is set, an open file cannot be replaced, and a deleted file keeps its name until it is
//! closed. Removing an open file then first renames it to a unique name that listings omit: a *pending removal*.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::content::{Content, to_u64};
use super::crash_outcomes::random_ranges;
use super::faults::{Fault, FaultDecision, OperationKind, PendingOperation};
use super::inode::{Change, Inode};
use super::machine::{BLOCK_BYTES, Handle, HandleState, LockState, SimulatedMachine, path_error, power_loss_error};
use super::namespace::{NamespaceChange, Node, parent};
use crate::storage::{DirEntry, LockMode, pending_removals};
use crate::types::Timestamp;

/// Operations on paths. `open` and `create` return a handle number.
impl SimulatedMachine {
    pub(super) fn open(&mut self, path: &str) -> io::Result<u64> {
        self.begin_operation(&PendingOperation::new(OperationKind::Open, path))?;
        let inode = self.lookup_file(path)?;
        Ok(self.add_handle(inode, path))
    }

    pub(super) fn create(&mut self, path: &str) -> io::Result<u64> {
        self.begin_creation(&PendingOperation::new(OperationKind::Create, path))?;
        self.check_vacant(path)?;
        let inode = self.create_file(path);
        Ok(self.add_handle(inode, path))
    }

    pub(super) fn create_directory(&mut self, path: &str) -> io::Result<()> {
        let operation = PendingOperation::new(OperationKind::CreateDirectory, path);
        if self.namespace.current().get(path) == Some(Node::Directory) {
            return self.begin_operation(&operation);
        }
        self.begin_creation(&operation)?;
        self.check_vacant(path)?;
        self.check_free(BLOCK_BYTES, &operation)?;
        self.change_namespace(NamespaceChange::Add { path: Arc::from(path), node: Node::Directory });
        Ok(())
    }

    pub(super) fn remove(&mut self, path: &str) -> io::Result<()> {
        self.begin_operation(&PendingOperation::new(OperationKind::Remove, path))?;
        self.lookup_file(path)?;
        if self.has_windows_rules {
            return pending_removals::remove(self, Path::new(path));
        }
        self.change_namespace(NamespaceChange::Remove { path: Arc::from(path) });
        Ok(())
    }

    pub(super) fn remove_directory(&mut self, path: &str) -> io::Result<()> {
        self.begin_operation(&PendingOperation::new(OperationKind::RemoveDirectory, path))?;
        self.check_directory(path)?;
        if self.has_windows_rules {
            // Listing deletes the pending removals that a crash has left behind.
            pending_removals::list(self, Path::new(path))?;
        }
        if !self.namespace.current().list(path).is_empty() {
            return Err(path_error(io::ErrorKind::DirectoryNotEmpty, "is not empty", path));
        }
        self.change_namespace(NamespaceChange::Remove { path: Arc::from(path) });
        Ok(())
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.begin_operation(&PendingOperation::new(OperationKind::Rename, from).with_destination(to))?;
        let inode = self.lookup_file(from)?;
        if self.handles.values().any(|handle| handle.inode == inode) {
            let message = "is open; rename it through its handle";
            return Err(path_error(io::ErrorKind::ResourceBusy, message, from));
        }
        self.move_entry(inode, from, to)
    }

    pub(super) fn link(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.begin_creation(&PendingOperation::new(OperationKind::Link, from).with_destination(to))?;
        let node = Node::File(self.lookup_file(from)?);
        self.check_vacant(to)?;
        self.change_namespace(NamespaceChange::Add { path: Arc::from(to), node });
        Ok(())
    }

    pub(super) fn list(&mut self, directory: &str) -> io::Result<Vec<DirEntry>> {
        self.begin_operation(&PendingOperation::new(OperationKind::List, directory))?;
        self.check_directory(directory)?;
        let mut entries = Vec::new();
        for (name, node) in self.namespace.current().list(directory) {
            let len = match node {
                Node::File(inode) => self.inode_len(inode),
                Node::Directory => 0,
            };
            entries.push(DirEntry { name: name.to_owned(), len, is_directory: node == Node::Directory });
        }
        if self.has_windows_rules {
            // Keep only the entries that are not pending removals.
            let names = pending_removals::list(self, Path::new(directory))?;
            entries.retain(|entry| names.binary_search_by(|name| name.as_os_str().cmp(entry.name.as_ref())).is_ok());
        }
        Ok(entries)
    }

    pub(super) fn modified(&mut self, path: &str) -> io::Result<Timestamp> {
        self.begin_operation(&PendingOperation::new(OperationKind::Modified, path))?;
        let inode = self.lookup_file(path)?;
        Ok(self.inode(inode).map_or_default(|inode| inode.modified))
    }

    pub(super) fn set_modified(&mut self, path: &str, time: Timestamp) -> io::Result<()> {
        self.begin_operation(&PendingOperation::new(OperationKind::SetModified, path))?;
        let inode = self.lookup_file(path)?;
        self.inode_mut(inode).modified = time;
        Ok(())
    }

    pub(super) fn sync_directory(&mut self, path: &str) -> io::Result<()> {
        self.begin_operation(&PendingOperation::new(OperationKind::SyncDirectory, path))?;
        self.check_directory(path)?;
        self.namespace.sync(path);
        Ok(())
    }

    /// Locks the directory of the lock file at `path`, and returns that directory.
    pub(super) fn lock(&mut self, path: &str, mode: LockMode) -> io::Result<String> {
        self.begin_operation(&PendingOperation::new(OperationKind::Lock, path))?;
        let directory = parent(path);
        self.check_directory(directory)?;
        let state = match (mode, self.locks.get(directory)) {
            (LockMode::Exclusive, None) => LockState::Exclusive,
            (LockMode::Shared, None) => LockState::Shared(1),
            (LockMode::Shared, Some(LockState::Shared(holders))) => LockState::Shared(holders + 1),
            _ => return Err(path_error(io::ErrorKind::WouldBlock, "is already locked", path)),
        };
        if mode == LockMode::Exclusive {
            let inode = match self.lookup_file(path) {
                Ok(inode) => inode,
                Err(error) if error.kind() == io::ErrorKind::NotFound => self.create_lock_file(path)?,
                Err(error) => return Err(error),
            };
            let owner = Content::from_bytes(std::process::id().to_string().as_bytes());
            *self.inode_mut(inode) = Inode::new_durable(owner, self.time);
        }
        self.locks.insert(directory.to_owned(), state);
        Ok(directory.to_owned())
    }

    pub(super) fn unlock(&mut self, directory: &str) {
        match self.locks.get_mut(directory) {
            Some(LockState::Shared(holders)) if *holders > 1 => *holders -= 1,
            _ => {
                self.locks.remove(directory);
            }
        }
    }

    fn create_lock_file(&mut self, path: &str) -> io::Result<u64> {
        self.check_vacant(path)?;
        if self.faults.is_disk_full {
            return Err(self.faults.no_space(&PendingOperation::new(OperationKind::Lock, path)).to_io_error());
        }
        Ok(self.create_file(path))
    }

    /// Starts an operation that creates a directory entry, which fails on a full disk.
    fn begin_creation(&mut self, operation: &PendingOperation<'_>) -> io::Result<()> {
        self.begin_operation(operation)?;
        if self.faults.is_disk_full {
            return Err(self.faults.no_space(operation).to_io_error());
        }
        Ok(())
    }

    /// Fails with a disk-full error if fewer than `bytes` bytes are free.
    fn check_free(&self, bytes: u64, operation: &PendingOperation<'_>) -> io::Result<()> {
        if bytes > self.free_bytes() {
            return Err(self.faults.no_space(operation).to_io_error());
        }
        Ok(())
    }

    /// Checks that the parent directory exists and that `path` does not.
    fn check_vacant(&self, path: &str) -> io::Result<()> {
        self.check_directory(parent(path))?;
        match self.namespace.current().get(path) {
            None => Ok(()),
            Some(_) => Err(path_error(io::ErrorKind::AlreadyExists, "already exists", path)),
        }
    }

    fn create_file(&mut self, path: &str) -> u64 {
        let inode = self.add_inode(Content::default());
        self.change_namespace(NamespaceChange::Add { path: Arc::from(path), node: Node::File(inode) });
        inode
    }

    /// Renames the file and updates the handles that refer to it by its old path.
    fn move_entry(&mut self, inode: u64, from: &str, to: &str) -> io::Result<()> {
        self.check_directory(parent(to))?;
        if self.namespace.current().get(to) == Some(Node::Directory) {
            return Err(path_error(io::ErrorKind::IsADirectory, "is a directory", to));
        }
        if from != to {
            self.check_replaceable(to, None)?;
            let to: Arc<str> = Arc::from(to);
            self.change_namespace(NamespaceChange::Rename {
                from: Arc::from(from),
                to: Arc::clone(&to),
                node: Node::File(inode),
            });
            for handle in self.handles.values_mut().filter(|handle| handle.inode == inode && &*handle.path == from) {
                handle.path = Arc::clone(&to);
            }
        }
        Ok(())
    }

    pub(super) fn change_namespace(&mut self, change: NamespaceChange) {
        let sequence = self.next_sequence();
        self.namespace.apply(sequence, change);
    }
}

/// Operations on open files.
impl SimulatedMachine {
    pub(super) fn write(&mut self, handle: u64, position: u64, bytes: Bytes) -> io::Result<()> {
        self.finish_replacement(handle)?;
        let Handle { inode, path, .. } = self.use_handle(handle)?;
        let end = position.saturating_add(to_u64(bytes.len()));
        let operation = PendingOperation::new(OperationKind::Write, &path).with_range(position..end);
        let decision = self.evaluate_faults(&operation)?;
        if position > self.inode_len(inode) {
            return Err(path_error(io::ErrorKind::InvalidInput, "ends before the write position", &path));
        }
        self.apply_write(decision, inode, Change::Write { position, bytes }, &operation)
    }

    pub(super) fn extend(&mut self, handle: u64, len: u64) -> io::Result<()> {
        self.finish_replacement(handle)?;
        let Handle { inode, path, .. } = self.use_handle(handle)?;
        let current_len = self.inode_len(inode);
        let zeros = current_len..len.max(current_len);
        let operation = PendingOperation::new(OperationKind::Extend, &path).with_range(zeros.clone());
        let decision = self.evaluate_faults(&operation)?;
        self.apply_write(decision, inode, Change::Zero(zeros), &operation)
    }

    /// Applies as much of a `write` or `extend` as `decision` allows.
    fn apply_write(
        &mut self,
        decision: FaultDecision,
        inode: u64,
        change: Change,
        operation: &PendingOperation<'_>,
    ) -> io::Result<()> {
        match decision {
            FaultDecision::Proceed => self.write_if_space_allows(inode, change, operation),
            FaultDecision::Fail(failure) => {
                self.write_partially(inode, &change, &operation.range, failure.fault);
                Err(failure.to_io_error())
            }
            FaultDecision::PowerLoss => {
                let sequence = self.next_sequence();
                self.inode_mut(inode).record_interrupted(sequence, change);
                Err(power_loss_error())
            }
        }
    }

    /// Applies a `write` or `extend` that no fault rule has failed. It can still run out of space.
    fn write_if_space_allows(
        &mut self,
        inode: u64,
        change: Change,
        operation: &PendingOperation<'_>,
    ) -> io::Result<()> {
        let range = &operation.range;
        if range.is_empty() {
            return Ok(());
        }
        let current_len = self.inode_len(inode);
        // An injected full disk fails every write that grows the file, regardless of the disk's capacity.
        if self.faults.is_disk_full && range.end > current_len {
            let failure = self.faults.no_space(operation);
            self.write_partially(inode, &change, range, failure.fault);
            return Err(failure.to_io_error());
        }
        // If the write needs more blocks than are free, write the part that fits and then fail. For example, a file of
        // 4,000 bytes has one block of 4,096. If no block is free, an append of 500 bytes writes the first 96.
        let allocated = current_len.next_multiple_of(BLOCK_BYTES);
        if range.end > allocated
            && let Err(error) = self.check_free(range.end - allocated, operation)
        {
            let fitting_len = allocated + self.free_bytes() - range.start;
            self.change_inode(inode, change.slice(0..fitting_len));
            return Err(error);
        }
        self.change_inode(inode, change);
        Ok(())
    }

    /// Applies the parts of `change`, which covers `range`, that are written before `fault` occurs.
    fn write_partially(&mut self, inode: u64, change: &Change, range: &Range<u64>, fault: Fault) {
        let len = range.end - range.start;
        let mut parts = self.partially_written_ranges(fault, len);
        // If the omitted parts hold exactly one set bit, the result looks like a complete write with a flipped bit.
        // Recovery would rightly report that as corruption, so write everything instead.
        if fault == Fault::Io && change.differs_in_one_bit_from(&parts) {
            parts = vec![0..len];
        }
        for part in parts {
            self.change_inode(inode, change.slice(part));
        }
    }

    /// Picks the ranges that a failed `len`-byte write has written.
    fn partially_written_ranges(&mut self, fault: Fault, len: u64) -> Vec<Range<u64>> {
        match fault {
            Fault::NoSpace => {
                let written = self.random.below(len + 1);
                vec![0..written]
            }
            Fault::Io => random_ranges(&mut self.random, len),
            Fault::ShortWrite(written) => vec![0..written.min(len)],
            Fault::SyncFailure | Fault::PermissionDenied => Vec::new(),
        }
    }

    /// Returns a snapshot of the whole file, which the caller reads after unlocking the machine. `range` is used only
    /// for fault rules and for the recorded history of operations.
    pub(super) fn read(&mut self, handle: u64, range: Range<u64>) -> io::Result<Content> {
        let Handle { inode, path, .. } = self.use_handle(handle)?;
        self.begin_operation(&PendingOperation::new(OperationKind::Read, &path).with_range(range))?;
        Ok(self.inode_content(inode))
    }

    /// Like [`Self::read`], but bypasses the cache.
    pub(super) fn read_uncached(&mut self, handle: u64, range: Range<u64>) -> io::Result<Content> {
        let Handle { inode, path, .. } = self.use_handle(handle)?;
        self.begin_operation(&PendingOperation::new(OperationKind::Read, &path).with_range(range))?;
        Ok(self.inode(inode).map_or_default(Inode::uncached_content))
    }

    pub(super) fn truncate(&mut self, handle: u64, len: u64) -> io::Result<()> {
        self.finish_replacement(handle)?;
        let Handle { inode, path, .. } = self.use_handle(handle)?;
        let current_len = self.inode_len(inode);
        let removed = len.min(current_len)..current_len;
        self.begin_operation(&PendingOperation::new(OperationKind::Truncate, &path).with_range(removed))?;
        if len < current_len {
            if self.has_other_link(inode, &path) {
                self.check_replaceable(&path, Some(handle))?;
                self.replace_with_prefix_copy(handle, len)?;
            } else {
                self.change_inode(inode, Change::Truncate(len));
            }
        }
        Ok(())
    }

    /// Replaces the file with a copy if it has other hard links. Fault rules see this as a truncation of no bytes.
    pub(super) fn unshare(&mut self, handle: u64) -> io::Result<()> {
        self.finish_replacement(handle)?;
        let Handle { inode, path, .. } = self.use_handle(handle)?;
        let current_len = self.inode_len(inode);
        if self.has_other_link(inode, &path) {
            let operation = PendingOperation::new(OperationKind::Truncate, &path).with_range(current_len..current_len);
            self.begin_operation(&operation)?;
            self.check_replaceable(&path, Some(handle))?;
            self.replace_with_prefix_copy(handle, current_len)?;
        }
        Ok(())
    }

    /// Returns whether `inode` has a hard link other than `path`.
    fn has_other_link(&self, inode: u64, path: &str) -> bool {
        self.namespace
            .current()
            .files()
            .any(|(name, file)| file == inode && name != path && !pending_removals::is_pending_removal(name))
    }

    /// Durably replaces a file with a copy of the first `len` bytes. Other hard links keep the original inode.
    fn replace_with_prefix_copy(&mut self, handle: u64, len: u64) -> io::Result<()> {
        let Handle { inode, path, .. } = self.use_handle(handle)?;
        self.check_free(len, &PendingOperation::new(OperationKind::Truncate, &path))?;
        let mut content = self.inode_content(inode);
        content.truncate(len);
        let copy = self.add_inode(content);
        self.change_namespace(NamespaceChange::Add { path: Arc::clone(&path), node: Node::File(copy) });
        for handle in self.handles.values_mut().filter(|handle| handle.inode == inode && handle.path == path) {
            handle.inode = copy;
        }
        self.set_needs_directory_sync(handle, true);
        self.finish_replacement(handle)
    }

    /// Syncs the directory if the handle has replaced its file with a copy, and that replacement is not durable yet.
    ///
    /// Each modification and sync calls this first, because a crash could otherwise bring the original file back.
    fn finish_replacement(&mut self, handle: u64) -> io::Result<()> {
        let Handle { path, needs_directory_sync, .. } = self.use_handle(handle)?;
        if needs_directory_sync {
            self.sync_directory(parent(&path))?;
            self.set_needs_directory_sync(handle, false);
        }
        Ok(())
    }

    fn set_needs_directory_sync(&mut self, handle: u64, is_needed: bool) {
        if let Some(handle) = self.handles.get_mut(&handle) {
            handle.needs_directory_sync = is_needed;
        }
    }

    pub(super) fn rename_handle(&mut self, handle: u64, to: &str) -> io::Result<()> {
        let Handle { inode, path: from, .. } = self.use_handle(handle)?;
        self.begin_operation(&PendingOperation::new(OperationKind::Rename, &from).with_destination(to))?;
        if parent(&from) != parent(to) {
            return Err(path_error(io::ErrorKind::InvalidInput, "is in another directory", to));
        }
        if self.namespace.current().get(&from) != Some(Node::File(inode)) {
            return Err(path_error(io::ErrorKind::NotFound, "no longer refers to this file", &from));
        }
        self.move_entry(inode, &from, to)
    }

    pub(super) fn sync(&mut self, handle: u64) -> io::Result<()> {
        self.finish_replacement(handle)?;
        let Handle { inode, path, .. } = self.use_handle(handle)?;
        match self.evaluate_faults(&PendingOperation::new(OperationKind::Sync, &path))? {
            FaultDecision::Proceed => {
                self.inode_mut(inode).sync();
                Ok(())
            }
            FaultDecision::Fail(failure) => {
                let mut outcomes = self.failed_sync_outcomes();
                self.inode_mut(inode).fail_sync(&mut outcomes);
                Err(failure.to_io_error())
            }
            FaultDecision::PowerLoss => Err(power_loss_error()),
        }
    }

    pub(super) fn len(&mut self, handle: u64) -> io::Result<u64> {
        let Handle { inode, path, .. } = self.use_handle(handle)?;
        self.begin_operation(&PendingOperation::new(OperationKind::Length, &path))?;
        Ok(self.inode_len(inode))
    }

    /// Looks up a handle, and reopens it if it was released.
    fn use_handle(&mut self, handle: u64) -> io::Result<Handle> {
        let handle =
            self.handles.get_mut(&handle).ok_or_else(|| io::Error::other("the handle belongs to another storage"))?;
        if handle.state == HandleState::Released {
            handle.state = HandleState::Reopened;
        }
        Ok(handle.clone())
    }

    fn inode_len(&self, inode: u64) -> u64 {
        self.inode(inode).map_or(0, |inode| inode.content().len())
    }

    fn inode_content(&self, inode: u64) -> Content {
        match self.inode(inode) {
            Some(inode) => inode.content().clone(),
            None => Content::default(),
        }
    }

    fn change_inode(&mut self, inode: u64, change: Change) {
        let sequence = self.next_sequence();
        let time = self.time;
        let inode = self.inode_mut(inode);
        inode.apply(sequence, change);
        inode.modified = time;
    }
}
