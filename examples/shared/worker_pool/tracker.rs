//! Tracks completed jobs and partition ownership, and detects violations of the consumer group guarantees.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::WORKER_TIMEOUT;

/// State shared by all workers.
#[derive(Default)]
pub(crate) struct Tracker {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The `(customer, job)` pairs processed so far.
    completed: BTreeSet<(u64, u64)>,
    duplicates: u64,
    /// The number of jobs by worker id.
    job_counts: BTreeMap<usize, u64>,
    /// The id of the worker that owns each partition.
    owners: BTreeMap<u32, usize>,
    last_poll: BTreeMap<usize, Instant>,
    first_violation: Option<String>,
}

impl Tracker {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Restarts the worker's timeout.
    pub(crate) fn record_poll(&self, worker: usize) {
        self.state().last_poll.insert(worker, Instant::now());
    }

    pub(crate) fn record_assignment(&self, worker: usize, partition: u32) {
        let mut state = self.state();
        let previous = state.owners.insert(partition, worker);
        // A worker that timed out has been removed from the group, even if it has not noticed yet.
        if let Some(previous) = previous.filter(|previous| *previous != worker && state.is_alive(*previous)) {
            state.report_violation(format!(
                "partition {partition} was assigned to worker {worker} while worker {previous} owned it"
            ));
        }
    }

    pub(crate) fn record_revocation(&self, worker: usize, partition: u32) {
        let mut state = self.state();
        if state.owners.get(&partition) == Some(&worker) {
            state.owners.remove(&partition);
        }
    }

    /// Releases all of the worker's partitions.
    pub(crate) fn record_exit(&self, worker: usize) {
        self.state().owners.retain(|_, owner| *owner != worker);
    }

    /// Records a completed job, checking partition ownership and per-customer order.
    pub(crate) fn record_job(&self, worker: usize, partition: u32, customer: u64, job: u64) {
        let mut state = self.state();
        let owner = state.owners.get(&partition).copied();
        if owner != Some(worker) && state.is_alive(worker) {
            state.report_violation(format!(
                "worker {worker} processed a job from partition {partition}, which is owned by {owner:?}"
            ));
        }
        let is_in_order = job == 0 || state.completed.contains(&(customer, job - 1));
        if !is_in_order {
            state.report_violation(format!("job {job} of customer {customer} was processed out of order"));
        }
        state.duplicates += u64::from(!state.completed.insert((customer, job)));
        *state.job_counts.entry(worker).or_default() += 1;
    }

    pub(crate) fn completed_count(&self) -> u64 {
        self.state().completed.len() as u64
    }

    pub(crate) fn duplicate_count(&self) -> u64 {
        self.state().duplicates
    }

    /// Returns the number of jobs that each worker completed since the last call.
    pub(crate) fn take_job_counts(&self) -> BTreeMap<usize, u64> {
        std::mem::take(&mut self.state().job_counts)
    }

    pub(crate) fn first_violation(&self) -> Option<String> {
        self.state().first_violation.clone()
    }
}

impl State {
    /// Returns whether the worker has polled recently enough to still be a member of the group.
    fn is_alive(&self, worker: usize) -> bool {
        self.last_poll.get(&worker).is_some_and(|last_poll| last_poll.elapsed() < WORKER_TIMEOUT)
    }

    fn report_violation(&mut self, message: String) {
        self.first_violation.get_or_insert(message);
    }
}
