//! Crate-internal API through which a node replicates a partition: roles, commits, durability and follower operations.
//!
//! A replicated partition makes no replication decisions itself. The node supplies its leader epochs and high
//! watermark.
//!
//! The *tombstone horizon* is the offset below which compaction may have removed tombstones and transaction markers
//! from some replica. A replica whose log ends below it may have missed some, and must copy the whole log again.

use std::io;

use bytes::Bytes;

use super::history::CatchUpPoint;
use super::role::CommitStatus;
use crate::error::{Error, OtherError, Result};
use crate::partition::producers::snapshot_codec;
use crate::partition::published::{LogSegments, PublishedState};
use crate::partition::recovery::producer_replay::ProducerReplay;
use crate::partition::write::flush_state::FlushState;
use crate::partition::write::flusher::AppendTicket;
use crate::partition::write::truncate::Truncation;
use crate::partition::{Components, ProducerState};
use crate::types::{LeaderEpoch, Offset};
use crate::util::sync::Arc;

/// A consistent snapshot of a partition's offsets and leader epochs. Do not store the snapshot, because it keeps the
/// files of deleted segments on disk.
#[derive(Clone, Debug)]
pub(crate) struct LogState {
    pub(crate) log_start: Offset,
    /// The first offset on this node's disk. It is above `log_start` only in a tiered partition.
    pub(crate) local_log_start: Offset,
    pub(crate) log_end: Offset,
    /// The end of the synced records if the partition requires syncs, and otherwise the log end offset.
    pub(crate) durable: Offset,
    pub(crate) high_watermark: Offset,
    pub(crate) last_stable: Offset,
    view: Arc<LogSegments>,
}

impl LogState {
    pub(in crate::partition) fn new(published: &PublishedState, flush: &FlushState) -> Self {
        let (view, offsets) = published.load();
        // A concurrent truncation lowers the offsets one by one, so clamp them to keep them consistent.
        let log_end = offsets.log_end;
        Self {
            log_start: view.log_start().min(log_end),
            local_log_start: view.local_log_start.min(log_end),
            log_end,
            durable: flush.durable_offset().min(log_end),
            high_watermark: offsets.high_watermark.min(log_end),
            last_stable: offsets.last_stable.min(offsets.high_watermark).min(log_end),
            view,
        }
    }

    /// Returns the leader epoch of the offset before the log end offset, if it is known.
    pub(crate) fn last_record_epoch(&self) -> Option<LeaderEpoch> {
        self.epochs().iter().rfind(|(_, start)| *start < self.log_end).map(|(epoch, _)| *epoch)
    }

    /// Returns the size of each segment except the active one, newest first.
    pub(crate) fn sealed_segment_sizes(&self) -> impl Iterator<Item = u64> {
        let segments = &self.view.segments;
        let sealed = 0..segments.len().saturating_sub(1);
        sealed.rev().filter_map(|index| Some(segments.get(index)?.size()))
    }

    /// Returns each leader epoch and its start offset, in ascending order.
    pub(crate) fn epochs(&self) -> &[(LeaderEpoch, Offset)] {
        &self.view.epochs
    }
}

/// A partition as its node's replica. Outside a cluster, it has no role, and a durable append counts as committed.
pub(crate) struct PartitionReplication<'a> {
    pub(in crate::partition) inner: &'a Components,
}

impl PartitionReplication<'_> {
    /// Durably starts `epoch` at the log end offset, unless it has already started, and accepts leader appends. Returns
    /// the epoch's start offset. If this replica is already the leader, appends that are pending from its earlier epoch
    /// can still be committed. On a full disk, the epoch is stored before its first record instead.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidLeaderEpoch`] if the partition has seen a later epoch, or an error from writing
    /// the epoch checkpoint. The role is then unchanged.
    pub(crate) fn become_leader(&self, epoch: LeaderEpoch) -> Result<Offset> {
        let start = self.inner.lock_writer()?.become_leader(epoch)?;
        self.inner.published.notify();
        Ok(start)
    }

    /// Sets the leader epoch of the latest unclean election or acknowledged loss. A replica must know it before it
    /// leads, or it could accept an appender's batch after one that was lost.
    pub(crate) fn set_accepted_loss_epoch(&self, epoch: Option<LeaderEpoch>) {
        if let Some(role) = &self.inner.role {
            role.set_accepted_loss_epoch(epoch);
        }
    }

    /// Waits for an append in progress, and rejects all later leader appends.
    pub(crate) fn become_follower(&self) {
        if self.leading_epoch().is_some() {
            self.inner.writer.lock().become_follower();
            self.inner.published.notify();
        }
    }

    /// Like [`Self::become_follower`], but an append in progress may still extend the log. The partition must therefore
    /// be recovered before it takes another role.
    pub(crate) fn abandon_leadership(&self) {
        if let Some(role) = &self.inner.role
            && role.leadership().is_some()
        {
            role.become_follower();
            self.inner.published.notify();
        }
    }

    /// Returns the epoch in which this replica leads, or `None` if it is a follower or not replicated.
    pub(crate) fn leading_epoch(&self) -> Option<LeaderEpoch> {
        let role = self.inner.role.as_ref()?;
        let (_, epoch) = role.leadership()?;
        Some(epoch)
    }

    /// Returns `Some(Ok(()))` if the append was committed while this replica was the leader, or `None` if it is still
    /// pending. Without replication, an append is committed once it is durable.
    ///
    /// # Errors
    ///
    /// Returns [`OtherError::LeadershipLost`] if the leader resigned or was poisoned first, or [`Error::Closed`] if
    /// it was closed. Another leader may still commit the records.
    pub(crate) fn poll_committed(&self, ticket: AppendTicket) -> Option<Result<()>> {
        let Some(role) = &self.inner.role else { return self.inner.flusher.poll_durable(ticket) };
        // Check the health first, so that records committed by a concurrent close are reported as committed.
        let health = self.inner.health.check_writable();
        let status = match ticket.leadership {
            Some(id) => role.commit_status(id, ticket.end()),
            None => CommitStatus::LeadershipLost,
        };
        match (status, health) {
            (CommitStatus::Committed, _) => Some(Ok(())),
            (CommitStatus::Pending, Ok(())) => None,
            (CommitStatus::LeadershipLost, _) | (CommitStatus::Pending, Err(Error::Poisoned { .. })) => {
                Some(Err(Error::Other(OtherError::LeadershipLost { partition: self.inner.dir.name.clone() })))
            }
            (CommitStatus::Pending, Err(error)) => Some(Err(error)),
        }
    }

    /// Advances the high watermark to `offset` or the log end offset, whichever is lower, as soon as those records are
    /// durable here. Does not wait for the writer lock.
    ///
    /// Does nothing if the partition is not writable, or while it is being truncated or recovered.
    pub(crate) fn update_high_watermark(&self, offset: Offset) {
        if !self.inner.health.is_writable() {
            return;
        }
        let has_advanced = self.inner.high_watermark.request(offset);
        if has_advanced {
            self.inner.published.notify();
        }
    }

    /// Records that a follower has copied committed records, which the leader may have compacted up to `end`.
    pub(crate) fn record_copied_history(&self, end: Offset) -> Result<()> {
        if self.inner.settings.is_compacted() {
            self.inner.lock_writer()?.raise_compacted_end(end);
        }
        Ok(())
    }

    /// Lets compaction raise the tombstone horizon up to `offset`, even past the end of a replica's log. That replica
    /// must then copy the whole log again.
    ///
    /// This removes no tombstone by itself: only [`Self::set_fully_replicated_offset`] allows that. Suppose that an
    /// absent follower has stopped at offset 100, and that the other replicas are at 500. The leader sets this limit to
    /// 500, and leaves the fully replicated offset at 100. Compaction raises the horizon, but keeps the tombstones from
    /// 100 on. The follower must now copy the whole log anyway, so the leader stops counting it, and raises the fully
    /// replicated offset to 500. A later round can then remove those tombstones.
    pub(crate) fn set_horizon_limit(&self, offset: Offset) {
        self.inner.settings.set_horizon_limit(offset);
    }

    /// Sets the offset below which every replica, in sync or not, has synced the log. A replica that must copy the
    /// whole log again does not count. The offset starts at zero.
    ///
    /// Compaction keeps all tombstones and transaction markers at or after this offset. Otherwise a lagging replica
    /// could miss one, and would keep the deleted key, or never end the transaction.
    pub(crate) fn set_fully_replicated_offset(&self, offset: Offset) {
        self.inner.settings.set_fully_replicated_offset(offset);
    }

    /// Sets whether this is the only in-sync replica, in which case `Durability::Auto` requires syncs. If syncs become
    /// required, this call requests a flush, and the high watermark does not advance until the flush has synced all
    /// earlier records.
    pub(crate) fn set_sole_replica(&self, is_sole: bool) {
        let has_changed = self.inner.settings.set_sole_replica(is_sole);
        if has_changed {
            self.apply_sync_requirement();
        }
    }

    /// Like [`Self::set_sole_replica`], but requires syncs with every durability setting.
    pub(crate) fn set_syncs_forced(&self, are_forced: bool) {
        let has_changed = self.inner.settings.set_syncs_forced(are_forced);
        if has_changed {
            self.apply_sync_requirement();
        }
    }

    fn apply_sync_requirement(&self) {
        self.inner.high_watermark.mark_durable(self.inner.flusher.state().durable_offset());
        self.inner.flusher.request_flush();
        self.inner.published.notify();
    }

    /// Checks that the disk and the quota would accept `bytes` of records now. Does not change the log.
    pub(crate) fn probe_write(&self, bytes: u64) -> Result<()> {
        self.inner.lock_writer()?.probe_write(bytes)
    }

    /// Sets the function to call after an offset, the role or the health has changed. Only the first call has an
    /// effect.
    ///
    /// The function may run under the partition's locks, so it must not block or call into the partition.
    pub(crate) fn set_observer(&self, observer: Box<dyn Fn() + Send + Sync>) {
        self.inner.published.set_observer(observer);
    }

    /// Returns a producer snapshot for a follower that restarts at the local log start offset `start`, or `None` if the
    /// log no longer starts there. Blocks on the disk.
    ///
    /// A batch can be deleted before its producer has seen the acknowledgement. Without this state, the follower would
    /// append the retry again once it leads.
    pub(crate) fn snapshot_for_restart(&self, start: Offset) -> Result<Option<Bytes>> {
        let mut writer = self.inner.lock_writer()?;
        let view = self.inner.published.view();
        if view.local_log_start != start {
            return Ok(None);
        }
        let (offset, mut producers) = writer.producers.read_snapshot(start)?;
        let has_producers = writer.metadata.flags().has_producers;
        drop(writer);
        if has_producers {
            // These batches are deleted, so corrupt ones cannot be repaired, and are left out.
            let replay = ProducerReplay::new(&self.inner.dir, &view, self.inner.clock.wall());
            replay.apply_valid_batches(&mut producers, offset..start)?;
        }
        Ok(Some(self.complete_snapshot(producers, start)))
    }

    /// Returns a snapshot of the producers whose last batch is below `start`, for a replica that starts there. A
    /// replica asks its peers for this after each start or repair, because it cannot replay its deleted batches.
    ///
    /// Unlike [`Self::snapshot_for_restart`], this uses only the producer state in memory, and does not block on the
    /// disk. It therefore omits a producer that has also written at or after `start`.
    pub(crate) fn snapshot_of_producers_below(&self, start: Offset) -> Bytes {
        self.complete_snapshot(ProducerState::default(), start.min(self.inner.published.high_watermark()))
    }

    /// Adds the producers in memory whose last batch is below `start` to `producers`, and encodes the part of the
    /// result that is needed to recognize retries.
    fn complete_snapshot(&self, mut producers: ProducerState, start: Offset) -> Bytes {
        producers.restore_producers_below(&self.inner.producers.lock(), start);
        snapshot_codec::encode(&producers.for_retries()).into()
    }

    /// Adds another replica's [`Self::snapshot_of_producers_below`] to the producer state in memory.
    pub(crate) fn restore_producers(&self, snapshot: &[u8]) -> Result<()> {
        let mut known = parse_snapshot(snapshot, Offset::MAX)?;
        if known.iter().len() == 0 {
            return Ok(());
        }
        known.reset_last_seen(self.inner.clock.wall());
        // The lock keeps out a truncation, which could lower the log start offset.
        let _writer = self.inner.lock_writer()?;
        let log_start = self.inner.published.view().local_log_start;
        self.inner.producers.lock().restore_producers_below(&known, log_start);
        Ok(())
    }

    /// Like `Partition::truncate_fully_and_start_at`, for a follower that skips the records that its leader has
    /// deleted. Adopts the leader's [`Self::snapshot_for_restart`], if there is one. Fails while any of the records is
    /// pinned.
    pub(crate) fn restart_at_leader_start(&self, offset: Offset, snapshot: Option<&Bytes>) -> Result<()> {
        let producers = match snapshot {
            Some(bytes) => parse_snapshot(bytes, offset)?,
            None => ProducerState::default(),
        };
        let _removal = self.inner.lock_removals()?;
        self.inner.retention.check_unpinned(offset)?;
        Truncation::remove_all(&mut *self.inner.lock_writer()?, offset, producers)?;
        self.inner.published.notify();
        Ok(())
    }

    /// Returns the latest leader epoch in which this replica had caught up with its leader, counting only the records
    /// below `end`. Those records include everything that was committed in earlier epochs. Elections rank logs by this
    /// epoch.
    ///
    /// A record of an epoch shows that the replica had caught up in it, and so does a stored [`CatchUpPoint`]. Suppose
    /// that the last record is from epoch 3, and that the replica then caught up at offset 100 with the leader of epoch
    /// 5, which wrote nothing. The result is 5 if `end` is at least 100, and at most 3 otherwise.
    pub(crate) fn caught_up_epoch(&self, log: &LogState, end: Offset) -> Option<LeaderEpoch> {
        // The epoch at the log start offset counts even without records, because retention may have deleted them.
        let is_reached = |start: Offset| start < end || (start == log.log_start && start > Offset::ZERO);
        let record_epoch = log.epochs().iter().rfind(|(_, start)| is_reached(*start)).map(|(epoch, _)| *epoch);
        match self.inner.published.replica_history().caught_up {
            Some(point) if point.offset <= end => record_epoch.max(Some(point.epoch)),
            _ => record_epoch,
        }
    }

    /// Durably records that the replica has caught up with the leader of `point.epoch` at `point.offset`. The records
    /// below that offset must be durable.
    pub(crate) fn record_catch_up(&self, point: CatchUpPoint) -> Result<()> {
        self.inner.lock_writer()?.update_replica_history(|history| history.caught_up = Some(point))
    }

    /// Like [`Self::record_catch_up`], but first makes the records durable, and fails unless this replica still leads
    /// in `point.epoch`.
    pub(crate) fn record_catch_up_as_leader(&self, point: CatchUpPoint) -> Result<()> {
        if self.leading_epoch() == Some(point.epoch)
            && LogState::new(&self.inner.published, self.inner.flusher.state()).durable < point.offset
        {
            self.inner.sync_log_to(point.offset)?;
        }
        let mut writer = self.inner.lock_writer()?;
        if self.leading_epoch() != Some(point.epoch) {
            return Err(Error::NotLeader { partition: self.inner.dir.name.clone() });
        }
        writer.update_replica_history(|history| history.caught_up = Some(point))
    }

    /// Returns the offset below which tombstones and transaction markers may have been removed from some replica.
    pub(crate) fn tombstone_horizon(&self) -> Offset {
        self.inner.published.replica_history().tombstone_horizon
    }

    /// Durably raises [`Self::tombstone_horizon`] to `offset`, unless it is already higher.
    pub(crate) fn raise_tombstone_horizon(&self, offset: Offset) -> Result<()> {
        self.inner.lock_writer()?.raise_tombstone_horizon(offset)
    }

    /// Durably lowers [`Self::tombstone_horizon`] to at most `offset`, because the log lacks the records from there on.
    pub(crate) fn lower_tombstone_horizon(&self, offset: Offset) -> Result<()> {
        let mut writer = self.inner.lock_writer()?;
        writer.update_replica_history(|history| history.tombstone_horizon = history.tombstone_horizon.min(offset))
    }

    /// Replaces a file that is safe to lose in the partition's directory. Does not sync it.
    pub(crate) fn write_hint_file(&self, name: &str, bytes: &[u8]) -> Result<()> {
        // The lock keeps the partition from being closed, after which the directory may belong to another one.
        let _writer = self.inner.lock_writer()?;
        self.inner.dir.write_unsynced(name, bytes)
    }

    /// Durably keeps the segments that have records at or after `offset` under a second name, which is
    /// `<segment>.epoch-<epoch>.kept`. Truncating the log afterwards does not change those files.
    pub(crate) fn keep_segments_from(&self, offset: Offset, epoch: LeaderEpoch) -> Result<()> {
        self.inner.ensure_writable()?;
        self.inner.flusher.flush()?;
        let dir = &self.inner.dir;
        let _writer = self.inner.lock_writer()?;
        let view = self.inner.published.view();
        for segment in view.segments.range(view.segment_index(offset)..view.segments.len()) {
            if segment.size() == 0 {
                continue;
            }
            let path = segment.path();
            let target = path.with_extension(format!("log.epoch-{epoch}.kept"));
            match dir.storage.link(&path, &target) {
                Ok(()) => {}
                // An earlier call has kept the segment, which can only have become shorter since.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                // The segment is one that this replica has lost.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(Error::io("link", target, error)),
            }
        }
        dir.sync_directory()
    }
}

/// Parses another replica's producer snapshot of the offsets below `end`.
fn parse_snapshot(bytes: &[u8], end: Offset) -> Result<ProducerState> {
    snapshot_codec::parse(bytes, end).map_err(|reason| Error::InvalidBatch { position: 0, reason })
}
