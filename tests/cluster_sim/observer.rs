//! Wraps the default replication protocol to report role changes and high watermark advances to the model immediately.

use taffrail::Replication;
use taffrail::clock::MonotonicTime;
use taffrail::cluster::replication::{
    Fetch, FetchDecision, FetchPosition, FetchResponse, FollowerAction, IsrChange, IsrOutcome, IsrReplication,
    LeaderOutput, LogView, PartitionMetadata, ReplicationContext,
};
use taffrail::types::NodeId;

use crate::model::{Damage, Process, SharedModel};
use crate::plan::PartitionId;

#[derive(Debug)]
struct Observer {
    inner: IsrReplication,
    model: SharedModel,
    node: u32,
    id: PartitionId,
    isr_size: usize,
}

/// Creates the replication protocol for a replica that a node has just opened. Wraps it only if the model tracks the
/// partition.
pub(crate) fn create(model: &SharedModel, context: &ReplicationContext) -> Box<dyn Replication> {
    let inner = IsrReplication::new(context);
    let name = &context.partition;
    let node = context.node_id.0;
    let has_disk_errors = model.lock().damaged.get(&node) == Some(&Damage::DiskErrors);
    match model.lock().partitions.iter_mut().find(|(id, _)| **id == (name.topic.as_str(), name.partition)) {
        Some((&id, partition)) => {
            // The partition may have been moved off this node and back, so discard the model's old replica.
            partition.forget_replica(node);
            if !has_disk_errors {
                partition.damage_since_open.remove(&node);
            }
            Box::new(Observer { inner, model: model.clone(), node, id, isr_size: 0 })
        }
        None => Box::new(inner),
    }
}

impl Replication for Observer {
    fn on_metadata(&mut self, metadata: &PartitionMetadata<'_>, log: &LogView<'_>, now: MonotonicTime) {
        self.inner.on_metadata(metadata, log, now);
        self.isr_size = metadata.state.isr.len();
        let model = &mut *self.model.lock();
        if model.processes.get(&self.node).is_some_and(Process::is_alive) {
            let partition = model.partitions.get_mut(&self.id).unwrap();
            partition.on_state(metadata.state, &mut model.trace);
            let epoch = metadata.state.partition_epoch;
            let previous = partition.applied_epochs.insert(self.node, epoch);
            assert!(previous <= Some(epoch), "the partition epoch of {:?} on node {} decreased", self.id, self.node);
            partition.check_electable(&model.damaged);
        }
    }

    fn on_fetch(&mut self, fetch: &Fetch, log: &LogView<'_>, now: MonotonicTime) -> FetchDecision {
        self.inner.on_fetch(fetch, log, now)
    }

    fn on_isr_outcome(&mut self, change: &IsrChange, outcome: IsrOutcome, now: MonotonicTime) {
        self.inner.on_isr_outcome(change, outcome, now);
        if outcome == IsrOutcome::Accepted {
            self.model.lock().partitions[&self.id].on_isr_change_accepted(change);
        }
    }

    fn waits_for(&self, follower: NodeId, now: MonotonicTime) -> bool {
        self.inner.waits_for(follower, now)
    }

    fn poll(&mut self, log: &LogView<'_>, now: MonotonicTime) -> LeaderOutput {
        let output = self.inner.poll(log, now);
        if output.high_watermark > log.high_watermark {
            let model = &mut *self.model.lock();
            model.trace.log(format_args!("node {} commits {:?} up to {}", self.node, self.id, output.high_watermark));
            let partition = model.partitions.get_mut(&self.id).unwrap();
            partition.on_commit(self.node, output.high_watermark, self.isr_size, &mut model.history, &model.damaged);
            partition.check_electable(&model.damaged);
        }
        output
    }

    fn fetch_position(&mut self, log: &LogView<'_>) -> FetchPosition {
        self.inner.fetch_position(log)
    }

    fn on_fetch_response(&mut self, response: &FetchResponse, log: &LogView<'_>) -> FollowerAction {
        let action = self.inner.on_fetch_response(response, log);
        let event = match response.decision {
            FetchDecision::Serve => return action,
            FetchDecision::Diverging { .. } => "diverging followers",
            FetchDecision::OutOfRange => "followers out of range",
            other => panic!("unknown decision {other:?}"),
        };
        let trace = &mut self.model.lock().trace;
        trace.log(format_args!(
            "node {} decides {action:?} for {:?} with {log:?} after {response:?}",
            self.node, self.id
        ));
        trace.count(event);
        action
    }
}
