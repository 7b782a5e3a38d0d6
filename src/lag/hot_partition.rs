//! Detects partitions that persistently receive a disproportionate share of their topic's records. Performs no I/O.

use std::time::Duration;

use super::{LagAlert, Rate};
use crate::clock::MonotonicTime;
use crate::types::TopicPartition;
use crate::util::collections::SortedMap;
use crate::util::metrics::to_f64;

/// Below this rate a topic counts as idle, because it has too few records to compare its partitions.
const MIN_RECORDS_PER_SECOND: f64 = 10.0;

/// The state of a partition that is above the threshold.
#[derive(Clone, Copy, Debug)]
enum HotState {
    Since(MonotonicTime),
    Reported,
}

/// Tracks the partitions that are currently above the threshold.
#[derive(Debug, Default)]
pub(super) struct HotPartitionDetector {
    states: SortedMap<TopicPartition, HotState>,
}

impl HotPartitionDetector {
    /// Returns an alert, once, for each partition that has exceeded `threshold` times the mean rate for a full
    /// `window`. `rates` is indexed by partition. No partition is hot if the topic is idle or any rate is unknown.
    pub(super) fn update(
        &mut self,
        topic: &str,
        rates: &[Option<Rate>],
        threshold: f64,
        window: Duration,
        now: MonotonicTime,
    ) -> Vec<LagAlert> {
        let known_rates: Vec<f64> = rates.iter().flatten().map(|rate| rate.records).collect();
        let total: f64 = known_rates.iter().sum();
        let mean = total / to_f64(rates.len() as u64);
        let is_busy = known_rates.len() == rates.len() && total >= MIN_RECORDS_PER_SECOND;
        let mut alerts = Vec::new();
        for (index, rate) in (0..).zip(rates) {
            let partition = TopicPartition { topic: topic.to_owned(), partition: index };
            let rate = match *rate {
                Some(rate) if is_busy && rate.records > threshold * mean => rate,
                _ => {
                    self.states.remove(&partition);
                    continue;
                }
            };
            let state = self.states.entry(partition.clone()).or_insert(HotState::Since(now));
            if matches!(*state, HotState::Since(since) if now >= since.after(window)) {
                *state = HotState::Reported;
                let shares: Vec<f64> = known_rates.iter().map(|records| records / total).collect();
                alerts.push(LagAlert::HotPartition { partition, rate, share: rate.records / total, shares });
            }
        }
        alerts
    }

    /// Drops the state of deleted topics.
    pub(super) fn retain_topics(&mut self, exists: impl Fn(&str) -> bool) {
        self.states.retain(|partition, _| exists(&partition.topic));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(60);

    fn update(detector: &mut HotPartitionDetector, second: u64, records: &[f64]) -> Vec<LagAlert> {
        let rates: Vec<_> = records.iter().map(|records| Some(Rate { records: *records, bytes: 0.0 })).collect();
        detector.update("t", &rates, 2.0, WINDOW, MonotonicTime::default().after(Duration::from_secs(second)))
    }

    /// One of three partitions receives 70 of 100 records. The threshold is twice the mean, or 66.7.
    #[test]
    fn alerts_once_after_full_window() {
        let mut detector = HotPartitionDetector::default();
        let rates = [10.0, 70.0, 20.0];
        for second in [0, 30, 59] {
            assert_eq!(update(&mut detector, second, &rates), []);
        }
        let expected = LagAlert::HotPartition {
            partition: TopicPartition { topic: "t".to_owned(), partition: 1 },
            rate: Rate { records: 70.0, bytes: 0.0 },
            share: 0.7,
            shares: vec![0.1, 0.7, 0.2],
        };
        assert_eq!(update(&mut detector, 60, &rates).first(), Some(&expected));
        assert_eq!(update(&mut detector, 200, &rates), []);
        assert_eq!(update(&mut detector, 201, &[20.0, 60.0, 20.0]), [], "60 is less than twice the mean");
        assert_eq!(update(&mut detector, 202, &rates), []);
        assert_eq!(update(&mut detector, 262, &rates), [expected]);
    }

    #[test]
    fn ignores_idle_topics_and_unknown_rates() {
        let mut detector = HotPartitionDetector::default();
        for second in [0, 60, 120] {
            assert_eq!(update(&mut detector, second, &[0.0, 9.9, 0.0]), []);
            let unknown = [None, Some(Rate { records: 100.0, bytes: 0.0 }), Some(Rate::default())];
            let now = MonotonicTime::default().after(Duration::from_secs(second));
            assert_eq!(detector.update("u", &unknown, 2.0, WINDOW, now), []);
        }
        assert_eq!(update(&mut detector, 121, &[0.0, 10.0, 0.0]), []);
        assert_eq!(update(&mut detector, 181, &[0.0, 10.0, 0.0]).len(), 1);
        detector.retain_topics(|topic| topic != "t");
        assert!(detector.states.is_empty());
    }
}
