//! Switches a replica between leading and following, and passes fetches, responses and timer events to its
//! [`LeaderReplica`] or [`Follower`] state.
//!
//! The replica manager assigns the role, and its tasks make most of the other calls. A replica sends no requests
//! itself. It adds its id to one of the [`ControllerQueues`], and a task of the manager does the work.
//!
//! `src/guide/design/replication_and_threads.md` explains the design.
//!
//! A replica can have three kinds of problem:
//!
//! - It has *failed* if it may have lost records, for example after a failed fsync. It then has no role until the
//!   controller knows this and [`ClusterReplica::recover`] has reopened it.
//! - It is *unwritable* if a write has failed, for example on a full disk. If the ISR has `min.insync.replicas` other
//!   members, the replica then leaves it until a *probe* (a test write) succeeds.
//! - It is *corrupt* if stored batches are unreadable. It keeps replicating while a *repair* copies those batches from
//!   other replicas.
//!
//! # Polling
//!
//! A replica must be *polled* after each change: it then advances the high watermark, and wakes the fetch sessions and
//! the waiting appends. The thread that appends a batch or handles a fetch polls the replica itself, while its state is
//! still in the processor's cache. The replica's task polls it at deadlines, and after all other changes.
//!
//! # Time
//!
//! A replica's timers use the node's [running time](Executor::running_time), so that a leader does not count its own
//! pause against its followers. Only the confirmations of its leadership use the clock, because leases depend on them.
//!
//! # Locking
//!
//! One lock guards the role and the replication protocol, and is acquired before the partition's locks. The executor's
//! tasks take it, so it is never held during a call to the disk, or while waiting for the partition's writer lock.
//!
//! A follower's jobs instead share the *write gate*, which is acquired first. A role change or a recovery closes the
//! gate, so no response is applied after it. A failure does not wait for the gate, but the recovery that follows does.

use std::any::Any;
use std::cell::Cell;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use super::assignment::{Assignment, RoleChange};
use super::follower::{FetchPlan, Follower, NeedsWorker};
use super::leader::{LeaderReplica, Response, ResponseLimits, SessionLink};
use super::replica_io::ReplicaIo;
use super::replicated_log::{Divergence, PartitionFetch, PartitionResponse, ReplicatedLog, view};
use super::tail_cache::CachedBatch;
use super::tier::TierAccess;
use super::tier_claim::TierClaim;
use super::verification::Verification;
use super::work_queue::WorkQueue;
use super::write_health::WriteHealth;
use crate::clock::MonotonicTime;
use crate::cluster::disk_monitor::ReplicaDisk;
use crate::cluster::replication::{IsrChange, IsrOutcome, PartitionMetadata, Replication};
use crate::directory::replica::{Replica, ReplicaRole};
use crate::directory::tier::catalog_gate::CatalogGate;
use crate::error::{Error, OtherError, Result};
use crate::ids::PartitionId;
use crate::metadata::state_machine::ReplicaCondition;
use crate::partition::{
    AppendInfo, AppendOrigin, AppendPreconditions, AppendTicket, Partition, RawFetch, ReadOptions, RecoveryReport,
    ValidatedBatch,
};
use crate::record::builder::BatchBuilder;
use crate::record::control::{EndTxnMarker, TransactionVersion};
use crate::record::header::BatchHeader;
use crate::runtime::executor::{Executor, LazyTimer, current_waker};
use crate::runtime::job_queue::{Job, JobQueue};
use crate::runtime::next_deadline::earlier;
use crate::runtime::partition_workers::PartitionWorkers;
#[cfg(feature = "tiering")]
use crate::tiering::bucket::RestartPoint;
use crate::types::{LeaderEpoch, NodeId, Offset};
use crate::util::memory_budget::MemoryBudget;
use crate::util::sync::{Mutex, MutexGuard, Notify, RwLock};
use crate::util::{mutants, trace};

/// The delay before the next poll if the replication protocol returns a deadline that has already passed. It prevents a
/// busy loop.
const OVERDUE_POLL_DELAY: Duration = Duration::from_millis(10);

thread_local! {
    /// The address of the replica that this thread is about to poll, or 0.
    static CHANGING: Cell<usize> = const { Cell::new(0) };
}

/// While this guard exists, this thread's changes to a partition do not wake the task of its replica. The thread must
/// poll the replica afterwards.
struct OwnChanges {
    previous: usize,
}

impl Drop for OwnChanges {
    fn drop(&mut self) {
        CHANGING.set(self.previous);
    }
}

/// A replica in a cluster, like Kafka's `Partition`.
#[derive(Debug)]
pub(crate) struct ClusterReplica {
    id: PartitionId,
    partition: Partition,
    executor: Arc<Executor>,
    controller: Arc<ControllerQueues>,
    io: ReplicaIo,
    /// The budget of all tail caches of the node.
    cache_budget: Arc<MemoryBudget>,
    write_gate: RwLock<()>,
    state: Mutex<State>,
    changed: Notify,
    /// Fires whenever [`Self::run`] has polled the replica, as it does after each sync.
    task_polled: Notify,
    /// Wakes [`Self::run`].
    waker: OnceLock<Waker>,
}

/// What a fetcher does with a partition in its next request.
pub(crate) enum FetchStep {
    Fetch(PartitionFetch),
    /// The partition must not be in the session.
    Forget,
    /// Like `Forget`, until the job has truncated the log. The fetcher must keep the job.
    Truncate(Job<()>),
}

/// The result of [`ClusterReplica::start_role_change`].
#[derive(PartialEq, Eq)]
pub(crate) enum RoleChangeOutcome {
    Applied,
    /// The caller must arrange a call to [`ClusterReplica::finish_role_change`].
    NeedsFinish,
    /// The change has replaced a pending one, for which that call is already arranged.
    ReplacedPending,
}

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

#[derive(Debug)]
struct State {
    log: ReplicatedLog,
    role: Role,
    assignment: Option<Assignment>,
    /// The latest assignment, while it waits for the disk. Replication follows the previous one meanwhile, as it would
    /// on a node whose metadata lags, but clients are rejected.
    pending_change: Option<Arc<RoleChange>>,
    /// The offsets at the time when `poll` last woke the waiting tasks.
    notified: WatchedOffsets,
    /// The time by which the replica's task polls it.
    task_deadline: Option<MonotonicTime>,
    /// Whether the replica has given up its leadership since it became corrupt. It does so only once. Otherwise, if all
    /// replicas were corrupt, they would pass the leadership around forever.
    has_given_up_leadership: bool,
    /// Set while `replay_after_repair` holds the partition's writer lock. A follower does not fetch meanwhile.
    is_replaying: bool,
    /// Whether the next recovery should discard the log.
    should_discard: bool,
    /// The log end offset at which a trusted replica failed, for as long as only a shortage is to blame.
    interrupted_at: Option<Offset>,
    /// The latest partition epoch in which the replica has asked to leave the ISR, because its writes fail.
    reported_unwritable_in: Option<u32>,
    /// Set while the replica is elected, but stays inactive until it has the uploaded records.
    tier_claim: Option<TierClaim>,
}

/// The offsets whose changes wake the tasks that wait for a replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct WatchedOffsets {
    log_start: Offset,
    low_watermark: Offset,
    high_watermark: Offset,
    last_stable: Offset,
}

#[derive(Debug)]
enum Role {
    Inactive,
    Leader(Box<LeaderReplica>),
    Follower(Box<Follower>),
    /// The replica may have lost records. It takes no role until the controller knows this and it has recovered.
    Failed,
}

impl ClusterReplica {
    pub(crate) fn new(
        id: PartitionId,
        partition: Partition,
        replication: Box<dyn Replication>,
        executor: Arc<Executor>,
        workers: &Arc<PartitionWorkers>,
        cache_budget: Arc<MemoryBudget>,
        controller: Arc<ControllerQueues>,
    ) -> Self {
        let log = ReplicatedLog {
            id,
            partition: partition.clone(),
            replication,
            last_truncation: None,
            accepted_loss_epoch: None,
            writes: WriteHealth::default(),
            verification: Verification::NotRequired,
            tier: TierAccess::default(),
        };
        let state = Mutex::new(State {
            log,
            role: Role::Inactive,
            assignment: None,
            pending_change: None,
            notified: WatchedOffsets::default(),
            task_deadline: None,
            has_given_up_leadership: false,
            is_replaying: false,
            should_discard: false,
            interrupted_at: None,
            reported_unwritable_in: None,
            tier_claim: None,
        });
        Self {
            id,
            io: ReplicaIo::new(workers, partition.flusher().size_class(), partition.high_watermark()),
            cache_budget,
            write_gate: RwLock::new(()),
            partition,
            executor,
            controller,
            state,
            changed: Notify::default(),
            task_polled: Notify::default(),
            waker: OnceLock::new(),
        }
    }

    pub(crate) const fn id(&self) -> PartitionId {
        self.id
    }

    pub(crate) const fn partition(&self) -> &Partition {
        &self.partition
    }

    pub(crate) const fn io(&self) -> &ReplicaIo {
        &self.io
    }

    pub(crate) const fn changed(&self) -> &Notify {
        &self.changed
    }

    /// Waits until all records are durable. Does not request a sync.
    pub(crate) async fn until_durable(&self) {
        self.task_polled.until_true(|| !self.partition.flusher().needs_flush()).await;
    }

    /// Polls the replica at its deadlines, and after the changes of threads that do not poll it themselves. Must be
    /// spawned as its own task.
    pub(crate) async fn run(self: Arc<Self>) {
        let waker = current_waker().await;
        self.waker.get_or_init(|| waker.clone());
        let address = self.address();
        self.partition.replication().set_observer(Box::new(move || {
            if CHANGING.get() != address {
                waker.wake_by_ref();
            }
        }));
        let mut timer = LazyTimer::new(&self.executor);
        poll_fn(|context| {
            let mut state = self.state.lock();
            let now = self.executor.running_time();
            let deadline = self.poll_state(&mut state, now);
            state.task_deadline = deadline;
            self.unlock_and_notify(state, now);
            self.task_polled.notify();
            if let Some(deadline) = deadline {
                timer.wake_by(self.executor.to_clock_time(deadline), context);
            }
            Poll::<()>::Pending
        })
        .await;
    }

    fn address(&self) -> usize {
        std::ptr::from_ref(self).addr()
    }

    fn own_changes(&self) -> OwnChanges {
        OwnChanges { previous: CHANGING.replace(self.address()) }
    }

    fn wake(&self) {
        if let Some(waker) = self.waker.get() {
            waker.wake_by_ref();
        }
    }

    /// Polls the replica on this thread. Wakes its task only if that must set an earlier timer.
    fn poll(&self, mut state: MutexGuard<'_, State>, now: MonotonicTime) {
        let deadline = self.poll_state(&mut state, now);
        let task_deadline = earlier(state.task_deadline, deadline);
        if task_deadline != state.task_deadline {
            state.task_deadline = task_deadline;
            self.wake();
        }
        self.unlock_and_notify(state, now);
    }

    /// Handles any problem of the partition, and polls the role. Returns the next time to poll.
    fn poll_state(&self, state: &mut State, now: MonotonicTime) -> Option<MonotonicTime> {
        self.fail_if_poisoned(state, now);
        self.request_repair(state);
        self.handle_failed_writes(state, now);
        let role_deadline = self.poll_role(state, now);
        let deadline = earlier(role_deadline, state.log.writes.next_probe())?;
        if deadline > now { Some(deadline) } else { Some(now.after(OVERDUE_POLL_DELAY)) }
    }

    /// Polls the leader or the follower. Returns the next time to poll it.
    fn poll_role(&self, state: &mut State, now: MonotonicTime) -> Option<MonotonicTime> {
        match &mut state.role {
            Role::Leader(leader) => {
                let _own_changes = self.own_changes();
                leader.retry_catch_up(&mut state.log, &self.io.writes, now);
                let cache_expiry = leader.tail.expire(now);
                let deadline = leader.poll(&mut state.log, &self.controller.isr_changes, now);
                leader.confirm_removal(&state.log, &self.controller.confirmations);
                earlier(cache_expiry, deadline)
            }
            Role::Follower(follower) => {
                if follower.has_unreported_divergence() {
                    self.controller.divergences.push(self.id);
                }
                follower.poll(&state.log, now)
            }
            Role::Inactive | Role::Failed => None,
        }
    }

    /// Wakes the tasks that wait for this replica, if a poll has changed anything for them.
    fn unlock_and_notify(&self, mut state: MutexGuard<'_, State>, now: MonotonicTime) {
        let waiters_must_fail = match &state.role {
            Role::Leader(leader) => leader.has_violation(),
            Role::Follower(_) => false,
            Role::Inactive | Role::Failed => true,
        };
        let offsets = state.watched_offsets();
        let has_changed = state.notified != offsets;
        state.notified = offsets;
        drop(state);
        if has_changed || waiters_must_fail {
            self.io.record_high_watermark(offsets.high_watermark, now);
            self.changed.notify();
        }
    }

    // Role changes

    /// Returns the assignment that the role reflects.
    pub(crate) fn assignment(&self) -> Option<Assignment> {
        self.state.lock().assignment.clone()
    }

    pub(crate) fn has_assignment(&self, assignment: &Assignment) -> bool {
        self.state.lock().latest_assignment() == Some(assignment)
    }

    /// Applies a change within the current role and epoch, and keeps any other as pending. Never waits for the disk.
    pub(crate) fn start_role_change(&self, change: RoleChange) -> RoleChangeOutcome {
        let mut state = self.state.lock();
        if state.pending_change.is_some() || !state.has_role_for(&change.assignment) {
            // The change may wait for an operation that hangs, and the replica must be able to report that.
            state.log.writes.set_assignment(&change.assignment);
            let replaced = state.pending_change.replace(Arc::new(change));
            if state.log.writes.stays_out_of_isr() {
                self.wake();
            }
            return if replaced.is_some() {
                RoleChangeOutcome::ReplacedPending
            } else {
                RoleChangeOutcome::NeedsFinish
            };
        }
        self.assign(&mut state, &change.assignment);
        drop(state);
        self.publish_role();
        RoleChangeOutcome::Applied
    }

    /// Applies the pending change, and any that replaces it meanwhile. Blocks on the disk.
    pub(crate) fn finish_role_change(&self) {
        let _gate = self.write_gate.write();
        loop {
            let Some(change) = self.state.lock().pending_change.clone() else { return };
            if change.assignment.is_leader() {
                self.lead(&change.assignment);
            } else {
                self.follow(&change.assignment, change.fetcher.clone());
            }
            self.state.lock().pending_change.take_if(|latest| Arc::ptr_eq(latest, &change));
            self.publish_role();
        }
    }

    /// Waits until the role reflects all metadata that the node has applied.
    pub(crate) async fn until_role_is_current(&self) {
        self.changed.until_true(|| self.state.lock().pending_change.is_none()).await;
    }

    fn assign(&self, state: &mut State, assignment: &Assignment) {
        // The controller lists a working replica as offline if a report about an earlier copy or failure arrived late.
        // Only another report clears that.
        if assignment.is_offline && !assignment.is_leader() && !matches!(state.role, Role::Failed) {
            self.controller.failures.push(self.id);
        }
        state.assign(assignment, self.executor.running_time());
        if state.log.verification.is_unfinished() {
            self.controller.verifications.push(self.id);
        }
    }

    /// Becomes or remains the leader. The write gate must be closed.
    fn lead(&self, assignment: &Assignment) {
        let mut state = self.state.lock();
        if let Some(claim) = state.required_claim(assignment) {
            drop(state);
            self.wait_for_claim(assignment, claim);
            return;
        }
        if state.has_role_for(assignment) {
            self.assign(&mut state, assignment);
            return;
        }
        if !matches!(state.role, Role::Leader(_)) {
            state.set_role(Role::Inactive);
        }
        drop(state);
        self.begin_epoch(assignment);
    }

    /// Syncs a new leader epoch to disk, and leads in it. The write gate must be closed.
    fn begin_epoch(&self, assignment: &Assignment) {
        let result = LeaderReplica::begin_epoch(&self.partition, assignment);
        let mut state = self.state.lock();
        match result {
            Ok(leader) => state.set_role(Role::Leader(Box::new(leader))),
            Err(error) => self.fail(&mut state, &error),
        }
        self.assign(&mut state, assignment);
    }

    /// Becomes or remains a follower, or becomes inactive if there is no `fetcher`. The write gate must be closed.
    fn follow(&self, assignment: &Assignment, fetcher: Option<Arc<WorkQueue>>) {
        self.partition.replication().become_follower();
        let mut state = self.state.lock();
        if !state.has_role_for(assignment) {
            let role = match fetcher {
                Some(fetcher) => Role::Follower(Box::new(Follower::new(assignment.state.leader_epoch, fetcher))),
                None => Role::Inactive,
            };
            state.set_role(role);
        }
        self.assign(&mut state, assignment);
    }

    /// Stops leading or following. Waits for the running writes of either role.
    pub(crate) fn resign(&self) {
        let _gate = self.write_gate.write();
        self.partition.replication().become_follower();
        let mut state = self.state.lock();
        state.set_role(Role::Inactive);
        state.assignment = None;
        state.pending_change = None;
        drop(state);
        self.publish_role();
    }

    /// Stops leading or following for good, like a failed replica. Does not wait for the running writes.
    pub(crate) fn stop(&self) {
        self.state.lock().set_role(Role::Failed);
        self.publish_role();
    }

    /// Notifies the waiters of a role change. Polls first, so that the high watermark is up to date before clients see
    /// the new metadata.
    fn publish_role(&self) {
        self.poll(self.state.lock(), self.executor.running_time());
        self.changed.notify();
    }

    // Failures

    fn fail_if_poisoned(&self, state: &mut State, now: MonotonicTime) {
        if !self.partition.health().is_writable()
            && let Some(cause) = self.partition.poison_cause()
        {
            if !matches!(state.role, Role::Failed) {
                state.log.writes.on_failure(&self.partition, /* bytes */ 0, &cause, now);
            }
            self.fail(state, &cause);
        }
    }

    fn fail(&self, state: &mut State, cause: &Error) {
        if !matches!(state.role, Role::Failed) {
            trace::warn!(self.partition, error = &cause, "taking the replica offline to recover it");
            let is_trusted = state.assignment.as_ref().is_some_and(|own| own.state.is_trusted(own.node_id));
            state.interrupted_at = (is_trusted && cause.is_shortage()).then(|| self.partition.log_end_offset());
            self.controller.failures.push(self.id);
            self.wake();
        }
        state.set_role(Role::Failed);
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.state.lock().role, Role::Failed)
    }

    /// Returns `true` if the replica has failed, or if the controller lists it as offline.
    pub(crate) fn is_offline(&self) -> bool {
        let state = self.state.lock();
        matches!(state.role, Role::Failed) || state.assignment.as_ref().is_some_and(|assignment| assignment.is_offline)
    }

    /// Returns `true` if the replica's files were removed while in use. It cannot recover, so the node must replace it.
    pub(crate) fn has_lost_files(&self) -> bool {
        self.state.lock().log.writes.lost_files().is_some()
    }

    /// Reopens a failed replica, which takes a role again with the next metadata. This node must already have applied
    /// metadata that reflects the failure. Returns the condition to report.
    pub(crate) fn recover(&self) -> Result<ReplicaCondition> {
        self.finish_role_change();
        let state = self.state.lock();
        if !matches!(state.role, Role::Failed) {
            return Ok(ReplicaCondition::Incomplete);
        }
        if let Some(cause) = state.log.writes.lost_files() {
            return Err(cause.clone());
        }
        let has_leader = state.assignment.as_ref().is_some_and(|assignment| assignment.state.leader.is_some());
        let should_discard = state.should_discard;
        drop(state);
        // Wait for the jobs that began before the failure.
        drop(self.write_gate.write());
        if self.partition.poison_cause().is_some_and(|cause| !cause.is_shortage()) {
            self.state.lock().interrupted_at = None;
        }
        if let Err(error) = self.partition.recover() {
            if error.is_not_found() {
                self.record_failed_write(&error);
                // Another report causes new metadata, with which the node replaces this replica.
                self.controller.failures.push(self.id);
            }
            return Err(error);
        }
        let report = self.partition.recovery();
        let interrupted_at = self.state.lock().interrupted_at.take();
        // A compacted log that lost its end cannot just fetch that part again, because the other replicas may have
        // removed tombstones from it.
        let should_discard = should_discard || self.partition.repair().has_lost_compacted_tail();
        let is_discarding = self.partition.corruption().is_discarding_log();
        let kept_end = if should_discard || is_discarding { None } else { Some(self.partition.log_end_offset()) };
        let corrupt_offset = report.first_corrupt_offset();
        // Start a discard or truncation only if there is a leader to fetch from. Without one, this replica may have the
        // only copy of the records after the corrupt batch.
        if (should_discard && has_leader) || is_discarding {
            self.partition.discard_log()?;
        } else if has_leader && let Some(corrupt_offset) = corrupt_offset {
            self.partition.truncate_at_corruption(corrupt_offset)?;
        }
        self.partition.corruption().repair_remaining_ranges();
        let mut state = self.state.lock();
        state.role = Role::Inactive;
        state.assignment = None;
        state.should_discard = false;
        self.wake();
        Ok(condition_after_recovery(&report, interrupted_at, kept_end))
    }

    // Failed writes. See `write_health.rs`.

    /// Records a failed write, and queues a probe if one is due. If this replica is unwritable and commits may depend
    /// on it, also queues a request to leave the ISR, once per partition epoch.
    fn handle_failed_writes(&self, state: &mut State, now: MonotonicTime) {
        if let Some(failed) = self.partition.health().take_failed_write() {
            state.log.writes.on_failure(&self.partition, failed.bytes, &failed.cause, now);
        }
        if let Some(cause) = state.log.writes.lost_files().cloned() {
            self.fail(state, &cause);
        }
        if state.log.writes.next_probe().is_some_and(|time| time <= now) {
            state.log.writes.start_probe();
            self.controller.write_probes.push(self.id);
        }
        if !state.log.writes.stays_out_of_isr() {
            state.reported_unwritable_in = None;
            return;
        }
        let Some(Assignment { node_id, state: metadata, .. }) = state.latest_assignment() else { return };
        let is_awaited = match &state.role {
            Role::Failed => false,
            // The role belongs to an earlier leader epoch, in which nothing is committed any more.
            _ if state.pending_change.is_some() => metadata.isr.contains(node_id),
            Role::Leader(_) => true,
            Role::Follower(follower) => metadata.isr.contains(node_id) || follower.may_be_awaited(),
            Role::Inactive => false,
        };
        let partition_epoch = Some(metadata.partition_epoch);
        if is_awaited && state.reported_unwritable_in != partition_epoch {
            state.reported_unwritable_in = partition_epoch;
            self.controller.unwritable.push(self.id);
        }
    }

    fn record_failed_write(&self, error: &Error) {
        let mut state = self.state.lock();
        state.log.writes.on_failure(&self.partition, /* bytes */ 0, error, self.executor.running_time());
    }

    /// Returns `true` if this is a follower that would have no reason to give up the leadership.
    pub(crate) fn is_fit_to_lead(&self) -> bool {
        let has_failed_write = self.state.lock().log.writes.probe_bytes().is_some();
        !has_failed_write && self.check_readable_follower(None).is_ok()
    }

    /// Tests whether the write that failed would succeed now. Blocks on the disk.
    pub(crate) fn probe_writes(&self) {
        let Some(bytes) = self.state.lock().log.writes.probe_bytes() else { return };
        let result = self.partition.replication().probe_write(bytes);
        self.state.lock().log.writes.finish_probe(&self.partition, &result, self.executor.running_time());
        self.wake();
    }

    // Repairs

    /// Queues a corrupt replica for repair. A corrupt leader also gives up its leadership if another replica can take
    /// over.
    fn request_repair(&self, state: &mut State) {
        if !self.partition.corruption().needs_repair() {
            state.has_given_up_leadership = false;
            return;
        }
        let Some(Assignment { state: metadata, active_nodes, .. }) = &state.assignment else { return };
        self.controller.repairs.push(self.id);
        let mut candidates = metadata.isr.iter().chain(&metadata.eligible_leaders);
        let has_successor = candidates.any(|node| Some(*node) != metadata.leader && active_nodes.contains(*node));
        if matches!(state.role, Role::Leader(_)) && has_successor && !state.has_given_up_leadership {
            trace::warn!(self.partition, "giving up the leadership because the replica is corrupt");
            state.has_given_up_leadership = true;
            self.controller.corrupt_leaders.push(self.id);
        }
    }

    /// Runs one step of the replica's [`Verification`], and queues the next. Corruption starts a repair, and a step
    /// that fails is repeated. Blocks on the disk.
    pub(crate) fn continue_verification(&self) -> Result<()> {
        let Some(progress) = self.state.lock().log.verification.begin_step() else { return Ok(()) };
        let (next, result) = match progress.step(&self.partition, self.executor.now()) {
            Ok(next) => (next, Ok(())),
            Err(error) => (Verification::Due(progress), Err(error)),
        };
        let mut state = self.state.lock();
        state.log.verification.end_step(next);
        // A failed replica starts again once it has recovered.
        if state.log.verification.is_unfinished() && !matches!(state.role, Role::Failed) {
            self.controller.verifications.push(self.id);
        }
        self.wake();
        result
    }

    /// Marks the replica as failed, so that it leaves the ISR. [`Self::recover`] then discards the log, which is
    /// fetched from the leader again.
    pub(crate) fn copy_log_again(&self) {
        let mut state = self.state.lock();
        state.should_discard = true;
        self.fail(&mut state, &Error::ReplicaUnderRepair { partition: self.partition.name().clone() });
    }

    /// After a repair, rebuilds the partition state that was derived from the corrupt data. Blocks while it reads the
    /// log.
    pub(crate) fn replay_after_repair(&self) {
        let gate = self.write_gate.write();
        self.state.lock().is_replaying = true;
        drop(gate);
        // A failure poisons the partition, which the next poll handles.
        let _ = self.partition.repair().replay_after_repair();
        let mut state = self.state.lock();
        state.is_replaying = false;
        // During the replay, a leader's high watermark updates and a follower's fetch responses were ignored. Repeat
        // the update or the fetch.
        match &mut state.role {
            Role::Leader(leader) => self.partition.replication().update_high_watermark(leader.high_watermark()),
            Role::Follower(follower) => follower.retry_after_pause(self.id, self.executor.running_time()),
            Role::Inactive | Role::Failed => {}
        }
        self.wake();
    }

    // The leader

    /// Runs `operation` under the lock. Fails like [`State::leader`].
    fn with_leader<T>(
        &self,
        expected: Option<LeaderEpoch>,
        operation: impl FnOnce(&mut LeaderReplica, &mut ReplicatedLog) -> Result<T>,
    ) -> Result<T> {
        let mut state = self.state.lock();
        let (leader, log) = state.leader(expected)?;
        operation(leader, log)
    }

    /// Decides whether this is a stranded leader (`membership/isolation.rs`).
    pub(crate) fn update_stranded(&self, no_controller_since: Option<MonotonicTime>) {
        let mut state = self.state.lock();
        let Role::Leader(leader) = &mut state.role else { return };
        let successors = no_controller_since.map_or_default(|time| leader.followers_lost_since(time));
        if leader.successors != successors {
            leader.successors = successors;
            drop(state);
            self.changed.notify();
        }
    }

    /// Returns the replicas that may have replaced this one if it is a stranded leader, and otherwise none.
    pub(crate) fn successors(&self) -> Vec<NodeId> {
        let Role::Leader(leader) = &self.state.lock().role else { return Vec::new() };
        leader.successors.clone()
    }

    /// Returns the latest partition epoch whose pending removal this leader has confirmed.
    pub(crate) fn confirmed_epoch(&self) -> Option<u32> {
        self.with_leader(None, |leader, _| Ok(leader.confirmed_epoch())).ok().flatten()
    }

    pub(crate) fn take_isr_change(&self) -> Option<IsrChange> {
        self.with_leader(None, |leader, _| Ok(leader.take_isr_change())).ok().flatten()
    }

    pub(crate) fn on_isr_outcome(&self, change: &IsrChange, outcome: IsrOutcome) {
        let mut state = self.state.lock();
        if matches!(state.role, Role::Leader(_)) {
            state.log.replication.on_isr_outcome(change, outcome, self.executor.running_time());
            self.wake();
        }
    }

    /// Records a follower's position. After an error, the partition is not in the follower's fetch session.
    pub(crate) fn on_fetch(&self, session: &Arc<SessionLink>, fetch: PartitionFetch) -> Result<()> {
        let mut state = self.state.lock();
        let now = self.executor.running_time();
        let result =
            state.leader(Some(fetch.leader_epoch)).and_then(|(leader, log)| leader.on_fetch(log, session, fetch, now));
        if result.is_err() {
            state.forget(session.follower);
        }
        self.poll(state, now);
        result
    }

    /// Waits until every in-sync replica has deleted the records below `offset`. Fails if this one stops leading.
    pub(crate) async fn until_deleted(&self, offset: Offset) -> Result<()> {
        let check = || match self.with_leader(None, |leader, _| Ok(leader.low_watermark(offset))) {
            Ok(low_watermark) if low_watermark < offset => None,
            Ok(_) => Some(Ok(())),
            Err(error) => Some(Err(error)),
        };
        self.changed.until(check).await
    }

    /// Removes the partition from a follower's fetch session.
    pub(crate) fn forget(&self, follower: NodeId) {
        self.state.lock().forget(follower);
    }

    /// Returns the response to the fetch of `follower`, if there is anything new to send. It has the records if they
    /// are in memory and the response has room for them.
    pub(crate) fn respond(&self, follower: NodeId, limits: ResponseLimits) -> Result<Option<Response>> {
        self.with_leader(None, |leader, log| Ok(leader.respond(log, follower, limits, self.executor.running_time())))
    }

    /// Appends a client's batch as the leader, and offers it to the followers.
    pub(crate) fn append(&self, batch: ValidatedBatch, expected: AppendPreconditions) -> Result<AppendInfo<'_>> {
        self.append_and_offer(|| self.partition.append_validated(batch, AppendOrigin::VerifiedClient, expected))
    }

    /// Calls `append`, which also returns the batch as it is stored if it has written one.
    fn append_and_offer<'a>(
        &self,
        append: impl FnOnce() -> Result<(AppendInfo<'a>, Option<Vec<u8>>)>,
    ) -> Result<AppendInfo<'a>> {
        let own_changes = self.own_changes();
        let mut result = append();
        drop(own_changes);

        let mut state = self.state.lock();
        let now = self.executor.running_time();
        if let Ok((appended, stored)) = &mut result
            && let Some(stored) = stored.take()
        {
            self.cache_batch(&mut state, appended.ticket(), stored.into(), now);
        }
        let result = result.map(|(appended, _)| appended);
        mutants::inject!(CLUSTER_APPEND_WITHOUT_POLL, return result);
        self.poll(state, now);
        result
    }

    /// Keeps a batch that was just written in memory, if there is room.
    fn cache_batch(&self, state: &mut State, ticket: AppendTicket, batch: Bytes, now: MonotonicTime) {
        let Ok(header) = BatchHeader::parse(&batch) else { return };
        let Some(reservation) = self.cache_budget.reserve(batch.len()) else { return };
        // A pending append is still in the log, because this replica has been the leader ever since.
        if let Role::Leader(leader) = &mut state.role
            && header.leader_epoch() == Some(leader.epoch())
            && self.partition.replication().poll_committed(ticket).is_none()
        {
            let batch = CachedBatch::new(&header, batch, reservation);
            leader.tail.push(batch, leader.high_watermark(), now);
        }
    }

    /// Returns the result of [`PartitionHandle::read_raw`](crate::partition::PartitionHandle::read_raw) if this replica
    /// leads, and has all of the records in memory.
    pub(crate) fn read_cached(
        &self,
        offset: Offset,
        last_epoch: Option<LeaderEpoch>,
        options: ReadOptions,
    ) -> Option<RawFetch> {
        let state = self.state.lock();
        let Role::Leader(leader) = &state.role else { return None };
        // The read from the log reports any error.
        let mut fetched = self.partition.plan_raw_read(offset, last_epoch, options).ok()?;
        fetched.records = leader.tail.read(offset..fetched.next_offset, options.isolation_level, options.max_bytes)?;
        fetched.leader_epoch = Some(leader.epoch());
        Some(fetched)
    }

    /// Reads the records for a follower. The first batch may exceed `max_bytes`. Blocks on the disk.
    pub(crate) fn read_for(&self, fetch: &PartitionFetch, max_bytes: usize) -> Result<RawFetch> {
        let offset = fetch.position.offset;
        let mut fetched = self.partition.read_local_raw(offset, None, fetch.read_options(max_bytes))?;
        fetched.fill_gap(offset..Offset::MAX);
        Ok(fetched)
    }

    /// Completes a response whose records have been read. `fetch` must still be the follower's latest.
    pub(crate) fn complete_response(
        &self,
        follower: NodeId,
        fetch: &PartitionFetch,
        response: PartitionResponse,
    ) -> Result<PartitionResponse> {
        // Check the leader epoch again. If it has ended, the log may have been truncated and refilled before the read.
        let epoch = Some(fetch.leader_epoch);
        self.with_leader(epoch, |leader, log| Ok(leader.complete_response(&log.partition, follower, response)))
    }

    // The follower

    /// Returns what `fetcher` should do with this partition. Also starts to advance the log start offset, if it can.
    pub(crate) fn next_fetch(self: &Arc<Self>, fetcher: &Arc<WorkQueue>, now: MonotonicTime) -> FetchStep {
        let next = self.with_follower(|follower, log| {
            follower.start_deletion(log, || self.io.deletions.submit(self.job(Self::advance_log_start)));
            follower.next_fetch(log, fetcher, now)
        });
        match next {
            Some(FetchPlan::Fetch(fetch)) => FetchStep::Fetch(fetch),
            Some(FetchPlan::Forget) | None => FetchStep::Forget,
            Some(FetchPlan::Truncate) => {
                FetchStep::Truncate(self.io.writes.submit(self.job(Self::write_queued_change)))
            }
        }
    }

    /// Applies a response. If that needs the disk, returns the job that does it, which the caller must keep.
    pub(crate) fn on_fetch_response(
        self: &Arc<Self>,
        fetch: &PartitionFetch,
        response: Result<PartitionResponse>,
        now: MonotonicTime,
    ) -> Option<Job<()>> {
        let mut state = self.state.lock();
        let (follower, log) = state.follower()?;
        let own_changes = self.own_changes();
        let needs_worker = follower.on_response(log, fetch, response, now);
        drop(own_changes);
        let Some(NeedsWorker) = needs_worker else {
            self.poll(state, now);
            return None;
        };
        drop(state);
        Some(self.io.writes.submit(self.job(Self::write_queued_change)))
    }

    /// Returns a follower's job, which calls `write` inside the write gate. It does not keep the replica open.
    fn job(self: &Arc<Self>, write: fn(&Self)) -> impl FnOnce() + use<> {
        let replica = Arc::downgrade(self);
        move || {
            if let Some(replica) = replica.upgrade() {
                let _gate = replica.write_gate.read();
                write(&replica);
            }
        }
    }

    fn write_queued_change(&self) {
        let Some(mut write) = self.with_follower(Follower::begin_write).flatten() else {
            self.wake();
            return;
        };
        let own_changes = self.own_changes();
        let result = write.run();
        drop(own_changes);

        let mut state = self.state.lock();
        let now = self.executor.running_time();
        let State { role, log, .. } = &mut *state;
        // Dropping the last snapshot of truncated segments removes their files, so it must outlive the lock.
        let _snapshot = if let Role::Follower(follower) = role {
            follower.end_write(log, write, result, now)
        } else {
            // The replica has failed meanwhile.
            log.last_truncation = write.log.last_truncation;
            write.before
        };
        self.poll(state, now);
    }

    fn advance_log_start(&self) {
        let Some(target) = self.with_follower(|follower, log| follower.deletion_target(log)) else { return };
        let result = self.partition.retention().follow_log_start_offset(target);
        self.with_follower(|follower, log| follower.end_deletion(log, target, result, self.executor.running_time()));
        self.wake();
    }

    /// Returns the committed records that this follower refuses to truncate, unless an earlier call returned them.
    pub(crate) fn take_divergence(&self) -> Option<Divergence> {
        self.with_follower(|follower, _| follower.take_divergence())?
    }

    /// Returns the offsets that this replica stored before the election that began `epoch`, and later truncated to
    /// match the new leader.
    pub(crate) fn offsets_lost_to(&self, epoch: LeaderEpoch) -> Option<Range<Offset>> {
        let state = self.state.lock();
        let truncation = state.log.last_truncation.as_ref()?;
        let was_stored_before_election = truncation.last_record_epoch < Some(epoch);
        let was_truncated_after_election = epoch <= truncation.leader_epoch;
        if was_stored_before_election && was_truncated_after_election { Some(truncation.offsets.clone()) } else { None }
    }

    /// Runs `operation` under the lock. Returns `None` unless this replica is a follower that can append now.
    fn with_follower<T>(&self, operation: impl FnOnce(&mut Follower, &mut ReplicatedLog) -> T) -> Option<T> {
        let mut state = self.state.lock();
        let (follower, log) = state.follower()?;
        let output = operation(follower, log);
        if follower.has_deadline() {
            self.wake();
        }
        Some(output)
    }

    // Tiered storage

    pub(crate) fn connect_tier(&self, gate: Option<Arc<CatalogGate>>) {
        self.state.lock().log.tier.gate = gate;
    }

    pub(crate) fn tier_access(&self) -> TierAccess {
        self.state.lock().log.tier.clone()
    }

    pub(crate) fn tier_claim(&self) -> Option<TierClaim> {
        self.state.lock().tier_claim
    }

    /// Keeps an elected replica inactive. The replication protocol learns of the election only when the replica leads.
    fn wait_for_claim(&self, assignment: &Assignment, claim: TierClaim) {
        self.partition.replication().become_follower();
        let mut state = self.state.lock();
        if state.tier_claim != Some(claim) && !matches!(state.role, Role::Failed) {
            state.set_role(Role::Inactive);
            state.tier_claim = Some(claim);
            self.controller.tier_claims.push(self.id);
        }
        state.store_assignment(assignment);
    }

    /// Waits until the replica leads, or no longer needs `claim`.
    pub(crate) async fn until_claim_ends(&self, claim: TierClaim) {
        self.changed.until_true(|| self.tier_claim() != Some(claim)).await;
    }

    /// Runs [`TierClaim::adopt`]. Returns `None` if the replica no longer needs the claim.
    #[cfg(feature = "tiering")]
    pub(crate) fn adopt_uploads(&self, claim: TierClaim, point: &RestartPoint) -> Result<Option<Offset>> {
        let _gate = self.write_gate.write();
        if self.tier_claim() != Some(claim) {
            return Ok(None);
        }
        match claim.adopt(&self.partition, point) {
            Ok(first_lost) => Ok(Some(first_lost)),
            Err(error) => {
                if matches!(error, Error::Io { .. }) {
                    self.record_failed_write(&error);
                    self.wake();
                }
                Err(error)
            }
        }
    }

    /// Becomes the leader, unless the role has changed since the election. Blocks on the disk.
    pub(crate) fn lead_after_claim(&self, claim: TierClaim) {
        let _gate = self.write_gate.write();
        let state = self.state.lock();
        if state.tier_claim != Some(claim) {
            return;
        }
        let Some(assignment) = state.assignment.clone() else { return };
        drop(state);
        self.begin_epoch(&assignment);
        self.publish_role();
    }
}

/// A reopened replica is intact if only a shortage interrupted it, and it still has every record that it had then.
/// `kept_end` is its log end offset now, or `None` if the log has to be discarded.
fn condition_after_recovery(
    report: &RecoveryReport,
    interrupted_at: Option<Offset>,
    kept_end: Option<Offset>,
) -> ReplicaCondition {
    let shows_loss = !report.is_intact() || report.may_lack_synced_tail();
    match (interrupted_at, kept_end) {
        (Some(before), Some(after)) if before <= after && !shows_loss => ReplicaCondition::Intact,
        _ => ReplicaCondition::Incomplete,
    }
}

impl State {
    /// Fails if the replica is not a working leader, or if `expected` is set and is not the current leader epoch.
    fn leader(&mut self, expected: Option<LeaderEpoch>) -> Result<(&mut LeaderReplica, &mut ReplicatedLog)> {
        self.check_epoch(expected)?;
        match &mut self.role {
            Role::Leader(leader) if self.log.partition.health().is_writable() => Ok((leader, &mut self.log)),
            _ => Err(Error::NotLeader { partition: self.log.partition.name().clone() }),
        }
    }

    /// Returns `None` unless the replica is a follower that can append now.
    fn follower(&mut self) -> Option<(&mut Follower, &mut ReplicatedLog)> {
        let Role::Follower(follower) = &mut self.role else { return None };
        let is_ready = self.log.partition.health().is_writable() && !self.is_replaying;
        if is_ready { Some((follower, &mut self.log)) } else { None }
    }

    fn forget(&mut self, follower: NodeId) {
        if let Role::Leader(leader) = &mut self.role {
            leader.forget(follower);
        }
    }

    fn watched_offsets(&self) -> WatchedOffsets {
        let log = self.log.partition.log_state();
        let low_watermark = match &self.role {
            Role::Leader(leader) => leader.low_watermark(log.log_start),
            _ => log.log_start,
        };
        WatchedOffsets {
            log_start: log.log_start,
            low_watermark,
            high_watermark: log.high_watermark,
            last_stable: log.last_stable,
        }
    }

    /// Returns `true` if `assignment` needs neither another role nor another epoch.
    fn has_role_for(&self, assignment: &Assignment) -> bool {
        let epoch = assignment.state.leader_epoch;
        match &self.role {
            Role::Leader(leader) => assignment.is_leader() && leader.epoch() == epoch,
            Role::Follower(follower) => !assignment.is_leader() && follower.epoch() == epoch,
            Role::Inactive => false,
            Role::Failed => true,
        }
    }

    /// Returns `true` if a pending change will end the current role or epoch.
    fn is_role_outdated(&self) -> bool {
        self.pending_change.as_ref().is_some_and(|change| !self.has_role_for(&change.assignment))
    }

    /// Replaces the role, unless the replica has failed. A leader that steps down without having failed must call
    /// `PartitionReplication::become_follower` first.
    fn set_role(&mut self, role: Role) {
        self.tier_claim = None;
        if !matches!(self.role, Role::Failed) {
            let previous = std::mem::replace(&mut self.role, role);
            match previous {
                Role::Leader(leader) => leader.resign(self.log.id),
                Role::Follower(follower) => follower.resign(self.log.id),
                Role::Inactive | Role::Failed => {}
            }
        }
        if matches!(self.role, Role::Failed) {
            self.log.partition.replication().abandon_leadership();
        }
    }

    /// Stores `assignment`, and passes it to the role, the partition and the replication protocol.
    fn assign(&mut self, assignment: &Assignment, now: MonotonicTime) {
        self.store_assignment(assignment);
        let Assignment { state, min_isr, reassignment, reachable_nodes: active_nodes, .. } = assignment;
        self.log.writes.set_assignment(assignment);
        let partition = &self.log.partition;
        match &mut self.role {
            Role::Leader(leader) => leader.set_assignment(assignment),
            Role::Inactive | Role::Follower(_) => {}
            Role::Failed => return,
        }
        // With `Durability::Auto`, a leader syncs its records if it is the only in-sync replica. Use the committed ISR
        // for this, not a proposed one: an expansion may be rejected, and during a shrink the high watermark still
        // waits for the old members.
        let is_sole = matches!(self.role, Role::Leader(_)) && state.isr.len() < 2;
        // A partition with one replica keeps syncing while it moves to another node.
        let will_be_sole = reassignment.as_ref().is_some_and(|running| running.target.len() == 1);
        partition.replication().set_sole_replica(is_sole || will_be_sole);
        partition.replication().set_syncs_forced(assignment.outlasts_pending_deletion());
        let metadata = PartitionMetadata { state, min_insync_replicas: *min_isr as usize, active_nodes };
        self.log.replication.on_metadata(&metadata, &view(&partition.log_state()), now);
    }

    /// Returns the assignment of the pending role change, or else the current one.
    fn latest_assignment(&self) -> Option<&Assignment> {
        match &self.pending_change {
            Some(change) => Some(&change.assignment),
            None => self.assignment.as_ref(),
        }
    }

    fn store_assignment(&mut self, assignment: &Assignment) {
        self.log.verification.update(self.assignment.as_ref(), assignment);
        self.assignment = Some(assignment.clone());
        self.log.accepted_loss_epoch = assignment.accepted_loss_epoch;
        self.log.partition.replication().set_accepted_loss_epoch(assignment.accepted_loss_epoch);
        self.log.tier.owned_tier = assignment.owned_tier;
    }

    /// Returns the claim that the replica needs before it may lead with `assignment`, if any.
    fn required_claim(&self, assignment: &Assignment) -> Option<TierClaim> {
        let claim = TierClaim {
            tier: assignment.owned_tier?,
            leader_epoch: assignment.state.leader_epoch,
            loss_epoch: assignment.accepted_loss_epoch?,
        };
        let is_needed = match &self.role {
            Role::Leader(leader) => leader.epoch() < claim.loss_epoch,
            Role::Inactive | Role::Follower(_) => self.tier_claim.is_some() || claim.is_needed(&self.log.partition),
            Role::Failed => false,
        };
        if is_needed { Some(claim) } else { None }
    }

    fn check_epoch(&self, expected: Option<LeaderEpoch>) -> Result<()> {
        let Some(epoch) = expected else { return Ok(()) };
        let Some(assignment) = &self.assignment else { return Ok(()) };
        let current = assignment.state.leader_epoch;
        if epoch == current {
            return Ok(());
        }
        let partition = self.log.partition.name().clone();
        Err(if epoch < current {
            Error::Other(OtherError::FencedLeaderEpoch { partition, epoch, current })
        } else {
            Error::Other(OtherError::UnknownLeaderEpoch { partition, epoch, current })
        })
    }
}

impl ReplicaRole for ClusterReplica {
    fn write_queue(&self) -> &Arc<JobQueue> {
        &self.io.writes
    }

    fn request_queue(&self) -> &Arc<JobQueue> {
        &self.io.requests
    }

    fn append_events(&self, batch: &mut BatchBuilder, expected: AppendPreconditions) -> Result<AppendInfo<'_>> {
        self.append_and_offer(|| {
            let appended = self.partition.seal_and_append(batch, AppendOrigin::Coordinator, expected)?;
            let stored = if appended.duplicate { None } else { Some(batch.sealed_bytes_mut().to_vec()) };
            Ok((appended, stored))
        })
    }

    fn append_marker(
        &self,
        marker: &EndTxnMarker,
        version: TransactionVersion,
        leader_epoch: Option<LeaderEpoch>,
    ) -> Result<AppendInfo<'_>> {
        self.append_and_offer(|| self.partition.append_marker_in_epoch(marker, version, leader_epoch))
    }

    fn check_leader(&self, expected: Option<LeaderEpoch>) -> Result<()> {
        // Callers rely on this check to reflect all metadata that the node has applied.
        let mut state = self.state.lock();
        if state.is_role_outdated() {
            return Err(Error::NotLeader { partition: self.partition.name().clone() });
        }
        state.leader(expected)?;
        Ok(())
    }

    fn check_readable_follower(&self, expected: Option<LeaderEpoch>) -> Result<()> {
        let state = self.state.lock();
        state.check_epoch(expected)?;
        if let Role::Follower(follower) = &state.role
            && self.partition.health().is_writable()
            && !self.partition.corruption().needs_repair()
            && !follower.is_stalled(self.executor.running_time())
        {
            return Ok(());
        }
        Err(Error::NotLeader { partition: self.partition.name().clone() })
    }

    fn check_min_isr(&self) -> Result<()> {
        self.with_leader(None, |leader, log| leader.check_min_isr(&log.partition))
    }

    fn check_offsets_available(&self) -> Result<()> {
        self.with_leader(None, |leader, log| leader.check_offsets_available(&log.partition))
    }

    fn poll_committed(&self, ticket: AppendTicket) -> Option<Result<()>> {
        if let Some(result) = self.partition.replication().poll_committed(ticket) {
            return Some(result);
        }
        match self.with_leader(None, |leader, log| Ok(leader.commit_error(&log.partition))) {
            Ok(Some(error)) => Some(Err(error)),
            Ok(None) | Err(_) => None,
        }
    }

    fn leadership_confirmed_at(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        self.with_leader(None, |leader, _| Ok(leader.confirmed_at(now))).ok().flatten()
    }

    fn earliest_follower_start(&self) -> Option<(Offset, NodeId)> {
        let state = self.state.lock();
        let Role::Leader(leader) = &state.role else { return None };
        leader.earliest_follower_start()
    }

    fn copied_offset(&self) -> Option<Offset> {
        let state = self.state.lock();
        let Role::Leader(leader) = &state.role else { return None };
        let assignment = state.assignment.as_ref()?;
        let reassignment = assignment.reassignment.as_ref()?;
        let mut slowest = self.partition.log_end_offset();
        for &node in &reassignment.target {
            if let Some(fetch_offset) = leader.fetch_offset(node) {
                slowest = slowest.min(fetch_offset);
            }
        }
        Some(slowest.max(self.partition.log_state().local_log_start))
    }
}

impl Replica {
    pub(crate) fn in_cluster(replica: Arc<ClusterReplica>) -> Arc<Self> {
        let partition = replica.partition().clone();
        let changed = replica.changed().clone();
        Self::with_role(partition, changed, replica)
    }

    /// Returns the queues for the reads and writes of tasks. Fails in a standalone log.
    pub(crate) fn io(&self) -> Result<&ReplicaIo> {
        self.cluster().map(ClusterReplica::io).ok_or(Error::Internal { reason: "a standalone replica has no workers" })
    }

    /// Fails if the replica is a stranded leader, or if it hangs and would block the thread of a client's connection.
    pub(crate) fn check_serves_kafka_clients(&self) -> Result<()> {
        let Some(replica) = self.cluster() else { return Ok(()) };
        let disk = replica.state.lock().latest_assignment().map(|assignment| assignment.disk);
        if disk == Some(ReplicaDisk::Hung) || !replica.successors().is_empty() {
            return Err(Error::NotLeader { partition: self.partition().name().clone() });
        }
        Ok(())
    }

    /// Returns the replication state, or `None` in a standalone log.
    pub(crate) fn cluster(&self) -> Option<&ClusterReplica> {
        let role: &dyn Any = self.role()?;
        role.downcast_ref()
    }
}
