//! The simulated machine of a [`MemoryStorage`](super::MemoryStorage): its namespace, inodes, handles and locks.
//!
//! One mutex protects all of it. After a power loss or kill, every operation fails. A restart creates a new machine and
//! leaves the old one's files unchanged, so a test can restart from the same crash many times, with different unsynced
//! changes surviving.

use std::io;
use std::sync::Arc;

use super::content::{Content, to_usize};
use super::crash_outcomes::CrashOutcomes;
use super::faults::{FaultDecision, FaultInjector, PendingOperation};
use super::inode::Inode;
use super::namespace::{Namespace, Node, Tree, parent};
use crate::storage::BootId;
use crate::types::Timestamp;
use crate::util::collections::SortedMap;
use crate::util::random::Random;

/// The unit in which files and directories occupy the disk.
pub(super) const BLOCK_BYTES: u64 = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RunState {
    Running,
    Killed,
    PowerLost,
}

/// An open file's inode, and its path. The path is the source of a rename through this handle.
#[derive(Clone, Debug)]
pub(super) struct Handle {
    pub(super) inode: u64,
    pub(super) path: Arc<str>,
    pub(super) state: HandleState,
    /// Whether a copy has replaced the file, and the sync of the directory has not succeeded yet.
    pub(super) needs_directory_sync: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HandleState {
    /// Keeps the file's disk space in use, even if the file is removed.
    Open,
    /// `release` was called, so `FileStorage` would have no descriptor.
    Released,
    /// Used again after a release. Under the rules of Windows, it keeps the file from being replaced, as `Open` does.
    /// Unlike `Open`, it does not keep the disk space of a removed file in use.
    Reopened,
}

/// The mode of a held lock, with the number of holders if it is shared.
#[derive(Clone, Copy, Debug)]
pub(super) enum LockState {
    Exclusive,
    Shared(u32),
}

#[derive(Clone, Debug)]
pub(super) struct SimulatedMachine {
    seed: u64,
    /// The number of reboots so far. It is part of the boot id.
    boot_count: u64,
    /// Gives the locks on a copy of the disk other ids than those on the original. It is empty for the original, `[2]`
    /// for its second copy, and `[2, 1]` for the first copy of that copy.
    lineage: Vec<u64>,
    /// The number of copies that were made of this disk.
    copy_count: u64,
    run_state: RunState,
    pub(super) random: Random,
    /// The sequence number of the latest change to a file or directory.
    last_sequence: u64,
    pub(super) namespace: Namespace,
    inodes: SortedMap<u64, Arc<Inode>>,
    next_inode: u64,
    /// Unreferenced inodes are collected when the inode count exceeds this.
    gc_threshold: usize,
    pub(super) handles: SortedMap<u64, Handle>,
    next_handle: u64,
    /// Whether, as on Windows, an open file cannot be replaced, and a deleted file keeps its name until it is closed.
    pub(super) has_windows_rules: bool,
    /// The files that are deleted, but keep their names while they are open.
    pub(super) pending_deletions: Vec<Arc<str>>,
    /// The held locks, by the path of their directory.
    pub(super) locks: SortedMap<String, LockState>,
    pub(super) faults: FaultInjector,
    /// The modification time that writes record.
    pub(super) time: Timestamp,
    /// The size of the disk in bytes, or `None` if it is unlimited.
    pub(super) capacity: Option<u64>,
}

impl SimulatedMachine {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            seed,
            boot_count: 0,
            lineage: Vec::new(),
            copy_count: 0,
            run_state: RunState::Running,
            random: Random::seeded(seed),
            last_sequence: 0,
            namespace: Namespace::default(),
            inodes: SortedMap::new(),
            next_inode: 0,
            gc_threshold: 64,
            handles: SortedMap::new(),
            next_handle: 0,
            has_windows_rules: false,
            pending_deletions: Vec::new(),
            locks: SortedMap::new(),
            faults: FaultInjector::default(),
            time: Timestamp(0),
            capacity: None,
        }
    }

    pub(super) fn boot_id(&self) -> BootId {
        BootId(format!("memory-{}-{}", self.seed, self.boot_count))
    }

    pub(super) fn lock_id(&self, directory: &str) -> String {
        format!("{}/{:?}/{directory}", self.boot_id().0, self.lineage)
    }

    pub(super) fn has_lost_power(&self) -> bool {
        self.run_state == RunState::PowerLost
    }

    pub(super) fn is_killed(&self) -> bool {
        self.run_state == RunState::Killed
    }

    /// Kills the process and returns the state that the next process sees.
    pub(super) fn kill(&mut self) -> Self {
        if self.run_state == RunState::Running {
            self.run_state = RunState::Killed;
        }
        self.next_process()
    }

    /// Returns the state that a new process would see on a copy of the disk.
    pub(super) fn copy(&mut self) -> Self {
        self.copy_count += 1;
        let mut copy = self.next_process();
        copy.lineage.push(self.copy_count);
        copy
    }

    /// Returns the state that a new process would see.
    fn next_process(&self) -> Self {
        let run_state = match self.run_state {
            RunState::Running | RunState::Killed => RunState::Running,
            RunState::PowerLost => RunState::PowerLost,
        };
        let mut next = Self { run_state, handles: SortedMap::new(), locks: SortedMap::new(), ..self.clone() };
        next.faults = FaultInjector::default();
        if run_state == RunState::Running {
            // The old process's handles are closed, so the deleted files that they kept open now lose their names.
            next.finish_deletions();
        }
        next.collect_garbage();
        next
    }

    /// Simulates a power loss and returns the state after the reboot.
    pub(super) fn crash(&mut self, seed: u64) -> Self {
        self.run_state = RunState::PowerLost;
        let mut random = Random::seeded(seed ^ self.seed.rotate_left(32) ^ self.boot_count.rotate_left(16));
        let next_random = Random::seeded(random.below(u64::MAX));
        let mut outcomes = CrashOutcomes::new(random, self.unsynced_range());
        let tree = self.namespace.after_crash(&mut outcomes);
        let inodes = self.inodes_after_crash(&tree, &mut outcomes);
        Self {
            run_state: RunState::Running,
            boot_count: self.boot_count + 1,
            lineage: self.lineage.clone(),
            copy_count: self.copy_count,
            random: next_random,
            namespace: Namespace::new_durable(tree),
            inodes,
            next_inode: self.next_inode,
            time: self.time,
            capacity: self.capacity,
            has_windows_rules: self.has_windows_rules,
            ..Self::new(self.seed)
        }
    }

    /// Like [`Self::crash`], but keeps the boot id.
    pub(super) fn lose_unsynced_writes(&mut self, seed: u64) -> Self {
        Self { boot_count: self.boot_count, ..self.crash(seed) }
    }

    fn inodes_after_crash(&self, tree: &Tree, outcomes: &mut CrashOutcomes) -> SortedMap<u64, Arc<Inode>> {
        let mut survivors = SortedMap::new();
        for (_, number) in tree.files() {
            let Some(inode) = self.inodes.get(&number) else { continue };
            let survivor = if inode.is_durable() { Arc::clone(inode) } else { Arc::new(inode.after_crash(outcomes)) };
            survivors.insert(number, survivor);
        }
        survivors
    }

    /// Returns the range of sequence numbers that covers all unsynced changes.
    fn unsynced_range(&self) -> std::ops::Range<u64> {
        let inode_spans = self.inodes.values().filter_map(|inode| inode.unsynced_span());
        let mut spans: Vec<(u64, u64)> = inode_spans.collect();
        if let Some(span) = self.namespace.unsynced_span() {
            spans.push(span);
        }
        let first = spans.iter().map(|(first, _)| *first).min().unwrap_or(0);
        let last = spans.iter().map(|(_, last)| *last).max().unwrap_or(0);
        first..last.saturating_add(1)
    }

    /// Drops inodes that are not open, not linked, and cannot reappear after a crash.
    fn collect_garbage(&mut self) {
        let mut referenced = self.namespace.referenced_inodes();
        referenced.extend(self.handles.values().map(|handle| handle.inode));
        self.inodes.retain(|number, _| referenced.contains(number));
        self.gc_threshold = self.inodes.len() * 2 + 64;
    }

    /// Numbers an operation and evaluates the fault rules. Fails after a crash or kill.
    pub(super) fn evaluate_faults(&mut self, operation: &PendingOperation<'_>) -> io::Result<FaultDecision> {
        if self.run_state == RunState::Running && self.faults.kills_before(operation) {
            self.run_state = RunState::Killed;
        }
        match self.run_state {
            RunState::Running => {}
            RunState::Killed => return Err(io::Error::other("the process was killed")),
            RunState::PowerLost => return Err(power_loss_error()),
        }
        let decision = self.faults.evaluate(operation);
        if matches!(decision, FaultDecision::PowerLoss) {
            self.run_state = RunState::PowerLost;
        }
        Ok(decision)
    }

    /// Starts an operation that either succeeds or fails without any effect.
    pub(super) fn begin_operation(&mut self, operation: &PendingOperation<'_>) -> io::Result<()> {
        match self.evaluate_faults(operation)? {
            FaultDecision::Proceed => Ok(()),
            FaultDecision::Fail(failure) => Err(failure.to_io_error()),
            FaultDecision::PowerLoss => Err(power_loss_error()),
        }
    }

    /// Returns the random choices that decide which unsynced changes reach the disk when a sync fails.
    pub(super) fn failed_sync_outcomes(&mut self) -> CrashOutcomes {
        let random = Random::seeded(self.random.below(u64::MAX));
        CrashOutcomes::new(random, self.unsynced_range())
    }

    /// Returns the space occupied by directories, and by files that are linked or open.
    pub(super) fn used_bytes(&self) -> u64 {
        let tree = self.namespace.current();
        let mut is_in_use = vec![false; to_usize(self.next_inode)];
        for (_, inode) in tree.files() {
            is_in_use[to_usize(inode)] = true;
        }
        for handle in self.handles.values() {
            if handle.state == HandleState::Open {
                is_in_use[to_usize(handle.inode)] = true;
            }
        }
        let mut blocks = tree.directory_count() as u64;
        for (number, inode) in &self.inodes {
            if is_in_use[to_usize(*number)] {
                blocks += inode.content().len().div_ceil(BLOCK_BYTES);
            }
        }
        blocks * BLOCK_BYTES
    }

    /// Returns the total size of the free blocks.
    pub(super) fn free_bytes(&self) -> u64 {
        let Some(capacity) = self.capacity else { return u64::MAX };
        let free_blocks = capacity.saturating_sub(self.used_bytes()) / BLOCK_BYTES;
        free_blocks * BLOCK_BYTES
    }

    pub(super) fn next_sequence(&mut self) -> u64 {
        self.last_sequence += 1;
        self.last_sequence
    }

    pub(super) fn inode(&self, number: u64) -> Option<&Inode> {
        self.inodes.get(&number).map(|inode| &**inode)
    }

    pub(super) fn inode_mut(&mut self, number: u64) -> &mut Inode {
        Arc::make_mut(self.inodes.entry(number).or_default())
    }

    /// Adds an unlinked inode with durable contents and returns its number.
    pub(super) fn add_inode(&mut self, content: Content) -> u64 {
        if self.inodes.len() > self.gc_threshold {
            self.collect_garbage();
        }
        let number = self.next_inode;
        self.next_inode += 1;
        self.inodes.insert(number, Arc::new(Inode::new_durable(content, self.time)));
        number
    }

    pub(super) fn add_handle(&mut self, inode: u64, path: &str) -> u64 {
        let number = self.next_handle;
        self.next_handle += 1;
        let handle = Handle { inode, path: Arc::from(path), state: HandleState::Open, needs_directory_sync: false };
        self.handles.insert(number, handle);
        number
    }

    pub(super) fn release_handle(&mut self, number: u64) {
        if let Some(handle) = self.handles.get_mut(&number) {
            handle.state = HandleState::Released;
        }
        self.on_close();
    }

    pub(super) fn remove_handle(&mut self, number: u64) {
        self.handles.remove(&number);
        self.on_close();
    }

    fn on_close(&mut self) {
        if self.run_state == RunState::Running {
            self.finish_deletions();
        }
    }

    /// Returns the inode number of the file currently at `path`.
    pub(super) fn lookup_file(&self, path: &str) -> io::Result<u64> {
        match self.namespace.current().get(path) {
            Some(Node::File(inode)) => Ok(inode),
            Some(Node::Directory) => Err(path_error(io::ErrorKind::IsADirectory, "is a directory", path)),
            None => Err(path_error(io::ErrorKind::NotFound, "does not exist", path)),
        }
    }

    pub(super) fn check_directory(&self, path: &str) -> io::Result<()> {
        match self.namespace.current().get(path) {
            Some(Node::Directory) => Ok(()),
            Some(Node::File(_)) => Err(path_error(io::ErrorKind::NotADirectory, "is not a directory", path)),
            None => Err(path_error(io::ErrorKind::NotFound, "does not exist", path)),
        }
    }

    /// Durably sets a file's contents, creating the file and its ancestors if necessary.
    pub(super) fn set_durable_contents(&mut self, path: &Arc<str>, bytes: &[u8]) -> io::Result<()> {
        let mut missing_ancestors = Vec::new();
        let mut directory = parent(path);
        while self.namespace.current().get(directory).is_none() {
            missing_ancestors.push(directory);
            directory = parent(directory);
        }
        self.check_directory(directory)?;
        for directory in missing_ancestors.into_iter().rev() {
            self.namespace.insert_durable(&Arc::from(directory), Node::Directory);
        }
        let content = Content::from_bytes(bytes);
        if self.namespace.current().get(path).is_some() {
            let inode = self.lookup_file(path)?;
            *self.inode_mut(inode) = Inode::new_durable(content, self.time);
        } else {
            let inode = self.add_inode(content);
            self.namespace.insert_durable(path, Node::File(inode));
        }
        Ok(())
    }
}

pub(super) fn power_loss_error() -> io::Error {
    io::Error::other("the machine has lost power")
}

pub(super) fn path_error(kind: io::ErrorKind, message: &str, path: &str) -> io::Error {
    io::Error::new(kind, format!("{path} {message}"))
}

#[cfg(test)]
mod tests {
    use super::SimulatedMachine;
    use bytes::Bytes;

    /// Repeatedly replacing a checkpoint must not leak inodes, and an open file must survive collection.
    #[test]
    fn collects_unlinked_inodes() {
        let mut machine = SimulatedMachine::new(1);
        let open_handle = machine.create("/held").unwrap();
        machine.write(open_handle, 0, Bytes::from_static(b"held")).unwrap();
        machine.remove("/held").unwrap();
        machine.sync_directory("/").unwrap();
        for _ in 0..5_000 {
            let handle = machine.create("/it.tmp").unwrap();
            machine.rename_handle(handle, "/it").unwrap();
            machine.handles.remove(&handle);
            machine.sync_directory("/").unwrap();
        }
        assert!(machine.inodes.len() < 200, "{} files", machine.inodes.len());
        assert_eq!(machine.len(open_handle).unwrap(), 4);
    }

    /// If neither the creation nor the removal was synced, a crash may keep only the creation.
    #[test]
    fn keeps_inodes_that_a_crash_could_restore() {
        let mut machine = SimulatedMachine::new(1);
        let handle = machine.create("/it").unwrap();
        machine.write(handle, 0, Bytes::from_static(b"it")).unwrap();
        machine.sync(handle).unwrap();
        machine.handles.remove(&handle);
        machine.remove("/it").unwrap();
        machine.collect_garbage();
        let is_restored = |rebooted: &SimulatedMachine| {
            rebooted.lookup_file("/it").is_ok_and(|inode| rebooted.inode(inode).is_some())
        };
        assert!((0..50).any(|seed| is_restored(&machine.crash(seed))));
    }
}
