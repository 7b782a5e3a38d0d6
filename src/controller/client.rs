//! The node's access to the controller. A standalone log (one without a cluster) has its own controller, and calls it
//! directly. In a cluster, the controller may run on another node.

use std::any::Any;
use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::standalone::StandaloneController;
use crate::clock::MonotonicTime;
use crate::config::TopicConfig;
use crate::error::{CloseReason, Error, Result};
use crate::metadata::state_machine::{Command, Reply};
use crate::runtime::background_errors::report_error;
use crate::runtime::environment::Environment;
use crate::runtime::executor::{BoxFuture, Executor, race};

/// The interval at which a leader checks whether follower fetches have confirmed that it is still the leader.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(20);

/// The time to wait for the controller's response if the caller can continue without it.
const OPTIONAL_CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends commands to the controller. In a standalone log, its futures complete on the first poll.
pub(crate) struct ControllerClient {
    env: Arc<Environment>,
    mode: ControllerMode,
}

/// The location of the controller.
pub(crate) enum ControllerMode {
    Standalone(Box<StandaloneController>),
    Cluster(Arc<dyn Membership>),
}

/// What ended [`ControllerClient::wait_for_confirmation`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConfirmationWait {
    /// This node has applied the controller's latest metadata.
    MetadataCurrent,
    /// The followers' fetches have confirmed the leadership, or it is known to be lost, or the deadline has passed.
    /// This node's metadata may be outdated.
    FollowersOrDeadline,
}

impl ControllerClient {
    pub(crate) const fn new(env: Arc<Environment>, mode: ControllerMode) -> Self {
        Self { env, mode }
    }

    pub(crate) fn env(&self) -> &Environment {
        &self.env
    }

    pub(crate) const fn mode(&self) -> &ControllerMode {
        &self.mode
    }

    /// Returns the component that runs this node as a member of a cluster, or `None` if the log is standalone.
    pub(crate) const fn cluster(&self) -> Option<&Arc<dyn Membership>> {
        match &self.mode {
            ControllerMode::Standalone(_) => None,
            ControllerMode::Cluster(member) => Some(member),
        }
    }

    /// Returns `true` if this node's metadata can be older than the controller's. Call [`Self::sync_metadata`] to catch
    /// up.
    pub(crate) const fn can_metadata_lag(&self) -> bool {
        self.cluster().is_some()
    }

    /// Adds to the timeout of a call that this node knows no active controller, if that is so.
    pub(crate) fn name_outage(&self, error: Error) -> Error {
        let lacks_controller = self.cluster().is_some_and(|member| !member.has_controller());
        if lacks_controller { error.without_controller() } else { error }
    }

    /// Returns `true` if partitions that were copied into the log directory become part of the log.
    pub(crate) const fn imports_partitions(&self) -> bool {
        matches!(self.mode, ControllerMode::Standalone(_))
    }

    /// Creates an internal topic unless it exists, and waits until this node knows it.
    pub(crate) async fn ensure_internal_topic(
        &self,
        name: &str,
        config: TopicConfig,
        deadline: MonotonicTime,
    ) -> Result<()> {
        let command = Command::EnsureInternalTopic { name: name.to_owned(), id: self.env.new_topic_id(), config };
        self.execute_for_topic(name, command, deadline).await
    }

    /// Executes one of the log's own commands for the topic `name`, and waits until this node has applied it.
    pub(crate) async fn execute_for_topic(&self, name: &str, command: Command, deadline: MonotonicTime) -> Result<()> {
        match &self.mode {
            ControllerMode::Standalone(controller) => controller.lock()?.execute_for_topic(name, command)?,
            ControllerMode::Cluster(member) => member.execute(command, deadline).await?,
        };
        Ok(())
    }

    /// Waits until this node has applied all metadata that was committed before the call.
    pub(crate) async fn sync_metadata(&self, deadline: MonotonicTime) -> Result<()> {
        let Some(member) = self.cluster() else { return Ok(()) };
        member.sync_metadata(deadline, deadline).await
    }

    /// Like [`Self::sync_metadata`], for a caller that can continue without the controller. Fails if the controller
    /// does not respond within a few seconds, even if `deadline` has not passed yet.
    pub(crate) async fn try_sync_metadata(&self, deadline: MonotonicTime) -> Result<()> {
        let Some(member) = self.cluster() else { return Ok(()) };
        let response_deadline = deadline.min(self.env.clock().monotonic().after(OPTIONAL_CALL_TIMEOUT));
        member.sync_metadata(response_deadline, deadline).await
    }

    /// Waits until this node can tell whether it still leads a partition, either from the controller's metadata or from
    /// its followers' fetches.
    ///
    /// `followers_decided` must return `true` once the followers' fetches have confirmed the leadership. It may also
    /// return `true` if the leadership is known to be lost. The controller usually responds before an idle follower's
    /// next fetch. The followers are needed in case the controller is down.
    pub(crate) async fn wait_for_confirmation(
        &self,
        executor: &Executor,
        deadline: MonotonicTime,
        followers_decided: &(dyn Fn() -> bool + Sync),
    ) -> ConfirmationWait {
        let by_followers = async {
            while !followers_decided() && executor.now() < deadline {
                executor.sleep(CONFIRMATION_INTERVAL).await;
            }
            ConfirmationWait::FollowersOrDeadline
        };
        let by_controller = async {
            if self.try_sync_metadata(deadline).await.is_err() {
                // Only the followers or the deadline can end the wait now.
                pending::<()>().await;
            }
            ConfirmationWait::MetadataCurrent
        };
        race(by_followers, by_controller).await
    }

    /// Updates a standalone log's partitions to match the metadata, if an earlier update did not finish, and reports
    /// the controller's background errors. Does nothing in a cluster, where the [`Membership`] does both by itself.
    pub(crate) fn reconcile(&self) {
        if let ControllerMode::Standalone(controller) = &self.mode
            && let Ok(mut admin) = controller.lock()
        {
            controller.recover_from_shortage();
            for (topic, error) in admin.reconcile() {
                report_error!(self.env, &error, topic = &topic, "failed to update the partitions of topic {topic}");
            }
            controller.report_snapshot_error();
        }
    }

    /// Runs `operation` under the admin lock, which keeps other threads from creating or deleting partitions.
    pub(crate) fn exclusively(&self, operation: &dyn Fn() -> Result<()>) -> Result<()> {
        match &self.mode {
            ControllerMode::Standalone(controller) => {
                let _admin_guard = controller.lock_even_if_closed();
                operation()
            }
            ControllerMode::Cluster(member) => member.exclusively(operation),
        }
    }
}

/// This node's membership in a cluster, through which it reaches the controller.
pub(crate) trait Membership: Any + Send + Sync {
    /// Executes an administrative command, and waits until this node has applied its effect.
    fn execute(&self, command: Command, deadline: MonotonicTime) -> BoxFuture<'_, Result<Reply>>;

    /// Like [`Self::execute`], but blocks the calling application thread.
    fn execute_blocking(&self, command: Command) -> Result<Reply>;

    /// Waits until this node has applied the committed metadata. The controller must respond by `response_deadline`.
    fn sync_metadata(&self, response_deadline: MonotonicTime, deadline: MonotonicTime) -> BoxFuture<'_, Result<()>>;

    /// Returns `false` from the start of this node until it has applied its first metadata.
    fn has_applied_metadata(&self) -> bool;

    /// Returns `true` if this node is the active controller, or is in contact with it.
    fn has_controller(&self) -> bool;

    /// Returns `true` if this node knows no active controller, or a partition of `topic` cannot commit records.
    fn has_outage(&self, topic: &str) -> bool;

    /// Replaces the error of a call that has timed out, if the lack of a controller explains it.
    fn explain_timeout(&self, error: Error) -> Error;

    /// Requests a block of producer ids from the controller.
    fn allocate_producer_ids(&self, deadline: MonotonicTime) -> BoxFuture<'_, Result<Range<i64>>>;

    /// Tries to transfer this node's leaderships to other nodes, so that its partitions get new leaders without waiting
    /// for this node's session with the controller to expire.
    fn leave(&self);

    /// Runs `operation` while no metadata is being applied.
    fn exclusively(&self, operation: &dyn Fn() -> Result<()>) -> Result<()>;

    /// Closes the withheld replicas, which are open but not yet allowed to lead or follow. The log manager closes
    /// the others. Also finishes the deletions of topics that are in progress.
    fn close(&self, reason: CloseReason);
}
