//! The directories of deleted topics and removed replicas that a background thread has yet to remove.
//!
//! That thread does not hold the admin lock, which serializes the other changes to the log directory, so nothing else
//! may use a queued directory. The thread removes `partition.metadata`, which holds the topic id, last. After a crash
//! or an error, the id still shows that the directory is obsolete, so the queue itself need not be stored.
//!
//! If a new replica needs the name of a directory, the thread first moves the remaining files to a `*-delete`
//! directory. Kafka always does so, but it can rename a whole directory in one step.
//!
//! In a standalone log, a caller that creates a topic again removes the old topic's directories itself, also without
//! the admin lock. The caller therefore neither waits for the removal of other topics, nor delays their creation.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::directory::log_dir::LogDir;
use crate::error::Result;
use crate::types::{TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::{Condvar, Mutex, MutexGuard};

#[derive(Default)]
pub(crate) struct RemovalQueue {
    state: Mutex<State>,
    /// Notified when a directory leaves the queue.
    shortened: Condvar,
}

#[derive(Default)]
struct State {
    /// By the name of the directory.
    removals: SortedMap<String, Removal>,
    /// The keys of `removals` that new replicas wait for.
    needed_names: SortedSet<String>,
    /// The keys of `removals` that a thread is working on.
    in_progress: SortedSet<String>,
    /// Whether a thread or task is calling [`RemovalQueue::remove_next`] until the queue is empty.
    has_thread: bool,
    /// Whether a `*-delete` directory may have been created since [`RemovalQueue::take_has_renamed`] was last called.
    may_have_renamed: bool,
}

#[derive(Clone)]
pub(crate) enum Removal {
    Partition(TopicId, TopicPartition),
    /// A `*-delete` directory.
    Renamed,
}

impl Removal {
    fn belongs_to(&self, topic: &str) -> bool {
        // Some file systems ignore case.
        matches!(self, Self::Partition(_, name) if name.topic.eq_ignore_ascii_case(topic))
    }

    /// Frees the name `directory` as quickly as possible, by moving a partition's files to a `*-delete` directory.
    fn rename_or_remove(&self, directory: &str, log_dir: &LogDir) -> Result<()> {
        if let Self::Partition(id, name) = self {
            let renamed = log_dir.rename_for_removal(name, *id);
            if renamed.is_ok() {
                return Ok(());
            }
        }
        // Renaming needs disk space, and fails across file systems. The files are then removed in place.
        self.remove_in_place(directory, log_dir, &|| false)
    }

    /// Removes the files of `directory`. If `should_pause` returns `true`, stops early and still returns `Ok`.
    fn remove_in_place(&self, directory: &str, log_dir: &LogDir, should_pause: &dyn Fn() -> bool) -> Result<()> {
        match self {
            Self::Partition(id, name) => log_dir.remove_obsolete_partition(name, *id, should_pause),
            Self::Renamed => log_dir.remove_renamed(directory, should_pause),
        }
    }
}

impl RemovalQueue {
    /// Adds directories. Returns `true` if the caller must have a thread call [`Self::remove_next`] until it is done.
    pub(crate) fn add(&self, removals: Vec<(String, Removal)>) -> bool {
        let mut state = self.state.lock();
        let needs_thread = !state.has_thread && !removals.is_empty();
        state.has_thread |= needs_thread;
        state.removals.extend(removals);
        needs_thread
    }

    pub(crate) fn contains(&self, directory: &str) -> bool {
        self.state.lock().removals.contains_key(directory)
    }

    pub(crate) fn contains_topic(&self, topic: &str) -> bool {
        self.state.lock().removals.values().any(|removal| removal.belongs_to(topic))
    }

    /// Asks for the name of a queued directory, which a new replica needs. The thread pauses its other removals, and
    /// first moves this directory's files to a `*-delete` directory.
    pub(crate) fn free_name(&self, directory: &str) {
        let mut state = self.state.lock();
        if state.removals.contains_key(directory) {
            state.needed_names.insert(directory.to_owned());
        }
    }

    /// Returns `true` if a removal that has left the queue since the last call may have renamed its directory. The
    /// new `*-delete` directory is not queued, so the caller must list the log directory to find and queue it.
    pub(crate) fn take_has_renamed(&self) -> bool {
        std::mem::take(&mut self.state.lock().may_have_renamed)
    }

    /// Works on one directory, and returns its name and the result, or `None` if there is none. The directory then
    /// leaves the queue, even after an error, unless it has to make way for a directory whose name is needed.
    pub(crate) fn remove_next(&self, log_dir: &LogDir) -> Option<(String, Result<()>)> {
        let mut state = self.state.lock();
        let next = state
            .needed_names
            .iter()
            .chain(state.removals.keys())
            .find(|name| !state.in_progress.contains(*name))
            .cloned();
        state.has_thread = next.is_some();
        let directory = next?;
        let result = self.remove(state, &directory, log_dir)?;
        Some((directory, result))
    }

    /// Removes a topic's directories on the calling thread, and waits for those that other threads are working on.
    pub(crate) fn finish_topic(&self, topic: &str, log_dir: &LogDir) {
        loop {
            let state = self.state.lock();
            let next = state
                .removals
                .iter()
                .find(|(name, removal)| removal.belongs_to(topic) && !state.in_progress.contains(*name));
            let Some(directory) = next.map(|(name, _)| name.clone()) else { break };
            // After an error, `LogManager::remove_topic` tries again, and returns the error.
            let _ = self.remove(state, &directory, log_dir);
        }
        self.wait_for_topic(topic);
    }

    /// Marks a directory as in progress, and works on it without the lock. Returns `None` if it is not queued.
    fn remove(&self, mut state: MutexGuard<'_, State>, directory: &str, log_dir: &LogDir) -> Option<Result<()>> {
        let removal = state.removals.get(directory)?.clone();
        let is_needed = state.needed_names.contains(directory);
        state.in_progress.insert(directory.to_owned());
        drop(state);

        // A directory whose name is needed goes first. The paused removal stays in the queue, and continues later.
        let should_pause = || !is_needed && !self.state.lock().needed_names.is_empty();
        let remove = || {
            if is_needed {
                removal.rename_or_remove(directory, log_dir)
            } else {
                removal.remove_in_place(directory, log_dir, &should_pause)
            }
        };
        let result = catch_unwind(AssertUnwindSafe(remove)).unwrap_or_else(|panic| {
            self.clear();
            resume_unwind(panic)
        });
        // The result does not tell whether the removal stopped early, so assume that it did if another name is needed.
        // A removal that has in fact finished or failed then merely runs once more.
        let may_be_unfinished = should_pause();
        let mut state = self.state.lock();
        state.in_progress.remove(directory);
        // Even a rename that has failed can leave some of the files in a `*-delete` directory.
        state.may_have_renamed |= is_needed;
        if !may_be_unfinished {
            state.removals.remove(directory);
            state.needed_names.remove(directory);
            self.shortened.notify_all();
        }
        Some(result)
    }

    /// Empties the queue and wakes the threads that wait for it. Call this if no thread is left to drain the queue.
    pub(crate) fn clear(&self) {
        *self.state.lock() = State::default();
        self.shortened.notify_all();
    }

    /// Returns the topics whose directories no other thread may change yet.
    pub(crate) fn topics(&self) -> SortedMap<TopicId, String> {
        let topic = |removal: &Removal| match removal {
            Removal::Partition(id, name) => Some((*id, name.topic.clone())),
            Removal::Renamed => None,
        };
        self.state.lock().removals.values().filter_map(topic).collect()
    }

    /// Waits until the queue has no topic with this name. Returns whether it had one.
    pub(crate) fn wait_for_topic(&self, topic: &str) -> bool {
        self.wait_for(|removal| removal.belongs_to(topic))
    }

    /// Waits until the queue is empty. Returns whether it had a directory.
    pub(crate) fn wait_for_all(&self) -> bool {
        self.wait_for(|_| true)
    }

    fn wait_for(&self, is_awaited: impl Fn(&Removal) -> bool) -> bool {
        let mut state = self.state.lock();
        let mut has_waited = false;
        while state.removals.values().any(&is_awaited) {
            self.shortened.wait(&mut state);
            has_waited = true;
        }
        has_waited
    }
}
