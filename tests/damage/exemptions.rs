//! All that the oracle tolerates: the known weaknesses in the guide's page on durability, and damage that removes the
//! evidence of itself.

use std::path::{Path, PathBuf};
use std::slice::SliceIndex;

use bytes::Buf as _;
use taffrail::{CleanupPolicy, TopicPartition};

use crate::damage::{Change, Damage, base_offset, batch_ranges, is_segment};
use crate::disk::Files;
use crate::model::{Guarantee, Sent, Variable};
use crate::observers::Observer;
use crate::oracle::Oracle;
use crate::plan::Stop;

const SEGMENT_LIST: &str = "inventory.taffrail";
pub(crate) const FIRST_FRAME_BYTES: usize = 18;

/// "A batch's checksum does not cover its base offset", so a batch can move in a log that may have gaps.
pub(crate) fn may_move(oracle: &Oracle<'_>, name: &TopicPartition) -> bool {
    let Some(damage @ Damage { change: Change::Flipped { position, .. }, .. }) = oracle.damage else { return false };
    let batches = batch_ranges(&damage.intact[&damage.path]);
    (oracle.model.partitions[name].cleanup == CleanupPolicy::Compact || has_gaps(damage, damage.directory()))
        && damage.directory() == name.to_string()
        && is_segment(&damage.path)
        && batches.iter().any(|batch| (batch.start..batch.start + 8).contains(position))
}

/// An outdated synced offset is just what a read-only reader finds while a running writer has yet to sync.
pub(crate) fn may_stop_reading_early(oracle: &Oracle<'_>, directory: &str) -> bool {
    let Some(damage) = oracle.damage else { return false };
    oracle.stop == Stop::Kill
        && matches!(damage.change, Change::Outdated { .. })
        && damage.directory().starts_with(directory)
        && damage.file_name() == SEGMENT_LIST
}

/// Only its checkpoint records the log start offset durably. After a crash, the list of segments may lack it too.
pub(crate) fn may_undo_deletion(oracle: &Oracle<'_>, name: &TopicPartition) -> bool {
    let Some(damage) = oracle.damage else { return false };
    damage.file_name() == "log-start-offset-checkpoint"
        && oracle.stop != Stop::Clean
        && listed_log_start(damage, &name.to_string()) < oracle.model.partitions[name].start
}

/// Nothing but a record itself shows that it existed, until the stored synced offset has passed it.
pub(crate) fn may_lose_record(oracle: &Oracle<'_>, name: &TopicPartition, sent: &Sent) -> bool {
    let Some(damage) = oracle.damage else { return false };
    let directory = &name.to_string();
    if is_earlier_compaction(damage, directory)
        || (oracle.stop != Stop::Clean && resembles_compaction(damage, directory))
    {
        return true;
    }
    if sent.offset < Some(stored_synced_offset(&damage.intact, directory)) {
        return false;
    }
    match oracle.stop {
        Stop::Clean => false,
        // A torn list of segments no longer shows that there was no reboot.
        Stop::Kill if frame(&damage.intact, directory, SEGMENT_LIST, FIRST_FRAME_BYTES..).is_none() => {
            resembles_power_loss(damage, directory)
        }
        Stop::Kill => sent.guarantee == Guarantee::Written && resembles_interrupted_write(damage, directory),
        Stop::PowerLoss => resembles_power_loss(damage, directory),
    }
}

/// Like [`may_lose_record`], for an offset commit. The metadata log has no such weakness.
pub(crate) fn may_lose_variable(oracle: &Oracle<'_>, observer: Observer, variable: &Variable) -> bool {
    let stops_early = observer == Observer::ReadOnly && may_stop_reading_early(oracle, "__consumer_offsets");
    matches!(variable, Variable::Offset(_)) && (stops_early || may_lose_tail(oracle, "__consumer_offsets"))
}

/// Like [`may_lose_record`], for a transaction marker or a decision of the coordinator.
pub(crate) fn may_lose_outcome(oracle: &Oracle<'_>) -> bool {
    may_lose_tail(oracle, "__transaction_state")
        || oracle.plan.topics.iter().any(|topic| may_lose_tail(oracle, &topic.name))
}

/// Like [`may_lose_record`], for a marker that was never synced.
pub(crate) fn may_lose_unsynced_marker(oracle: &Oracle<'_>, name: &TopicPartition) -> bool {
    let Some(damage) = oracle.damage else { return false };
    oracle.stop == Stop::Kill && resembles_interrupted_write(damage, &name.to_string())
}

fn may_lose_tail(oracle: &Oracle<'_>, topic: &str) -> bool {
    let Some(damage) = oracle.damage else { return false };
    let directory = damage.directory();
    let affects_topic = directory.is_empty() || directory.starts_with(topic);
    let is_unnoticeable = match oracle.stop {
        Stop::Clean => false,
        Stop::Kill => resembles_compaction(damage, directory),
        Stop::PowerLoss => resembles_compaction(damage, directory) || resembles_power_loss(damage, directory),
    };
    affects_topic && (is_unnoticeable || is_earlier_compaction(damage, directory))
}

/// A last segment that ends early is just what an earlier kill would have left.
fn resembles_interrupted_write(damage: &Damage, directory: &str) -> bool {
    let ends_early = matches!(damage.change, Change::Shortened { .. } | Change::Outdated { .. });
    last_segment(damage, directory) == Some(&damage.path) && ends_early
}

/// "The synced offset becomes durable only with the next checkpoint", and only that offset reveals a damaged
/// journal or a missing `journaled-*.taffrail`. A failed read is always evidence.
fn resembles_power_loss(damage: &Damage, directory: &str) -> bool {
    let holds_records = match damage.file_name() {
        name if name.starts_with("journal-") => damage.change != Change::Deleted,
        name => damage.directory() == directory && (is_segment(&damage.path) || name.starts_with("journaled-")),
    };
    holds_records && !matches!(damage.change, Change::Unreadable(_) | Change::DirectoryDeleted)
}

/// "Only the inventory tells a short segment from a compacted one", and a crash can leave it without the size of
/// a sealed segment. If it is torn, nothing tells a missing first segment from one deleted on a full disk either.
fn resembles_compaction(damage: &Damage, directory: &str) -> bool {
    let is_shorter = matches!(damage.change, Change::Deleted | Change::Shortened { .. } | Change::Outdated { .. });
    let is_sealed = (is_segment(&damage.path) || damage.file_name().ends_with(".log.swap"))
        && Some(&damage.path) < last_segment(damage, directory);
    if damage.directory() != directory || !is_sealed || !is_shorter {
        return false;
    }
    let entry =
        [base_offset(&damage.path).to_be_bytes(), (damage.intact[&damage.path].len() as u64).to_be_bytes()].concat();
    let list = frame(&damage.intact, directory, SEGMENT_LIST, FIRST_FRAME_BYTES..).unwrap_or_default();
    let is_first =
        !damage.intact.keys().any(|path| path.starts_with(directory) && is_segment(path) && *path < damage.path);
    let resembles_retention = is_first && damage.change == Change::Deleted && list.is_empty();
    (has_gaps(damage, directory) || resembles_retention) && !list.windows(entry.len()).any(|window| window == entry)
}

/// An outdated segment of a compacted log that has just the listed size is a valid result of compaction.
fn is_earlier_compaction(damage: &Damage, directory: &str) -> bool {
    damage.change == Change::Outdated { len: damage.intact[&damage.path].len() }
        && damage.directory() == directory
        && is_segment(&damage.path)
        && Some(&damage.path) < last_segment(damage, directory)
        && has_gaps(damage, directory)
}

fn has_gaps(damage: &Damage, directory: &str) -> bool {
    frame(&damage.intact, directory, "flags.taffrail", ..).is_none_or(|flags| flags[0] & 1 == 1)
}

fn last_segment<'a>(damage: &'a Damage, directory: &str) -> Option<&'a PathBuf> {
    damage.intact.keys().rfind(|path| path.starts_with(directory) && is_segment(path))
}

pub(crate) fn stored_synced_offset(files: &Files, directory: &str) -> u64 {
    frame(files, directory, SEGMENT_LIST, ..FIRST_FRAME_BYTES)
        .map_or(0, |field| u64::from_be_bytes(field.try_into().unwrap()))
}

fn listed_log_start(damage: &Damage, directory: &str) -> u64 {
    let Some(mut list) = frame(&damage.intact, directory, SEGMENT_LIST, FIRST_FRAME_BYTES..) else { return 0 };
    let boot_id_len = list.get_u16();
    list.advance(boot_id_len.into());
    let segment_count = list.get_u32();
    list.advance(16 * segment_count as usize);
    list.get_u64()
}

/// Returns the content of the frame in `range` of a file, if it is valid.
fn frame<'a>(
    files: &'a Files,
    directory: &str,
    name: &str,
    range: impl SliceIndex<[u8], Output = [u8]>,
) -> Option<&'a [u8]> {
    let frame = files.get(&Path::new(directory).join(name))?.get(range)?;
    let content = frame.get(10..)?;
    (frame.starts_with(b"TAFF") && frame[4..8] == crc32fast::hash(&frame[8..]).to_be_bytes()).then_some(content)
}
