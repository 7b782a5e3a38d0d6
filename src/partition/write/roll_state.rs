//! Tracks a roll while its sync runs outside the writer lock.

/// The progress of the current roll. Guarded by the writer lock.
#[derive(Default)]
pub(super) struct RollState {
    phase: Phase,
    latest_request: SyncRequest,
}

#[derive(Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    /// The active segment has its final length, and needs a sync that starts after the latest request.
    Waiting,
    /// The active segment is synced, so the roll can finish.
    Synced,
}

/// Identifies one roll's request for a sync, so that an earlier sync cannot satisfy a later roll.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SyncRequest(u64);

impl RollState {
    /// Returns whether no roll has begun. Only then does the active segment accept batches.
    pub(super) fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.phase == Phase::Waiting
    }

    pub(super) fn is_synced(&self) -> bool {
        self.phase == Phase::Synced
    }

    pub(super) const fn request_sync(&mut self) {
        self.phase = Phase::Waiting;
        self.latest_request.0 += 1;
    }

    /// Returns the request that a sync of the active segment satisfies if it starts now.
    pub(super) fn sync_request(&self) -> Option<SyncRequest> {
        self.is_waiting().then_some(self.latest_request)
    }

    pub(super) fn complete_sync(&mut self, request: SyncRequest) {
        if self.sync_request() == Some(request) {
            self.phase = Phase::Synced;
        }
    }

    /// Ends or abandons the roll.
    pub(super) const fn reset(&mut self) {
        self.phase = Phase::Idle;
    }
}
