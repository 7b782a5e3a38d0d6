//! Metric definitions, reported through the `metrics` facade if that feature is enabled.
//!
//! The maintenance thread and lag monitors update gauges and totals periodically, and rare events are counted as they
//! occur. Only a [`Timer`] is used for each batch or record, and it does nothing without a recorder. Counters start
//! when the log is opened, and are not reset if a topic is deleted and created again. Gauges of deleted topics and
//! groups are reset and then no longer updated.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::sync::StaticMutex;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MetricKind {
    Gauge,
    Counter,
    Histogram,
}

/// The definition of a metric.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Metric {
    pub(crate) name: &'static str,
    pub(crate) kind: MetricKind,
    pub(crate) labels: &'static [&'static str],
    pub(crate) description: &'static str,
}

macro_rules! define_metrics {
    ($table:ident: $($id:ident = $kind:ident $name:literal [$($label:literal),*] $description:literal;)*) => {
        $(
            pub(crate) const $id: Metric =
                Metric { name: $name, kind: MetricKind::$kind, labels: &[$($label),*], description: $description };
        )*

        pub(crate) const $table: &[Metric] = &[$($id),*];
    };
}

define_metrics! {
    GENERAL:
    TOPIC_BYTES = Gauge "taffrail_topic_bytes" ["topic"] "log size in bytes";
    TOPIC_SEGMENTS = Gauge "taffrail_topic_segments" ["topic"] "number of segments";
    TOPIC_STALLED_PARTITIONS = Gauge "taffrail_topic_stalled_partitions" ["topic"]
        "partitions whose compaction cannot make progress";
    PARTITION_LOG_END_OFFSET = Gauge "taffrail_partition_log_end_offset" ["topic", "partition"] "log end offset";
    PARTITION_HIGH_WATERMARK = Gauge "taffrail_partition_high_watermark" ["topic", "partition"] "high watermark";
    RECORDS_IN = Counter "taffrail_records_in_total" ["topic"] "records appended";
    BYTES_IN = Counter "taffrail_bytes_in_total" ["topic"] "bytes appended";
    SYNCS = Counter "taffrail_syncs_total" ["topic"] "syncs performed to make records durable";
    RETENTION_SEGMENTS = Counter "taffrail_retention_segments_total" ["topic", "reason"]
        "segments deleted by retention";
    RETENTION_BYTES = Counter "taffrail_retention_bytes_total" ["topic", "reason"] "bytes deleted by retention";
    DISK_RESERVE_BYTES = Gauge "taffrail_disk_reserve_bytes" []
        "size of the disk reserve, which only internal writes can use";
    DISK_FULL_ERRORS = Counter "taffrail_disk_full_errors_total" []
        "appends that failed because the disk or the disk quota was full";
    BACKGROUND_ERRORS = Gauge "taffrail_background_errors" [] "number of current errors of background work";
    COMPACTIONS = Counter "taffrail_compactions_total" ["topic"] "completed compactions";
    COMPACTION_BYTES = Counter "taffrail_compaction_bytes_total" ["topic"] "bytes removed by compaction";
    RECOVERIES = Counter "taffrail_recoveries_total" ["outcome"] "partitions opened: clean, recovered, or corrupt";
    CORRUPT_RANGES = Counter "taffrail_corrupt_ranges_total" ["topic"] "corrupt or missing ranges found";
    CORRUPT_PARTITIONS = Gauge "taffrail_corrupt_partitions" ["topic"] "local partitions with unrepaired corruption";
    REPAIRED_SEGMENTS = Counter "taffrail_repaired_segments_total" ["topic"] "segments repaired from other replicas";
    REPAIRED_BYTES = Counter "taffrail_repaired_bytes_total" ["topic"] "bytes restored from other replicas";
    SCRUBBED_BYTES = Counter "taffrail_scrubbed_bytes_total" [] "bytes verified in the background";
    SCRUB_PASSES = Counter "taffrail_scrub_passes_total" [] "completed scrubs of all local partitions";
    CLUSTER_NODES = Gauge "taffrail_cluster_nodes" ["node", "status"]
        "registered nodes: active, fenced, or shut_down";
    CLUSTER_PARTITIONS = Gauge "taffrail_cluster_partitions" ["node", "state"]
        "partitions in the cluster: under_replicated, under_min_isr, offline, possible_loss, or reassigning";
    CLUSTER_REPLICAS = Gauge "taffrail_cluster_replicas" ["node", "role"]
        "replicas on this node: leader or follower";
    CLUSTER_METADATA_VERSION = Gauge "taffrail_cluster_metadata_version" ["node"]
        "version of the metadata that this node has applied";
    CLUSTER_NODE_CHANGES = Counter "taffrail_cluster_node_changes_total" ["node", "status"]
        "times that any node became active, fenced, or shut_down";
    CLUSTER_ELECTIONS = Counter "taffrail_cluster_elections_total" ["node", "kind"]
        "partition leader elections that this node won: clean or unclean";
    CLUSTER_ISR_CHANGES = Counter "taffrail_cluster_isr_changes_total" ["node", "kind"]
        "ISR changes of the partitions that this node leads: shrink or expand";
    QUORUM_LEADER = Gauge "taffrail_cluster_quorum_leader" ["node"]
        "id of the active controller, or -1 if the node knows none";
    QUORUM_EPOCH = Gauge "taffrail_cluster_quorum_epoch" ["node"] "epoch of the last known controller";
    QUORUM_VOTERS = Gauge "taffrail_cluster_quorum_voters" ["node"] "number of voters";
    QUORUM_MAX_LAG = Gauge "taffrail_cluster_quorum_max_lag" ["node"]
        "committed metadata entries that the slowest voter lacks";
    GROUPS = Gauge "taffrail_groups" [] "number of consumer groups";
    GROUP_LAG_RECORDS = Gauge "taffrail_group_lag_records" ["group", "topic", "partition"] "consumer lag in records";
    GROUP_LAG_BYTES = Gauge "taffrail_group_lag_bytes" ["group", "topic", "partition"] "consumer lag in bytes";
    GROUP_LAG_SECONDS = Gauge "taffrail_group_lag_seconds" ["group", "topic", "partition"]
        "age of the next unconsumed record; 0 if there is none";
    GROUP_TIME_TO_DELETION_SECONDS = Gauge "taffrail_group_time_to_deletion_seconds" ["group", "topic", "partition"]
        "time until retention reaches the committed offset; infinite if it never does";
    ALERTS = Counter "taffrail_alerts_total" ["kind"]
        "lag monitor alerts: near_retention_limit, unread_records_deleted, invalid_offset, hot_partition, hold_exceeded, \
         upload_lag, upload_failed";
    PENDING_RECORDS = Gauge "taffrail_pending_records" ["group", "topic"]
        "records for concurrent handlers that are not done, including those that wait for their key or a retry";
    PENDING_OLDEST_AGE_SECONDS = Gauge "taffrail_pending_oldest_age_seconds" ["group", "topic"]
        "longest time since the first attempt at such a record; 0 if there is none";
    PENDING_RETRIES = Counter "taffrail_pending_retries_total" ["group", "topic"]
        "pending records that were dropped, and are returned again";
    PENDING_DONE_SECONDS = Histogram "taffrail_pending_done_seconds" ["group", "topic"]
        "time from the first attempt at a pending record until it is done";
    SEND_ACK_SECONDS = Histogram "taffrail_send_ack_seconds" ["topic"]
        "time from the first send of a batch until its acknowledgement";
}

define_metrics! {
    TIERING:
    TIER_LOCAL_START_OFFSET = Gauge "taffrail_tier_local_start_offset" ["topic", "partition"]
        "first offset on the disk";
    TIER_TIERED_OFFSET = Gauge "taffrail_tier_tiered_offset" ["topic", "partition"]
        "offset below which records are uploaded";
    TIER_REMOTE_BYTES = Gauge "taffrail_tier_remote_bytes" ["topic", "partition"]
        "size of the uploaded records; 0 on a follower";
    TIER_UPLOAD_LAG_RECORDS = Gauge "taffrail_tier_upload_lag_records" ["topic", "partition"]
        "stable records that are not uploaded";
    TIER_UPLOAD_LAG_BYTES = Gauge "taffrail_tier_upload_lag_bytes" ["topic", "partition"]
        "stable bytes that are not uploaded";
    TIER_UPLOAD_LAG_SECONDS = Gauge "taffrail_tier_upload_lag_seconds" ["topic", "partition"]
        "longest current wait for an upload";
    TIER_REQUESTS = Counter "taffrail_tier_requests_total" ["action"]
        "requests to the object store: read, write, list, or delete";
    TIER_ERRORS = Counter "taffrail_tier_errors_total" ["action"]
        "failed requests to the object store";
    TIER_BYTES = Counter "taffrail_tier_bytes_total" ["action"]
        "bytes transferred: read or write";
}

/// Whether metrics are compiled in. Callers use it to skip work that only metrics need.
pub(crate) const ENABLED: bool = cfg!(feature = "metrics");

impl Metric {
    /// Sets a gauge. Label values must be in the order in which the labels are declared.
    pub(crate) fn set(&self, labels: &[&str], value: f64) {
        #[cfg(feature = "metrics")]
        ::metrics::gauge!(self.name, &self.label_pairs(labels)).set(value);
        #[cfg(not(feature = "metrics"))]
        let _ = (self, labels, value);
    }

    /// Adds `amount` to a counter.
    pub(crate) fn increment(&self, labels: &[&str], amount: u64) {
        #[cfg(feature = "metrics")]
        ::metrics::counter!(self.name, &self.label_pairs(labels)).increment(amount);
        #[cfg(not(feature = "metrics"))]
        let _ = (self, labels, amount);
    }

    /// Returns a handle to a histogram of durations in seconds, for the recorder that is installed now.
    pub(crate) fn timer(&self, labels: &[&str]) -> Timer {
        #[cfg(not(feature = "metrics"))]
        let _ = (self, labels);
        Timer {
            #[cfg(feature = "metrics")]
            histogram: ::metrics::histogram!(self.name, &self.label_pairs(labels)),
        }
    }

    /// Returns a new share of a gauge that several clients report to.
    pub(crate) fn share(&self, labels: &[&str], combine: Combine) -> GaugeShare {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let labels = labels.iter().map(|label| (*label).to_owned()).collect();
        GaugeShare { metric: *self, labels, combine, id: NEXT_ID.fetch_add(1, Ordering::Relaxed) }
    }

    #[cfg(feature = "metrics")]
    fn label_pairs(&self, values: &[&str]) -> Vec<(&'static str, String)> {
        debug_assert_eq!(self.labels.len(), values.len(), "{}", self.name);
        self.labels.iter().copied().zip(values.iter().map(|value| (*value).to_owned())).collect()
    }
}

/// One series of a histogram.
#[derive(Clone)]
pub(crate) struct Timer {
    #[cfg(feature = "metrics")]
    histogram: ::metrics::Histogram,
}

impl Timer {
    /// Adds a sample. `measure` is called only if there is a recorder.
    #[inline]
    pub(crate) fn record(&self, measure: impl Fn() -> Duration) {
        #[cfg(feature = "metrics")]
        self.histogram.record(LazySample(measure));
        #[cfg(not(feature = "metrics"))]
        let _ = (self, measure);
    }
}

#[cfg(feature = "metrics")]
struct LazySample<F>(F);

#[cfg(feature = "metrics")]
impl<F: Fn() -> Duration> ::metrics::IntoF64 for LazySample<F> {
    fn into_f64(self) -> f64 {
        self.0().as_secs_f64()
    }
}

/// How the shares of a gauge make up its value.
#[derive(Clone, Copy)]
pub(crate) enum Combine {
    Sum,
    Max,
}

/// A metric's name, and its label values.
type Series = (&'static str, Vec<String>);

/// The value of each share, by its id. Like the recorder, this is common to all logs of the process.
static SHARES: StaticMutex<BTreeMap<Series, BTreeMap<u64, f64>>> = StaticMutex::new(BTreeMap::new());

/// One client's part of a gauge, until it is dropped. A gauge without shares is 0.
///
/// If two consumers with the same labels set their shares to 3 and 5, the gauge is 8 with [`Combine::Sum`], and 5 with
/// [`Combine::Max`].
pub(crate) struct GaugeShare {
    metric: Metric,
    labels: Vec<String>,
    combine: Combine,
    id: u64,
}

impl GaugeShare {
    /// Sets this share, which must not be negative.
    pub(crate) fn set(&self, value: f64) {
        self.update(|shares| {
            shares.insert(self.id, value);
        });
    }

    /// Applies `change` to the shares of the gauge, and sets the gauge to their new combined value.
    fn update(&self, change: impl FnOnce(&mut BTreeMap<u64, f64>)) {
        let series = (self.metric.name, self.labels.clone());
        // Hold the lock until the gauge is set, so that an older total cannot overwrite a newer one.
        let mut all_shares = SHARES.lock();
        let mut shares = all_shares.remove(&series).unwrap_or_default();
        change(&mut shares);
        let total = shares.values().fold(0.0, |total, share| match self.combine {
            Combine::Sum => total + share,
            Combine::Max => share.max(total),
        });
        if !shares.is_empty() {
            all_shares.insert(series, shares);
        }
        let labels: Vec<_> = self.labels.iter().map(String::as_str).collect();
        self.metric.set(&labels, total);
    }
}

impl Drop for GaugeShare {
    fn drop(&mut self) {
        self.update(|shares| {
            shares.remove(&self.id);
        });
    }
}

/// Returns the metrics of this build.
pub(crate) fn all() -> impl Iterator<Item = &'static Metric> {
    let tiering = if cfg!(feature = "tiering") { TIERING } else { &[] };
    GENERAL.iter().chain(tiering)
}

/// Registers the description of every metric with the recorder.
pub(crate) fn describe() {
    #[cfg(feature = "metrics")]
    for metric in all() {
        match metric.kind {
            MetricKind::Gauge => ::metrics::describe_gauge!(metric.name, metric.description),
            MetricKind::Counter => ::metrics::describe_counter!(metric.name, metric.description),
            MetricKind::Histogram => ::metrics::describe_histogram!(metric.name, metric.description),
        }
    }
}

/// Converts a count for use in a gauge or a rate.
#[expect(clippy::cast_precision_loss, reason = "gauges are `f64` and rates are estimates")]
pub(crate) const fn to_f64(count: u64) -> f64 {
    count as f64
}

#[cfg(all(test, feature = "metrics", feature = "tiering"))]
mod tests {
    use super::*;

    /// The table in the guide must match the definitions exactly: name, kind, labels and description.
    #[test]
    fn guide_lists_all_metrics() {
        let guide = include_str!("../guide/monitoring.md");
        let line = |metric: &Metric| {
            let labels: Vec<_> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
            let kind = format!("{:?}", metric.kind).to_lowercase();
            format!("| `{}` | {kind} | {} | {} |", metric.name, labels.join(", "), metric.description)
        };
        let documented: Vec<_> = guide.lines().filter(|line| line.starts_with("| `taffrail_")).collect();
        assert_eq!(documented, all().map(line).collect::<Vec<_>>());
    }
}
