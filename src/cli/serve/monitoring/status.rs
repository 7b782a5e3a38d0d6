//! The content of the HTTP responses. Nothing here waits for the disk or for another node.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use taffrail::Log;
use taffrail::cluster::Readiness;

use super::registry::Registry;
use crate::Result;

const READY_GAUGE: &str = "taffrail_ready";

pub(super) struct Status {
    registry: Arc<Registry>,
    /// `None` until the log can serve clients.
    log: Mutex<Option<Log>>,
}

impl Status {
    /// Installs the process's metrics recorder.
    pub(super) fn install() -> Result<Self> {
        let registry = Arc::new(Registry::default());
        metrics::set_global_recorder(Arc::clone(&registry))?;
        metrics::describe_gauge!(READY_GAUGE, "1 if the readiness check succeeds, and otherwise 0");
        Ok(Self { registry, log: Mutex::new(None) })
    }

    pub(super) fn set_log(&self, log: Option<Log>) {
        *self.log.lock() = log;
    }

    fn log(&self) -> Option<Log> {
        self.log.lock().clone()
    }

    /// Fails with the reason why the server is not ready.
    pub(super) fn check_ready(&self) -> Result<()> {
        let log = self.log().ok_or("the server is opening its log, or waiting to join its cluster")?;
        let Ok(cluster) = log.cluster() else {
            // A standalone log has nothing to catch up with.
            return Ok(log.check_open()?);
        };
        match cluster.readiness()? {
            Readiness::Ready => Ok(()),
            problem => Err(problem.to_string().into()),
        }
    }

    pub(super) fn render_metrics(&self) -> String {
        let is_ready = self.check_ready().is_ok();
        metrics::gauge!(READY_GAUGE).set(f64::from(is_ready));
        self.remove_obsolete_series();
        self.registry.to_string()
    }

    pub(super) fn remove_obsolete_series(&self) {
        let Some(log) = self.log() else { return };
        // The node has joined its cluster, so these calls do not wait, and fail only if it has stopped.
        let (Ok(topics), Ok(internal_topics)) = (log.list_topics(), log.list_internal_topics()) else { return };
        let topics: BTreeSet<_> = topics.into_iter().chain(internal_topics).collect();
        self.registry.remove_obsolete(&topics);
    }
}
