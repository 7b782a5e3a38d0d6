//! Splits large frames for the transport, and joins them again. Performs no I/O.
//!
//! If a fragment is lost, the router retransmits the whole request or response. The receiver keeps the fragments that
//! it has, so no single transmission needs to be complete. Transmissions of a request differ in their header. A frame
//! is therefore divided from its end, which confines the differences to the first fragment. For example, a frame of 8
//! MiB becomes fragments of 1, 3.5 and 3.5 MiB. If its header grows, only the first fragment changes.

use std::time::Duration;

use bytes::Bytes;

use super::envelope::{CallId, Fragment};
use crate::clock::MonotonicTime;
use crate::cluster::transport::{Frame, MAX_FRAME_BYTES};
use crate::types::NodeId;
use crate::util::collections::SortedMap;

/// The size of each fragment but the first.
const FRAGMENT_BYTES: usize = 7 << 19;
/// The first fragment is larger than this, so that it holds the whole header of a request.
const MAX_HEADER_BYTES: usize = 200 << 10;
const MAX_FRAGMENTS: usize = MAX_FRAME_BYTES.div_ceil(FRAGMENT_BYTES);
/// The limit on the fragments of all incomplete frames.
const MAX_KEPT_FRAGMENTS: usize = 2 * MAX_FRAGMENTS;
/// The time for which an incomplete frame waits for another fragment.
const RETENTION: Duration = Duration::from_secs(30);

pub(super) fn needs_split(frame: &Frame) -> bool {
    frame.len() > MAX_HEADER_BYTES + FRAGMENT_BYTES
}

/// Divides a frame that [needs it](needs_split), without copying its bytes.
pub(super) fn split(frame: Frame) -> Vec<Fragment> {
    let count = (frame.len() - MAX_HEADER_BYTES).div_ceil(FRAGMENT_BYTES);
    let mut room = frame.len() - (count - 1) * FRAGMENT_BYTES;
    let mut fragments = Vec::with_capacity(count);
    let mut chunks = Vec::new();
    for mut chunk in frame.into_chunks() {
        while chunk.len() >= room {
            chunks.push(chunk.split_to(room));
            fragments.push(Fragment { index: fragments.len(), count, chunks: std::mem::take(&mut chunks) });
            room = FRAGMENT_BYTES;
        }
        room -= chunk.len();
        chunks.push(chunk);
    }
    fragments
}

/// The frames of which only some fragments have arrived.
#[derive(Default)]
pub(super) struct Reassembly {
    /// The key is the sender, the caller's incarnation, the correlation id and the number of fragments.
    frames: SortedMap<(NodeId, u64, u64, usize), IncompleteFrame>,
}

#[derive(Default)]
struct IncompleteFrame {
    fragments: SortedMap<usize, Vec<Bytes>>,
    expires_at: MonotonicTime,
}

impl Reassembly {
    /// Returns the whole frame if `fragment` completes it. The caller must still verify the frame's own checksum.
    pub(super) fn add(&mut self, from: NodeId, call: CallId, fragment: Fragment, now: MonotonicTime) -> Option<Frame> {
        let Fragment { index, count, chunks } = fragment;
        let contents = Frame::new(chunks);
        if index >= count || !(2..=MAX_FRAGMENTS).contains(&count) || needs_split(&contents) {
            return None;
        }
        let key = (from, call.incarnation, call.correlation_id, count);
        let mut frame = self.frames.remove(&key).unwrap_or_default();
        frame.fragments.insert(index, contents.into_chunks());
        if frame.fragments.len() == count {
            return Some(Frame::new(frame.fragments.values().flatten().cloned().collect()));
        }
        self.make_room(frame.fragments.len());
        frame.expires_at = now.after(RETENTION);
        self.frames.insert(key, frame);
        None
    }

    pub(super) fn expire(&mut self, now: MonotonicTime) {
        self.frames.retain(|_, frame| now < frame.expires_at);
    }

    /// Drops the frames that have waited longest, until `fragments` more fit.
    fn make_room(&mut self, fragments: usize) {
        while self.frames.values().map(|frame| frame.fragments.len()).sum::<usize>() + fragments > MAX_KEPT_FRAGMENTS {
            let Some((&oldest, _)) = self.frames.iter().min_by_key(|(_, frame)| frame.expires_at) else { return };
            self.frames.remove(&oldest);
        }
    }
}
