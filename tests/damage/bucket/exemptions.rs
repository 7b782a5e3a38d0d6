//! All that the oracle tolerates: damage that leaves no evidence, and losses that an operator has accepted.

use std::ops::Range;
use std::path::Path;

use taffrail::Offset;
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::tiering::{RestoreReport, StoreMethod};

use super::census::Census;
use super::formats::{Record, records_in};
use super::oracle::Oracle;
use crate::damage::{base_offset, batch_ranges, is_segment};
use crate::exemptions::FIRST_FRAME_BYTES;

/// The bucket has nothing to do with a record that damage has destroyed before its upload.
pub(super) fn lost_before_upload(oracle: &Oracle, record: &Record) -> bool {
    !oracle.uploaded.contains(record) && !oracle.census.is_available(record)
}

/// Nor has it anything to do with damage after the uploaded records, which a power loss makes "an unsynced tail". The
/// cut must not start at an uploaded batch, as it does if it has any intact record up to the end of the manifest.
pub(super) fn cut_after_uploads(record: &Record, census: &Census) -> bool {
    let is_next = |cut: &Record| census.offsets.as_ref().is_some_and(|it| !it.is_empty() && cut.offset == it.end);
    let starts_in_uploads = census.cut.iter().any(|cut| census.listed.contains(cut) || is_next(cut));
    census.cut.contains(record) && !starts_in_uploads && !census.is_local(record)
}

/// Replication promises nothing if all replicas lose records, so one that has lost this record can be elected.
pub(super) fn beyond_replication(oracle: &Oracle, record: &Record, before: &Census) -> bool {
    let after = &oracle.census;
    let has_lost_any = |node: &u32| before.local.get(node).is_some_and(|had| !had.is_subset(&after.local[node]));
    let holders = after.holders(record);
    !oracle.uploaded.contains(record)
        && holders.len() < before.holders(record).len()
        && holders.iter().all(has_lost_any)
}

/// Nothing shows that a manifest is outdated if the disks have forgotten the later uploads too. Their objects then look
/// like abandoned ones.
pub(super) fn forgotten_everywhere(oracle: &Oracle, record: &Record) -> bool {
    let is_beyond_manifest = oracle.census.offsets.as_ref().is_some_and(|offsets| record.offset >= offsets.end);
    oracle.has_forgotten_uploads && is_beyond_manifest && !oracle.census.is_local(record)
}

/// No store can make a deletion depend on other objects. If a deletion is the first request after damage, and follows
/// at once, the log has made its last check before the damage.
pub(super) fn deletion_was_under_way(first_request: Option<StoreMethod>) -> bool {
    first_request == Some(StoreMethod::Delete)
}

/// A data object is as good as intact once a user has deleted all of its damaged batches. A replica may then evict the
/// object's other records.
pub(super) fn damage_has_expired(written: &[u8], current: &[u8], log_start: u64) -> bool {
    let mut repaired = current.to_vec();
    for batch in batch_ranges(written) {
        let is_expired = records_in(&written[batch.clone()]).iter().all(|record| record.offset < log_start);
        if is_expired && let Some(bytes) = repaired.get_mut(batch.clone()) {
            bytes.copy_from_slice(&written[batch]);
        }
    }
    current != written && repaired == written
}

/// Only the manifest shows that a tier which a user deletes has records that an old copy of the log has never had.
pub(super) fn deleted_without_manifest(record: &Record, disabled: &[String], before: &Census, after: &Census) -> bool {
    let is_unprotected = |prefix: &String| disabled.contains(prefix) && !before.manifests.contains(prefix);
    before.prefixes(record).into_iter().any(is_unprotected) && after.prefixes(record).is_empty()
}

/// A user who moves a replica asks for the deletion of the old one. If an old disk brings that replica back after the
/// move has finished, its node deletes it again.
pub(super) fn deleted_by_move(oracle: &Oracle, record: &Record, before: &Census) -> bool {
    before.holders(record).iter().all(|node| oracle.moved_replicas.contains(node))
}

/// "Only the inventory tells a short segment from a compacted one", unless the bucket can restore the records.
/// Returns whether a crash has left that file without the size of a sealed segment.
pub(super) fn loss_resembles_compaction(disk: &MemoryStorage, directory: &Path) -> bool {
    let file = disk.contents(directory.join("inventory.taffrail")).unwrap_or_default();
    let list = file.get(FIRST_FRAME_BYTES..).unwrap_or_default();
    let is_valid = list.len() > 8 && list[4..8] == crc32fast::hash(&list[8..]).to_be_bytes();
    let mut sealed = disk.list(directory).unwrap_or_default();
    sealed.retain(|entry| is_segment(entry.name.as_ref()));
    sealed.pop();
    sealed.iter().any(|segment| {
        let entry = [base_offset(segment.name.as_ref()).to_be_bytes(), segment.len.to_be_bytes()].concat();
        !is_valid || !list.windows(entry.len()).any(|window| window == entry)
    })
}

/// Attaching the store gives up the offsets that it lists, unless the bucket or the attaching node has them. An
/// outdated bucket can bring back tiers that a user has deleted. Copies under those `deleted` prefixes do not count.
pub(super) fn given_up_by_attaching(
    record: &Record,
    census: &Census,
    node: u32,
    lost: &[Range<Offset>],
    deleted: &[String],
) -> bool {
    let is_listed = lost.iter().any(|offsets| offsets.contains(&Offset(record.offset)));
    let is_in_live_tier = census.prefixes(record).into_iter().any(|prefix| !deleted.contains(prefix));
    let is_in_bucket = census.restorable.contains(record) && is_in_live_tier;
    is_listed && !is_in_bucket && !census.holders(record).contains(&node)
}

/// A repair and an acknowledgement of corruption give up the records that have no copy in reach.
pub(super) fn given_up_by_repair(record: &Record, census: &Census) -> bool {
    !census.is_available(record)
}

/// An old copy of the log cannot download from the bucket, so an acknowledgement gives up all that its disks lack.
pub(super) fn given_up_by_old_copy(record: &Record, census: &Census) -> bool {
    !census.is_local(record)
}

/// An unclean election, which the cluster reports, gives up the records that the bucket cannot restore.
pub(super) fn given_up_by_election(record: &Record, census: &Census) -> bool {
    !census.restorable.contains(record)
}

/// A restore gives up the records that the manifest does not cover, and those that it reports as unreadable.
pub(super) fn given_up_by_restore(record: &Record, census: &Census, report: &RestoreReport) -> bool {
    let mut unreadable = report.unreadable_objects.iter().filter_map(|object| object.offsets.as_ref());
    if unreadable.any(|offsets| offsets.contains(&Offset(record.offset))) {
        return !census.restorable.contains(record);
    }
    let is_covered = census.offsets.as_ref().is_some_and(|offsets| offsets.contains(&record.offset));
    !is_covered || census.restorable.iter().any(|other| other.offset == record.offset && other != record)
}
