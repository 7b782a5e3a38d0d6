//! The simulated directory tree: its current state, its durable state, and the unsynced changes between them.
//!
//! Entries are keyed by full path, and directories are listed by prefix. A change becomes durable once every directory
//! that it affects has been synced. Until then a crash may lose it, along with all later changes to the same paths.
//! Renames are atomic, so a file that was renamed twice is found under exactly one of its three names after a crash.

use std::ops::Bound;
use std::sync::Arc;

use super::crash_outcomes::CrashOutcomes;
use crate::util::collections::{SortedMap, SortedSet};

/// A file, identified by its inode number, or a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Node {
    File(u64),
    Directory,
}

/// A copy-on-write map from paths to nodes.
#[derive(Clone, Debug, Default)]
pub(super) struct Tree(Arc<SortedMap<Arc<str>, Node>>);

/// An atomic change to the directory tree.
#[derive(Clone, Debug)]
pub(super) enum NamespaceChange {
    Add { path: Arc<str>, node: Node },
    Remove { path: Arc<str> },
    Rename { from: Arc<str>, to: Arc<str>, node: Node },
}

#[derive(Clone, Debug)]
struct UnsyncedChange {
    sequence: u64,
    change: NamespaceChange,
    /// The parent directories of the change's paths that have not been synced since.
    pending_directories: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Namespace {
    current: Tree,
    durable: Tree,
    unsynced: Vec<UnsyncedChange>,
}

impl Namespace {
    pub(super) fn new_durable(tree: Tree) -> Self {
        Self { durable: tree.clone(), current: tree, unsynced: Vec::new() }
    }

    pub(super) fn current(&self) -> &Tree {
        &self.current
    }

    pub(super) fn durable(&self) -> &Tree {
        &self.durable
    }

    /// Applies a change and records it as unsynced.
    pub(super) fn apply(&mut self, sequence: u64, change: NamespaceChange) {
        self.current.apply(&change);
        let pending_directories = change.paths().into_iter().map(|path| parent(path).to_owned()).collect();
        self.unsynced.push(UnsyncedChange { sequence, change, pending_directories });
    }

    /// Adds an entry that is durable immediately.
    pub(super) fn insert_durable(&mut self, path: &Arc<str>, node: Node) {
        let change = NamespaceChange::Add { path: Arc::clone(path), node };
        self.current.apply(&change);
        self.durable.apply(&change);
    }

    /// Simulates a sync of `directory`. A change becomes durable if this was the last of its directories to be synced.
    /// Earlier changes to the same paths become durable with it.
    ///
    /// For example, `a/x` is renamed to `b/x`, and then `b/x` is renamed to `b/y`. A sync of `b` makes the second
    /// rename durable. The first one also affects `b/x`, so it becomes durable too, although `a` was not synced.
    pub(super) fn sync(&mut self, directory: &str) {
        // Visit the newest change first. `required_paths` collects the paths of the changes that become durable, so
        // that the earlier changes to those paths are selected too.
        let mut required_paths: Vec<&str> = Vec::new();
        let mut persisted = Vec::new();
        for (index, unsynced) in self.unsynced.iter_mut().enumerate().rev() {
            unsynced.pending_directories.retain(|pending| pending != directory);
            if unsynced.pending_directories.is_empty() || unsynced.change.touches(&required_paths) {
                required_paths.extend(unsynced.change.paths());
                persisted.push(index);
            }
        }
        // The indexes descend. Apply the oldest change first, but remove the newest first, so that no index shifts.
        for index in persisted.iter().rev() {
            self.durable.apply(&self.unsynced[*index].change);
        }
        for index in persisted {
            self.unsynced.remove(index);
        }
    }

    /// Returns the sequence numbers of the first and last unsynced changes.
    pub(super) fn unsynced_span(&self) -> Option<(u64, u64)> {
        let first = self.unsynced.first()?;
        let last = self.unsynced.last()?;
        Some((first.sequence, last.sequence))
    }

    /// Returns the tree as found after a power loss.
    pub(super) fn after_crash(&self, outcomes: &mut CrashOutcomes) -> Tree {
        let mut surviving = self.durable.clone();
        let mut lost: Vec<&NamespaceChange> = Vec::new();
        for unsynced in &self.unsynced {
            let survives = outcomes.survives(unsynced.sequence);
            let paths = unsynced.change.paths();
            let depends_on_lost_change = lost.iter().any(|earlier| earlier.touches(&paths));
            if survives && !depends_on_lost_change {
                surviving.apply(&unsynced.change);
            } else {
                lost.push(&unsynced.change);
            }
        }
        surviving.remove_orphans();
        surviving
    }

    /// Returns the inodes that are linked now or could be linked after a power loss.
    pub(super) fn referenced_inodes(&self) -> SortedSet<u64> {
        let current = self.current.0.values().copied();
        let durable = self.durable.0.values().copied();
        let pending = self.unsynced.iter().filter_map(|unsynced| unsynced.change.node());
        let nodes = current.chain(durable).chain(pending);
        nodes.filter_map(Node::inode).collect()
    }
}

impl Node {
    pub(super) fn inode(self) -> Option<u64> {
        match self {
            Self::File(inode) => Some(inode),
            Self::Directory => None,
        }
    }
}

impl NamespaceChange {
    fn paths(&self) -> Vec<&str> {
        match self {
            Self::Add { path, .. } | Self::Remove { path } => vec![path.as_ref()],
            Self::Rename { from, to, .. } => vec![from.as_ref(), to.as_ref()],
        }
    }

    /// Returns whether the change affects one of `names` or a path below one. Paths below count too, so that a
    /// directory that was removed and recreated never has its old entries after a crash.
    fn touches(&self, names: &[&str]) -> bool {
        match self {
            Self::Add { path, .. } | Self::Remove { path } => is_within_any(path, names),
            Self::Rename { from, to, .. } => is_within_any(from, names) || is_within_any(to, names),
        }
    }

    fn node(&self) -> Option<Node> {
        match self {
            Self::Add { node, .. } | Self::Rename { node, .. } => Some(*node),
            Self::Remove { .. } => None,
        }
    }
}

impl Tree {
    pub(super) fn get(&self, path: &str) -> Option<Node> {
        if is_root(path) { Some(Node::Directory) } else { self.0.get(path).copied() }
    }

    /// Looks up `path`, returning `None` unless all of its ancestors exist too.
    pub(super) fn resolve(&self, path: &str) -> Option<Node> {
        let has_parent = is_root(path) || self.resolve(parent(path)) == Some(Node::Directory);
        if !has_parent {
            return None;
        }
        self.get(path)
    }

    /// Returns the entries of a directory, sorted by name.
    pub(super) fn list(&self, directory: &str) -> Vec<(&str, Node)> {
        let prefix = if is_root(directory) { directory.to_owned() } else { format!("{directory}/") };
        let from_prefix = (Bound::Included(prefix.as_str()), Bound::Unbounded);
        let mut entries = Vec::new();
        for (path, node) in self.0.range::<str, _>(from_prefix) {
            // Paths are sorted, so the first one without the prefix comes after all descendants.
            let Some(name) = path.strip_prefix(prefix.as_str()) else { break };
            let is_direct_child = !name.contains('/');
            if is_direct_child {
                entries.push((name, *node));
            }
        }
        entries
    }

    /// Iterates over the path and inode number of every file, sorted by path.
    pub(super) fn files(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().filter_map(|(path, node)| match node {
            Node::File(inode) => Some((&**path, *inode)),
            Node::Directory => None,
        })
    }

    pub(super) fn directory_count(&self) -> usize {
        self.0.values().filter(|node| **node == Node::Directory).count()
    }

    fn apply(&mut self, change: &NamespaceChange) {
        let entries = Arc::make_mut(&mut self.0);
        match change {
            NamespaceChange::Add { path, node } => {
                entries.insert(Arc::clone(path), *node);
            }
            NamespaceChange::Remove { path } => {
                entries.remove(path);
            }
            NamespaceChange::Rename { from, to, node } => {
                entries.remove(from);
                entries.insert(Arc::clone(to), *node);
            }
        }
    }

    /// Removes entries that have a missing ancestor.
    fn remove_orphans(&mut self) {
        let orphans: Vec<_> = self.0.keys().filter(|path| self.resolve(path).is_none()).cloned().collect();
        if !orphans.is_empty() {
            let entries = Arc::make_mut(&mut self.0);
            for path in &orphans {
                entries.remove(path);
            }
        }
    }
}

/// Returns whether `path` is one of `ancestors` or lies below one.
fn is_within_any(path: &str, ancestors: &[&str]) -> bool {
    let bytes = path.as_bytes();
    for &ancestor in ancestors {
        let end = ancestor.len();
        let is_end_of_name = end == bytes.len() || (end < bytes.len() && bytes[end] == b'/');
        if is_end_of_name && path.starts_with(ancestor) {
            return true;
        }
    }
    false
}

fn is_root(path: &str) -> bool {
    matches!(path, "" | "/")
}

/// Returns the parent directory. For a top-level entry this is `""` if relative and `"/"` if absolute.
pub(super) fn parent(path: &str) -> &str {
    match path.rsplit_once('/') {
        Some(("", _)) => "/",
        Some((directory, _)) => directory,
        None => "",
    }
}
