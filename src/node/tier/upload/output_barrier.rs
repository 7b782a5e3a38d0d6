//! Keeps the committed offsets in the bucket from running ahead of the records that were produced before them.
//!
//! Suppose that a group reads the offsets up to 100, produces its *output* to another topic, and commits 100. If the
//! bucket had that commit but not the output, a restored group would resume at 100, and never produce the output again.
//!
//! The log does not know which partitions hold a group's output, so it waits for all of them. A *round* asks the leader
//! of every partition whose uploads are enabled for its high watermark, and ends once all have uploaded that far. New
//! objects of `__consumer_offsets` enter their manifest, the list of uploads that a restore reads, only after a round
//! that started after they were read.
//!
//! The last stable offset would not do: output can follow another producer's open transaction, and a transaction's
//! marker can reach `__consumer_offsets` first.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use super::led_partition::LedPartition;
use crate::controller::client::ControllerClient;
use crate::directory::local_topics::LocalTopics;
use crate::error::Result;
use crate::metadata::cache::MetadataCache;
use crate::metadata::state_machine::{TopicImage, is_internal};
use crate::node::fetch::partition_client::PartitionClient;
use crate::node::fetch::read_service::{OffsetSpec, PartitionQuery};
use crate::runtime::executor::{Executor, race};
use crate::tiering::format::Manifest;
use crate::types::{IsolationLevel, Offset, TopicId};
use crate::util::sync::{Mutex, Notify};

/// The interval at which a round asks the leaders that are behind.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);
/// Uploaders look for work this often, so a shorter upload interval has the same effect as this one.
pub(crate) const MIN_UPLOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The number of upload intervals after which the offsets stop waiting. They cannot be compacted before their upload,
/// so a stuck partition would otherwise fill the disk.
const MAX_INTERVALS: u32 = 3;

/// The state that a node's [`RoundRunner`] shares with its *committers*, the tasks that write the manifests.
#[derive(Default)]
pub(crate) struct OutputBarrier {
    rounds: Mutex<Rounds>,
    /// Fires when `rounds` changes, or this node commits a manifest.
    changed: Notify,
}

/// The number of the latest round in each state. The first round has the number 1.
#[derive(Clone, Copy, Default)]
struct Rounds {
    requested: u64,
    /// The rounds up to this one are *urgent*: they ask the leaders to upload at once, and not at their next interval.
    urgent: u64,
    started: u64,
    finished: u64,
}

impl OutputBarrier {
    fn rounds(&self) -> Rounds {
        *self.rounds.lock()
    }

    fn update(&self, change: impl FnOnce(&mut Rounds)) -> Rounds {
        let mut rounds = self.rounds.lock();
        change(&mut rounds);
        let updated = *rounds;
        drop(rounds);
        self.changed.notify();
        updated
    }

    /// Returns the number of a round that has yet to start.
    fn request_round(&self) -> u64 {
        self.update(|rounds| rounds.requested = rounds.started + 1).requested
    }

    fn has_finished(&self, round: u64) -> bool {
        round <= self.rounds().finished
    }

    fn make_urgent(&self, round: u64) {
        self.update(|rounds| rounds.urgent = rounds.urgent.max(round));
    }
}

/// One committer's use of the barrier.
pub(crate) struct OutputWait {
    barrier: Arc<OutputBarrier>,
    /// The round that covers all objects in the manifest, if any has needed one during this claim.
    round: Option<u64>,
    /// The latest round that was waited for. If it is unfinished, the wait has timed out.
    awaited_round: Option<u64>,
}

impl OutputWait {
    pub(crate) fn new(barrier: &Arc<OutputBarrier>, claimed: &Manifest) -> Self {
        let mut wait = Self { barrier: Arc::clone(barrier), round: None, awaited_round: None };
        if claimed.may_be_ahead_of_output {
            let round = barrier.request_round();
            barrier.make_urgent(round);
            wait.round = Some(round);
        }
        wait
    }

    /// Waits for the output that precedes the objects which `led` has read so far, but at most for [`MAX_INTERVALS`].
    pub(crate) async fn wait(&mut self, led: &LedPartition) {
        let executor = led.remote.executor();
        let interval = led.copy_settings().map_or_default(|settings| settings.upload_interval);
        let started = executor.now();
        // The first round is urgent, because frequent restarts or elections could keep the interval from ever passing.
        let is_first = self.round.is_none();
        let round = self.barrier.request_round();
        self.round = Some(round);
        let has_timed_out_before = self.awaited_round.is_some_and(|awaited| !self.barrier.has_finished(awaited));
        if has_timed_out_before {
            // An earlier wait has timed out, and its round is still running. Do not wait again, because the manifest
            // already warns that it may be ahead of the output.
            self.barrier.make_urgent(round);
            return;
        }
        self.awaited_round = Some(round);
        // Make the round urgent after one upload interval, or sooner if something is waiting. The output normally has
        // the same interval, so always starting its uploads at once would only add requests. This future never
        // finishes, so that only `caught_up` or the deadline ends the wait.
        let hasten = async {
            let is_urgent =
                || is_first || led.is_upload_requested() || led.partition().tiered_log().is_waiting_for_upload();
            executor.timeout_at(started.after(interval), led.changed.until_true(is_urgent)).await;
            self.barrier.make_urgent(round);
            pending::<()>().await;
        };
        let deadline = started.after(interval.max(MIN_UPLOAD_INTERVAL).saturating_mul(MAX_INTERVALS));
        executor.timeout_at(deadline, race(hasten, self.caught_up())).await;
    }

    /// Returns whether the output is known to have caught up with the manifest's objects.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.round.is_none_or(|round| self.barrier.has_finished(round))
    }

    pub(crate) async fn caught_up(&self) {
        self.barrier.changed.until_true(|| self.has_caught_up()).await;
    }

    /// Tells the current round that the partition's tiered offset may have advanced.
    pub(crate) fn notify_commit(&self) {
        self.barrier.changed.notify();
    }
}

/// The task that runs a node's rounds, one at a time.
pub(crate) struct RoundRunner {
    pub(crate) barrier: Arc<OutputBarrier>,
    pub(crate) executor: Arc<Executor>,
    pub(crate) metadata: Arc<MetadataCache>,
    pub(crate) controller: Arc<ControllerClient>,
    pub(crate) topics: Arc<LocalTopics>,
    pub(crate) leaders: Arc<dyn PartitionClient>,
}

/// A partition for which a round waits.
struct Output {
    topic_id: TopicId,
    partition: u32,
    /// The lowest high watermark that a leader has confirmed during the round, or `Offset::MAX` until one has answered.
    /// Later answers count too, because an unclean election can lower the high watermark.
    end: Offset,
}

impl Output {
    const fn query(&self, spec: OffsetSpec) -> PartitionQuery<OffsetSpec> {
        PartitionQuery::new(self.topic_id, self.partition, spec)
    }
}

impl RoundRunner {
    pub(crate) async fn run(self) {
        let barrier = &self.barrier;
        for round in 1..=u64::MAX {
            barrier.changed.until_true(|| barrier.rounds().requested >= round).await;
            barrier.update(|rounds| rounds.started = round);
            self.run_round(round).await;
            barrier.update(|rounds| rounds.finished = round);
        }
    }

    /// Repeats failed requests without reporting them. Their causes are reported where they occur.
    async fn run_round(&self, round: u64) {
        let is_urgent = || self.barrier.rounds().urgent >= round;
        let mut outputs = self.list_outputs().await;
        loop {
            let was_urgent = is_urgent();
            let spec = if was_urgent { OffsetSpec::StartUpload } else { OffsetSpec::PendingUpload };
            outputs = self.select_lagging(outputs, spec).await;
            let are_uploaded = || outputs.iter().all(|output| self.is_uploaded_here(output));
            let progress = self.barrier.changed.until_true(|| are_uploaded() || is_urgent() != was_urgent);
            self.executor.timeout_at(self.executor.now().after(POLL_INTERVAL), progress).await;
            if are_uploaded() {
                return;
            }
        }
    }

    async fn list_outputs(&self) -> Vec<Output> {
        // The output can be in a partition that this node has yet to learn of.
        loop {
            match self.controller.try_sync_metadata(self.executor.now().after(METADATA_TIMEOUT)).await {
                Ok(()) => break,
                Err(_) => self.executor.sleep(POLL_INTERVAL).await,
            }
        }
        let mut outputs = Vec::new();
        for topic in self.metadata.image().topics().filter(|topic| has_uploads(topic)) {
            for partition in 0..topic.config.partitions {
                outputs.push(Output { topic_id: topic.id, partition, end: Offset::MAX });
            }
        }
        outputs
    }

    /// Asks the leaders, and returns the outputs that must still be waited for.
    async fn select_lagging(&self, mut outputs: Vec<Output>, upload_spec: OffsetSpec) -> Vec<Output> {
        let image = self.metadata.image();
        outputs.retain(|output| image.topic_by_id(output.topic_id).is_some_and(has_uploads));
        let ends = self.look_up(&outputs, OffsetSpec::Latest).await;
        let uploaded = self.look_up(&outputs, upload_spec).await;
        let mut lagging = Vec::new();
        for ((mut output, end), uploaded) in outputs.into_iter().zip(ends).zip(uploaded) {
            if let Ok(end) = end {
                output.end = output.end.min(end);
            }
            // A leader that has not answered counts as having uploaded nothing.
            if uploaded.unwrap_or(Offset::ZERO) < output.end {
                lagging.push(output);
            }
        }
        lagging
    }

    async fn look_up(&self, outputs: &[Output], spec: OffsetSpec) -> Vec<Result<Offset>> {
        let queries: Vec<_> = outputs.iter().map(|output| output.query(spec)).collect();
        self.leaders.list_offsets(&queries, IsolationLevel::ReadUncommitted, self.controller.env().api_deadline()).await
    }

    /// Returns whether this node leads the partition and has uploaded the output. That needs no polling.
    fn is_uploaded_here(&self, output: &Output) -> bool {
        let query = output.query(OffsetSpec::PendingUpload);
        let uploaded = query.read(&self.topics, |leader| Ok(leader.partition().tiered_log().pending_upload_offset()));
        uploaded.is_ok_and(|offset| offset >= output.end)
    }
}

fn has_uploads(topic: &TopicImage) -> bool {
    let tiering = topic.config.tiering;
    tiering.is_enabled && !tiering.is_copy_disabled && !is_internal(&topic.name)
}
