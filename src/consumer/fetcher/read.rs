//! Gets the next batches of one partition, from its buffered result or from a replica on this node.
//!
//! The *buffered result* is a response or an error that is waiting for a poll, usually one from another node.
//! Reading does not move the partition's position. An `index` is a partition's place in the assignment.

use super::buffer_pool::BufferPool;
use super::context::FetchContext;
use crate::consumer::position::{FetchPosition, Position};
use crate::consumer::subscription_state::{Buffered, TopicPartitionState};
use crate::directory::local_topics::Target;
use crate::directory::replica::Replica;
use crate::error::{Error, Result};
use crate::partition::{FetchData, ReadOptions};

/// Takes the buffered result or reads from the local replica. Returns `None` if neither is possible yet.
pub(super) fn next_batches(
    context: &mut FetchContext<'_>,
    buffers: &BufferPool,
    index: usize,
    max_bytes: usize,
) -> Result<Option<FetchData>> {
    let state = context.state(index);
    let route = state.route()?;
    if state.prefetch.buffered.is_some() {
        return take_buffered(context, buffers, index, max_bytes);
    }
    let options = ReadOptions::new().isolation_level(context.settings.options.isolation).max_bytes(max_bytes);
    // Read from a follower on this node if that is preferred (KIP-392). After any error, use the leader instead.
    if let Some(Target::Local(replica)) = state.follower() {
        let result = match replica.check_readable_follower(Some(route.state.leader_epoch)) {
            Ok(()) => read_local(replica, state.fetch_position, options),
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            let now = context.partitions.now();
            context.state_mut(index).prefetch.fall_back_to_leader(&error, now);
            context.assignment_mut().bump_revision();
            return Ok(None);
        }
        return result;
    }
    let Target::Local(replica) = route.target() else { return Ok(None) };
    match read_local(replica, state.fetch_position, options) {
        Err(Error::ReplicaUnderRepair { .. }) => Ok(None),
        // An error of the object store needs no check of the leadership, unlike those below. Ignoring it would repeat
        // the download at once.
        Err(error) if is_from_object_store(&error, replica) => Err(error),
        Err(error) if !replica.is_standalone() => {
            // If the replica is no longer the leader, ignore the error, because new metadata will redirect the
            // fetch. Otherwise, buffer the error like one from another node. If a stale leader could have caused
            // the error, `take_buffered` withholds it until the leadership is confirmed.
            if replica.check_leader(Some(route.state.leader_epoch)).is_ok() {
                context.state_mut(index).prefetch.buffered = Some(Buffered::error(error));
                context.assignment_mut().bump_revision();
            }
            take_buffered(context, buffers, index, max_bytes)
        }
        result => result,
    }
}

/// Decodes up to `max_bytes` of the buffered result, if there is one that a poll may return.
fn take_buffered(
    context: &mut FetchContext<'_>,
    buffers: &BufferPool,
    index: usize,
    max_bytes: usize,
) -> Result<Option<FetchData>> {
    let share = buffers.share(context.assignment().len());
    let prefetch = &mut context.state_mut(index).prefetch;
    let Some(result) = prefetch.take_ready() else { return Ok(None) };
    // No fetch of this partition is in flight now, so its next one can change its size.
    prefetch.max_fetch_bytes = share;
    let mut raw = result?;
    let later_batches = raw.split_off(max_bytes);
    let split_offset = raw.next_offset;
    let state = context.state(index);
    let offset = state.remote_position().unwrap_or_default().offset;
    let fetched = FetchData::from_raw(raw, offset, context.settings.options.isolation, state.max_decompressed_bytes())?;
    // Keep the later batches only if they directly follow the decoded ones. If decoding has stopped early, everything
    // after that point is fetched again.
    if fetched.next_offset() == split_offset {
        context.state_mut(index).prefetch.set_later_batches(later_batches);
    }
    Ok(Some(fetched))
}

fn read_local(replica: &Replica, position: FetchPosition, options: ReadOptions) -> Result<Option<FetchData>> {
    let Position { offset, leader_epoch, .. } = match position {
        FetchPosition::Uninitialized | FetchPosition::AwaitingLookup(_) => return Ok(None),
        FetchPosition::Earliest => replica.partition().log_start_offset().into(),
        FetchPosition::At(position) => position,
    };
    replica.partition().try_read_with_epoch(offset, leader_epoch, options).map(Some)
}

/// Returns `true` if a read of this partition's local replica has met `error` in the object store.
pub(super) fn is_store_error(state: &TopicPartitionState, error: &Error) -> bool {
    let Target::Local(replica) = state.fetch_target() else { return false };
    is_from_object_store(error, replica)
}

fn is_from_object_store(error: &Error, replica: &Replica) -> bool {
    match error {
        Error::Tier { .. } => true,
        Error::Corrupt { offsets, .. } => offsets.start < replica.partition().log_state().local_log_start,
        _ => false,
    }
}
