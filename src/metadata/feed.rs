//! The committed part of the metadata log, as far as this node knows it.
//!
//! Each *entry* of the log holds the events of one controller command. The [`MetadataFeed`] applies them to the image.
//! It also keeps the latest entries, so that other nodes can fetch them.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::config::ClusterConfig;
use crate::error::Unreadable;
use crate::metadata::quorum::{Entry, EntryId};
use crate::metadata::state_machine::{Event, MetadataImage, MetadataPosition};
use crate::state_machine::{EventContext, StateMachine};
use crate::types::{LeaderEpoch, Offset};
use crate::util::field_reader::FieldReader;
use crate::util::sync::{Arc, Mutex, Notify};

/// Limits the entries kept for observers, the non-voting nodes that fetch the metadata log. An observer that needs
/// older entries receives a snapshot.
const MAX_RECENT_BYTES: usize = 4 << 20;

/// The id of the last entry that a snapshot includes, and the serialized [`MetadataImage`].
pub(crate) type Snapshot = (EntryId, Bytes);

/// The latest committed image and the most recent entries.
///
/// Entries are fetched from other nodes. If this node is a voter, they also come from its own copy of the metadata log.
/// Both sources may deliver the same entries, so those that are already applied are ignored.
#[derive(Debug)]
pub(crate) struct MetadataFeed {
    snapshot_interval: u64,
    /// Serializes the writers, without blocking readers while entries are applied.
    write_lock: Mutex<()>,
    state: Mutex<FeedState>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct FeedState {
    image: Arc<MetadataImage>,
    last: Option<EntryId>,
    /// Consecutive entries that end with `last`.
    recent: VecDeque<Entry>,
    recent_bytes: usize,
}

impl Default for MetadataFeed {
    fn default() -> Self {
        Self::new(ClusterConfig::DEFAULT_SNAPSHOT_INTERVAL)
    }
}

impl MetadataFeed {
    pub(crate) fn new(snapshot_interval: u64) -> Self {
        Self { snapshot_interval, write_lock: Mutex::default(), state: Mutex::default(), changed: Notify::default() }
    }

    /// Returns the number of entries between snapshots, which is also the maximum number of entries that the feed
    /// keeps.
    pub(crate) const fn snapshot_interval(&self) -> u64 {
        self.snapshot_interval
    }

    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        Arc::clone(&self.state.lock().image)
    }

    /// Returns the index after the last committed entry.
    pub(crate) fn end(&self) -> Offset {
        let last = self.state.lock().last;
        match last {
            Some(last) => last.index.plus(1),
            None => Offset::ZERO,
        }
    }

    /// Returns the index of the oldest entry that [`Self::read`] can return.
    pub(crate) fn start(&self) -> Offset {
        let oldest = self.state.lock().recent.front().map(|entry| entry.index);
        oldest.unwrap_or_else(|| self.end())
    }

    pub(crate) const fn changed(&self) -> &Notify {
        &self.changed
    }

    /// Applies committed entries, skipping those that are already applied. If an entry is invalid, changes nothing and
    /// returns its index and the reason.
    pub(crate) fn append(&self, entries: &[Entry]) -> Result<(), (Offset, Unreadable)> {
        let _write_guard = self.write_lock.lock();
        let mut next = self.end();
        let applied_count = entries.partition_point(|entry| entry.index < next);
        let entries = &entries[applied_count..];
        let Some(last) = entries.last() else { return Ok(()) };
        let mut image = MetadataImage::clone(&self.image());
        for entry in entries {
            if entry.index != next {
                return Err((entry.index, Unreadable::Invalid(format!("expected entry {next}"))));
            }
            replay_entry(&mut image, entry).map_err(|reason| (next, reason))?;
            next = next.plus(1);
        }
        let mut state = self.state.lock();
        state.image = Arc::new(image);
        state.last = Some(last.id());
        for entry in entries {
            state.recent.push_back(entry.clone());
            state.recent_bytes += entry.payload.len();
        }
        while state.recent.len() as u64 > self.snapshot_interval || state.recent_bytes > MAX_RECENT_BYTES {
            if let Some(oldest) = state.recent.pop_front() {
                state.recent_bytes -= oldest.payload.len();
            }
        }
        drop(state);
        self.changed.notify();
        Ok(())
    }

    /// Returns the prefix of `entries` that would take the image to exactly `position`, without applying it. The
    /// entries must start at [`Self::end`].
    ///
    /// A position consists of a *version*, which is the number of events applied, and the id of the latest election.
    /// The id tells apart two copies of the log that have reached the same version through different events.
    ///
    /// The prefix is empty if the image has reached that version already, if the entries end before it, or if they lead
    /// to that version through different events.
    pub(crate) fn entries_leading_to<'a>(&self, entries: &'a [Entry], position: MetadataPosition) -> &'a [Entry] {
        let mut image = MetadataImage::clone(&self.image());
        for (index, entry) in entries.iter().enumerate() {
            // An invalid entry is not an error yet. `append` reports it if the quorum commits it.
            if image.version() >= position.version || replay_entry(&mut image, entry).is_err() {
                break;
            }
            if image.version() == position.version && image.includes(position) {
                return &entries[..=index];
            }
        }
        &[]
    }

    /// Replaces the image with that of a snapshot, unless `last_included` is already applied.
    pub(crate) fn restore(&self, last_included: EntryId, image: MetadataImage) {
        let _write_guard = self.write_lock.lock();
        if last_included.index >= self.end() {
            *self.state.lock() =
                FeedState { image: Arc::new(image), last: Some(last_included), ..FeedState::default() };
            self.changed.notify();
        }
    }

    /// Returns the entries from `start` whose payloads fit in `max_bytes`, or none if `start` is no longer available.
    pub(crate) fn read(&self, start: Offset, max_bytes: usize) -> Vec<Entry> {
        let state = self.state.lock();
        let Ok(first) = state.recent.binary_search_by_key(&start, |entry| entry.index) else { return Vec::new() };
        let mut entries = Vec::new();
        let mut bytes = 0;
        for entry in state.recent.range(first..) {
            bytes += entry.payload.len();
            if bytes > max_bytes {
                break;
            }
            entries.push(entry.clone());
        }
        entries
    }

    /// Serializes the image. Returns `None` if nothing is committed.
    pub(crate) fn snapshot(&self) -> Option<Snapshot> {
        let state = self.state.lock();
        let last = state.last?;
        let image = Arc::clone(&state.image);
        drop(state);
        Some((last, image.snapshot().into()))
    }
}

/// Encodes events as one entry. Each event is prefixed with its length as a big-endian `u32`.
pub(crate) fn encode_entry(events: &[Event]) -> Bytes {
    let mut bytes = Vec::new();
    for event in events {
        let start = bytes.len();
        bytes.extend_from_slice(&[0; 4]);
        MetadataImage::encode(event, &mut bytes);
        let length = u32::try_from(bytes.len() - start - 4).expect("an encoded event should be smaller than 4 GiB");
        bytes[start..start + 4].copy_from_slice(&length.to_be_bytes());
    }
    bytes.into()
}

/// Applies the events of an entry. After an error, the image must be discarded.
fn replay_entry(image: &mut MetadataImage, entry: &Entry) -> Result<(), Unreadable> {
    let context = EventContext { offset: entry.index, timestamp: None, producer: None };
    let events = decode_entry(entry)?;
    for event in &events {
        image.apply(context, event);
    }
    Ok(())
}

/// Reverses [`encode_entry`].
pub(crate) fn decode_entry(entry: &Entry) -> Result<Vec<Event>, Unreadable> {
    let mut rest = &*entry.payload;
    let mut events = Vec::new();
    while !rest.is_empty() {
        let (length, tail) = rest.split_first_chunk().ok_or("entry ends in the middle of an event length")?;
        let length = usize::try_from(u32::from_be_bytes(*length)).map_err(|_| "event length is out of range")?;
        let (event, tail) = tail.split_at_checked(length).ok_or("entry ends in the middle of an event")?;
        events.push(MetadataImage::decode(event)?);
        rest = tail;
    }
    Ok(events)
}

/// Returns the content of a snapshot file.
pub(crate) fn encode_snapshot(last_included: EntryId, snapshot: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.extend_from_slice(&last_included.index.to_i64().to_be_bytes());
    bytes.extend_from_slice(&last_included.epoch.0.to_be_bytes());
    bytes.extend_from_slice(snapshot);
    bytes
}

/// Reverses [`encode_snapshot`].
pub(crate) fn parse_snapshot(bytes: &Bytes) -> Result<Snapshot, String> {
    let mut reader = FieldReader::new(bytes);
    let index = Offset::from_i64(reader.i64("the snapshot index")?).ok_or("the snapshot index is negative")?;
    let epoch = LeaderEpoch::from_i32(reader.i32("the snapshot epoch")?).ok_or("the snapshot epoch is negative")?;
    let header_len = bytes.len() - reader.remaining().len();
    let content = bytes.slice(header_len..);
    Ok((EntryId { index, epoch }, content))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::hex;

    #[test]
    fn snapshot_file_and_entry_are_pinned() {
        let content = Bytes::from(hex("0000000000000001 00000002 6162"));
        let id = EntryId { index: Offset(1), epoch: LeaderEpoch(2) };
        assert_eq!(encode_snapshot(id, b"ab"), content);
        assert_eq!(parse_snapshot(&content), Ok((id, Bytes::from_static(b"ab"))));
        assert_eq!(MetadataImage::default().snapshot()[8..10], [0, 4], "the version of the image");

        let event = Event::Formatted { cluster_id: "c".to_owned() };
        assert_eq!(encode_entry(&[event]), hex("00000004 00 0263 00"));
    }
}
