//! Establishes that the node of a cluster which is being backed up has everything that the cluster has acknowledged.
//!
//! An in-sync replica has all committed records, but the node's own view of the ISR proves nothing: a node that is cut
//! off does not learn that it was removed. After the *passes*, the final rounds in which it copies new batches, the
//! backup therefore brings that view up to date. Every change to an ISR increases the partition epoch. If a partition
//! still has the epoch that it had before the passes, and the node is in sync, then the node was in sync throughout.
//!
//! Each pass also waits for the high watermarks, because a follower learns late what is committed.

use std::time::Duration;

use super::gaps::Gaps;
use super::partition_copy::PartitionCopy;
use super::{all_partitions, current_image};
use crate::clock::Clock;
use crate::directory::log_dir::META_PROPERTIES_FILE;
use crate::error::{Error, LogDirProblem, Result};
use crate::metadata::state_machine::MetadataImage;
use crate::node::Node;
use crate::partition::Partition;
use crate::storage::checkpoint::properties;
use crate::storage::directory::lock_if_log;
use crate::tools::read_only::freshness::CHECKPOINT_DELAY;
use crate::tools::read_only::stored_log::StoredLog;
use crate::types::{NodeId, Offset, TopicId, TopicPartition};
use crate::util::collections::SortedSet;
use crate::util::sync::Signal;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The longest wait for a node in another process to store its high watermarks, or to confirm its metadata log twice.
pub(crate) const OTHER_PROCESS_TIMEOUT: Duration = Duration::from_secs(30);
const _: () =
    assert!(OTHER_PROCESS_TIMEOUT.as_millis() > CHECKPOINT_DELAY.as_millis(), "a healthy node would look stalled");
/// Ends that wait even if the clock stands still.
const MAX_POLLS: u128 = OTHER_PROCESS_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis();

const NO_REPLICA: &str = "the node has no replica of this partition";
const OUT_OF_SYNC: &str = "the node's replica of this partition is not in sync";
const UNCONFIRMED: &str = "the node has not learned whether the last records of this partition are committed";
const CUT_OFF: &str = "the node is not in contact with its cluster's controller";
const CRASHED: &str = "the node has crashed";
const CLOSED_EARLY: &str = "the node was closed while it was cut off from its cluster";
const CLOCKS_DIFFER: &str = "the nodes' clocks differ, so it may have a commit without an earlier record (correct the \
                             clocks, or back up while no transaction runs)";

/// The number of cuts that differing clocks may leave unproven before the backup stops trying.
const MAX_UNPROVEN_CUTS: u32 = 5;

/// What a backup does with a cut that may have a commit without an earlier record.
pub(super) enum UnprovenCut {
    Retry,
    AcceptAsPartial,
}

/// The node of a cluster that is being backed up, and what it was found to lack.
pub(super) struct SourceNode<'a> {
    log: &'a StoredLog,
    /// The node, if it runs in this process.
    node: Option<&'a Node>,
    clock: &'a dyn Clock,
    /// `None` if the files do not tell the id.
    id: Option<NodeId>,
    /// Whether the backup may be partial. If not, any *gap*, a partition that may lack acknowledged records, fails it.
    allows_gaps: bool,
    /// Whether any partition may lack records, because the node's metadata may be outdated or the cut is unproven.
    may_all_have_gaps: bool,
    unproven_cuts: u32,
    missing: SortedSet<TopicPartition>,
    /// These replicas are not waited for again.
    out_of_sync: SortedSet<TopicPartition>,
}

impl<'a> SourceNode<'a> {
    /// Makes the checks that can fail before anything is copied.
    pub(super) fn check(
        log: &'a StoredLog,
        node: Option<&'a Node>,
        clock: &'a dyn Clock,
        allows_gaps: bool,
    ) -> Result<Self> {
        let id = if let Some(node) = node {
            Some(node.env().node_id())
        } else {
            let path = log.source.directory.join(META_PROPERTIES_FILE);
            properties::read_if_intact(&*log.source.storage, &path)?.map(|stored| stored.node_id)
        };
        let (missing, out_of_sync) = Default::default();
        let mut source = Self {
            log,
            node,
            clock,
            id,
            allows_gaps,
            may_all_have_gaps: false,
            unproven_cuts: 0,
            missing,
            out_of_sync,
        };
        // A node in another process takes seconds to respond, so it is asked only after the passes.
        let runs_in_other_process = node.is_none() && source.is_running()?;
        if !runs_in_other_process {
            source.update_metadata()?;
        }
        source.wait_until_in_sync()?;
        source.check_replicas(&*current_image(log, node)?)?;
        Ok(source)
    }

    /// Returns `false` if `image` shows that the node has no replica of a partition.
    pub(super) fn may_have_replica(&self, image: &MetadataImage, topic_id: TopicId, index: u32) -> bool {
        let (Some(id), Some(partition)) = (self.id, image.partition(topic_id, index)) else { return true };
        partition.state.replicas.contains(&id)
    }

    /// Returns whether `image` shows that the node has all committed records of a partition.
    pub(super) fn is_in_sync(&self, image: &MetadataImage, topic_id: TopicId, index: u32) -> bool {
        let (Some(id), Some(partition)) = (self.id, image.partition(topic_id, index)) else { return false };
        partition.state.is_trusted(id)
    }

    /// Returns the node's replica of a partition, if the node runs in this process and has opened it.
    pub(super) fn open_replica(&self, topic_id: TopicId, index: u32) -> Option<Partition> {
        let topic = self.node?.local_topics().get_by_id(topic_id).ok()?;
        topic.partition(index).ok().cloned()
    }

    /// Waits until the records that have been acknowledged so far are below the high watermarks of `copies`.
    pub(super) fn wait_for_high_watermarks(&mut self, mut copies: Vec<&PartitionCopy>) -> Result<()> {
        let image = current_image(self.log, self.node)?;
        copies.retain(|copy| {
            let name = &copy.source.name;
            self.is_in_sync(&image, copy.topic_id, name.partition) && !self.out_of_sync.contains(name)
        });
        let stalled = match self.node {
            Some(node) => self.wait_for_open_replicas(node, copies)?,
            None => self.wait_for_checkpoints(copies)?,
        };
        if stalled.is_empty() {
            return Ok(());
        }
        // The replica of a topic that has been deleted never catches up.
        let image = current_image(self.log, self.node)?;
        for copy in stalled.into_iter().filter(|copy| image.topic_by_id(copy.topic_id).is_some()) {
            self.check_gaps_allowed(Some(&copy.source.name), UNCONFIRMED)?;
            self.out_of_sync.insert(copy.source.name.clone());
        }
        Ok(())
    }

    /// Checks the node after passes that began with the metadata `before`. Returns `false` if a replica may have been
    /// out of sync in between, so that the passes must be repeated.
    pub(super) fn confirm(&mut self, before: &MetadataImage) -> Result<bool> {
        self.update_metadata()?;
        self.wait_until_in_sync()?;
        let image = current_image(self.log, self.node)?;
        self.check_replicas(&image)?;
        if self.may_all_have_gaps {
            // The backup lists every partition as a gap already, so repeating the passes would gain nothing.
            return Ok(true);
        }
        for (topic, name) in all_partitions(&image) {
            let epoch_in = |image: &MetadataImage| {
                image.partition(topic.id, name.partition).map_or_default(|found| found.state.partition_epoch)
            };
            if !self.is_known_gap(&name) && epoch_in(&image) != epoch_in(before) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Handles a cut that is unproven because the nodes' clocks differ. Another attempt can be luckier, but under a
    /// steady load none is. After a few attempts, this therefore fails unless the backup may be partial.
    pub(super) fn handle_differing_clocks(&mut self) -> Result<UnprovenCut> {
        self.unproven_cuts += 1;
        if self.unproven_cuts < MAX_UNPROVEN_CUTS {
            return Ok(UnprovenCut::Retry);
        }
        self.check_gaps_allowed(None, CLOCKS_DIFFER)?;
        self.may_all_have_gaps = true;
        Ok(UnprovenCut::AcceptAsPartial)
    }

    /// Records that the node has no files of a partition.
    pub(super) fn note_missing(&mut self, name: TopicPartition) -> Result<()> {
        self.check_gaps_allowed(Some(&name), NO_REPLICA)?;
        self.missing.insert(name);
        Ok(())
    }

    /// Adds the partitions of `image` that have gaps to `gaps`. `is_copied` tells whether the backup has a partition.
    pub(super) fn add_gaps(&self, image: &MetadataImage, is_copied: impl Fn(&TopicPartition) -> bool, gaps: &mut Gaps) {
        for (_, name) in all_partitions(image) {
            if self.is_known_gap(&name) || self.may_all_have_gaps {
                let list = if is_copied(&name) { &mut gaps.out_of_sync } else { &mut gaps.missing };
                list.insert(name);
            }
        }
    }

    fn is_known_gap(&self, name: &TopicPartition) -> bool {
        self.missing.contains(name) || self.out_of_sync.contains(name)
    }

    /// Waits up to the API timeout until the replicas of a node in this process are in sync, as they may not be just
    /// after a start. A backup that may be partial does not wait.
    fn wait_until_in_sync(&self) -> Result<()> {
        let Some(node) = self.node.filter(|_| !self.allows_gaps) else { return Ok(()) };
        let is_catching_up = || {
            let image = node.metadata().image();
            all_partitions(&image).any(|(topic, TopicPartition { partition, .. })| {
                self.may_have_replica(&image, topic.id, partition) && !self.is_in_sync(&image, topic.id, partition)
            })
        };
        let scheduler = node.scheduler();
        let deadline = node.env().api_deadline();
        while is_catching_up() && scheduler.executor().now() < deadline {
            scheduler.block_on(scheduler.executor().sleep(POLL_INTERVAL))?;
        }
        Ok(())
    }

    fn check_replicas(&mut self, image: &MetadataImage) -> Result<()> {
        for (topic, name) in all_partitions(image) {
            if !self.may_have_replica(image, topic.id, name.partition) {
                self.note_missing(name)?;
            } else if !self.is_in_sync(image, topic.id, name.partition) {
                self.check_gaps_allowed(Some(&name), OUT_OF_SYNC)?;
                self.out_of_sync.insert(name);
            }
        }
        Ok(())
    }

    /// Fails for `reason`, unless the backup may be partial.
    fn check_gaps_allowed(&self, partition: Option<&TopicPartition>, reason: &'static str) -> Result<()> {
        if self.allows_gaps {
            return Ok(());
        }
        let mut path = self.log.source.directory.clone();
        path.extend(partition.map(ToString::to_string));
        Err(Error::InvalidLogDir { path, reason: LogDirProblem::PartialBackup { reason } })
    }

    /// Waits until the node has the metadata that was committed before the call, or records that it may not have.
    fn update_metadata(&mut self) -> Result<()> {
        if self.may_all_have_gaps {
            return Ok(());
        }
        let problem = match self.node {
            Some(node) => {
                let synced = node.scheduler().block_on(node.controller().sync_metadata(node.env().api_deadline()))?;
                node.check_open()?;
                synced.err().map(|_| CUT_OFF)
            }
            None => self.check_other_process()?,
        };
        if let Some(reason) = problem {
            self.check_gaps_allowed(None, reason)?;
            self.may_all_have_gaps = true;
        }
        Ok(())
    }

    /// Returns the reason why the metadata in the node's files may be outdated, if there is one.
    fn check_other_process(&self) -> Result<Option<&'static str>> {
        let Some(id) = self.id else { return Ok(Some("the node's meta.properties is missing or corrupt")) };
        if !self.is_running()? {
            let reason = if self.log.was_closed_cleanly()? { CLOSED_EARLY } else { CRASHED };
            return Ok(if self.log.was_closed_with_latest_metadata(id)? { None } else { Some(reason) });
        }
        // The only voter is itself the controller, so it cannot be cut off from it.
        let is_up_to_date = self.log.voters(id)? == [id] || self.wait_for_confirmations()?;
        Ok(if is_up_to_date { None } else { Some(CUT_OFF) })
    }

    /// Returns whether the node *confirms* its metadata log twice within the timeout.
    ///
    /// A voter keeps asking the controller for the end of the metadata log. When its own log has reached that end, it
    /// confirms so by changing the modification time of `meta.properties`. The first confirmation may answer a request
    /// from before this call. The second request follows the first confirmation, so its answer is recent enough.
    fn wait_for_confirmations(&self) -> Result<bool> {
        let path = self.log.source.directory.join(META_PROPERTIES_FILE);
        let read_time = || self.log.source.storage.modified(&path).map_err(|error| Error::io("inspect", &path, error));
        let mut latest = read_time()?;
        let mut count = 0;
        self.poll(|| {
            let time = read_time()?;
            count += u32::from(time != latest);
            latest = time;
            Ok(count >= 2)
        })
    }

    /// Returns the replicas whose high watermarks have not caught up in time.
    fn wait_for_open_replicas<'c>(
        &self,
        node: &Node,
        copies: Vec<&'c PartitionCopy>,
    ) -> Result<Vec<&'c PartitionCopy>> {
        let replica_of = |copy: &PartitionCopy| self.open_replica(copy.topic_id, copy.source.name.partition);
        // Each replica must commit up to its current log end offset. That offset is unknown for a replica that is not
        // open yet, so such a replica must commit its whole log.
        let end_of = |copy| replica_of(copy).map_or(Offset::MAX, |replica| replica.log_end_offset());
        let mut lagging: Vec<_> = copies.into_iter().map(|copy| (copy, end_of(copy))).collect();
        let scheduler = node.scheduler();
        let deadline = node.env().api_deadline();
        loop {
            lagging.retain(|(copy, end)| match replica_of(copy) {
                // A truncation lowers the log end offset.
                Some(replica) => replica.high_watermark() < replica.log_end_offset().min(*end),
                // The node is about to open the replica, unless that has been deleted, has moved away or has failed.
                None => self.is_in_sync(&node.metadata().image(), copy.topic_id, copy.source.name.partition),
            });
            if lagging.is_empty() || scheduler.executor().now() >= deadline {
                return Ok(lagging.into_iter().map(|(copy, _)| copy).collect());
            }
            scheduler.block_on(scheduler.executor().sleep(POLL_INTERVAL))?;
        }
    }

    /// Like [`Self::wait_for_open_replicas`], for a node that may be running in another process. Such a node stores its
    /// high watermarks every few seconds, and not all of them at the same time.
    fn wait_for_checkpoints<'c>(&self, copies: Vec<&'c PartitionCopy>) -> Result<Vec<&'c PartitionCopy>> {
        let mut lagging = Vec::new();
        for copy in copies {
            // The pass that follows reports an error, unless the partition has been deleted or moved away.
            let Ok(end) = copy.source_end() else { continue };
            if copy.end().offset < end {
                lagging.push((copy, end));
            }
        }
        if !lagging.is_empty() && self.is_running()? {
            self.poll(|| {
                while let Some((copy, end)) = lagging.last() {
                    if !checkpoint_has_reached(copy, *end)? {
                        return Ok(false);
                    }
                    lagging.pop();
                }
                Ok(true)
            })?;
        }
        let mut stalled = Vec::new();
        for (copy, end) in lagging {
            // A truncation lowers the log end offset.
            let end = copy.source_end().map_or(end, |latest| latest.min(end));
            if !checkpoint_has_reached(copy, end)? {
                stalled.push(copy);
            }
        }
        Ok(stalled)
    }

    /// Returns whether `is_done` returns `true` within [`OTHER_PROCESS_TIMEOUT`].
    fn poll(&self, mut is_done: impl FnMut() -> Result<bool>) -> Result<bool> {
        let deadline = self.clock.monotonic().after(OTHER_PROCESS_TIMEOUT);
        for _ in 0..MAX_POLLS {
            if is_done()? {
                return Ok(true);
            }
            if self.clock.monotonic() >= deadline {
                break;
            }
            Signal::default().wait(POLL_INTERVAL);
        }
        Ok(false)
    }

    fn is_running(&self) -> Result<bool> {
        // Taking the lock could make a node fail that is just starting, so avoid that where possible.
        if self.log.was_closed_cleanly()? {
            return Ok(false);
        }
        let source = &self.log.source;
        Ok(matches!(lock_if_log(&*source.storage, &source.directory), Err(Error::Locked { .. })))
    }
}

/// Returns whether the node has stored a high watermark of at least `offset` for the source of `copy`.
fn checkpoint_has_reached(copy: &PartitionCopy, offset: Offset) -> Result<bool> {
    let stored = copy.source.checkpointed_high_watermark()?;
    Ok(stored.is_some_and(|high_watermark| high_watermark >= offset))
}
