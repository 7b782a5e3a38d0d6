//! A recorder of metrics for one thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit};

/// Stores each metric under its name and label values, separated by spaces.
#[derive(Default)]
pub(crate) struct Values {
    numbers: RefCell<BTreeMap<String, Arc<AtomicU64>>>,
    histograms: RefCell<BTreeMap<String, Arc<Samples>>>,
}

impl Values {
    fn register(&self, key: &Key) -> Arc<AtomicU64> {
        Arc::clone(self.numbers.borrow_mut().entry(series_name(key)).or_default())
    }

    #[track_caller]
    pub(crate) fn gauge(&self, series: &str) -> f64 {
        f64::from_bits(self.numbers.borrow()[series].load(Ordering::Relaxed))
    }

    #[track_caller]
    pub(crate) fn samples(&self, series: &str) -> Vec<f64> {
        self.histograms.borrow()[series].0.lock().unwrap().clone()
    }

    #[track_caller]
    pub(crate) fn assert_all_emitted(&self, prefix: &str) {
        let lines = include_str!("../../src/guide/monitoring.md").lines();
        let first_cells = lines.filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        for name in first_cells.filter(|name| name.starts_with(prefix)) {
            let is_number = self.numbers.borrow().keys().any(|key| key.starts_with(name));
            let is_histogram = self.histograms.borrow().keys().any(|key| key.starts_with(name));
            assert!(is_number || is_histogram, "{name} was never emitted");
        }
    }

    #[track_caller]
    pub(crate) fn assert_with_prefix(&self, prefix: &str, expected: &[(&str, u32)]) {
        for &(key, value) in expected {
            // A counter stores an integer, and a gauge stores the bits of an `f64`.
            let bits = if key.contains("_total") { value.into() } else { f64::from(value).to_bits() };
            let found = self.numbers.borrow().get(&format!("{prefix}{key}")).map(|found| found.load(Ordering::Relaxed));
            assert_eq!(found, Some(bits), "{key}");
        }
    }
}

impl Recorder for Values {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.register(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.register(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        let samples = Arc::clone(self.histograms.borrow_mut().entry(series_name(key)).or_default());
        Histogram::from_arc(samples)
    }
}

fn series_name(key: &Key) -> String {
    let words: Vec<_> = std::iter::once(key.name()).chain(key.labels().map(metrics::Label::value)).collect();
    words.join(" ")
}

#[derive(Default)]
struct Samples(Mutex<Vec<f64>>);

impl HistogramFn for Samples {
    fn record(&self, value: f64) {
        self.0.lock().unwrap().push(value);
    }
}
