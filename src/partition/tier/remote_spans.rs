//! Describes the records that are only in the object store, so that retention and lag can treat them like segments.

use super::state::TierState;
use crate::error::{Error, Result};
use crate::partition::SegmentSummary;
use crate::partition::published::LogSegments;
use crate::tiering::format::{ObjectEntry, PageEntry};
use crate::types::{Offset, Timestamp};
use crate::util::invariant::debug_invariant;

/// The part of a manifest's entry that is below the local log start offset. An entry describes either one uploaded
/// object, or a *page*, which is a separately stored list of older objects.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemoteSpan {
    pub(crate) summary: SegmentSummary,
    pub(crate) max_timestamp: Timestamp,
}

impl RemoteSpan {
    /// Describes all remote records as one span, for use while the manifest is unknown. The span has no bytes and the
    /// latest possible timestamp, so that retention errs towards keeping the records.
    pub(crate) fn estimate(view: &LogSegments) -> Self {
        let summary = SegmentSummary { base_offset: view.log_start(), end_offset: view.local_log_start, bytes: 0 };
        Self { summary, max_timestamp: Timestamp(i64::MAX) }
    }
}

/// Returns the spans between the log start offset and the local one, or `None` if no known manifest reaches that far.
pub(crate) fn remote_spans(tier: &TierState, view: &LogSegments, log_end: Offset) -> Result<Option<Vec<RemoteSpan>>> {
    let mut spans = Vec::new();
    if view.log_start() == view.local_log_start {
        return Ok(Some(spans));
    }
    let Some(manifest) = &tier.manifest else { return Ok(None) };
    if manifest.end < view.local_log_start {
        return Ok(None);
    }
    // List the pages, and then the newer objects. Each object is converted to a `PageEntry`, which has the offsets,
    // size and timestamp that a span needs, so that one loop can handle both.
    let mut entries = manifest.pages.clone();
    if let Some(page) = &tier.first_page
        && let Some(first) = entries.first()
        && page.objects.last().is_some_and(|object| object.end == first.end)
    {
        // The content of the first page is known, so its objects can take its place. The ends were compared to make
        // sure that the objects reach exactly as far as the entry that they replace, and leave no gap or overlap.
        entries.splice(..1, page.listed(manifest.log_start).iter().map(of_object));
    }
    entries.extend(manifest.objects.iter().map(of_object));
    for entry in entries {
        let base_offset = entry.id.start.max(view.log_start());
        let end_offset = entry.end.min(view.local_log_start);
        if base_offset < end_offset {
            // The entry's last records may still be on the disk, where they count towards the size of the segments.
            // Subtract them, so that they are not counted twice.
            let local_bytes = bytes_below(view, entry.end, log_end)?;
            let summary = SegmentSummary { base_offset, end_offset, bytes: entry.bytes.saturating_sub(local_bytes) };
            spans.push(RemoteSpan { summary, max_timestamp: entry.max_timestamp });
        }
    }
    debug_invariant!(
        spans.is_sorted_by(|previous, next| previous.summary.end_offset == next.summary.base_offset),
        "remote spans have neither gaps nor overlaps: {spans:?}"
    );
    Ok(Some(spans))
}

/// Describes an object as a page that lists nothing else.
fn of_object(object: &ObjectEntry) -> PageEntry {
    PageEntry::new(object.id, std::slice::from_ref(object))
}

/// Returns the size of the local batches that are entirely below `offset`.
pub(super) fn bytes_below(view: &LogSegments, offset: Offset, log_end: Offset) -> Result<u64> {
    // All batches are below the log end offset. The second condition excludes a local log without records, in which
    // `offset` is both the start and the end. The search below handles that case.
    if offset >= log_end && offset > view.local_log_start {
        return Ok(view.size_bytes());
    }
    let index = view.segment_index(offset);
    let preceding_bytes = view.segments.bytes_before(index);
    let Some(segment) = view.segments.get(index) else { return Ok(preceding_bytes) };
    if offset <= segment.base_offset() {
        return Ok(preceding_bytes);
    }
    match segment.position_of(offset, &view.read_bounds(index, Offset::MAX)) {
        // Corruption must not keep retention from freeing space. Reads report it.
        Ok(Some(position)) | Err(Error::Corrupt { position, .. }) => Ok(preceding_bytes + position),
        Ok(None) => Ok(preceding_bytes + segment.size()),
        Err(error) => Err(error),
    }
}
