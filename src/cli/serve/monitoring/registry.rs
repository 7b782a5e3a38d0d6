//! Stores the library's counters and gauges, and displays them in Prometheus's text format.
//!
//! `metrics-exporter-prometheus` can remove series only when they are idle. That would also remove those that change
//! rarely, such as the number of offline partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use metrics::atomics::AtomicU64;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Label, Metadata, Recorder, SharedString, Unit};
use parking_lot::Mutex;

use super::LAG_INTERVAL;

/// The series of a partition are updated every 10 seconds, until its replica moves away.
const PARTITION_SERIES_LIFETIME: Duration = Duration::from_secs(60);
const _: () = assert!(
    PARTITION_SERIES_LIFETIME.as_millis() > LAG_INTERVAL.as_millis(),
    "a series would expire between its updates"
);
/// The series of an idle group are updated as rarely as once an hour, until the group is deleted.
const GROUP_SERIES_LIFETIME: Duration = Duration::from_secs(7200);

/// The metrics by name.
#[derive(Default)]
pub(super) struct Registry(Mutex<BTreeMap<String, Metric>>);

#[derive(Clone)]
struct Metric {
    kind: Kind,
    description: SharedString,
    /// The series by their formatted labels.
    series: BTreeMap<Arc<str>, Series>,
}

#[derive(Clone, Copy)]
enum Kind {
    Counter,
    Gauge,
}

#[derive(Clone)]
struct Series {
    /// The count of a counter, or the bits of a gauge's `f64`.
    value: Arc<AtomicU64>,
    topic: Option<Arc<str>>,
    expires_at: Option<Instant>,
}

impl Registry {
    /// Removes the series that have expired, or whose topic is not in `topics`.
    pub(super) fn remove_obsolete(&self, topics: &BTreeSet<String>) {
        let now = Instant::now();
        for metric in self.0.lock().values_mut() {
            metric.series.retain(|_, series| {
                let is_deleted = series.topic.as_deref().is_some_and(|topic| !topics.contains(topic));
                let has_expired = series.expires_at.is_some_and(|time| time <= now);
                !is_deleted && !has_expired
            });
        }
    }

    fn describe(&self, kind: Kind, name: &KeyName, description: SharedString) {
        let mut metrics = self.0.lock();
        let metric = metrics.entry(name.as_str().to_owned()).or_insert_with(|| Metric::new(kind));
        metric.description = description;
    }

    /// Returns the value of a series. The library calls this for each update.
    fn register(&self, kind: Kind, key: &Key) -> Arc<AtomicU64> {
        let labels = format_labels(key);
        let mut metrics = self.0.lock();
        let metric = metrics.entry(key.name().to_owned()).or_insert_with(|| Metric::new(kind));
        let series = metric.series.entry(labels.into()).or_insert_with(|| Series {
            value: Arc::default(),
            topic: find_label(key, "topic").map(Arc::from),
            expires_at: None,
        });
        if find_label(key, "group").is_some() {
            series.expires_at = Some(Instant::now() + GROUP_SERIES_LIFETIME);
        } else if find_label(key, "partition").is_some() {
            series.expires_at = Some(Instant::now() + PARTITION_SERIES_LIFETIME);
        }
        Arc::clone(&series.value)
    }
}

impl Recorder for Registry {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(Kind::Counter, &name, description);
    }

    fn describe_gauge(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.describe(Kind::Gauge, &name, description);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.register(Kind::Counter, key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.register(Kind::Gauge, key))
    }

    // The library's histograms describe an application's own producers and consumers.
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

impl fmt::Display for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Format a copy, because the node's threads wait for this lock.
        let metrics = self.0.lock().clone();
        for (name, metric) in metrics {
            metric.write(&name, f)?;
        }
        Ok(())
    }
}

impl Metric {
    fn new(kind: Kind) -> Self {
        Self { kind, description: "".into(), series: BTreeMap::new() }
    }

    fn write(&self, name: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# HELP {name} {}", self.description)?;
        match self.kind {
            Kind::Counter => writeln!(f, "# TYPE {name} counter")?,
            Kind::Gauge => writeln!(f, "# TYPE {name} gauge")?,
        }
        for (labels, series) in &self.series {
            let value = series.value.load(Ordering::Relaxed);
            match self.kind {
                Kind::Counter => writeln!(f, "{name}{labels} {value}")?,
                Kind::Gauge if value == f64::INFINITY.to_bits() => writeln!(f, "{name}{labels} +Inf")?,
                Kind::Gauge => writeln!(f, "{name}{labels} {}", f64::from_bits(value))?,
            }
        }
        Ok(())
    }
}

fn find_label<'a>(key: &'a Key, name: &str) -> Option<&'a str> {
    key.labels().find(|label| label.key() == name).map(Label::value)
}

fn format_labels(key: &Key) -> String {
    let mut pairs = Vec::new();
    for label in key.labels() {
        let value = label.value().replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        pairs.push(format!("{}=\"{value}\"", label.key()));
    }
    if pairs.is_empty() { String::new() } else { format!("{{{}}}", pairs.join(",")) }
}
