//! Reports a consumer's unfinished records as metrics.

use std::sync::Arc;

use super::dispatcher::Dispatcher;
use crate::runtime::clients::client_gauges::GaugeSource;
use crate::runtime::environment::Environment;
use crate::util::collections::SortedMap;
use crate::util::metrics::{self, Combine, GaugeShare};
use crate::util::sync::Mutex;

/// One consumer's shares of the gauges of its group. Dropping this removes them.
pub(in crate::consumer) struct PendingGauges {
    dispatcher: Dispatcher,
    topics: Mutex<SortedMap<Arc<str>, TopicGauges>>,
}

struct TopicGauges {
    records: GaugeShare,
    oldest_age: GaugeShare,
}

impl PendingGauges {
    /// Has the log update the gauges from now on. Returns `None` if this build has no metrics.
    pub(in crate::consumer) fn register(env: &Environment, dispatcher: &Dispatcher) -> Option<Arc<Self>> {
        if !metrics::ENABLED {
            return None;
        }
        let gauges = Arc::new(Self { dispatcher: dispatcher.clone(), topics: Mutex::default() });
        env.client_gauges().register(Arc::downgrade(&gauges) as _);
        Some(gauges)
    }
}

impl GaugeSource for PendingGauges {
    fn report(&self) {
        let backlogs = self.dispatcher.backlogs();
        let mut topics = self.topics.lock();
        topics.retain(|topic, _| backlogs.contains_key(topic));
        for (topic, backlog) in backlogs {
            let labels = [self.dispatcher.group(), &topic];
            let gauges = topics.entry(Arc::clone(&topic)).or_insert_with(|| TopicGauges {
                records: metrics::PENDING_RECORDS.share(&labels, Combine::Sum),
                oldest_age: metrics::PENDING_OLDEST_AGE_SECONDS.share(&labels, Combine::Max),
            });
            gauges.records.set(metrics::to_f64(backlog.records as u64));
            gauges.oldest_age.set(backlog.oldest_age.as_secs_f64());
            // Create the counter at zero, so that a monitoring system sees the first retry as an increase.
            metrics::PENDING_RETRIES.increment(&labels, 0);
        }
    }

    fn reset(&self) {
        self.topics.lock().clear();
    }
}
