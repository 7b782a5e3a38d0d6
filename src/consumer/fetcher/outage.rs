//! Keeps polls waiting while the nodes that they need are unavailable.
//!
//! The application can do nothing about such an outage but poll again, and a loop with `?` would end instead. Each
//! failed request is therefore reported as a background error, and is repeated.

use crate::directory::leader::is_routing_error;
use crate::error::{Error, MembershipProblem, Result};
use crate::runtime::background_errors::report_error;
use crate::runtime::environment::Environment;

/// Reports the error of `result` in the background if an outage has caused it. Returns any other error.
pub(in crate::consumer) fn wait_out(env: &Environment, result: Result<()>) -> Result<()> {
    match result {
        Err(error) if is_outage(&error) => {
            report_error!(env, &error, "a poll waits for nodes that are unavailable");
            Ok(())
        }
        result => result,
    }
}

/// Like [`wait_out`], for the error of an automatic commit. A later commit includes its offsets, unless the outage has
/// also ended the membership. The partitions' next owners then repeat the records.
pub(in crate::consumer) fn wait_out_commit(env: &Environment, error: &Error) -> Result<()> {
    if !is_outage(error) && !is_lost_membership(error) {
        return Err(error.clone());
    }
    report_error!(env, error, "an automatic commit has failed, so its records may be repeated");
    Ok(())
}

fn is_outage(error: &Error) -> bool {
    let lacks_nodes = matches!(
        error,
        Error::TimedOut { .. }
            | Error::NotEnoughReplicas { .. }
            | Error::NotEnoughReplicasAfterAppend { .. }
            | Error::MetadataNotLoaded
    );
    error.is_transient() && (lacks_nodes || is_routing_error(error))
}

/// Returns `true` if the group has moved on without the consumer, and the application's slowness is not the cause.
const fn is_lost_membership(error: &Error) -> bool {
    matches!(
        error,
        Error::FencedMemberEpoch { .. }
            | Error::StaleMemberEpoch { .. }
            | Error::UnknownMemberId {
                reason: MembershipProblem::SessionTimeout { .. }
                    | MembershipProblem::PartitionReassigned
                    | MembershipProblem::Removed,
                ..
            }
    )
}
