//! Elects a leader by comparing logs, for a partition whose ISR and eligible leaders (KIP-966) are all gone or down.
//!
//! The *candidates* are the eligible leaders and the *untrusted* replicas, which were in the ISR or eligible until they
//! may have lost data, as in a crash. Each candidate once had all committed records.
//!
//! 1. The running replicas report their logs to the controller, which collects them in a [`LogComparison`].
//! 2. The durability guarantee assumes that fewer than `min.insync.replicas` replicas lose data. Once that many
//!    candidates have reported, or all if there are fewer, at least one of them is assumed to be intact. The best of
//!    their logs wins a clean election, unless they all show signs of a loss. A log shows such signs if it ends below a
//!    reported high watermark, or if its replica is marked as *suspect*, for example because its disk was replaced.
//! 3. Otherwise the controller waits for more reports. If waiting cannot help, or the operator allows it, the best log
//!    of any replica wins an unclean election, and the possible loss is reported.
//!
//! Logs that reach the highest reported high watermark rank above all others. Logs are then ranked by the latest epoch
//! in which the replica caught up, and then by their end offset. A log that ranks at least as high as an intact one has
//! all committed records too.
//!
//! A replica has *caught up* in an epoch once it has every record that was committed before that epoch. Ranking by the
//! epoch of the last record instead would be wrong. Suppose that the leader of epoch 2 appends one record, which is
//! never committed. The leader of epoch 3 appends nothing, but commits records of epoch 1 that the previous leader
//! lacked. An old copy of the previous leader's log ends in epoch 2, so it would beat the complete log, which ends in
//! epoch 1.
//!
//! `src/guide/design/replica_trust.md` explains the design.

use super::partition::PartitionChange;
use super::{Event, LogComparison, MetadataImage, PartitionImage, ReplicaLog, TopicImage};
use crate::types::{LeaderEpoch, Offset};
use crate::util::mutants;

/// The best log of a comparison.
enum BestLog {
    /// It has all committed records.
    Complete(ReplicaLog),
    /// It may lack committed records, but waiting for more reports cannot help.
    Final(ReplicaLog),
    /// It may lack committed records, and a replica that has not reported may have a better one.
    SoFar(ReplicaLog),
}

/// Elects a leader for each partition whose logs allow a decision. `accepts_loss` means that an operator has requested
/// an unclean election.
pub(super) fn elect_by_logs(image: &MetadataImage, comparisons: &[LogComparison], accepts_loss: bool) -> Vec<Event> {
    let active_nodes = image.active_nodes();
    let mut events = Vec::new();
    for comparison in comparisons {
        let id = comparison.topic_id;
        let index = comparison.partition;
        let Some(topic) = image.topic_by_id(id) else { continue };
        let Some(partition) = image.partition(id, index) else { continue };
        let Some(best) = compare(image, topic, partition, comparison) else { continue };
        let waits_for_reports = !accepts_loss && !topic.config.unclean_leader_election;

        let mut change = PartitionChange::new(partition, topic.min_insync_replicas(), &active_nodes);
        match best {
            // This makes the winner an eligible leader, which `finish` then elects.
            BestLog::Complete(winner) => change.trust(winner.node),
            BestLog::SoFar(_) if waits_for_reports => continue,
            BestLog::SoFar(winner) | BestLog::Final(winner) => {
                change.elect_unclean(winner.node);
                let mut report = topic.loss_report(index);
                // The loss normally starts at the winner's end offset. With tiered storage, however, the bucket may
                // have later records. The winner then finds out where the loss starts, and reports that offset itself.
                if topic.owned_tier().is_none() {
                    report = report.including(winner.end_offset, None);
                }
                events.push(Event::LossReportChanged { id, index, report });
            }
        }
        events.push(Event::PartitionsChanged { id, partitions: vec![(index, change.finish())] });
    }
    events
}

/// Returns `None` if the comparison is outdated, or has no current log.
fn compare(
    image: &MetadataImage,
    topic: &TopicImage,
    partition: &PartitionImage,
    comparison: &LogComparison,
) -> Option<BestLog> {
    if partition.state.leader.is_some() || partition.state.leader_epoch != comparison.leader_epoch {
        return None;
    }
    let logs = current_logs(image, partition, comparison);
    let committed_offset = highest_committed_offset(&logs, topic.accepted_loss_epoch(comparison.partition));
    let shows_loss = |log: &ReplicaLog| partition.is_suspect(log.node) || log.end_offset < committed_offset;

    let candidates = partition.candidates();
    let mut candidate_logs = logs.clone();
    candidate_logs.retain(|log| candidates.contains(&log.node));
    let mut required_reports = candidates.len().min(topic.min_insync_replicas() as usize);
    mutants::inject!(CLUSTER_ELECTS_FIRST_REPORT, required_reports = 1);
    let has_enough_reports = candidate_logs.len() >= required_reports;
    let all_show_loss = candidate_logs.iter().all(shows_loss);
    if has_enough_reports && !all_show_loss {
        // Prefer a log without corruption. If the winner had a corrupt range that no other replica covers, that range
        // could never be repaired.
        if candidate_logs.iter().any(|log| !log.is_corrupt && !shows_loss(log)) {
            candidate_logs.retain(|log| !log.is_corrupt);
        }
        let log = best_log(&candidate_logs, committed_offset)?;
        return Some(BestLog::Complete(log));
    }

    // No candidate is known to be intact, so the other replicas are considered too.
    let log = best_log(&logs, committed_offset)?;
    let all_candidates_reported = candidate_logs.len() == candidates.len();
    // If the best log is empty, even a replica that is not a candidate is worth waiting for.
    let absent_replica_may_be_better = log.end_offset == Offset::ZERO && logs.len() < partition.state.replicas.len();
    if all_candidates_reported && !absent_replica_may_be_better {
        Some(BestLog::Final(log))
    } else {
        Some(BestLog::SoFar(log))
    }
}

/// Returns the reported logs of the available replicas whose nodes have not restarted since they reported. Without a
/// leader, only a restart can change a log.
fn current_logs(image: &MetadataImage, partition: &PartitionImage, comparison: &LogComparison) -> Vec<ReplicaLog> {
    let mut logs = Vec::new();
    for (node, node_epoch) in image.available_replicas(partition) {
        let log = comparison.logs.iter().find(|log| log.node == node && log.node_epoch == node_epoch);
        if let Some(log) = log {
            logs.push(*log);
        }
    }
    logs
}

/// Returns the highest high watermark in `logs`. Ignores the logs that have not caught up since the data loss in
/// `loss_epoch`, because their high watermarks may cover records that were given up then.
fn highest_committed_offset(logs: &[ReplicaLog], loss_epoch: Option<LeaderEpoch>) -> Offset {
    let mut committed_offset = Offset::ZERO;
    for log in logs {
        // `None` is less than any epoch, so every log counts if there was no loss.
        if log.caught_up_epoch >= loss_epoch {
            committed_offset = committed_offset.max(log.high_watermark);
        }
    }
    committed_offset
}

/// Returns the log with the highest rank. Among equal logs, this is the first.
fn best_log(logs: &[ReplicaLog], committed_offset: Offset) -> Option<ReplicaLog> {
    let rank = |log: &ReplicaLog| {
        let reaches_committed_offset = log.end_offset >= committed_offset;
        (reaches_committed_offset, log.caught_up_epoch, log.end_offset, !log.is_corrupt)
    };
    let mut best = logs.first()?;
    for log in logs {
        if rank(log) > rank(best) {
            best = log;
        }
    }
    Some(*best)
}
