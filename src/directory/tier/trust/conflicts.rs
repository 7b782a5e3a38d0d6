//! Remembers *conflicts*: objects in the bucket that contradict this log. A conflict means that the log has lost
//! records, that its directories are an old copy, or that a second copy is writing to the same bucket. The object is
//! either the catalog, which lists the topics, or a manifest, which lists one partition's uploads.
//!
//! The metadata stores conflicts as settings. They therefore reach the controller, and outlast restarts, elections and
//! the deletion of the records or topics that showed the contradiction. Each conflict applies only to one *owner
//! epoch*. A restored log that takes over the bucket starts a new epoch, and so has no conflicts.

use std::sync::Arc;

use crate::metadata::cache::MetadataCache;
use crate::metadata::state_machine::{SettingChange, SettingName};
use crate::util::collections::SortedMap;
use crate::util::sync::{Mutex, Notify};

/// The setting has one entry for each conflict. The entry's name (its *entity*) is `<owner_epoch>/<key of the object>`,
/// and its value is the scope.
const SETTING: SettingName = SettingName("tier.conflict");

/// The part of the log that may be an old copy, from the smallest to the largest.
///
/// In every scope, a partition rejects appends while its manifest or the catalog has a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// The local files of one partition of a standalone log. This log wrote the manifest itself, but the partition has
    /// lost records since. The log may still delete the objects with their topic.
    Files,
    /// The disk of one replica, in a cluster whose topic needs only one in-sync replica. Another copy of the log may
    /// have written the manifest. The log must not change the partition's objects, even if the topic is deleted.
    Partition,
    /// The whole log. Another copy of the log may have written the object. The log must change nothing in the bucket.
    Log,
}

impl Scope {
    const fn name(self) -> &'static str {
        match self {
            Self::Files => "files",
            Self::Partition => "partition",
            Self::Log => "log",
        }
    }
}

/// Turns each [`Scope::Partition`] among `changes` into [`Scope::Log`].
///
/// The controller's node calls this until the log has been compared with the bucket after startup, because the other
/// disks may be old too. [`Scope::Files`] stays as it is, because it is no sign of another copy.
pub(crate) fn widen(changes: &mut [SettingChange]) {
    for change in changes {
        if change.key.starts_with(SETTING.0) && change.value.as_deref() == Some(Scope::Partition.name()) {
            change.value = Some(Scope::Log.name().to_owned());
        }
    }
}

/// The conflicts by the key of the catalog or a manifest. A change applies on this node at once.
pub(crate) struct Conflicts {
    metadata: Arc<MetadataCache>,
    /// The changes that the metadata does not have yet. `None` removes a conflict.
    unsaved: Mutex<SortedMap<String, Option<Scope>>>,
}

impl Conflicts {
    pub(crate) fn new(metadata: Arc<MetadataCache>) -> Self {
        Self { metadata, unsaved: Mutex::default() }
    }

    pub(crate) fn all(&self) -> SortedMap<String, Scope> {
        let unsaved = self.unsaved.lock();
        let prefix = self.entity("");
        let mut conflicts = SortedMap::new();
        for (entity, value) in self.metadata.image().settings().entities(SETTING) {
            let Some(key) = entity.strip_prefix(&prefix) else { continue };
            let scope = [Scope::Files, Scope::Partition].into_iter().find(|scope| scope.name() == value);
            conflicts.insert(key.to_owned(), scope.unwrap_or(Scope::Log));
        }
        for (key, change) in &*unsaved {
            match change {
                Some(scope) => conflicts.insert(key.clone(), *scope),
                None => conflicts.remove(key),
            };
        }
        conflicts
    }

    /// Returns the key of an object that keeps the whole log from changing the bucket.
    pub(crate) fn blocking_key(&self) -> Option<String> {
        let (key, _) = self.all().into_iter().find(|(_, scope)| *scope == Scope::Log)?;
        Some(key)
    }

    /// Returns the keys of the objects that another copy of the log may have written.
    pub(crate) fn foreign_keys(&self) -> Vec<String> {
        self.all().into_iter().filter(|(_, scope)| *scope != Scope::Files).map(|(key, _)| key).collect()
    }

    pub(crate) fn add(&self, key: &str, scope: Scope) {
        if !self.all().contains_key(key) {
            self.unsaved.lock().insert(key.to_owned(), Some(scope));
            self.changed().notify();
        }
    }

    pub(crate) fn remove(&self, key: &str) {
        if self.all().contains_key(key) {
            self.unsaved.lock().insert(key.to_owned(), None);
            self.changed().notify();
        }
    }

    pub(crate) fn changed(&self) -> &Notify {
        self.metadata.changed()
    }

    /// Returns the changes to send to the controller.
    pub(crate) fn unsaved_changes(&self) -> Vec<SettingChange> {
        self.unsaved.lock().iter().map(|(key, scope)| self.setting_change(key, *scope)).collect()
    }

    pub(crate) fn mark_saved(&self, saved: &[SettingChange]) {
        self.unsaved.lock().retain(|key, scope| !saved.contains(&self.setting_change(key, *scope)));
    }

    fn setting_change(&self, key: &str, scope: Option<Scope>) -> SettingChange {
        SettingChange::new(SETTING, &self.entity(key), scope.map(|scope| scope.name().to_owned()))
    }

    fn entity(&self, key: &str) -> String {
        format!("{}/{key}", self.metadata.image().owner_epoch())
    }
}
