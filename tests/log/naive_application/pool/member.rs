//! One instance of the service: the guide's loop for concurrent handlers, and its pool.

use std::collections::BTreeSet;
use std::time::Duration;

use taffrail::consumer::ProcessingOrder;
use taffrail::{Consumer, Error, ErrorKind, Log, NodeId, Offset, Result};

use super::handlers::{Backend, Dependency, Pool};
use super::model::MemberId;
use super::plan::{Commits, Plan};
use super::{GROUP, JOBS, SECOND};

/// Ends a turn even if the polls keep returning records.
const MAX_POLLS_PER_TURN: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Healthy,
    /// Neither the loop nor the handlers run.
    Frozen,
    /// The loop runs, but the member can lose its partitions at any time.
    Failing,
    /// The fault is over. Calls may still report it, until the member receives a record.
    Recovering,
}

/// A way to stop that may repeat finished work.
#[derive(Clone, Copy, Debug)]
pub(super) enum Crash {
    Drop,
    Close,
    /// The timeout of a graceful stop expires, and the handlers continue.
    Timeout,
}

pub(super) struct Member {
    pub(super) id: MemberId,
    pub(super) node: NodeId,
    pub(super) health: Health,
    consumer: Consumer,
    commits: Commits,
    pool: Pool,
}

impl Member {
    pub(super) fn start(id: MemberId, node: NodeId, log: &Log, plan: &Plan) -> Self {
        let mut builder = log.consumer(GROUP).subscribe([JOBS]).max_poll_interval(plan.max_poll_interval);
        if plan.commits == Commits::Automatic {
            builder = builder.auto_commit(SECOND);
        }
        if let Some(limits) = plan.limits {
            builder = builder.max_pending_records(limits.records).max_pending_bytes(limits.bytes);
        }
        if !plan.is_ordered {
            builder = builder.processing_order(ProcessingOrder::Unordered);
        }
        let consumer = builder.open().unwrap();
        Self { id, node, health: Health::Healthy, consumer, commits: plan.commits, pool: Pool::default() }
    }

    pub(super) fn assignment(&self) -> BTreeSet<u32> {
        self.consumer.assignment().iter().map(|assigned| assigned.partition).collect()
    }

    pub(super) fn group_member_id(&self) -> Option<String> {
        self.consumer.member_id()
    }

    /// Lets the handlers work for `duration`, and then polls until no record is ready.
    pub(super) fn take_turn(&mut self, duration: Duration, backend: &mut Backend) {
        if self.health == Health::Frozen {
            return;
        }
        self.pool.run_for(duration, backend);
        for _ in 0..MAX_POLLS_PER_TURN {
            let count = self.poll(backend);
            if count == 0 {
                break;
            }
            if backend.dependency.is_instant() {
                backend.model.check_memory(self.id);
                self.pool.finish(backend);
            }
        }
        backend.model.check_memory(self.id);
        // One commit stands for those of all polls in this turn, which saves real time.
        if self.commits == Commits::AfterEachPoll {
            self.commit();
        }
    }

    fn commit(&mut self) {
        if self.health == Health::Failing {
            // The members share one thread, so a commit that waits for an unreachable node would stop them all.
            self.consumer.commit_with_callback(|_| {});
        } else {
            check_result(self.health, self.consumer.commit());
        }
    }

    /// Returns the number of records.
    fn poll(&mut self, backend: &mut Backend) -> usize {
        let result = self.consumer.poll_pending(Duration::ZERO);
        backend.model.check_assignment(self.id, &self.assignment());
        let records = match result {
            Ok(records) => records,
            Err(error) => {
                self.handle_poll_error(error, backend);
                return 0;
            }
        };
        let count = records.len();
        for record in records {
            self.pool.push(backend.receive(self.id, record));
        }
        match self.health {
            Health::Failing => backend.model.excuse(self.id),
            Health::Recovering if count > 0 => self.health = Health::Healthy,
            _ => {}
        }
        count
    }

    fn handle_poll_error(&mut self, error: Error, backend: &mut Backend) {
        match error {
            // This is what the error's message suggests.
            Error::OffsetOutOfRange { partition, log_start_offset, .. } => {
                backend.model.partition(partition.partition).check_log_start(log_start_offset.0);
                self.seek(partition.partition, log_start_offset.0, backend);
            }
            error => check_result(self.health, Err(error)),
        }
    }

    pub(super) fn seek(&mut self, partition: u32, target: u64, backend: &mut Backend) {
        let result = self.consumer.seek((JOBS, partition), Offset(target));
        if result.is_ok() {
            backend.model.partition(partition).seek(self.id, target);
        }
        check_result(self.health, result);
    }

    /// The call blocks this thread, so the pool finishes first, and `wait` lets the backoffs of its failures pass.
    pub(super) fn stop_gracefully(mut self, backend: &mut Backend, wait: impl FnOnce(Duration)) {
        self.pool.finish(backend);
        wait(SECOND);
        let dependency = std::mem::replace(&mut backend.dependency, Dependency::Ideal);
        let result = self.consumer.close_gracefully(20 * SECOND, |record| {
            let task = backend.receive(self.id, record);
            backend.handle(task);
        });
        backend.dependency = dependency;
        check_result(self.health, result);
        backend.model.check_assignment(self.id, &BTreeSet::new());
    }

    pub(super) fn crash(mut self, crash: Crash, backend: &mut Backend) {
        backend.model.excuse(self.id);
        match crash {
            Crash::Drop => drop(self.consumer),
            Crash::Close => check_result(self.health, self.consumer.close()),
            Crash::Timeout => {
                let dispatch = |record| self.pool.push(backend.receive(self.id, record));
                let result = self.consumer.close_gracefully(Duration::ZERO, dispatch);
                if !matches!(result, Err(Error::UnfinishedRecord { .. })) {
                    check_result(self.health, result);
                }
                backend.model.excuse(self.id);
                backend.model.check_assignment(self.id, &BTreeSet::new());
                self.pool.finish(backend);
            }
        }
    }
}

/// Only a member that has had a fault may see an error, and the error must describe that fault.
fn check_result(health: Health, result: Result<()>) {
    let Err(error) = result else { return };
    let is_removal = matches!(error, Error::UnknownMemberId { .. } | Error::FencedMemberEpoch { .. });
    let is_expected = health != Health::Healthy && (is_removal || error.kind() == ErrorKind::Retriable);
    assert!(is_expected, "the loop sees an error: {error}");
}
