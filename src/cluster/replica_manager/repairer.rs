//! Restores the corrupt and missing ranges of the local replicas from other replicas.
//!
//! A corrupt replica keeps all of its valid batches, stays in the ISR and continues to replicate. Any replica can be
//! the source, even one that is out of sync or corrupt elsewhere. A partition therefore recovers completely as long as
//! each batch is valid on some replica.
//!
//! For a compacted log, copying a range is only the last resort, because replicas compact independently. If another
//! replica is complete and intact, the corrupt replica instead discards its log and fetches the whole log again. That
//! other replica scrubs its log first, because it may have corruption of its own that nothing has read yet.
//!
//! The repairer works in *rounds*, each of which tries every corrupt segment once. It copies the segment to a new file.
//! At each unreadable range, it asks the other replicas for a [`Patch`], which holds their batches for that range. The
//! copy finally replaces the segment. If no patch is available, the segment is *stalled* until a later round.
//! A replica with tiered storage then tries to download the range from the object store. Only after that attempt does
//! it use a last-resort patch for a compacted log, or report a loss.
//!
//! If no replica has a range, the operator acknowledges its loss on one replica. That replica writes new transaction
//! markers in place of the lost ones, and the other replicas copy the result. For that, it must know how those
//! transactions ended. A replica that has rebuilt its producer state from the corrupt log could only guess, so it
//! *delegates* the loss: it passes the acknowledgement on to a replica that still knows the outcomes.
//!
//! Batches that retention has deleted are not repaired, but a producer can still retry one, and the leader recognizes a
//! retry by its sequence number. After a start or a repair, a replica therefore asks the others for the sequence
//! numbers of the deleted batches. It keeps the answer only in memory, and asks again after every start.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::registry::Registry;
use crate::clock::MonotonicTime;
use crate::cluster::replica::{Assignment, ClusterReplica, ControllerQueues};
use crate::cluster::rpc::router::Router;
use crate::error::{Error, OtherError, Result, TimeoutReason};
use crate::ids::PartitionId;
use crate::partition::{Partition, Patch, RepairStep, ScrubCursor, ScrubStep, SegmentRepair, WantedRange};
use crate::protocol::{
    DeletedBatchesRequest, DeletedBatchesResponse, RepairFetchRequest, RepairFetchResponse, Request,
};
use crate::runtime::background_errors::{ERROR_LIFETIME, report_error};
use crate::runtime::executor::{Executor, Task};
use crate::types::{NodeId, Offset};
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::sync::Mutex;
use crate::util::{metrics, trace};

/// The pause between rounds, which limits the cost of a repair that cannot succeed yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const _: () = assert!(RETRY_INTERVAL.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");

/// Repairs one segment at a time.
pub(super) struct Repairer {
    pub(super) node_id: NodeId,
    pub(super) executor: Arc<Executor>,
    pub(super) router: Arc<Router>,
    pub(super) registry: Arc<Registry>,
    pub(super) queues: Arc<ControllerQueues>,
    pub(super) request_timeout: Duration,
    /// The nodes that have failed to respond in the current round.
    pub(super) unreachable: SortedSet<NodeId>,
    /// The running downloads. Their replicas are left out of the rounds.
    pub(super) downloads: SortedMap<PartitionId, Task<()>>,
}

/// The range at which the repair of each segment has stopped, by base offset.
type Stalled = SortedMap<Offset, WantedRange>;

enum SegmentOutcome {
    /// The segment no longer needs a repair.
    Intact,
    StalledAt(WantedRange),
}

/// One replica's answer to the request for a range.
enum Answer {
    Has {
        patch: Patch,
        is_intact: bool,
    },
    /// The replica lacks the range up to this offset, and may have the rest.
    LacksUpTo(Offset),
    InvalidPatch,
    Unavailable,
}

/// What the answers so far say about a range, while none of them has ended the search.
struct Evidence {
    /// The first patch for a compacted log that came from a source from which the whole log cannot be fetched again.
    last_resort: Option<Patch>,
    /// Whether a replica that has all committed records has failed to respond.
    awaits_trusted: bool,
    loss: Loss,
}

#[derive(Clone, Copy)]
enum Loss {
    /// Every source so far lacks the start of the range, up to this offset. If the range is 100..200, one source lacks
    /// 100..150 and another 100..120, then 100..120 is lost.
    UpTo(Offset),
    /// A source has given no usable answer, so it may have the range.
    Unproven,
}

impl Evidence {
    /// Decides the search for the `wanted` range of the segment at `base`, after every source has been asked.
    fn conclude(self, partition: &Partition, base: Offset, wanted: &WantedRange) -> Search {
        // The object store may have the range. Try it before a last resort, or the report of a loss.
        if partition.dir().awaits_download() {
            return Search::RetryLater;
        }
        if let Some(patch) = self.last_resort {
            return if self.awaits_trusted { Search::RetryLater } else { Search::Found(patch) };
        }
        let Loss::UpTo(lost_end) = self.loss else { return Search::RetryLater };
        // A truncation during the search may have removed the range. The rest of its segment can then be repaired.
        if !wanted.is_still_wanted(partition) {
            return Search::RetryLater;
        }
        report_loss(partition, base, wanted.offsets.start..lost_end)
    }
}

/// The result of asking the other replicas for a range.
enum Search {
    Found(Patch),
    /// The range is lost on all replicas up to this offset, and the operator has acknowledged the loss.
    Discard(Offset),
    /// The log is compacted, and another replica is complete and intact. The whole log must be fetched again.
    CopyWholeLog,
    /// The range cannot be restored in this round, because no replica has supplied it or a better source may appear.
    RetryLater,
}

impl Repairer {
    pub(super) async fn run(mut self) {
        let mut pending: SortedMap<PartitionId, Stalled> = SortedMap::new();
        loop {
            if pending.is_empty() {
                self.queues.repairs.ready().await;
            }
            for id in self.queues.repairs.drain() {
                pending.entry(id).or_default();
            }
            self.unreachable.clear();
            self.forget_finished_downloads();
            for (id, stalled) in std::mem::take(&mut pending) {
                let Some(replica) = self.registry.get(id) else { continue };
                let stalled = self.repair_replica(&replica, stalled).await;
                #[cfg(feature = "tiering")]
                self.start_download(&replica);
                if replica.partition().corruption().needs_repair() {
                    pending.insert(id, stalled);
                }
            }
            self.executor.sleep(RETRY_INTERVAL).await;
        }
    }

    /// Tries to repair each corrupt segment. Takes the stalled segments of the previous round, and returns those of
    /// this round.
    async fn repair_replica(&mut self, replica: &Arc<ClusterReplica>, mut previous: Stalled) -> Stalled {
        let partition = replica.partition();
        let mut stalled = Stalled::new();
        // An incomplete log lacks uploaded records, which must come from the object store first.
        let is_downloading = partition.corruption().is_incomplete() || self.downloads.contains_key(&replica.id());
        if is_downloading || working_assignment(replica).is_none() {
            self.queues.repairs.push(replica.id());
            return previous;
        }
        let segments = partition.corruption().corrupt_segments();
        // The sequence numbers of deleted batches are fetched after a segment is repaired, and if no segment is
        // corrupt. The second case includes a healthy replica, which comes here after each start.
        let mut needs_sequences = segments.is_empty();
        for base in segments {
            let stalled_at = previous.remove(&base);
            match self.repair_segment(replica, base, stalled_at).await {
                Ok(SegmentOutcome::Intact) => needs_sequences = true,
                Ok(SegmentOutcome::StalledAt(wanted)) => {
                    stalled.insert(base, wanted);
                }
                Err(error) => {
                    trace::warn!(partition, error = &error, "failed to repair the segment at offset {base}, retrying");
                }
            }
        }
        if needs_sequences {
            if let Err(error) = self.fetch_deleted_sequences(replica).await {
                trace::debug!(partition, error = &error, "failed to ask for the deleted batches, retrying");
                self.queues.repairs.push(replica.id());
            }
            // A replay rebuilds the partition state that was derived from corrupt data. A healthy replica has none.
            if partition.corruption().needs_repair() {
                let replica = Arc::clone(replica);
                self.executor.run_blocking(move || replica.health().replay_after_repair()).await;
            }
        }
        // Wake the fetches that wait for the repair.
        replica.changed().notify();
        stalled
    }

    /// Fetches the sequence numbers of deleted batches from each active replica that is *trusted*, which means that it
    /// has all committed records.
    async fn fetch_deleted_sequences(&mut self, replica: &ClusterReplica) -> Result<()> {
        let Some(Assignment { state, active_nodes, .. }) = replica.roles().assignment() else { return Ok(()) };
        let PartitionId { topic_id, index } = replica.id();
        let log_start_offset = replica.partition().log_state().local_log_start;
        // No batch has been deleted.
        if log_start_offset == Offset::ZERO {
            return Ok(());
        }
        let request = DeletedBatchesRequest { topic_id, partition: index, log_start_offset };
        let mut result = Ok(());
        for &node in &state.replicas {
            if node == self.node_id || !state.is_trusted(node) || !active_nodes.contains(node) {
                continue;
            }
            match self.call(node, &request).await {
                Ok(DeletedBatchesResponse { producer_snapshot }) => {
                    let partition = replica.partition().clone();
                    let restore = move || partition.replication().restore_producers(&producer_snapshot);
                    self.executor.run_blocking(restore).await?;
                }
                Err(error) => result = Err(error),
            }
        }
        result
    }

    async fn repair_segment(
        &mut self,
        replica: &ClusterReplica,
        base: Offset,
        stalled_at: Option<WantedRange>,
    ) -> Result<SegmentOutcome> {
        let partition = replica.partition().clone();
        let topic = &replica.partition().name().topic;
        // If the previous round stalled, first check that the missing range is available now. Otherwise, the segment
        // would be copied again only to stop at the same place.
        if let Some(wanted) = stalled_at
            && wanted.is_still_wanted(&partition)
        {
            match self.search(replica, base, &wanted).await {
                Search::Found(_) | Search::Discard(_) => {}
                Search::CopyWholeLog => {
                    replica.health().copy_log_again();
                    return Ok(SegmentOutcome::StalledAt(wanted));
                }
                Search::RetryLater => return Ok(SegmentOutcome::StalledAt(wanted)),
            }
        }
        let started = self.executor.run_blocking(move || SegmentRepair::start(&partition, base)).await?;
        let Some(mut repair) = started else { return Ok(SegmentOutcome::Intact) };
        let mut next_patch: Option<Patch> = None;
        let mut restored_bytes = 0;
        loop {
            let patch = next_patch.take();
            // The repair moves to the blocking pool for each step, and comes back with the result.
            let advance = move || -> Result<(SegmentRepair, RepairStep)> {
                if let Some(patch) = patch {
                    repair.fill(&patch)?;
                }
                let step = repair.advance()?;
                Ok((repair, step))
            };
            let (advanced, step) = self.executor.run_blocking(advance).await?;
            repair = advanced;
            match step {
                RepairStep::InProgress => {}
                RepairStep::Unreadable(wanted) => match self.search(replica, base, &wanted).await {
                    Search::Found(found) => {
                        restored_bytes += found.size_bytes();
                        next_patch = Some(found);
                    }
                    Search::Discard(end) => {
                        let discard = move || -> Result<SegmentRepair> {
                            repair.discard(end)?;
                            Ok(repair)
                        };
                        repair = self.executor.run_blocking(discard).await?;
                    }
                    Search::CopyWholeLog => {
                        replica.health().copy_log_again();
                        return Ok(abandon(&self.executor, repair, wanted).await);
                    }
                    Search::RetryLater => return Ok(abandon(&self.executor, repair, wanted).await),
                },
                RepairStep::Complete => break,
            }
        }
        self.executor.run_blocking(move || repair.install()).await?;
        if restored_bytes == 0 {
            trace::info!(
                replica.partition(),
                "rewrote the segment at offset {base} from this replica's readable batches"
            );
        } else {
            trace::info!(
                replica.partition(),
                "repaired the segment at offset {base} with {restored_bytes} bytes from other replicas"
            );
        }
        metrics::REPAIRED_SEGMENTS.increment(&[topic], 1);
        metrics::REPAIRED_BYTES.increment(&[topic], restored_bytes);
        Ok(SegmentOutcome::Intact)
    }

    /// Asks each other replica (a *source*) in turn for the `wanted` range of the segment at `base`. The range counts
    /// as lost only if all of them respond that they do not have it.
    ///
    /// For a compacted log, the result depends on the source that has the range:
    ///
    /// - If the source is *intact* (needs no repair itself) and *trusted* (has all committed records), the result is
    ///   `CopyWholeLog`.
    /// - Otherwise, if the source is intact and the partition has no leader, the result is `RetryLater` for now.
    /// - A patch from any other source is a last resort. It is used only if every replica that has all committed
    ///   records has responded.
    async fn search(&mut self, replica: &ClusterReplica, base: Offset, wanted: &WantedRange) -> Search {
        let Some(assignment) = working_assignment(replica) else { return Search::RetryLater };
        let mut sources = assignment.state.replicas;
        // Ask the members of the ISR first.
        sources.sort_by_key(|node| !assignment.state.isr.contains(node));
        let log = replica.partition().clone();
        let is_compacted = self.executor.run_blocking(move || log.config().cleanup_policy.compacts()).await;
        let corruption = replica.partition().corruption();
        let request = RepairFetchRequest {
            topic_id: replica.id().topic_id,
            partition: replica.id().index,
            leader_epoch: wanted.leader_epoch,
            start_offset: wanted.offsets.start,
            end_offset: wanted.offsets.end,
            delegates_loss: corruption.is_loss_acknowledged(base) && corruption.has_suspect_producer_state(),
        };

        let mut evidence = Evidence { last_resort: None, awaits_trusted: false, loss: Loss::UpTo(wanted.offsets.end) };
        for node in sources {
            if node == self.node_id {
                continue;
            }
            let is_active = assignment.active_nodes.contains(node);
            let answer = if is_active { self.ask(node, &request, wanted).await } else { Answer::Unavailable };
            // The metadata may have changed during the request.
            let state = replica.roles().assignment().map_or_default(|latest| latest.state);
            match answer {
                Answer::Has { patch, .. } if !is_compacted => return Search::Found(patch),
                Answer::Has { is_intact: true, .. } if state.is_trusted(node) => return Search::CopyWholeLog,
                // Wait for a leader election, which may show that this source has all committed records.
                Answer::Has { is_intact: true, .. } if state.leader.is_none() => return Search::RetryLater,
                Answer::Has { patch, .. } => evidence.last_resort = evidence.last_resort.or(Some(patch)),
                Answer::LacksUpTo(end) => {
                    if let Loss::UpTo(previous) = evidence.loss {
                        evidence.loss = Loss::UpTo(previous.min(end));
                    }
                }
                Answer::InvalidPatch => evidence.loss = Loss::Unproven,
                Answer::Unavailable => {
                    evidence.loss = Loss::Unproven;
                    evidence.awaits_trusted |= state.is_trusted(node);
                }
            }
        }
        evidence.conclude(replica.partition(), base, wanted)
    }

    async fn ask(&mut self, node: NodeId, request: &RepairFetchRequest, wanted: &WantedRange) -> Answer {
        let Range { start: start_offset, end: end_offset } = wanted.offsets;
        match self.call(node, request).await {
            Ok(response) => match Patch::new(wanted, response.records, response.next_offset) {
                Some(patch) => Answer::Has { patch, is_intact: response.is_intact },
                None => Answer::InvalidPatch,
            },
            Err(Error::Corrupt { offsets, .. }) => Answer::LacksUpTo(offsets.end.max(start_offset.plus(1))),
            Err(Error::OffsetOutOfRange { log_start_offset, .. }) if log_start_offset > start_offset => {
                Answer::LacksUpTo(log_start_offset)
            }
            Err(Error::OffsetOutOfRange { .. }) => Answer::LacksUpTo(end_offset),
            Err(_) => Answer::Unavailable,
        }
    }

    /// Sends `request`, unless `node` has already failed to respond in this round.
    async fn call<R: Request>(&mut self, node: NodeId, request: &R) -> Result<R::Response> {
        if self.unreachable.contains(&node) {
            return Err(Error::Other(OtherError::NodeUnavailable { node }));
        }
        let deadline = self.executor.now().after(self.request_timeout);
        let result = self.router.call(node, request, deadline).await;
        if result.as_ref().is_err_and(is_unreachable) {
            self.unreachable.insert(node);
        }
        result
    }

    /// Starts to download what the other replicas could not supply, unless that was tried recently.
    #[cfg(feature = "tiering")]
    fn start_download(&mut self, replica: &Arc<ClusterReplica>) {
        let id = replica.id();
        let is_due =
            replica.partition().corruption().needs_repair() && replica.partition().downloader().is_download_due();
        if !is_due || working_assignment(replica).is_none() || self.downloads.contains_key(&id) {
            return;
        }
        // A node without a store keeps its tiered replicas closed.
        let Ok(gate) = replica.tier_access().gate(replica.partition()) else { return };
        let replica = Arc::clone(replica);
        let download = async move {
            let remote = &gate.remote;
            let partition = replica.partition();
            let version = partition.corruption().version();
            if let Err(error) = remote.read_copy(partition, |local| local.downloader().download_if_possible()).await {
                report_error!(remote.env(), &error, partition = partition.name(), "failed to repair a replica");
            }
            if partition.corruption().version() != version {
                let replayed = Arc::clone(&replica);
                remote.executor().run_blocking(move || replayed.health().replay_after_repair()).await;
            }
            replica.changed().notify();
        };
        self.downloads.insert(id, self.executor.spawn(download));
    }

    fn forget_finished_downloads(&mut self) {
        for (id, task) in std::mem::take(&mut self.downloads) {
            let result = task.try_take();
            if result.is_none() {
                self.downloads.insert(id, task);
            }
        }
    }
}

/// Removes the unfinished copy of a segment whose repair has stopped at `wanted`.
async fn abandon(executor: &Arc<Executor>, repair: SegmentRepair, wanted: WantedRange) -> SegmentOutcome {
    executor.run_blocking(move || drop(repair)).await;
    SegmentOutcome::StalledAt(wanted)
}

/// Returns `None` if the replica has failed or does not know the other replicas yet, so that its repair has to wait.
fn working_assignment(replica: &ClusterReplica) -> Option<Assignment> {
    if replica.health().has_failed() { None } else { replica.roles().assignment() }
}

/// Marks the segment at `base` as unrepairable, because no replica has the `lost` offsets. The repair can skip them
/// once the operator has acknowledged the loss.
fn report_loss(partition: &Partition, base: Offset, lost: Range<Offset>) -> Search {
    let Range { start, end } = lost;
    let is_newly_marked = partition.repair().mark_unrepairable(base);
    if is_newly_marked {
        trace::error!(
            partition,
            "no replica has the offsets {start}..{end}; restore the segment from a backup, or acknowledge the \
             corruption"
        );
    }
    if partition.corruption().is_loss_acknowledged(base) { Search::Discard(end) } else { Search::RetryLater }
}

/// Acknowledges the loss that `error` describes, on behalf of a replica that has delegated it. Does nothing if this
/// replica could only guess the outcomes of the lost transactions too. Returns the error with which to answer the
/// request.
fn take_over_loss(partition: &Partition, error: Error) -> Error {
    let corruption = partition.corruption();
    let Some(range) = corruption.repairable_range(&error) else { return error };
    let Some(base) = range.segment() else { return error };
    if corruption.has_suspect_producer_state() {
        return error;
    }
    corruption.acknowledge_loss(base);
    // This tells the sender to ask again.
    Error::LogChanged { offset: range.offsets.start }
}

/// Returns `true` if `error` means that the other node did not handle the request in time, or is not running.
const fn is_unreachable(error: &Error) -> bool {
    matches!(
        error,
        Error::TimedOut { reason: TimeoutReason::Request { .. } } | Error::Other(OtherError::NodeUnavailable { .. })
    )
}

/// Registers the handlers that serve other nodes that are repairing their replicas.
pub(super) fn register_handlers(router: &Router, executor: &Arc<Executor>, registry: &Arc<Registry>) {
    let replicas = Arc::clone(registry);
    router.register(move |_, request: DeletedBatchesRequest| {
        let replica = replicas.get(PartitionId::new(request.topic_id, request.partition));
        async move {
            let replica = replica.ok_or(Error::Other(OtherError::UnknownTopicId { id: request.topic_id }))?;
            let producer_snapshot =
                replica.partition().replication().snapshot_of_producers_below(request.log_start_offset);
            Ok(DeletedBatchesResponse { producer_snapshot })
        }
    });
    let executor = Arc::clone(executor);
    let registry = Arc::clone(registry);
    let scrubber = Arc::new(SourceScrubber { executor, running: Mutex::default(), results: Mutex::default() });
    router.register(move |_, request: RepairFetchRequest| {
        let scrubber = Arc::clone(&scrubber);
        let executor = Arc::clone(&scrubber.executor);
        let replica = registry.get(PartitionId::new(request.topic_id, request.partition));
        async move {
            let replica = replica.ok_or(Error::Other(OtherError::UnknownTopicId { id: request.topic_id }))?;
            let wanted =
                WantedRange { offsets: request.start_offset..request.end_offset, leader_epoch: request.leader_epoch };
            let read = move || {
                let is_intact = scrubber.is_intact(&replica)?;
                let partition = replica.partition();
                let (records, next_offset) = match partition.repair().read_for_repair(&wanted) {
                    Err(error @ Error::Corrupt { .. }) if request.delegates_loss => {
                        return Err(take_over_loss(partition, error));
                    }
                    result => result?,
                };
                Ok(RepairFetchResponse { records, next_offset, is_intact })
            };
            executor.run_scan(read).await
        }
    });
}

/// Verifies the compacted logs that other replicas ask for records.
struct SourceScrubber {
    executor: Arc<Executor>,
    /// Allows one scrub at a time, so that they cannot occupy every thread.
    running: Mutex<()>,
    results: Mutex<Vec<ScrubResult>>,
}

struct ScrubResult {
    replica: Weak<ClusterReplica>,
    is_readable: bool,
    valid_until: MonotonicTime,
}

impl SourceScrubber {
    /// Returns whether `replica` needs no repair itself, for another replica that asks it for corrupt records.
    ///
    /// If the log is compacted and the result is `true`, the other replica may discard its whole log and fetch it
    /// again. A compacted log is therefore scrubbed first, which blocks. An error means that the other replica should
    /// ask again.
    fn is_intact(&self, replica: &Arc<ClusterReplica>) -> Result<bool> {
        /// Scrubbing can outlast the request, so its result also applies to the retries within this time.
        const VALID_FOR: Duration = Duration::from_secs(60);
        const _: () = assert!(VALID_FOR.as_millis() > RETRY_INTERVAL.as_millis(), "every retry would scrub again");
        const STEP_BYTES: u64 = 16 << 20;

        let partition = replica.partition();
        if partition.corruption().needs_repair() {
            return Ok(false);
        }
        if !partition.config().cleanup_policy.compacts() {
            return Ok(true);
        }
        let replica = Arc::downgrade(replica);
        let now = self.executor.running_time();
        self.results.lock().retain(|result| now < result.valid_until);
        if let Some(result) = self.results.lock().iter().rfind(|result| result.replica.ptr_eq(&replica)) {
            return Ok(result.is_readable);
        }

        let busy = || Error::ReplicaUnderRepair { partition: partition.name().clone() };
        let _scrubbing = self.running.try_lock().ok_or_else(busy)?;
        let mut cursor = ScrubCursor::START;
        let is_readable = loop {
            if partition.corruption().needs_repair() {
                return Ok(false);
            }
            match cursor.scrub(partition, STEP_BYTES) {
                Some(ScrubStep { error: Some(error), .. }) => {
                    // The range that the other replica needs may still be readable.
                    trace::warn!(partition, error = &error, "failed to verify the replica for a repair");
                    break false;
                }
                Some(step) => cursor = step.cursor,
                None if partition.health().is_writable() => break true,
                // The scrub has ended early, because the partition is closed or poisoned.
                None => return Err(busy()),
            }
        };
        let valid_until = self.executor.running_time().after(VALID_FOR);
        self.results.lock().push(ScrubResult { replica, is_readable, valid_until });
        Ok(is_readable && !partition.corruption().needs_repair())
    }
}
