//! A thread pool with an unbounded queue, in virtual time.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use taffrail::clock::{Clock as _, ManualClock};
use taffrail::consumer::PendingRecord;

use super::model::{MemberId, Model, Outcome, Receipt};
use super::plan::Handlers;

/// The state of the dependency that all handlers call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dependency {
    /// Calls are as slow and as unreliable as the plan says.
    Normal,
    /// No call ends.
    Stalled,
    /// Every call fails.
    Down,
    /// Every call succeeds at once.
    Ideal,
    /// The same, except that the calls for one job fail, and the handlers never give up.
    Rejects { partition: u32, offset: u64 },
}

impl Dependency {
    pub(super) const fn is_instant(self) -> bool {
        matches!(self, Self::Ideal | Self::Rejects { .. })
    }
}

pub(super) struct Task {
    record: PendingRecord,
    receipt: Receipt,
}

/// What the handlers of all members share.
pub(super) struct Backend {
    pub(super) model: Model,
    pub(super) dependency: Dependency,
    pub(super) handlers: Handlers,
    pub(super) clock: Arc<ManualClock>,
    pub(super) random: Rng,
}

impl Backend {
    pub(super) fn receive(&mut self, member: MemberId, record: PendingRecord) -> Task {
        let partition = self.model.partition(record.partition());
        let receipt = partition.receive(member, record.offset().0, record.attempt(), self.clock.monotonic());
        Task { record, receipt }
    }

    fn random_call_time(&mut self) -> Duration {
        self.handlers.max_call_time * self.random.u32(..=10) / 10
    }

    fn choose_outcome(&mut self, record: &PendingRecord) -> Outcome {
        if self.handlers.skips_lost_records && record.is_lost() {
            return Outcome::Dropped;
        }
        let has_failed = match self.dependency {
            Dependency::Rejects { partition, offset }
                if (partition, offset) == (record.partition(), record.offset().0) =>
            {
                return Outcome::Dropped;
            }
            Dependency::Ideal | Dependency::Rejects { .. } => false,
            Dependency::Down | Dependency::Stalled => true,
            Dependency::Normal => self.handlers.failure_rate.is_some_and(|rate| self.random.u32(..rate) == 0),
        };
        if !has_failed {
            Outcome::Written
        } else if self.handlers.last_attempt.is_some_and(|last| record.attempt() >= last) {
            Outcome::GivenUp
        } else {
            Outcome::Dropped
        }
    }

    /// Ends the call of a handler.
    pub(super) fn handle(&mut self, Task { record, receipt }: Task) {
        let outcome = self.choose_outcome(&record);
        let partition = self.model.partition(receipt.partition);
        partition.check_loss(receipt, record.is_lost());
        partition.end_call(receipt, outcome, self.clock.monotonic());
        match outcome {
            Outcome::Written | Outcome::GivenUp => record.done(),
            Outcome::Dropped if self.handlers.panics => drop_in_panic(record),
            Outcome::Dropped => drop(record),
        }
    }
}

fn drop_in_panic(record: PendingRecord) {
    let handler = move || {
        let _record = record;
        // Unlike `panic!`, this prints nothing.
        resume_unwind(Box::new(()))
    };
    let _: Result<(), _> = catch_unwind(AssertUnwindSafe(handler));
}

struct Call {
    task: Task,
    ends_at: Duration,
}

#[derive(Default)]
pub(super) struct Pool {
    queue: VecDeque<Task>,
    running: Vec<Call>,
    /// The time for which the handlers have run.
    now: Duration,
}

impl Pool {
    pub(super) fn push(&mut self, task: Task) {
        self.queue.push_back(task);
    }

    /// Lets the handlers work for `duration`.
    pub(super) fn run_for(&mut self, duration: Duration, backend: &mut Backend) {
        if backend.dependency == Dependency::Stalled {
            return;
        }
        if backend.dependency.is_instant() {
            return self.finish(backend);
        }
        let deadline = self.now + duration;
        while self.end_next_call(deadline, backend) {}
        self.now = deadline;
    }

    /// Lets the handlers work until the queue is empty.
    pub(super) fn finish(&mut self, backend: &mut Backend) {
        while self.end_next_call(Duration::MAX, backend) {}
    }

    /// Returns `false` if no call ends by `deadline`.
    fn end_next_call(&mut self, deadline: Duration, backend: &mut Backend) -> bool {
        while self.running.len() < backend.handlers.count
            && let Some(task) = self.queue.pop_front()
        {
            self.running.push(Call { task, ends_at: self.now + backend.random_call_time() });
        }
        let next = self.running.iter().enumerate().min_by_key(|(_, call)| call.ends_at);
        let Some((index, _)) = next.filter(|(_, call)| call.ends_at <= deadline) else { return false };
        let call = self.running.swap_remove(index);
        self.now = call.ends_at;
        backend.handle(call.task);
        true
    }
}
