//! Decides whether the error of a partition fails the poll, or can be resolved by another fetch.
//!
//! An `index` is a partition's place in the assignment.

use super::context::FetchContext;
use super::outcome::TurnOutcome;
use crate::consumer::position::{FetchPosition, OffsetResetPolicy, StartOffset};
use crate::error::{Error, Result};
use crate::types::Offset;

/// Prepares the partition for another fetch if that can resolve `error`. Otherwise, returns the error for the poll.
pub(super) fn handle(context: &mut FetchContext<'_>, index: usize, error: Error) -> Result<TurnOutcome> {
    // If the lease has expired during the read, the partition may belong to another member, so ignore its error.
    if !context.has_valid_lease() {
        return Ok(TurnOutcome::Idle);
    }
    let state = context.state_mut(index);
    match error {
        Error::OffsetOutOfRange { log_start_offset, .. } if state.fetch_position == FetchPosition::Earliest => {
            // The fetch used an outdated log start offset for `Earliest`, so retry from the current one.
            state.prefetch.log_start_offset = log_start_offset;
            state.prefetch.can_long_poll = false;
            Ok(TurnOutcome::Retry)
        }
        Error::OffsetOutOfRange { log_start_offset, .. } => apply_reset_policy(context, index, log_start_offset, error),
        Error::Closed { .. } => handle_closed_partition(context, error),
        _ => Err(error),
    }
}

/// Resets an out-of-range position, or returns `error` if the policy does not allow that.
fn apply_reset_policy(
    context: &mut FetchContext<'_>,
    index: usize,
    log_start_offset: Offset,
    error: Error,
) -> Result<TurnOutcome> {
    let position = match context.settings.options.offset_reset_policy {
        OffsetResetPolicy::Error => return Err(error),
        // Use an offset instead of `FetchPosition::Earliest`. The poll can return before it fetches again, and a commit
        // must then compare the position with the offsets of the unprocessed records. If the log start offset moves
        // meanwhile, the position is reset again.
        OffsetResetPolicy::Earliest => FetchPosition::At(log_start_offset.into()),
        OffsetResetPolicy::Latest => context.partitions.start_position(index, StartOffset::Latest)?,
    };
    context.assignment_mut().set_position(index, position);
    Ok(TurnOutcome::Retry)
}

/// Retries if the partition may have been closed by a topic change, and fails with `error` otherwise.
fn handle_closed_partition(context: &FetchContext<'_>, error: Error) -> Result<TurnOutcome> {
    context.partitions.node.check_open()?;
    if context.partitions.node.local_topics().version() == context.assignment().metadata_version() {
        Err(error)
    } else {
        Ok(TurnOutcome::Retry)
    }
}
