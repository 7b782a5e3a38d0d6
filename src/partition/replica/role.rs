//! Tracks whether a replicated partition is the leader, and the high watermark that it reached in each *leadership* (an
//! uninterrupted period as the leader).

use std::collections::VecDeque;
use std::sync::Arc;

use crate::partition::published::PublishedState;
use crate::types::{LeaderEpoch, Offset};
use crate::util::sync::Mutex;

/// The number of past leaderships that are remembered. Appends from older ones have an unknown outcome.
const MAX_PAST_LEADERSHIPS: usize = 16;

/// The role of a replicated partition. It can be read without the writer lock, but a leadership begins only under it.
pub(crate) struct Role {
    state: Mutex<RoleState>,
    published: Arc<PublishedState>,
}

/// Identifies an uninterrupted period as the leader, during which the log is never truncated. It can span several
/// leader epochs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeadershipId(u32);

#[derive(Default)]
struct RoleState {
    /// `None` on a follower.
    epoch: Option<LeaderEpoch>,
    /// The current leadership or, on a follower, the next one.
    id: LeadershipId,
    /// The recent leaderships, oldest first.
    past: VecDeque<PastLeadership>,
    /// The leader epoch of the latest unclean election or acknowledged loss.
    accepted_loss_epoch: Option<LeaderEpoch>,
}

struct PastLeadership {
    id: LeadershipId,
    /// The high watermark at the end of the leadership.
    high_watermark: Offset,
}

/// The outcome of an append by a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommitStatus {
    /// The high watermark passed the records during the leadership.
    Committed,
    /// The leadership is still current, and the high watermark has not passed the records yet.
    Pending,
    /// The leadership has ended, and is not known to have committed the records.
    LeadershipLost,
}

impl Role {
    /// Creates the role of a follower.
    pub(crate) fn new(published: &Arc<PublishedState>) -> Self {
        Self { state: Mutex::new(RoleState::default()), published: Arc::clone(published) }
    }

    /// Returns the current leadership and its latest epoch, or `None` on a follower.
    pub(crate) fn leadership(&self) -> Option<(LeadershipId, LeaderEpoch)> {
        let state = self.state.lock();
        state.epoch.map(|epoch| (state.id, epoch))
    }

    /// Returns the current leadership, if any, and a log end offset that was observed during it.
    pub(crate) fn leadership_and_log_end(&self) -> (Option<LeadershipId>, Offset) {
        let state = self.state.lock();
        let leadership = if state.epoch.is_some() { Some(state.id) } else { None };
        (leadership, self.published.log_end())
    }

    pub(crate) fn accepted_loss_epoch(&self) -> Option<LeaderEpoch> {
        self.state.lock().accepted_loss_epoch
    }

    pub(crate) fn set_accepted_loss_epoch(&self, epoch: Option<LeaderEpoch>) {
        self.state.lock().accepted_loss_epoch = epoch;
    }

    pub(crate) fn become_leader(&self, epoch: LeaderEpoch) {
        self.state.lock().epoch = Some(epoch);
    }

    pub(crate) fn become_follower(&self) {
        let mut state = self.state.lock();
        if state.epoch.is_none() {
            return;
        }
        state.epoch = None;
        if state.past.len() == MAX_PAST_LEADERSHIPS {
            state.past.pop_front();
        }
        let id = state.id;
        state.past.push_back(PastLeadership { id, high_watermark: self.published.high_watermark() });
        state.id = LeadershipId(id.0.wrapping_add(1));
    }

    /// Returns the outcome of an append that ends at `end` and was made during leadership `id`.
    pub(crate) fn commit_status(&self, id: LeadershipId, end: Offset) -> CommitStatus {
        let state = self.state.lock();
        if state.id == id {
            let is_committed = self.published.high_watermark() >= end;
            return if is_committed { CommitStatus::Committed } else { CommitStatus::Pending };
        }
        let was_committed = state.past.iter().any(|past| past.id == id && past.high_watermark >= end);
        if was_committed { CommitStatus::Committed } else { CommitStatus::LeadershipLost }
    }
}
