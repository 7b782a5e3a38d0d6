//! Recognizes the files of a partition's directory by their names. `partition_dir.rs` lists the files.

use std::path::Path;

use super::inventory;
use super::offset_checkpoints::CheckpointKind;
use crate::error::{Error, Result, TierProblem};
use crate::partition::corruption::findings::FINDINGS_FILE;
use crate::segment::{PENDING_LOG_SUFFIX, SegmentFileName};
use crate::storage::checkpoint::{clean_shutdown_file, partition_metadata};
pub(crate) use crate::storage::directory::SYNC_FAILED_FILE;
use crate::storage::directory::{LOCK_FILE_NAME, PROBE_FILE_NAME, parent_of};
use crate::storage::{DirEntry, formats};
use crate::types::{Offset, TopicPartition};

pub(crate) const EPOCH_CHECKPOINT_FILE: &str = "leader-epoch-checkpoint";
pub(crate) const FLAGS_FILE: &str = formats::FLAGS.name;
pub(crate) const USER_METADATA_FILE: &str = formats::USER_METADATA.name;
pub(crate) const TXN_CHECKSUMS_FILE: &str = formats::ABORTED.name;

/// Returns whether an entry of a partition's directory shows that the partition is tiered.
pub(crate) fn is_tier_file(entry: &DirEntry) -> bool {
    entry.name.starts_with("tier-") && is_own_file(entry)
}

/// Rejects the directory of a tiered partition if this build has no tiered storage.
pub(crate) fn check_tier_supported(directory: &Path, entries: &[DirEntry]) -> Result<()> {
    if cfg!(feature = "tiering") { Ok(()) } else { check_not_tiered(directory, entries) }
}

/// Rejects the directory of a tiered partition, whose segments would pass for the whole log.
pub(crate) fn check_not_tiered(directory: &Path, entries: &[DirEntry]) -> Result<()> {
    for entry in entries {
        if is_tier_file(entry) {
            let problem = if cfg!(feature = "tiering") { TierProblem::NoStore } else { TierProblem::FeatureDisabled };
            let detail = "the partition keeps records in the object store of its log";
            return Err(Error::local_tier(directory, problem, detail));
        }
    }
    Ok(())
}

/// Returns the parent of a partition's directory, unless the directory's name shows that it is not part of a log.
pub(crate) fn enclosing_log(directory: &Path) -> Option<&Path> {
    let name = directory.file_name()?.to_str()?;
    let is_partition_name = TopicPartition::from_directory_name(name).is_ok();
    if is_partition_name { parent_of(directory) } else { None }
}

/// Returns the offset in the name of a log, index or producer snapshot file.
pub(crate) fn file_base_offset(name: &str) -> Option<Offset> {
    [".log", ".index", ".timeindex", ".txnindex", ".snapshot"]
        .iter()
        .find_map(|suffix| SegmentFileName::parse_offset(name, suffix))
}

/// Returns whether an entry of a partition's directory is a file that Kafka or taffrail creates there. Any other entry
/// belongs to another program, and is never removed.
pub(crate) fn is_own_file(entry: &DirEntry) -> bool {
    const NAMES: [&str; 4] =
        [LOCK_FILE_NAME, EPOCH_CHECKPOINT_FILE, partition_metadata::NAME, clean_shutdown_file::NAME];
    if entry.is_directory {
        return false;
    }
    let name = entry.name.as_str();
    // Recovery and replication save the data that they remove as `<base>.cut-<position>` or `<file>.kept`.
    let is_set_aside = name.split_once('.').is_some_and(|(base, suffix)| {
        SegmentFileName::parse_offset(base, "").is_some() && (suffix.starts_with("cut-") || suffix.ends_with(".kept"))
    });
    NAMES.contains(&name)
        || CheckpointKind::ALL.iter().any(|kind| kind.file_name() == name)
        || name.trim_end_matches(".tmp").ends_with(".taffrail")
        || name.ends_with(".copy.deleted")
        || file_base_offset(name.trim_end_matches(".swap")).is_some()
        || SegmentFileName::parse_offset(name, PENDING_LOG_SUFFIX).is_some()
        || is_leftover(name)
        || is_set_aside
}

/// Returns whether `name` is a temporary file of Kafka or taffrail that is safe to delete.
///
/// ```text
/// <file>.deleted       deleted by Kafka (also .cleaned.deleted and .swap.deleted)
/// <file>.<n>.deleted   a deleted segment that was not unlinked yet
/// <file>.copy.deleted  a copy that was about to replace the file
/// <file>.cleaned       unfinished compaction output
/// <file>.tmp           a metadata file that was not renamed into place
/// write-probe.tmp      a test of whether the disk accepts writes again
/// ```
pub(crate) fn is_leftover(name: &str) -> bool {
    if name == PROBE_FILE_NAME {
        return true;
    }
    if let Some(rest) = name.strip_suffix(".deleted") {
        if file_base_offset(rest).is_some() {
            return true;
        }
        let Some((file, infix)) = rest.rsplit_once('.') else { return false };
        let is_number = !infix.is_empty() && infix.bytes().all(|byte| byte.is_ascii_digit());
        let is_known_infix = is_number || matches!(infix, "copy" | "cleaned" | "swap");
        return is_known_infix && file_base_offset(file).is_some();
    }
    if let Some(file) = name.strip_suffix(".tmp") {
        return is_written_atomically(file);
    }
    name.strip_suffix(".cleaned").is_some_and(|file| file_base_offset(file).is_some())
}

/// Returns whether the file called `name` is written as `<name>.tmp` and then renamed.
fn is_written_atomically(name: &str) -> bool {
    const NAMES: [&str; 8] = [
        clean_shutdown_file::NAME,
        inventory::FILE_NAME,
        EPOCH_CHECKPOINT_FILE,
        partition_metadata::NAME,
        FLAGS_FILE,
        FINDINGS_FILE,
        USER_METADATA_FILE,
        TXN_CHECKSUMS_FILE,
    ];
    NAMES.contains(&name)
        || CheckpointKind::ALL.iter().any(|kind| kind.file_name() == name)
        || SegmentFileName::parse_offset(name, ".snapshot").is_some()
}
