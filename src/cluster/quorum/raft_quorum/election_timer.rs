//! Decides how long a voter waits for the outcome of an election.
//!
//! An election takes four writes in a row: the candidate's vote, the other voters' votes, and the new leader's first
//! entry on the leader and then on its followers. On slow disks, a fixed timeout would interrupt every election. The
//! timeout therefore triples with each election that fails. If it is 1 s, a voter allows 1 s for its first election,
//! 3 s for the second, and 9 s for each later one. It starts over when a leader has committed an entry.
//!
//! Only the elections in which this voter has voted count. A voter that cannot reach a majority never gets past the
//! pre-vote, so an outage does not delay the election that follows it.

use crate::util::random::Random;

/// The number of ticks in the election timeout.
pub(super) const ELECTION_TICKS: u16 = 50;
const BACKOFF_FACTOR: usize = 3;
const MAX_BACKOFFS: u32 = 2;
/// An upper bound for the result of [`ElectionTimer::timeout_ticks`], which the `raft` crate needs in its
/// configuration.
pub(super) const TIMEOUT_LIMIT_TICKS: usize = 2 * ELECTION_TICKS as usize * BACKOFF_FACTOR.pow(MAX_BACKOFFS);

/// Replaces the `raft` crate's election timeout, which is not deterministic and does not back off.
pub(super) struct ElectionTimer {
    random: Random,
    /// The timeout without the backoff.
    base_ticks: usize,
    /// The number of this voter's votes since an election last succeeded.
    votes: u32,
    /// The rest of the *grace period*. A leader normally steps down if no majority responds within an election timeout.
    /// A new leader suspends that check for this many ticks, because its followers may be slow to write its first
    /// entry.
    grace_ticks: usize,
}

impl ElectionTimer {
    pub(super) fn new(seed: u64) -> Self {
        let mut timer = Self { random: Random::seeded(seed), base_ticks: 0, votes: 0, grace_ticks: 0 };
        timer.randomize();
        timer
    }

    /// Chooses between one and one and a half election timeouts.
    pub(super) fn randomize(&mut self) {
        let extra_ticks = self.random.below(u64::from(ELECTION_TICKS / 2));
        self.base_ticks = usize::from(ELECTION_TICKS) + usize::try_from(extra_ticks).unwrap_or(0);
    }

    /// Returns the ticks after which a voter in this role asks for pre-votes.
    pub(super) fn timeout_ticks(&self, role: raft::StateRole) -> usize {
        // A voter that is already asking for pre-votes needs no backoff. Asking again interrupts no election, because
        // the responses to its earlier requests still count.
        if role == raft::StateRole::PreCandidate { self.base_ticks } else { self.base_ticks * self.backoff() }
    }

    /// Records a vote for any candidate, including this voter.
    pub(super) fn on_vote(&mut self) {
        self.votes = self.votes.saturating_add(1);
        self.grace_ticks = usize::from(ELECTION_TICKS) * self.backoff();
    }

    /// Records that the current leader has committed an entry.
    pub(super) const fn on_commit(&mut self) {
        self.votes = 0;
        self.grace_ticks = 0;
    }

    /// Counts a tick of a leader. Returns `true` while the grace period lasts.
    pub(super) const fn take_grace_tick(&mut self) -> bool {
        self.grace_ticks = self.grace_ticks.saturating_sub(1);
        self.grace_ticks > 0
    }

    fn backoff(&self) -> usize {
        // The latest vote belongs to the election that is still running.
        let failed_elections = self.votes.saturating_sub(1);
        BACKOFF_FACTOR.pow(failed_elections.min(MAX_BACKOFFS))
    }
}
