//! The simulator's model of the cluster, against which replicas and client results are checked.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use taffrail::consumer::PartitionRecords;
use taffrail::record::RecordView;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::types::{IsolationLevel, NodeId};
use taffrail::{Log, Offset};

use crate::committed_log::record_id;
use crate::expiry::AgeModel;
use crate::history::History;
use crate::metadata::MetadataModel;
use crate::plan::{PartitionId, Plan, USER_PARTITIONS};
use crate::replicas::{PartitionModel, Replica};
#[cfg(feature = "tiering")]
use crate::tier::model::TierModel;
use crate::trace::Trace;

/// A node's process, from its start until it is killed or stopped.
#[derive(Clone)]
pub(crate) struct Process {
    pub(crate) node: u32,
    pub(crate) log: Log,
    pub(crate) storage: MemoryStorage,
}

impl Process {
    /// Returns `false` once the process is killed. The simulator then ignores the results of its calls, because no
    /// application would see them.
    pub(crate) fn is_alive(&self) -> bool {
        !self.storage.is_killed()
    }
}

/// The reason why a node's replicas may lack committed records without the controller knowing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Damage {
    /// The node lost its disk or unsynced writes. This state lasts until the node has registered again, and each of its
    /// replicas is repaired, and either in sync or no candidate for an election.
    LostData,
    /// The node's disk is an old copy. This state lasts until all of the node's replicas are in sync.
    Rollback,
    /// The node's disk returns errors. This state lasts until the errors stop and all of the node's replicas are in
    /// sync.
    DiskErrors,
    /// A segment is corrupt or missing. This state lasts until all of the node's replicas are verified and in sync.
    Corruption,
}

pub(crate) struct Model {
    pub(crate) trace: Trace,
    pub(crate) history: History,
    pub(crate) ages: AgeModel,
    pub(crate) metadata: MetadataModel,
    pub(crate) partitions: BTreeMap<PartitionId, PartitionModel>,
    pub(crate) processes: BTreeMap<u32, Process>,
    /// The nodes whose replicas may lack committed records, by node id.
    pub(crate) damaged: BTreeMap<u32, Damage>,
    #[cfg_attr(not(feature = "tiering"), allow(dead_code, reason = "only the checks of the bucket read it"))]
    pub(crate) has_had_rollback: bool,
    #[cfg(feature = "tiering")]
    pub(crate) tier: Option<TierModel>,
}

impl Model {
    /// Ends the run and returns its trace. Also removes the processes, which form a reference cycle with the model.
    pub(crate) fn take_trace(&mut self) -> Trace {
        // Leak the processes, because closing a node that has panicked could panic again. After a successful run, there
        // are no processes left.
        std::mem::take(&mut self.processes).into_values().for_each(std::mem::forget);
        std::mem::take(&mut self.trace)
    }

    pub(crate) fn remove_process(&mut self, node: u32) -> Option<Process> {
        for partition in self.partitions.values_mut() {
            partition.forget_replica(node);
        }
        self.processes.remove(&node)
    }

    /// Updates the partition states from the metadata of all nodes, including those that hold no replica.
    pub(crate) fn refresh_states(&mut self) {
        for process in self.processes.values().filter(|process| process.is_alive()) {
            for (&(topic, index), partition) in &mut self.partitions {
                if let Ok(states) = process.log.partition_states(topic) {
                    let state = &states[index as usize];
                    partition.on_state(state, &mut self.trace);
                    if !state.replicas.contains(&NodeId(process.node)) && partition.forget_replica(process.node) {
                        self.trace.count("replicas deleted");
                    }
                }
            }
        }
    }

    /// Starts tracking the replicas that nodes have opened since the last call, and checks the invariants of all
    /// replicas.
    pub(crate) fn check(&mut self) {
        for (&(topic, index), partition) in &mut self.partitions {
            if partition.replicas.len() < partition.applied_epochs.len() {
                for process in partition.applied_epochs.keys().filter_map(|node| self.processes.get(node)) {
                    // Check first that the node knows the topic, because `Log::partition` would block otherwise.
                    if process.log.partition_states(topic).is_ok()
                        && let Ok(replica) = process.log.raw_partition(topic, index)
                    {
                        partition
                            .replicas
                            .entry(process.node)
                            .or_insert(Replica::new(replica, process.storage.clone()));
                    }
                }
            }
            partition.check(&mut self.history, &self.damaged);
        }
        #[cfg(feature = "tiering")]
        if let Some(tier) = &mut self.tier {
            tier.check(&mut self.partitions, &mut self.history, &mut self.trace);
        }
    }

    /// Returns the model of the tier. The run must be tiered.
    #[cfg(feature = "tiering")]
    pub(crate) fn tier(&mut self) -> &mut TierModel {
        self.tier.as_mut().unwrap()
    }

    /// Checks the result of a poll from `position`.
    pub(crate) fn check_poll(&mut self, position: Offset, records: &PartitionRecords, isolation: IsolationLevel) {
        let views: Vec<RecordView<'_>> = records.iter().map(|record| *record).collect();
        self.check_records(partition_of(records), position..records.next_offset(), &views, isolation);
    }

    /// Checks that `records` are what a poll must return for the offsets in `range`.
    pub(crate) fn check_records(
        &mut self,
        id: PartitionId,
        range: Range<Offset>,
        records: &[RecordView<'_>],
        isolation: IsolationLevel,
    ) {
        self.check();
        let offsets: Vec<_> = records.iter().map(RecordView::offset).collect();
        self.partitions[&id].check_read(range, &offsets, isolation);
        for record in records {
            let (entry, _) = self.partitions[&id].log.get(record.offset()).unwrap();
            assert_eq!(record_id(record), entry.id, "inconsistent offsets: a poll of {id:?} at {}", entry.offset);
        }
        self.trace.count("polls with records");
    }
}

pub(crate) fn partition_of(records: &PartitionRecords) -> PartitionId {
    USER_PARTITIONS.into_iter().find(|id| *id == (records.topic(), records.partition())).unwrap()
}

/// The model, shared with the callbacks that the nodes invoke. It must not be locked while a node runs.
#[derive(Clone)]
pub(crate) struct SharedModel(Arc<Mutex<Model>>);

impl SharedModel {
    pub(crate) fn new(plan: Plan) -> Self {
        let partitions = plan.partitions().map(|id| (id, PartitionModel::new(id, plan))).collect();
        let (history, metadata, processes, damaged) = Default::default();
        Self(Arc::new(Mutex::new(Model {
            trace: Trace::new(),
            history,
            ages: AgeModel::default(),
            metadata,
            partitions,
            processes,
            damaged,
            has_had_rollback: false,
            #[cfg(feature = "tiering")]
            tier: TierModel::new(plan),
        })))
    }

    #[track_caller]
    pub(crate) fn lock(&self) -> MutexGuard<'_, Model> {
        self.0.try_lock().expect("the model should not be locked")
    }

    /// Returns `true` if the model is locked, which means that the simulator's own code is running rather than a node.
    pub(crate) fn is_locked(&self) -> bool {
        self.0.is_locked()
    }
}

impl fmt::Debug for SharedModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedModel").finish_non_exhaustive()
    }
}
