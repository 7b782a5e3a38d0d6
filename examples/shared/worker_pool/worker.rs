//! The worker loop: poll, process and commit until signalled to stop.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use taffrail::consumer::{RebalanceContext, RebalanceListener};
use taffrail::{Error, Log, Result, TopicPartition};

use super::tracker::Tracker;
use super::{GROUP, Scenario, TOPIC, WORKER_TIMEOUT};

/// Tells a worker when and how to stop.
#[derive(Default)]
pub(crate) struct StopSignal(Mutex<Option<Scenario>>);

impl StopSignal {
    pub(crate) fn set(&self, scenario: Scenario) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(scenario);
    }

    fn get(&self) -> Option<Scenario> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Reports assignment changes to the [`Tracker`].
struct AssignmentListener {
    tracker: Arc<Tracker>,
    worker_id: usize,
}

impl RebalanceListener for AssignmentListener {
    fn on_partitions_assigned(&mut self, _: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> Result<()> {
        for topic_partition in partitions {
            self.tracker.record_assignment(self.worker_id, topic_partition.partition);
        }
        Ok(())
    }

    fn on_partitions_revoked(&mut self, _: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> Result<()> {
        for topic_partition in partitions {
            self.tracker.record_revocation(self.worker_id, topic_partition.partition);
        }
        Ok(())
    }
}

pub(crate) fn run(log: &Log, tracker: &Arc<Tracker>, worker_id: usize, stop_signal: &StopSignal) -> Result<()> {
    let listener = AssignmentListener { tracker: Arc::clone(tracker), worker_id };
    let builder = log.consumer(GROUP).subscribe([TOPIC]).client_id(format!("worker-{worker_id}")).max_bytes(2_000);
    let mut consumer = builder
        .max_poll_interval(WORKER_TIMEOUT)
        .session_timeout(WORKER_TIMEOUT)
        .rebalance_listener(listener)
        .open()?;
    loop {
        tracker.record_poll(worker_id);
        let jobs = consumer.poll(Duration::from_millis(20))?;
        for job in &jobs {
            // The value has the form "customer:job".
            let ids = job.value_str().and_then(|text| text.split_once(':'));
            let ids = ids.and_then(|(customer, job)| Some((customer.parse().ok()?, job.parse().ok()?)));
            let (customer, job) = ids.unwrap_or_default();
            tracker.record_job(worker_id, jobs.partition(), customer, job);
        }
        match stop_signal.get() {
            None => ignore_fenced(consumer.commit())?,
            Some(Scenario::Leave | Scenario::Join) => {
                ignore_fenced(consumer.commit())?;
                tracker.record_exit(worker_id);
                return consumer.close();
            }
            Some(Scenario::Crash) => {
                tracker.record_exit(worker_id);
                return Ok(());
            }
            Some(Scenario::Hang) => {
                // Leak the consumer so that it neither polls nor leaves the group.
                std::mem::forget(consumer);
                return Ok(());
            }
        }
    }
}

/// Ignores a commit that was rejected because the worker timed out, as can happen on a busy machine. The uncommitted
/// jobs are processed again.
fn ignore_fenced(result: Result<()>) -> Result<()> {
    match result {
        Err(Error::UnknownMemberId { .. } | Error::FencedMemberEpoch { .. } | Error::StaleMemberEpoch { .. }) => Ok(()),
        other => other,
    }
}
