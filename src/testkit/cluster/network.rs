//! A simulated network with seeded faults, for `TestCluster`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::cluster::transport::Frame;
use crate::types::NodeId;
use crate::util::random::Random;

/// The faults on all links.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct Faults {
    pub drop_percent: u64,
    pub duplicate_percent: u64,
    /// The maximum random delay of a frame. Delays reorder frames. The maximum for a duplicate is 20 times as long.
    pub max_delay_ms: u64,
}

impl Faults {
    pub const NONE: Self = Self { drop_percent: 0, duplicate_percent: 0, max_delay_ms: 0 };
    pub const LOSSY: Self = Self { drop_percent: 10, duplicate_percent: 10, max_delay_ms: 10 };
}

#[derive(Debug)]
struct InFlight {
    arrival: MonotonicTime,
    from: NodeId,
    frame: Frame,
}

#[derive(Debug)]
#[doc(hidden)]
pub struct Network {
    pub faults: Faults,
    /// The links that drop the frames sent on them, as (sender, destination).
    pub blocked: BTreeSet<(NodeId, NodeId)>,
    /// The links on which the sender's transport reports a refused connection, whether or not frames arrive.
    pub refusals: BTreeSet<(NodeId, NodeId)>,
    /// The nodes that every transport reports as its peers.
    pub peers: Vec<NodeId>,
    pub frames_sent: usize,
    pub bytes_sent: usize,
    pub largest_frame_bytes: usize,
    /// If this is set, it collects the frames that are sent.
    pub recording: Option<Vec<Frame>>,
    /// The time that a frame takes without faults.
    pub latency: Duration,
    /// The links that hold back their frames, as (sender, destination), with the time at which they release them.
    pub clogged: BTreeMap<(NodeId, NodeId), MonotonicTime>,
    /// The bytes per second of the slow links.
    pub bandwidths: BTreeMap<(NodeId, NodeId), u64>,
    /// Whether only the bulk frames, such as those with records, queue on the slow links. The other frames then
    /// overtake them, as if they had a connection of their own.
    pub has_priorities: bool,
    /// The time at which each slow link has transferred its queued frames.
    busy_until: BTreeMap<(NodeId, NodeId), MonotonicTime>,
    random: Random,
    /// The frames in flight to each node, in the order in which they arrive.
    inboxes: BTreeMap<NodeId, VecDeque<InFlight>>,
}

impl Network {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            faults: Faults::NONE,
            blocked: BTreeSet::new(),
            refusals: BTreeSet::new(),
            peers: Vec::new(),
            frames_sent: 0,
            bytes_sent: 0,
            largest_frame_bytes: 0,
            recording: None,
            latency: Duration::from_millis(1),
            clogged: BTreeMap::new(),
            bandwidths: BTreeMap::new(),
            has_priorities: true,
            busy_until: BTreeMap::new(),
            random: Random::seeded(seed),
            inboxes: BTreeMap::new(),
        }
    }

    pub fn send(&mut self, from: NodeId, to: NodeId, frame: Frame, now: MonotonicTime) {
        self.frames_sent += 1;
        self.bytes_sent += frame.len();
        self.largest_frame_bytes = self.largest_frame_bytes.max(frame.len());
        if let Some(recording) = &mut self.recording {
            recording.push(frame.clone());
        }
        if self.blocked.contains(&(from, to)) {
            return;
        }
        let is_dropped = self.random.below(100) < self.faults.drop_percent;
        if is_dropped {
            return;
        }
        let is_duplicated = self.random.below(100) < self.faults.duplicate_percent;
        if is_duplicated {
            self.enqueue(from, to, frame.to_bytes().into(), now, 20 * self.faults.max_delay_ms);
        }
        self.enqueue(from, to, frame, now, self.faults.max_delay_ms);
    }

    /// Returns a frame that has arrived at `node`, and its sender.
    pub(super) fn receive(&mut self, node: NodeId, now: MonotonicTime) -> Option<(NodeId, Frame)> {
        let inbox = self.inboxes.get_mut(&node)?;
        if inbox.front()?.arrival > now {
            return None;
        }
        let first = inbox.pop_front()?;
        Some((first.from, first.frame))
    }

    pub(super) fn next_arrival(&self, node: NodeId) -> Option<MonotonicTime> {
        Some(self.inboxes.get(&node)?.front()?.arrival)
    }

    pub(super) fn random(&mut self) -> u64 {
        self.random.below(u64::MAX)
    }

    fn enqueue(&mut self, from: NodeId, to: NodeId, frame: Frame, now: MonotonicTime, max_delay_ms: u64) {
        let mut departure = self.clogged.get(&(from, to)).map_or(now, |until| now.max(*until));
        if let Some(&rate) = self.bandwidths.get(&(from, to))
            && (frame.is_bulk() || !self.has_priorities)
        {
            let busy_until = self.busy_until.entry((from, to)).or_default();
            let transfer_time = Duration::from_micros(frame.len() as u64 * 1_000_000 / rate);
            departure = departure.max(*busy_until).after(transfer_time);
            *busy_until = departure;
        }
        let arrival = departure.after(self.latency + Duration::from_millis(self.random.below(max_delay_ms + 1)));
        let inbox = self.inboxes.entry(to).or_default();
        let index = inbox.partition_point(|other| other.arrival <= arrival);
        inbox.insert(index, InFlight { arrival, from, frame });
    }
}
