//! [`ReplicaHealth`], the steps that end a replica's problems.
//!
//! A replica can have three kinds of problem:
//!
//! - It has *failed* if it may have lost records, for example after a failed fsync. It then has no role until the
//!   controller knows this and [`ReplicaHealth::recover`] has reopened it.
//! - It is *unwritable* if a write has failed, for example on a full disk. If the ISR has `min.insync.replicas` other
//!   members, the replica then leaves it until a *probe* (a test write) succeeds.
//! - It is *corrupt* if stored batches are unreadable. It keeps replicating while a *repair* copies those batches from
//!   other replicas.
//!
//! Each poll of the replica looks for these problems, and queues the work. The replica manager then calls the steps in
//! this file.

use super::replica_core::ReplicaCore;
use super::role_changer::RoleChanger;
use super::state::Role;
use crate::cluster::replica::verification::Verification;
use crate::error::{Error, Result};
use crate::metadata::state_machine::ReplicaCondition;
use crate::partition::RecoveryReport;
use crate::types::Offset;

/// Recovers, probes, verifies and repairs a replica.
#[derive(Clone, Copy)]
pub(crate) struct ReplicaHealth<'a> {
    pub(super) core: &'a ReplicaCore,
}

/// What a failed replica does with its log after reopening it.
#[derive(Clone, Copy)]
enum LogAction {
    Keep,
    TruncateAt(Offset),
    Discard,
    /// The log should be discarded, but there is no leader to fetch it from. It is kept and reported as incomplete,
    /// and the request to discard it is dropped.
    KeepWithoutLeader,
}

impl ReplicaHealth<'_> {
    pub(crate) fn has_failed(self) -> bool {
        matches!(self.core.state.lock().role, Role::Failed)
    }

    /// Returns `true` if the replica has failed, or if the controller lists it as offline.
    pub(crate) fn is_offline(self) -> bool {
        let state = self.core.state.lock();
        matches!(state.role, Role::Failed) || state.assignment.as_ref().is_some_and(|assignment| assignment.is_offline)
    }

    /// Returns `true` if the replica's files were removed while in use. It cannot recover, so the node must replace it.
    pub(crate) fn has_lost_files(self) -> bool {
        self.core.state.lock().log.writes.lost_files().is_some()
    }

    /// Reopens a failed replica, which takes a role again with the next metadata. This node must already have applied
    /// metadata that reflects the failure. Returns the condition to report.
    pub(crate) fn recover(self) -> Result<ReplicaCondition> {
        RoleChanger { core: self.core }.finish_role_change();
        let state = self.core.state.lock();
        if !matches!(state.role, Role::Failed) {
            // The replica works, but the controller may list it as offline. Only another report clears that.
            return Ok(ReplicaCondition::Incomplete);
        }
        if let Some(cause) = state.log.writes.lost_files() {
            return Err(cause.clone());
        }
        let has_leader = state.assignment.as_ref().is_some_and(|assignment| assignment.state.leader.is_some());
        let is_discard_requested = state.should_discard;
        drop(state);
        // Wait for the jobs that began before the failure.
        drop(self.core.write_gate.write());
        // One of those jobs may have failed for a reason other than a lack of file descriptors or memory. The replica
        // may then have lost records, so forget the log end offset with which it could show that it is intact.
        if self.core.partition.poison_cause().is_some_and(|cause| !cause.is_shortage()) {
            self.core.state.lock().log_end_at_shortage = None;
        }
        if let Err(error) = self.core.partition.recover() {
            if error.is_not_found() {
                self.core.record_failed_write(&error);
                // Another report causes new metadata, with which the node replaces this replica.
                self.core.controller.failures.push(self.core.id);
            }
            return Err(error);
        }
        let report = self.core.partition.recovery();
        let log_end_at_shortage = self.core.state.lock().log_end_at_shortage.take();
        let action = self.choose_log_action(&report, is_discard_requested, has_leader);
        let reopened_end = match action {
            LogAction::Keep | LogAction::TruncateAt(_) => Some(self.core.partition.log_end_offset()),
            LogAction::Discard | LogAction::KeepWithoutLeader => None,
        };
        match action {
            LogAction::Keep | LogAction::KeepWithoutLeader => {}
            LogAction::TruncateAt(offset) => self.core.partition.truncate_at_corruption(offset)?,
            LogAction::Discard => self.core.partition.discard_log()?,
        }
        self.core.partition.corruption().mark_all_ranges_for_repair();
        let mut state = self.core.state.lock();
        state.role = Role::Inactive;
        state.assignment = None;
        state.should_discard = false;
        self.core.wake();
        Ok(condition_after_recovery(&report, log_end_at_shortage, reopened_end))
    }

    /// Starts a discard or truncation only if there is a leader to fetch from. Without one, this replica may have the
    /// only copy of the records that it would remove.
    fn choose_log_action(self, report: &RecoveryReport, is_discard_requested: bool, has_leader: bool) -> LogAction {
        // A compacted log that lost its end cannot just fetch that part again, because the other replicas may have
        // removed tombstones from it.
        let should_discard = is_discard_requested || self.core.partition.repair().has_lost_compacted_tail();
        let was_discard_interrupted = self.core.partition.corruption().is_discarding_log();
        if was_discard_interrupted {
            return LogAction::Discard;
        }
        if should_discard {
            return if has_leader { LogAction::Discard } else { LogAction::KeepWithoutLeader };
        }
        match report.lost_end_start() {
            Some(offset) if has_leader => LogAction::TruncateAt(offset),
            _ => LogAction::Keep,
        }
    }

    /// Tests whether the write that failed would succeed now. Blocks on the disk.
    pub(crate) fn probe_writes(self) {
        let Some(bytes) = self.core.state.lock().log.writes.probe_bytes() else { return };
        let result = self.core.partition.replication().probe_write(bytes);
        self.core.state.lock().log.writes.finish_probe(
            &self.core.partition,
            &result,
            self.core.executor.running_time(),
        );
        self.core.wake();
    }

    /// Runs one step of the scrub that a reassignment requires ([`Verification`]), and queues the next. Corruption
    /// starts a repair, and a step that fails is repeated. Blocks on the disk.
    pub(crate) fn continue_verification(self) -> Result<()> {
        let Some(progress) = self.core.state.lock().log.verification.begin_step() else { return Ok(()) };
        let (next, result) = match progress.step(&self.core.partition, self.core.executor.now()) {
            Ok(next) => (next, Ok(())),
            Err(error) => (Verification::Due(progress), Err(error)),
        };
        let mut state = self.core.state.lock();
        state.log.verification.end_step(next);
        // A failed replica starts again once it has recovered.
        if state.log.verification.is_unfinished() && !matches!(state.role, Role::Failed) {
            self.core.controller.verifications.push(self.core.id);
        }
        self.core.wake();
        result
    }

    /// Marks the replica as failed, so that it leaves the ISR. [`Self::recover`] then discards the log, which is
    /// fetched from the leader again.
    pub(crate) fn copy_log_again(self) {
        let mut state = self.core.state.lock();
        state.should_discard = true;
        self.core.fail(&mut state, &Error::ReplicaUnderRepair { partition: self.core.partition.name().clone() });
    }

    /// After a repair, rebuilds the partition state that was derived from the corrupt data. Blocks while it reads the
    /// log.
    pub(crate) fn replay_after_repair(self) {
        // Wait for the follower's running jobs. Later ones see the flag, and do nothing.
        let gate = self.core.write_gate.write();
        self.core.state.lock().is_replaying = true;
        drop(gate);
        // A failure poisons the partition, which the next poll handles.
        let _ = self.core.partition.repair().replay_after_repair();
        let mut state = self.core.state.lock();
        state.is_replaying = false;
        // During the replay, a leader's high watermark updates and a follower's fetch responses were ignored. Repeat
        // the update or the fetch.
        match &mut state.role {
            Role::Leader(leader) => self.core.partition.replication().update_high_watermark(leader.high_watermark()),
            Role::Follower(follower) => follower.retry_after_pause(self.core.id, self.core.executor.running_time()),
            Role::Inactive | Role::Failed => {}
        }
        self.core.wake();
    }
}

/// Returns `Intact` if the reopened replica is known to have lost nothing, and otherwise `Incomplete`.
///
/// `log_end_at_shortage` is the log end offset at the failure, and is set only if a lack of file descriptors or memory
/// was the sole cause. `reopened_end` is the log end offset after reopening, or `None` if the log should be discarded.
fn condition_after_recovery(
    report: &RecoveryReport,
    log_end_at_shortage: Option<Offset>,
    reopened_end: Option<Offset>,
) -> ReplicaCondition {
    let shows_loss = !report.is_intact() || report.may_lack_synced_tail();
    match (log_end_at_shortage, reopened_end) {
        (Some(before), Some(after)) if before <= after && !shows_loss => ReplicaCondition::Intact,
        _ => ReplicaCondition::Incomplete,
    }
}
