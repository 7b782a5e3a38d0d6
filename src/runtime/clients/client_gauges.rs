//! The clients whose gauges the maintenance thread updates, so that they change even while the application hangs.

use std::sync::Weak;

use crate::util::sync::Mutex;

/// A client's gauges. They are reset when it is dropped.
pub(crate) trait GaugeSource: Send + Sync {
    fn report(&self);

    /// Removes the client's values from the gauges.
    fn reset(&self);
}

/// The gauge sources of a log's clients. The lock is held during a report, so that a report cannot set a gauge again
/// after [`Self::close`] has reset it.
#[derive(Default)]
pub(crate) struct ClientGauges(Mutex<Vec<Weak<dyn GaugeSource>>>);

impl ClientGauges {
    pub(crate) fn register(&self, source: Weak<dyn GaugeSource>) {
        self.0.lock().push(source);
    }

    pub(crate) fn report(&self) {
        let mut sources = self.0.lock();
        sources.retain(|source| source.strong_count() > 0);
        for source in sources.iter().filter_map(Weak::upgrade) {
            source.report();
        }
    }

    /// Resets the gauges of the clients that outlive their log, and stops reporting them.
    pub(crate) fn close(&self) {
        let sources = std::mem::take(&mut *self.0.lock());
        for source in sources.iter().filter_map(Weak::upgrade) {
            source.reset();
        }
    }
}
