//! Knows which records the log must keep, and demands a reason for each copy that disappears.

use super::census::Census;
use super::exemptions;
use super::formats::{Record, Records};
use super::plan::Topic;
use super::store::Sighting;
use crate::trace;

pub(super) struct Oracle {
    topic: Topic,
    pub(super) census: Census,
    /// Every record that was ever acknowledged or uploaded.
    committed: Records,
    /// Those that no user has deleted, overwritten or given up.
    pub(super) required: Records,
    /// The records whose upload has been committed at some time.
    pub(super) uploaded: Records,
    /// The records that the latest damage has corrupted before that. Only an unlisted object may still have them.
    pub(super) corrupt_before_commit: Records,
    /// The prefixes that a user has deleted with their tier or topic.
    pub(super) disabled: Vec<String>,
    /// The nodes whose old disk still has a replica that a user has since moved to other nodes.
    pub(super) moved_replicas: Vec<u32>,
    /// Whether damage has removed what some node knew about the uploads.
    pub(super) has_forgotten_uploads: bool,
    /// The uploaded records that an old copy of the whole log has never had.
    pub(super) foreign: Records,
    /// Those of them that its users would have released, if it had had them.
    released_foreign: Records,
    /// The sightings at the latest census that the leader has had the time to tell its followers about.
    pub(super) announced: Vec<Sighting>,
}

impl Oracle {
    pub(super) fn new(topic: Topic) -> Self {
        Self {
            topic,
            census: Census::default(),
            committed: Records::new(),
            required: Records::new(),
            uploaded: Records::new(),
            corrupt_before_commit: Records::new(),
            disabled: Vec::new(),
            moved_replicas: Vec::new(),
            has_forgotten_uploads: false,
            foreign: Records::new(),
            released_foreign: Records::new(),
            announced: Vec::new(),
        }
    }

    pub(super) fn commit(&mut self, record: Record) {
        let is_new = self.committed.insert(record);
        if is_new && record.value.is_some() {
            self.required.insert(record);
        }
    }

    /// Stops requiring some records, on behalf of a user of the running log.
    pub(super) fn release(&mut self, is_released: impl Fn(&Record, &Census) -> bool) {
        let known = self.census.local.values().flatten();
        self.committed.extend(known.filter(|record| is_released(record, &self.census)));
        self.released_foreign.extend(self.foreign.iter().filter(|record| is_released(record, &self.census)));
        self.corrupt_before_commit.retain(|record| !is_released(record, &self.census));
        self.required.retain(|record| self.foreign.contains(record) || !is_released(record, &self.census));
    }

    /// Records that an old copy of the log has continued with the bucket's history. Its readers must then get that.
    pub(super) fn adopt_below(&mut self, tiered_offset: u64) {
        for record in self.foreign.intersection(&self.released_foreign).filter(|record| record.offset < tiered_offset) {
            self.required.remove(record);
        }
        self.foreign.retain(|record| record.offset >= tiered_offset);
    }

    /// Records that an operator has made an old copy of the log the owner of a bucket without a catalog. The tiers that
    /// its users have deleted are then deleted in full.
    pub(super) fn adopt_deleted_tiers(&mut self) {
        for record in self.foreign.clone().intersection(&self.released_foreign) {
            if self.is_tier_disabled(record, &self.census) {
                self.foreign.remove(record);
                self.required.remove(record);
            }
        }
    }

    /// Allows compaction to remove the records that `newer` overwrites.
    pub(super) fn overwrite_with(&mut self, newer: Record) {
        if self.topic != Topic::Plain {
            self.release(|record, _| record.key == newer.key && record.offset < newer.offset);
        }
    }

    /// Allows the deletion of the bucket's copy, and so of the records that some replica does not have on its disk.
    pub(super) fn disable_tier(&mut self, replicas: &[u32], prefixes: Vec<String>) {
        self.release(|record, census| !census.is_on_all(record, replicas));
        self.disabled = prefixes;
        self.uploaded.retain(|record| self.foreign.contains(record));
        for record in self.census.local.clone().into_values().flatten() {
            self.overwrite_with(record);
        }
    }

    /// Accepts a census that follows damage, for which the log is not to blame.
    pub(super) fn accept(&mut self, census: Census) {
        if census != self.census {
            trace(format_args!("    {census:?}"));
        }
        self.census = census;
    }

    /// Returns whether a user has asked for the deletion of a prefix under which `census` has found `record`.
    fn is_tier_disabled(&self, record: &Record, census: &Census) -> bool {
        census.prefixes(record).iter().any(|prefix| self.disabled.contains(prefix))
    }

    /// Checks what the log has done since the previous census.
    pub(super) fn check(&mut self, after: &Census, sightings: &[Sighting]) {
        let before = self.census.clone();
        self.accept(after.clone());
        for record in after.listed.difference(&before.listed) {
            self.commit(*record);
            self.overwrite_with(*record);
        }
        self.uploaded.extend(after.restorable.difference(&before.restorable));
        // An object can be damaged between its upload and the commit of the manifest.
        for record in after.uploaded.difference(&before.uploaded) {
            self.uploaded.insert(*record);
            self.overwrite_with(*record);
        }
        self.release(exemptions::cut_after_uploads);
        for record in &self.foreign {
            if exemptions::deleted_without_manifest(record, &self.disabled, &before, after) {
                self.required.remove(record);
            }
        }
        for record in &self.corrupt_before_commit {
            let is_deleted = !before.prefixes(record).is_empty() && after.prefixes(record).is_empty();
            let may_delete = after.is_local(record) || self.is_tier_disabled(record, &before);
            assert!(may_delete || !is_deleted, "the sweep has deleted the last intact copy: {record:?}");
        }
        for record in &self.required {
            let is_unlisted = before.listed.contains(record) && !after.listed.contains(record);
            let is_unreachable = before.restorable.contains(record) && !after.restorable.contains(record);
            let may_delete = self.is_tier_disabled(record, &before) && !self.foreign.contains(record);
            assert!(may_delete || !(is_unlisted || is_unreachable), "the bucket's copy was destroyed: {record:?}");
            // A repair can download foreign records. Users may then delete them from the disk, but not from the bucket.
            let is_wanted = !(self.foreign.contains(record) && self.released_foreign.contains(record));
            if is_wanted
                && self.topic == Topic::Plain
                && !self.announced.is_empty()
                && !after.restorable.contains(record)
            {
                let has_evicted = |node| after.local.get(&node).is_some_and(|rest| rest.iter().all(|it| it > record));
                let is_evicted =
                    before.holders(record).into_iter().any(has_evicted) && !after.set_aside.contains(record);
                assert!(!is_evicted, "a replica has evicted a record after its leader saw a fault: {record:?}");
            }
            if after.is_available(record) || after.set_aside.contains(record) || after.cut.contains(record) {
                continue;
            }
            if is_wanted && before.is_local(record) && !exemptions::deleted_by_move(self, record, &before) {
                let is_readable = after.readable.contains(record);
                assert!(is_readable, "the last local copy was destroyed, but the bucket cannot restore it: {record:?}");
                let holders = before.holders(record);
                let was_warned =
                    sightings.iter().any(|seen| holders.contains(&seen.node) && seen.local.contains(record));
                assert!(!was_warned, "a replica has evicted a record after it saw a fault: {record:?}");
            }
            let is_deleted = !before.prefixes(record).is_empty() && after.prefixes(record).is_empty();
            assert!(may_delete || !is_deleted, "the last object was deleted: {record:?}");
        }
        self.moved_replicas.retain(|node| after.local.contains_key(node));
    }
}
