//! Elects a leader by comparing logs, for a partition that has no trusted replica running.
//!
//! The *candidates* are the eligible leaders and the untrusted replicas. Each of them has all committed records, unless
//! it has lost data. Fewer than `min.insync.replicas` replicas may lose data, so one of that many candidates is intact.
//!
//! Logs are ranked by the latest leader epoch in which the replica caught up, and then by their end offset. A log that
//! ranks at least as high as an intact one has all committed records too. The epoch of the last record would not do: a
//! leader can commit records of earlier epochs without appending any, and an old copy of another replica may have an
//! uncommitted record from an epoch in between.

use super::partition::PartitionChange;
use super::{Event, LogComparison, MetadataImage, PartitionImage, ReplicaLog, TopicImage};
use crate::types::Offset;
use crate::util::mutants;

/// The outcome of a comparison.
struct Winner {
    log: ReplicaLog,
    /// Whether the winner may lack committed records.
    is_unclean: bool,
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
        let Some(winner) = choose(image, topic, partition, comparison, accepts_loss) else { continue };

        let mut change = PartitionChange::new(partition, topic.min_insync_replicas(), &active_nodes);
        if winner.is_unclean {
            change.elect_unclean(winner.log.node);
            let report = topic.loss_report(index).including(winner.log.end_offset, None);
            events.push(Event::LossReportChanged { id, index, report });
        } else {
            change.trust(winner.log.node);
        }
        events.push(Event::PartitionsChanged { id, partitions: vec![(index, change.finish())] });
    }
    events
}

/// Returns the replica to elect, or `None` if the comparison is outdated or more replicas have to report.
fn choose(
    image: &MetadataImage,
    topic: &TopicImage,
    partition: &PartitionImage,
    comparison: &LogComparison,
    accepts_loss: bool,
) -> Option<Winner> {
    if partition.state.leader.is_some() || partition.state.leader_epoch != comparison.leader_epoch {
        return None;
    }
    // A log does not change while there is no leader, but it can when its node restarts.
    let mut logs = Vec::new();
    for (node, node_epoch) in image.available_replicas(partition) {
        let log = comparison.logs.iter().find(|log| log.node == node && log.node_epoch == node_epoch);
        if let Some(log) = log {
            logs.push(*log);
        }
    }

    // A high watermark from before the latest known loss may refer to records that were given up.
    let loss_epoch = topic.accepted_loss_epoch(comparison.partition);
    let mut committed_offset = Offset::ZERO;
    for log in &logs {
        if log.caught_up_epoch >= loss_epoch {
            committed_offset = committed_offset.max(log.high_watermark);
        }
    }
    let shows_loss = |log: &ReplicaLog| partition.is_suspect(log.node) || log.end_offset < committed_offset;

    let candidates = partition.candidates();
    let mut reports = logs.clone();
    reports.retain(|log| candidates.contains(&log.node));
    let mut required_reports = candidates.len().min(topic.min_insync_replicas() as usize);
    mutants::inject!(CLUSTER_ELECTS_FIRST_REPORT, required_reports = 1);
    if reports.len() >= required_reports && !reports.iter().all(shows_loss) {
        // A corrupt range that only this replica has could never be repaired, so prefer a log that has none.
        if reports.iter().any(|log| !log.is_corrupt && !shows_loss(log)) {
            reports.retain(|log| !log.is_corrupt);
        }
        let log = best_log(&reports, committed_offset)?;
        return Some(Winner { log, is_unclean: false });
    }

    // No candidate is known to be intact, so the other replicas are considered too.
    let log = best_log(&logs, committed_offset)?;
    let all_candidates_reported = reports.len() == candidates.len();
    let absent_replica_may_be_better = log.end_offset == Offset::ZERO && logs.len() < partition.state.replicas.len();
    let is_unavoidable = all_candidates_reported && !absent_replica_may_be_better;
    if is_unavoidable || accepts_loss || topic.config.unclean_leader_election {
        Some(Winner { log, is_unclean: true })
    } else {
        None
    }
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
