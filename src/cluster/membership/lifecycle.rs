//! Registers the node with the controller and keeps its session alive, like Kafka's `BrokerLifecycleManager`.
//!
//! A registration gives the node a *node epoch* (Kafka: broker epoch), which its heartbeats carry. The registration
//! also describes the node's previous run, from which the controller decides whether the node's replicas may have lost
//! data. If the controller no longer accepts the epoch, the node registers again.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::MemberContext;
use super::connection::{ControllerConnection, invalid_response, is_unavailable};
use super::publisher::MetadataPublisher;
use crate::clock::{MonotonicTime, WallBounds};
use crate::cluster::clocks::ClockCheck;
use crate::cluster::disk_monitor::DiskMonitor;
use crate::cluster::process::LocalProcess;
use crate::directory::log_manager::LogManager;
use crate::error::{Error, OtherError, Result};
use crate::ids::{MetadataLogId, NodeEpoch};
use crate::metadata::state_machine::{DiskVerdict, PreviousRun, Registration};
use crate::protocol::{
    BrokerHeartbeatRequest, BrokerHeartbeatResponse, BrokerRegistrationRequest, FindControllerRequest, Listener,
    check_error_field,
};
use crate::runtime::environment::Environment;
use crate::runtime::executor::race;
use crate::types::NodeId;
use crate::util::sync::Mutex;
use crate::util::trace;

/// Sends the node's registration and heartbeats. Heartbeats continue even if applying metadata is slow.
pub(super) struct Lifecycle {
    env: Arc<Environment>,
    connection: Arc<ControllerConnection>,
    publisher: Arc<MetadataPublisher>,
    log_manager: Arc<LogManager>,
    disk: Arc<DiskMonitor>,
    process: Arc<LocalProcess>,
    registration: Registration,
    node_epoch: Mutex<Option<NodeEpoch>>,
    /// The node whose disk was slow, according to the latest response to a heartbeat.
    slow_node: Mutex<Option<NodeId>>,
    is_shutting_down: AtomicBool,
    clock_check: ClockCheck,
}

impl Lifecycle {
    pub(super) fn new(
        context: &MemberContext<'_>,
        connection: Arc<ControllerConnection>,
        publisher: Arc<MetadataPublisher>,
        registration: Registration,
    ) -> Self {
        Self {
            env: Arc::clone(context.env),
            connection,
            publisher,
            log_manager: Arc::clone(context.log_manager),
            disk: Arc::clone(context.disk),
            process: Arc::clone(context.process),
            registration,
            node_epoch: Mutex::new(None),
            slow_node: Mutex::new(None),
            is_shutting_down: AtomicBool::new(false),
            clock_check: ClockCheck::default(),
        }
    }

    pub(super) fn node_epoch(&self) -> Option<NodeEpoch> {
        *self.node_epoch.lock()
    }

    pub(super) fn slow_node(&self) -> Option<NodeId> {
        *self.slow_node.lock()
    }

    /// Registers the node and sends heartbeats. Returns only if the controller rejects a registration.
    pub(super) async fn run(&self, metadata_log_id: Option<MetadataLogId>, mut previous_run: PreviousRun) -> Error {
        loop {
            let node_epoch = match self.register(metadata_log_id, previous_run).await {
                Ok(node_epoch) => node_epoch,
                Err(error) => return error,
            };
            trace::info!(self.env, "registered with node epoch {node_epoch}");
            *self.node_epoch.lock() = Some(node_epoch);
            self.log_manager.log_dir().set_node_epoch(Some(node_epoch));
            self.process.on_registered(node_epoch);
            self.send_heartbeats(node_epoch).await;
            // Do not register again during a shutdown. The controller unregisters a client-only node that has announced
            // its shutdown, and a new registration would undo that.
            if self.is_shutting_down.load(Ordering::Acquire) {
                return pending().await;
            }
            // The controller no longer accepts this registration, so this run becomes the "previous run" of the next
            // one. It did not end in a clean shutdown. The metadata version that it reports is the version at which it
            // registered, which equals its node epoch.
            previous_run = PreviousRun { metadata_version: node_epoch.metadata_version(), ..PreviousRun::default() };
            self.connection.executor().sleep(self.connection.config().heartbeat_interval).await;
        }
    }

    /// Announces a controlled shutdown, which makes the controller elect other leaders for this node's partitions.
    pub(super) async fn shut_down(&self, deadline: MonotonicTime) -> Result<()> {
        self.is_shutting_down.store(true, Ordering::Release);
        let Some(node_epoch) = self.node_epoch() else { return Ok(()) };
        self.heartbeat(node_epoch, deadline).await?;
        Ok(())
    }

    /// Sends the registration until the controller accepts or rejects it. Returns the new node epoch.
    async fn register(&self, metadata_log_id: Option<MetadataLogId>, previous_run: PreviousRun) -> Result<NodeEpoch> {
        let config = self.connection.config();
        let executor = self.connection.executor();
        let request = self.registration_request(metadata_log_id, previous_run);
        // The time spent waiting for the session of another process with this node id to expire.
        let mut waited = Duration::ZERO;
        loop {
            self.connection.locator().until_safe_to_register().await;
            match self.send_registration(&request).await {
                Ok(node_epoch) => return node_epoch.ok_or_else(|| invalid_response("the node epoch is missing")),
                // If the directory is new or an old copy, the controller may still have a session for the previous
                // process with this node id. Retry for two session timeouts, so that the old session can expire.
                Err(error @ Error::DuplicateNodeId { .. }) => {
                    if waited.is_zero() {
                        trace::warn!(
                            self.env,
                            "waiting for the session of another process with node id {} to expire",
                            request.broker_id
                        );
                    }
                    // Count only the backoffs. The rest of the time may be a pause of this process or of the
                    // controller, in which the old session does not expire.
                    if waited > self.registration.session_timeout.saturating_mul(2) {
                        return Err(error);
                    }
                    waited += config.retry_backoff;
                }
                // The controller may be restarting, which renews all sessions, so the wait for expiry starts over.
                Err(error) if is_unavailable(&error) => waited = Duration::ZERO,
                Err(error) => return Err(error),
            }
            executor.sleep(config.retry_backoff).await;
        }
    }

    fn registration_request(
        &self,
        metadata_log_id: Option<MetadataLogId>,
        previous_run: PreviousRun,
    ) -> BrokerRegistrationRequest {
        let registration = self.registration.clone();
        let listeners = match registration.client_address {
            Some((host, port)) => vec![Listener { host, port, ..Listener::default() }],
            None => Vec::new(),
        };
        BrokerRegistrationRequest {
            broker_id: registration.id,
            cluster_id: self.connection.config().id.clone(),
            incarnation_id: registration.incarnation_id,
            listeners,
            rack: registration.rack,
            log_dirs: vec![registration.directory_id],
            session_timeout: registration.session_timeout,
            client_only: registration.client_only,
            previous_broker_epoch: previous_run.clean_node_epoch,
            may_have_lost_data: previous_run.may_have_lost_unsynced_writes,
            metadata_version: previous_run.metadata_version,
            log_id: metadata_log_id,
            peer_address: registration.peer_address,
            ..Default::default()
        }
    }

    /// Sends the registration once. Returns the node epoch in the response.
    async fn send_registration(&self, request: &BrokerRegistrationRequest) -> Result<Option<NodeEpoch>> {
        let response = self.connection.call_once(request, self.connection.request_deadline()).await?;
        check_error_field(response.error)?;
        Ok(response.broker_epoch)
    }

    /// Sends heartbeats until the node must register again.
    async fn send_heartbeats(&self, node_epoch: NodeEpoch) {
        let config = self.connection.config();
        let executor = self.connection.executor();
        let mut has_previous_failed = false;
        loop {
            if has_previous_failed {
                self.wait_for_round_trip().await;
            }
            let sent_at = executor.now();
            let reported_version = self.publisher.ready_version();
            let next_heartbeat = sent_at.after(config.effective_heartbeat_interval());
            let reported_disk_failure = self.wants_fence();
            let result = self.heartbeat(node_epoch, sent_at.after(config.session_timeout / 2)).await;
            match &result {
                Err(Error::Other(OtherError::StaleNodeEpoch { .. })) => return,
                // Warn once for a series of failures, and not at all if the controller was closed on purpose.
                Err(error) if !has_previous_failed && !self.connection.locator().has_controller_shut_down() => {
                    trace::warn!(self.env, error = &error, "heartbeat failed");
                }
                Ok(_) if has_previous_failed => trace::info!(self.env, "heartbeats succeed again"),
                _ => {}
            }
            has_previous_failed = result.is_err();
            // The controller must learn at once that the disk has failed or recovered.
            let disk_changed = self.disk.changed().until_true(|| self.wants_fence() != reported_disk_failure);
            if result.is_ok_and(|response| response.is_fenced) {
                // Send the next heartbeat as soon as the node has applied more metadata, so that the controller can
                // unfence it sooner.
                let metadata_applied =
                    self.publisher.changed().until_true(|| self.publisher.ready_version() != reported_version);
                executor.timeout_at(next_heartbeat, race(metadata_applied, disk_changed)).await;
            } else {
                // Send the next heartbeat early if the controller changes, so that the new controller learns at once
                // that this node is alive.
                let locator = self.connection.locator();
                let controller_changed = locator.until_replaced(locator.controller());
                executor.timeout_at(next_heartbeat, race(controller_changed, disk_changed)).await;
            }
        }
    }

    /// Returns `true` if the node must not lead or follow, because its disk has failed.
    pub(super) fn wants_fence(&self) -> bool {
        !self.registration.client_only && self.disk.has_failed()
    }

    /// Waits for a response from the controller, without renewing the session. If a node that can send but not receive
    /// kept sending heartbeats, it would keep its leaderships, although it cannot serve them.
    async fn wait_for_round_trip(&self) {
        let request = FindControllerRequest::default();
        // The content of the response does not matter, and neither does a rejection.
        let _ = self.connection.call(&request, MonotonicTime(u64::MAX)).await;
    }

    /// Sends one heartbeat. Adopts two things from the response: whether the controller considers this node's disk
    /// slow, and the wall-clock time on which the nodes agree.
    async fn heartbeat(&self, node_epoch: NodeEpoch, deadline: MonotonicTime) -> Result<BrokerHeartbeatResponse> {
        let sent_at = self.env.now();
        let request = BrokerHeartbeatRequest {
            broker_id: self.registration.id,
            broker_epoch: node_epoch,
            current_metadata_offset: Some(self.publisher.ready_version()),
            stored_version: self.publisher.stored_version(),
            want_fence: self.wants_fence(),
            want_shut_down: self.is_shutting_down.load(Ordering::Acquire),
            refusing_nodes: self.connection.locator().nodes_refusing_connections(),
            disk_speed: self.disk.speed() as i8,
            time: Some(sent_at.wall),
        };
        let mut response = self.connection.call(&request, deadline).await?;
        check_error_field(response.error.take())?;
        self.disk.set_verdict(DiskVerdict::from_code(response.disk_verdict));
        *self.slow_node.lock() = response.slow_node;
        if let (Some(earliest), Some(latest)) = (response.earliest_time, response.latest_time) {
            self.clock_check.adopt(&self.env, WallBounds { earliest, latest }, sent_at.monotonic);
        }
        Ok(response)
    }
}
