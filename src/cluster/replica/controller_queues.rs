//! [`ControllerQueues`], through which replicas ask the replica manager for work.
//!
//! A replica sends no requests itself. It adds its id to one of these queues, and a task of the manager does the work.

use super::work_queue::WorkQueue;

/// The replicas that need a request to the controller, a repair or a probe.
#[derive(Debug, Default)]
pub(crate) struct ControllerQueues {
    /// Leaders that have an ISR change to propose.
    pub(crate) isr_changes: WorkQueue,
    /// Leaders that confirm a [`PendingRemoval`](crate::metadata::state_machine::PendingRemoval).
    pub(crate) confirmations: WorkQueue,
    /// Replicas to report as offline, and then to recover.
    pub(crate) failures: WorkQueue,
    /// Corrupt leaders that ask the controller to elect another replica.
    pub(crate) corrupt_leaders: WorkQueue,
    /// Followers that have committed records which their leader lacks.
    pub(crate) divergences: WorkQueue,
    /// Replicas that are corrupt, or may have forgotten deleted batches.
    pub(crate) repairs: WorkQueue,
    /// Replicas that must be scrubbed before a reassignment deletes others.
    pub(crate) verifications: WorkQueue,
    /// Unwritable replicas that ask to leave the ISR.
    pub(crate) unwritable: WorkQueue,
    /// Unwritable replicas whose next probe is due.
    pub(crate) write_probes: WorkQueue,
    /// Unclean leaders that must claim their manifest before they lead.
    pub(crate) tier_claims: WorkQueue,
}
