//! Deliberate bugs (mutants), used to check that the simulation tests would detect real ones. Each constant names a
//! bug, and its documentation describes the wrong behaviour.
//!
//! In a build with `--cfg mutants`, the `MUTANT` environment variable enables one of them. In any other build,
//! [`is_enabled`] is a constant `false`.

/// Records become visible before they are synced, in a partition that requires syncs.
pub(crate) const VISIBLE_BEFORE_DURABLE: &str = "visible-before-durable";
/// The directory is not synced after a segment or partition is created.
pub(crate) const SKIPPED_DIRECTORY_SYNC: &str = "skipped-directory-sync";
/// Crash recovery truncates the log to the recovery point, so later offsets are reused.
pub(crate) const REUSED_OFFSET: &str = "reused-offset";
/// A non-transactional producer replaces its partition queues on a metadata change, which can reorder its batches.
pub(crate) const REORDERED_BATCHES: &str = "reordered-batches";
/// A producer gives a new sequence number to a batch whose outcome is unknown.
pub(crate) const CLUSTER_RETRY_WITH_NEW_SEQUENCE: &str = "cluster-retry-with-new-sequence";
/// Retention deletes records that `Partition::pin` protects.
pub(crate) const RETENTION_IGNORES_PINS: &str = "retention-ignores-pins";
/// The last stable offset advances past an open transaction.
pub(crate) const LSO_IGNORES_OPEN_TXN: &str = "lso-ignores-open-txn";
/// A transaction commit is acknowledged before the coordinator's decision is synced.
pub(crate) const TXN_COMMIT_NOT_DURABLE: &str = "txn-commit-not-durable";
/// Compaction removes a transaction marker before the transaction's records.
pub(crate) const TXN_MARKER_REMOVED_EARLY: &str = "txn-marker-removed-early";
/// Compaction removes a tombstone before its retention has expired.
pub(crate) const TOMBSTONE_REMOVED_EARLY: &str = "tombstone-removed-early";
/// A new leader does not start its leader epoch in the log, so its batches get the previous leader's epoch.
pub(crate) const CLUSTER_SKIPPED_EPOCH_ENTRY: &str = "cluster-skipped-epoch-entry";

/// A journal file is overwritten before the segments that have data in it are synced.
pub(crate) const JOURNAL_RELEASED_EARLY: &str = "journal-released-early";
/// A truncation leaves the partition's journal entries in effect, so a replay restores the removed bytes.
pub(crate) const CLUSTER_JOURNAL_REPLAYS_TRUNCATED: &str = "cluster-journal-replays-truncated";

/// Metadata writes fail on a full disk instead of using the disk space reserved for them.
pub(crate) const UNUSED_DISK_RESERVE: &str = "unused-disk-reserve";

/// The leader advances the high watermark without waiting for its followers.
pub(crate) const CLUSTER_ACK_BEFORE_FOLLOWERS: &str = "cluster-ack-before-followers";
/// A new follower truncates its log to its own high watermark before it fetches.
pub(crate) const CLUSTER_TRUNCATE_TO_HIGH_WATERMARK: &str = "cluster-truncate-to-high-watermark";
/// The leader serves a follower whose log diverges, and counts it towards the high watermark, as if its log matched.
pub(crate) const CLUSTER_COUNTS_DIVERGING_FOLLOWER: &str = "cluster-counts-diverging-follower";
/// The leader advances the high watermark over records that a follower has written but not synced.
pub(crate) const CLUSTER_WRITTEN_AS_DURABLE: &str = "cluster-written-as-durable";
/// A thread that appends a batch as the leader neither polls the replica nor wakes its task.
pub(crate) const CLUSTER_APPEND_WITHOUT_POLL: &str = "cluster-append-without-poll";
/// A fetch session drops the offset updates that it has collected, unless records carry them.
pub(crate) const CLUSTER_DROPS_OFFSET_UPDATES: &str = "cluster-drops-offset-updates";

/// The metadata quorum reports entries as committed as soon as they are in the local log.
pub(crate) const CLUSTER_APPLY_BEFORE_COMMIT: &str = "cluster-apply-before-commit";
/// A voter does not store its vote, so it can vote again in the same epoch after a restart.
pub(crate) const CLUSTER_VOTE_NOT_PERSISTED: &str = "cluster-vote-not-persisted";
/// The metadata quorum ignores directory ids, so a voter that lost its disk still votes.
pub(crate) const CLUSTER_WIPED_VOTER_VOTES: &str = "cluster-wiped-voter-votes";

/// The transaction coordinator sends no markers to other nodes.
pub(crate) const CLUSTER_SKIPPED_REMOTE_MARKER: &str = "cluster-skipped-remote-marker";
/// A new leader returns the latest offset before its high watermark has caught up.
pub(crate) const CLUSTER_LATEST_GOES_BACKWARDS: &str = "cluster-latest-goes-backwards";
/// A consumer trusts a former leader that reports the consumer's position as truncated or out of range.
pub(crate) const CLUSTER_TRUSTS_STALE_LEADER: &str = "cluster-trusts-stale-leader";
/// A leader returns the latest offset without confirming that it still leads.
pub(crate) const CLUSTER_LATEST_FROM_STALE_LEADER: &str = "cluster-latest-from-stale-leader";

/// The leader rejects an appender's retry because the log has grown, before it checks for a duplicate.
pub(crate) const CLUSTER_END_CHECKED_BEFORE_DUPLICATE: &str = "cluster-end-checked-before-duplicate";
/// An appender reports a conflict for a batch that an earlier attempt may have written.
pub(crate) const CLUSTER_CONFLICT_AFTER_WRITE: &str = "cluster-conflict-after-write";
/// The leader accepts an appender's batch at the expected offset, whichever batch precedes it.
pub(crate) const CLUSTER_APPEND_WITHOUT_PREDECESSOR: &str = "cluster-append-without-predecessor";

/// A partition is assigned to a member while another member still owns it.
pub(crate) const ASSIGNED_BEFORE_REVOKED: &str = "assigned-before-revoked";
/// The group coordinator responds before its records are synced.
pub(crate) const OFFSET_COMMIT_NOT_DURABLE: &str = "offset-commit-not-durable";
/// The group coordinator is not notified of transaction markers.
pub(crate) const GROUP_IGNORES_TXN_MARKER: &str = "group-ignores-txn-marker";
/// A fenced member is allowed to commit offsets.
pub(crate) const FENCED_MEMBER_COMMITS: &str = "fenced-member-commits";
/// A member's commit overwrites an offset that was reset while the member owned its partition.
pub(crate) const CLUSTER_COMMIT_UNDOES_RESET: &str = "cluster-commit-undoes-reset";
/// A recreated topic inherits the committed offsets of the deleted topic.
pub(crate) const OFFSETS_OUTLIVE_TOPIC: &str = "offsets-outlive-topic";
/// A restart of a node removes all group members of its earlier processes, even if those may still be running.
pub(crate) const CLUSTER_RELEASES_RUNNING_MEMBER: &str = "cluster-releases-running-member";
/// A coordinator responds before its records are replicated.
pub(crate) const CLUSTER_COORDINATOR_ACKS_EARLY: &str = "cluster-coordinator-acks-early";

/// A pending record releases its key as soon as it is lost, although its handler is still running.
pub(crate) const LOST_RECORD_RELEASES_KEY: &str = "lost-record-releases-key";
/// A partition moves to its next owner while a record is unfinished and a later one is done.
pub(crate) const HANDOVER_IGNORES_GAPS: &str = "handover-ignores-gaps";
/// A seek discards the unfinished records before its target, so that a commit passes them.
pub(crate) const SEEK_FORGETS_UNFINISHED: &str = "seek-forgets-unfinished";

/// A reassignment removes the old replicas before the new ones are in sync.
pub(crate) const CLUSTER_REPLICA_DROPPED_EARLY: &str = "cluster-replica-dropped-early";
/// The controller accepts an ISR change whose leader epoch or partition epoch is stale.
pub(crate) const CLUSTER_STALE_ISR_CHANGE: &str = "cluster-stale-isr-change";
/// The controller elects a replica that is neither in sync nor an eligible leader.
pub(crate) const CLUSTER_INELIGIBLE_LEADER: &str = "cluster-ineligible-leader";
/// The controller trusts a directory that was shut down cleanly, even if its node has registered again since.
pub(crate) const CLUSTER_TRUSTS_STALE_EPOCH: &str = "cluster-trusts-stale-epoch";
/// When every replica may have lost data, the controller elects the first one that reports the state of its log,
/// without waiting for other reports to compare.
pub(crate) const CLUSTER_ELECTS_FIRST_REPORT: &str = "cluster-elects-first-report";
/// A follower truncates committed records to match a leader that has lost them.
pub(crate) const CLUSTER_TRUNCATES_COMMITTED: &str = "cluster-truncates-committed";

// In tiered storage, a partition's *manifest* lists its uploaded objects. A leader *claims* the manifest by
// incrementing a number in it, after which earlier leaders can no longer replace it.

/// A leader replaces a manifest without checking that it still holds the claim.
pub(crate) const CLUSTER_TIER_UNCONDITIONAL_COMMIT: &str = "cluster-tier-unconditional-commit";
/// The keys of objects do not depend on the claim, so a late write can replace the object of a later leader.
pub(crate) const TIER_REUSED_KEY: &str = "tier-reused-key";
/// Expired objects are deleted while the manifest still lists them.
pub(crate) const TIER_DELETES_BEFORE_COMMIT: &str = "tier-deletes-before-commit";
/// A stale leader deletes the objects of later claims, because its manifest does not list them.
pub(crate) const CLUSTER_TIER_SWEEPS_LATER_CLAIM: &str = "cluster-tier-sweeps-later-claim";

/// A fail point: runs `$bug` if the mutant is enabled. The surrounding code is correct as if this line were absent.
///
/// With `MUTANT if condition`, the bug also requires the condition, which is evaluated only if the mutant is enabled.
macro_rules! inject {
    ($mutant:ident if $condition:expr, $bug:expr) => {
        if $crate::util::mutants::is_enabled($crate::util::mutants::$mutant) && $condition {
            $bug;
        }
    };
    ($mutant:ident, $bug:expr) => {
        if $crate::util::mutants::is_enabled($crate::util::mutants::$mutant) {
            $bug;
        }
    };
}
pub(crate) use inject;

/// Returns `true` if a coordinator should treat its records as committed before they are synced or replicated.
pub(crate) fn coordinator_commits_early(is_group_coordinator: bool) -> bool {
    is_enabled(CLUSTER_COORDINATOR_ACKS_EARLY)
        || is_enabled(TXN_COMMIT_NOT_DURABLE)
        || (is_group_coordinator && is_enabled(OFFSET_COMMIT_NOT_DURABLE))
}

/// Returns `false`, because mutants are compiled out.
#[cfg(not(mutants))]
#[inline]
pub(crate) const fn is_enabled(_mutant: &str) -> bool {
    false
}

/// Returns `true` if the `MUTANT` environment variable selects this mutant.
#[cfg(mutants)]
pub(crate) fn is_enabled(mutant: &str) -> bool {
    static SELECTED: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();
    let selected = SELECTED.get_or_init(|| {
        let selected = std::env::var("MUTANT").ok().filter(|name| !name.is_empty())?;
        assert!(ALL.contains(&selected.as_str()), "unknown mutant {selected}, expected one of {ALL:?}");
        Some(selected)
    });
    selected.as_deref() == Some(mutant)
}

#[cfg(mutants)]
const ALL: &[&str] = &[
    VISIBLE_BEFORE_DURABLE,
    SKIPPED_DIRECTORY_SYNC,
    REUSED_OFFSET,
    REORDERED_BATCHES,
    CLUSTER_RETRY_WITH_NEW_SEQUENCE,
    RETENTION_IGNORES_PINS,
    LSO_IGNORES_OPEN_TXN,
    TXN_COMMIT_NOT_DURABLE,
    TXN_MARKER_REMOVED_EARLY,
    CLUSTER_SKIPPED_REMOTE_MARKER,
    TOMBSTONE_REMOVED_EARLY,
    CLUSTER_ACK_BEFORE_FOLLOWERS,
    CLUSTER_TRUNCATE_TO_HIGH_WATERMARK,
    CLUSTER_COUNTS_DIVERGING_FOLLOWER,
    CLUSTER_WRITTEN_AS_DURABLE,
    CLUSTER_APPEND_WITHOUT_POLL,
    CLUSTER_DROPS_OFFSET_UPDATES,
    CLUSTER_APPLY_BEFORE_COMMIT,
    CLUSTER_VOTE_NOT_PERSISTED,
    CLUSTER_WIPED_VOTER_VOTES,
    CLUSTER_SKIPPED_EPOCH_ENTRY,
    CLUSTER_LATEST_GOES_BACKWARDS,
    CLUSTER_TRUSTS_STALE_LEADER,
    CLUSTER_LATEST_FROM_STALE_LEADER,
    CLUSTER_END_CHECKED_BEFORE_DUPLICATE,
    CLUSTER_CONFLICT_AFTER_WRITE,
    CLUSTER_APPEND_WITHOUT_PREDECESSOR,
    ASSIGNED_BEFORE_REVOKED,
    OFFSET_COMMIT_NOT_DURABLE,
    GROUP_IGNORES_TXN_MARKER,
    FENCED_MEMBER_COMMITS,
    CLUSTER_COMMIT_UNDOES_RESET,
    OFFSETS_OUTLIVE_TOPIC,
    LOST_RECORD_RELEASES_KEY,
    HANDOVER_IGNORES_GAPS,
    SEEK_FORGETS_UNFINISHED,
    UNUSED_DISK_RESERVE,
    JOURNAL_RELEASED_EARLY,
    CLUSTER_JOURNAL_REPLAYS_TRUNCATED,
    CLUSTER_REPLICA_DROPPED_EARLY,
    CLUSTER_STALE_ISR_CHANGE,
    CLUSTER_RELEASES_RUNNING_MEMBER,
    CLUSTER_COORDINATOR_ACKS_EARLY,
    CLUSTER_INELIGIBLE_LEADER,
    CLUSTER_TRUSTS_STALE_EPOCH,
    CLUSTER_ELECTS_FIRST_REPORT,
    CLUSTER_TRUNCATES_COMMITTED,
    #[cfg(feature = "tiering")]
    CLUSTER_TIER_UNCONDITIONAL_COMMIT,
    #[cfg(feature = "tiering")]
    TIER_REUSED_KEY,
    #[cfg(feature = "tiering")]
    TIER_DELETES_BEFORE_COMMIT,
    #[cfg(feature = "tiering")]
    CLUSTER_TIER_SWEEPS_LATER_CLAIM,
];
