//! Tracks the objects of one claim from their upload to their deletion.
//!
//! A *claim* is one period in which a leader is the only writer of a partition's manifest, the list of its uploaded
//! objects. Claims are numbered from 1, and an object's id has the claim and a serial number. The *copier* uploads an
//! object, the *committer* lists it in the manifest, and the *sweeper* deletes it once it is no longer listed.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::runtime::executor::Task;
use crate::tiering::format::{Manifest, ObjectEntry, ObjectId, PartitionPrefix};
use crate::types::{LeaderEpoch, Offset};
use crate::util::collections::SortedSet;
use crate::util::mutants;

/// Stops the uploads while the manifest cannot be written.
const MAX_UNCOMMITTED_UPLOADS: usize = 256;
/// Bounds the memory while objects cannot be deleted.
const MAX_EXPIRED_KEYS: usize = 4096;

/// The state that the copier, the committer and the sweeper share.
pub(crate) struct ClaimObjects {
    in_use: ObjectsInUse,
    /// In the order of their offsets.
    uploads: VecDeque<RunningUpload>,
    garbage: Garbage,
}

/// A data object, and the changes to the manifest that go with it.
pub(crate) struct NewObject {
    pub(crate) entry: ObjectEntry,
    pub(crate) epochs: Vec<(LeaderEpoch, Offset)>,
    pub(crate) last_batch_checksum: Option<u32>,
}

struct RunningUpload {
    object: NewObject,
    state: UploadState,
    _task: Task<()>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UploadState {
    Running,
    Finished,
    /// The object may or may not exist, and its bytes were dropped.
    Failed,
}

/// The objects that have left the manifest, and must be deleted.
#[derive(Default)]
pub(crate) struct Garbage {
    pub(crate) keys: Vec<String>,
    /// Whether there are others, which only a listing can find.
    pub(crate) needs_sweep: bool,
}

/// The objects that are listed or may yet be needed. An old copy of this errs only towards keeping an object.
#[derive(Clone)]
pub(crate) struct ObjectsInUse {
    pub(crate) manifest: Arc<Manifest>,
    next_number: u64,
    /// The serial numbers of the objects that are on their way into the manifest.
    uncommitted: SortedSet<u64>,
    /// The key and the end offset of each upload that was given up, because it or an earlier one has failed. Its object
    /// may exist, and is the last intact copy if the disk has failed since. It becomes garbage once the manifest
    /// reaches its end.
    abandoned: Vec<(String, Offset)>,
}

impl ObjectsInUse {
    pub(crate) fn is_abandoned(&self, key: &str) -> bool {
        self.abandoned.iter().any(|(other, _)| other == key)
    }

    /// Returns whether a later manifest may list an object that this one does not.
    pub(crate) fn may_be_listed_later(&self, id: ObjectId) -> bool {
        if id.claim != self.manifest.claim {
            mutants::inject!(CLUSTER_TIER_SWEEPS_LATER_CLAIM, return false);
            return id.claim > self.manifest.claim;
        }
        id.number >= self.next_number || self.uncommitted.contains(&id.number)
    }
}

impl ClaimObjects {
    pub(crate) fn new(manifest: Arc<Manifest>) -> Self {
        // An earlier claim may have left objects that it never listed.
        let garbage = Garbage { keys: Vec::new(), needs_sweep: manifest.claim > 1 };
        let in_use = ObjectsInUse { manifest, next_number: 0, uncommitted: SortedSet::new(), abandoned: Vec::new() };
        Self { in_use, uploads: VecDeque::new(), garbage }
    }

    pub(crate) fn in_use(&self) -> ObjectsInUse {
        self.in_use.clone()
    }

    /// Returns an unused id, and protects it from the sweeper until it is passed to [`Self::record_commit`].
    pub(crate) fn new_id(&mut self, start: Offset) -> ObjectId {
        let number = self.in_use.next_number;
        self.in_use.next_number += 1;
        self.in_use.uncommitted.insert(number);
        mutants::inject!(TIER_REUSED_KEY, return ObjectId { start, claim: 1, number });
        ObjectId { start, claim: self.in_use.manifest.claim, number }
    }

    pub(crate) fn has_uncommitted(&self) -> bool {
        !self.in_use.uncommitted.is_empty()
    }

    pub(crate) fn has_room_for_upload(&self) -> bool {
        self.uploads.len() < MAX_UNCOMMITTED_UPLOADS
    }

    /// Adds an upload. `task` is cancelled if the claim ends first.
    pub(crate) fn start_upload(&mut self, object: NewObject, task: Task<()>) {
        self.uploads.push_back(RunningUpload { object, state: UploadState::Running, _task: task });
    }

    pub(crate) fn end_upload(&mut self, id: ObjectId, state: UploadState) {
        if let Some(upload) = self.uploads.iter_mut().find(|upload| upload.object.entry.id == id) {
            upload.state = state;
        }
    }

    pub(crate) fn count_uploads(&self, state: UploadState) -> usize {
        self.uploads.iter().filter(|upload| upload.state == state).count()
    }

    /// Removes the first failed upload and all later ones. Returns the offset at which they started.
    pub(crate) fn abandon_failed_uploads(&mut self, prefix: PartitionPrefix) -> Option<Offset> {
        let first = self.uploads.iter().position(|upload| upload.state == UploadState::Failed)?;
        let start = self.uploads[first].object.entry.id.start;
        for upload in self.uploads.drain(first..) {
            let id = upload.object.entry.id;
            self.in_use.uncommitted.remove(&id.number);
            self.in_use.abandoned.push((prefix.data_key(id), upload.object.entry.end));
        }
        Some(start)
    }

    pub(crate) fn is_oldest_upload_finished(&self) -> bool {
        self.uploads.front().is_some_and(|upload| upload.state == UploadState::Finished)
    }

    /// Removes the finished uploads that follow no unfinished one.
    pub(crate) fn take_finished_uploads(&mut self) -> Vec<NewObject> {
        let count = self.uploads.iter().take_while(|upload| upload.state == UploadState::Finished).count();
        self.uploads.drain(..count).map(|upload| upload.object).collect()
    }

    /// Records a new version of the manifest. Each object in `added` is now either listed or garbage.
    pub(crate) fn record_commit(&mut self, manifest: Arc<Manifest>, added: &[ObjectId], garbage: Garbage) {
        self.in_use.manifest = manifest;
        for id in added {
            self.in_use.uncommitted.remove(&id.number);
        }
        let tiered_offset = self.in_use.manifest.end;
        let replaced = self.in_use.abandoned.extract_if(.., |(_, end)| *end <= tiered_offset);
        self.garbage.keys.extend(replaced.map(|(key, _)| key));
        self.add_garbage(garbage);
    }

    pub(crate) fn add_garbage(&mut self, garbage: Garbage) {
        self.garbage.keys.extend(garbage.keys);
        self.garbage.needs_sweep |= garbage.needs_sweep;
        if self.garbage.keys.len() > MAX_EXPIRED_KEYS {
            self.garbage = Garbage { keys: Vec::new(), needs_sweep: true };
        }
    }

    pub(crate) fn has_garbage(&self) -> bool {
        self.garbage.needs_sweep || !self.garbage.keys.is_empty()
    }

    pub(crate) fn take_expired_keys(&mut self) -> Vec<String> {
        std::mem::take(&mut self.garbage.keys)
    }

    pub(crate) fn take_garbage(&mut self) -> Garbage {
        std::mem::take(&mut self.garbage)
    }
}
