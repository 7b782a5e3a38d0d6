//! [`ControllerQueues`], through which replicas ask the replica manager for work.
//!
//! A replica sends no requests itself. It adds its id to one of these queues, and a task of the manager does the work.

use super::work_queue::WorkQueue;

/// The replicas that need a request to the controller, a repair, a scrub or a test write.
#[derive(Debug, Default)]
pub(crate) struct ControllerQueues {
    /// Leaders that have an ISR change to propose.
    pub(crate) isr_changes: WorkQueue,
    /// Leaders that confirm that the controller may remove replicas, from those that it may elect or by a reassignment.
    pub(crate) confirmations: WorkQueue,
    /// Replicas to report as offline, and then to recover.
    pub(crate) failures: WorkQueue,
    /// Corrupt leaders that ask the controller to elect another replica.
    pub(crate) corrupt_leaders: WorkQueue,
    /// Followers that have committed records which their leader lacks.
    pub(crate) divergences: WorkQueue,
    /// Replicas that are corrupt, or may lack the sequence numbers of batches that retention has deleted.
    pub(crate) repairs: WorkQueue,
    /// Replicas that must be scrubbed before a reassignment deletes others.
    pub(crate) verifications: WorkQueue,
    /// Replicas that ask to leave the ISR, because their writes fail or their disk is slow.
    pub(crate) unwritable: WorkQueue,
    /// Replicas whose writes have failed, and whose next test write is due.
    pub(crate) write_probes: WorkQueue,
    /// Winners of an unclean election that must take over the records in the object store before they lead.
    pub(crate) tier_claims: WorkQueue,
}
