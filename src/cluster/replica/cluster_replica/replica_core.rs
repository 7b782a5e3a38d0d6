//! [`ReplicaCore`], which owns a replica's locks and polls the replica after each change.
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

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::{Poll, Waker};
use std::time::Duration;

use super::state::{ReplicaState, Role};
use crate::clock::MonotonicTime;
use crate::cluster::replica::controller_queues::ControllerQueues;
use crate::cluster::replica::replica_io::ReplicaIo;
use crate::cluster::replication::Replication;
use crate::error::Error;
use crate::ids::PartitionId;
use crate::partition::Partition;
use crate::runtime::executor::{Executor, LazyTimer, current_waker};
use crate::runtime::next_deadline::earlier;
use crate::runtime::partition_workers::PartitionWorkers;
use crate::util::memory_budget::MemoryBudget;
use crate::util::sync::{Mutex, MutexGuard, Notify, RwLock};
use crate::util::trace;

/// The delay before the next poll if the replication protocol returns a deadline that has already passed. It prevents a
/// busy loop.
const OVERDUE_POLL_DELAY: Duration = Duration::from_millis(10);

thread_local! {
    /// The address of the replica whose partition this thread is changing, and that it will poll afterwards, or 0. See
    /// [`SuppressedWakeups`].
    static CHANGING: Cell<usize> = const { Cell::new(0) };
}

/// What all parts of a replica share.
#[derive(Debug)]
pub(super) struct ReplicaCore {
    pub(super) id: PartitionId,
    pub(super) partition: Partition,
    pub(super) executor: Arc<Executor>,
    pub(super) controller: Arc<ControllerQueues>,
    pub(super) io: ReplicaIo,
    /// The budget of all tail caches of the node.
    pub(super) cache_budget: Arc<MemoryBudget>,
    /// Keeps a follower's writes, which run without the `state` lock, apart from role changes and recoveries. The
    /// writes share the gate, and the others take it exclusively. Acquired before `state`.
    pub(super) write_gate: RwLock<()>,
    pub(super) state: Mutex<ReplicaState>,
    /// Fires when the role or the watched offsets change.
    pub(super) changed: Notify,
    /// Fires whenever [`Self::run`] has polled the replica, as it does after each sync.
    task_polled: Notify,
    /// Wakes [`Self::run`].
    waker: OnceLock<Waker>,
}

impl ReplicaCore {
    pub(super) fn new(
        id: PartitionId,
        partition: Partition,
        replication: Box<dyn Replication>,
        executor: Arc<Executor>,
        workers: &Arc<PartitionWorkers>,
        cache_budget: Arc<MemoryBudget>,
        controller: Arc<ControllerQueues>,
    ) -> Self {
        let state = Mutex::new(ReplicaState::new(id, partition.clone(), replication));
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

    /// Waits until all records are durable. Does not request a sync.
    pub(super) async fn until_durable(&self) {
        self.task_polled.until_true(|| !self.partition.flusher().needs_flush()).await;
    }

    /// Polls the replica at its deadlines, and after the changes of threads that do not poll it themselves.
    pub(super) async fn run(&self) {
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

    /// Keeps this thread's changes to the partition from waking the replica's task, until the guard is dropped.
    pub(super) fn suppress_task_wakeups(&self) -> SuppressedWakeups {
        SuppressedWakeups { previous: CHANGING.replace(self.address()) }
    }

    /// Makes the replica's task poll it.
    pub(super) fn wake(&self) {
        if let Some(waker) = self.waker.get() {
            waker.wake_by_ref();
        }
    }

    /// Polls the replica on this thread. Wakes its task only if that must set an earlier timer.
    pub(super) fn poll(&self, mut state: MutexGuard<'_, ReplicaState>, now: MonotonicTime) {
        let deadline = self.poll_state(&mut state, now);
        let task_deadline = earlier(state.task_deadline, deadline);
        if task_deadline != state.task_deadline {
            state.task_deadline = task_deadline;
            self.wake();
        }
        self.unlock_and_notify(state, now);
    }

    /// Handles any problem of the partition, and polls the role. Returns the next time to poll.
    fn poll_state(&self, state: &mut ReplicaState, now: MonotonicTime) -> Option<MonotonicTime> {
        self.fail_if_poisoned(state, now);
        state.request_repair(&self.controller);
        self.handle_failed_writes(state, now);
        let role_deadline = self.poll_role(state, now);
        let deadline = earlier(role_deadline, state.log.writes.next_probe())?;
        if deadline > now { Some(deadline) } else { Some(now.after(OVERDUE_POLL_DELAY)) }
    }

    /// Polls the leader or the follower. Returns the next time to poll it.
    fn poll_role(&self, state: &mut ReplicaState, now: MonotonicTime) -> Option<MonotonicTime> {
        match &mut state.role {
            Role::Leader(leader) => {
                let _suppressed = self.suppress_task_wakeups();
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
    fn unlock_and_notify(&self, mut state: MutexGuard<'_, ReplicaState>, now: MonotonicTime) {
        let waiters_must_fail = match &state.role {
            // Nothing is committed while the replication protocol returns invalid results.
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

    /// Fails the replica if its partition is *poisoned*: after an error, it accepts no writes until it is recovered.
    fn fail_if_poisoned(&self, state: &mut ReplicaState, now: MonotonicTime) {
        if !self.partition.health().is_writable()
            && let Some(cause) = self.partition.poison_cause()
        {
            if !matches!(state.role, Role::Failed) {
                state.log.writes.on_failure(&self.partition, /* bytes */ 0, &cause, now);
            }
            self.fail(state, &cause);
        }
    }

    /// Takes the replica out of its role until it has recovered.
    pub(super) fn fail(&self, state: &mut ReplicaState, cause: &Error) {
        if !matches!(state.role, Role::Failed) {
            trace::warn!(self.partition, error = &cause, "taking the replica offline to recover it");
            // Suppose that the replica has all committed records, and fails only because the process lacks file
            // descriptors or memory. Its files are then undamaged. Remember where the log ends, so that the recovery
            // can show that nothing was lost.
            let has_all_committed = state.assignment.as_ref().is_some_and(|own| own.state.is_trusted(own.node_id));
            let is_only_interrupted = has_all_committed && cause.is_shortage();
            state.log_end_at_shortage = is_only_interrupted.then(|| self.partition.log_end_offset());
            self.controller.failures.push(self.id);
            self.wake();
        }
        state.set_role(Role::Failed);
    }

    /// Records a failed write, and fails the replica if its files were removed. Otherwise the replica asks to leave the
    /// ISR, and makes test writes (*probes*) until one succeeds. Queues the next probe if it is due.
    fn handle_failed_writes(&self, state: &mut ReplicaState, now: MonotonicTime) {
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
        state.report_if_unwritable(&self.controller);
    }

    pub(super) fn record_failed_write(&self, error: &Error) {
        let mut state = self.state.lock();
        state.log.writes.on_failure(&self.partition, /* bytes */ 0, error, self.executor.running_time());
    }
}

/// While this guard exists, this thread's changes to a partition do not wake the task of its replica. The thread must
/// poll the replica afterwards.
pub(super) struct SuppressedWakeups {
    previous: usize,
}

impl Drop for SuppressedWakeups {
    fn drop(&mut self) {
        CHANGING.set(self.previous);
    }
}
