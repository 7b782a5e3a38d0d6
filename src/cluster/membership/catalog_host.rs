//! Maintains the *catalog* while this node is the active controller. The catalog is the object in the bucket of tiered
//! storage that lists the tiered topics.

use std::sync::Arc;
use std::time::Duration;

use super::quorum_host::QuorumHost;
use crate::directory::store_checks::no_store_error;
use crate::directory::tier::catalog_gate::CatalogGate;
use crate::error::Result;
use crate::metadata::feed::MetadataFeed;
use crate::metadata::state_machine::{Command, MetadataImage, Reply};
use crate::node::tier::catalog::{self, CatalogController};
use crate::runtime::background_errors::{ERROR_LIFETIME, report_error};
use crate::runtime::executor::{BoxFuture, race};
use crate::runtime::scheduler::Scheduler;
use crate::util::sync::{self, Notify};

/// The interval at which a controller without an object store reports that error again. A background error expires
/// unless it is repeated.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
const _: () = assert!(REPORT_INTERVAL.as_millis() < ERROR_LIFETIME.as_millis(), "a lasting error would expire");

pub(super) struct CatalogHost {
    scheduler: Arc<Scheduler>,
    host: Arc<QuorumHost>,
    feed: Arc<MetadataFeed>,
    /// `None` if this node has no object store.
    gate: Option<Arc<CatalogGate>>,
}

impl CatalogHost {
    pub(super) fn start(context: &super::MemberContext<'_>, host: &Arc<QuorumHost>, feed: &Arc<MetadataFeed>) {
        let this = Self {
            scheduler: Arc::clone(context.scheduler),
            host: Arc::clone(host),
            feed: Arc::clone(feed),
            gate: context.log_manager.tier().map(|tier| Arc::clone(tier.gate())),
        };
        context.scheduler.executor().spawn_detached(Box::pin(async move {
            race(this.scheduler.env().failed(), this.run()).await;
        }));
    }

    async fn run(&self) {
        let uses_tiering = || {
            let image = self.image();
            image.bucket().is_some() || image.remote_topics().next().is_some()
        };
        self.changed().until_true(uses_tiering).await;
        loop {
            let epoch = self.host.until_leader().await;
            let leadership_ended = async {
                // Both a new epoch and an error mean that the leadership in `epoch` has ended.
                let _ = self.host.leadership_until(|quorum| quorum.epoch != epoch).await;
            };
            match &self.gate {
                Some(gate) => race(leadership_ended, catalog::run(gate, self)).await,
                None => race(leadership_ended, self.report_missing_store()).await,
            }
        }
    }

    async fn report_missing_store(&self) {
        let env = self.scheduler.env();
        loop {
            let find_topic = || self.image().remote_topics().next().map(|topic| topic.name.clone());
            let topic = self.changed().until(find_topic).await;
            let error = no_store_error(env.directory(), &topic);
            report_error!(env, &error, topic = &topic, "failed to update the topics in the object store");
            self.scheduler.executor().sleep(REPORT_INTERVAL).await;
        }
    }
}

impl CatalogController for CatalogHost {
    fn image(&self) -> sync::Arc<MetadataImage> {
        self.feed.image()
    }

    fn changed(&self) -> &Notify {
        self.feed.changed()
    }

    fn execute(&self, command: Command) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(self.host.execute(command))
    }

    fn is_active(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.host.confirm_leadership().await.is_ok() })
    }
}
