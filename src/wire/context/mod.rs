//! The state that is passed to a handler.
//!
//! A [`RequestContext`] belongs to one request. It refers to the [`Session`] of its connection, which refers to the
//! [`ServerState`] of all connections.
//!
//! A client's *principal* is the name with which it has authenticated, or [`ANONYMOUS`]. Permissions, quotas and the
//! limits on stored state apply to the principal. Each [`Pool`], such as that of memory, is instead divided among
//! *users*. The user is the same as the principal, except that each host of anonymous clients is a separate user.

pub(super) mod audit;
pub(super) mod blocking_calls;
mod known_resets;
pub(super) mod offset_connections;
mod patterns;
pub(super) mod quotas;
pub(super) mod time_limit;
pub(super) mod topic_producer;
pub(super) mod user_state;

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use self::audit::AuditLimits;
use self::blocking_calls::BlockingCalls;
use self::known_resets::KnownResets;
use self::offset_connections::OffsetConnections;
use self::patterns::CachedMatches;
use self::quotas::{Quota, QuotaType, QuotaUsage};
use self::time_limit::{DEFAULT_TIMEOUT, MAX_TIMEOUT, TimeLimit};
use self::topic_producer::TopicProducer;
use self::user_state::{Item, UserState};
use super::codes;
use super::disconnect::Disconnect;
use super::pool::{Pool, Reservation};
use super::rejected_batches::RejectedBatches;
use super::sasl::accounts::Accounts;
use super::sasl::users::Users;
use super::security::{Access, Authenticator, Authorizer, Operation, Resource};
use crate::clock::MonotonicTime;
use crate::cluster::membership::ClusterMember;
use crate::cluster::rpc::consumer_sessions::SessionCache;
use crate::config::TopicConfig;
use crate::coordinator::client_timeout::{CLIENT_TIMEOUT, with_client_timeout};
use crate::directory::local_topics::Topic;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::runtime::executor::Executor;
use crate::transaction::state_machine::ConnectionId;
use crate::types::TopicId;
use crate::util::sync::{Mutex, RwLock};

/// The principal of a client that has not authenticated.
pub(super) const ANONYMOUS: &str = "ANONYMOUS";

/// The settings of a server. See the methods of [`ServerBuilder`](super::ServerBuilder).
pub(super) struct ServerConfig {
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) auto_create_topics: bool,
    pub(super) topic_defaults: TopicConfig,
    pub(super) authenticator: Option<Box<dyn Authenticator>>,
    pub(super) users: RwLock<Option<Arc<Users>>>,
    pub(super) authorizer: Option<Box<dyn Authorizer>>,
    pub(super) audit_limits: Arc<Mutex<AuditLimits>>,
    pub(super) max_state_bytes: usize,
    pub(super) max_request_bytes: usize,
    pub(super) max_buffered_bytes: usize,
    pub(super) max_connections: usize,
    pub(super) idle_timeout: Duration,
}

impl ServerConfig {
    /// Returns the size to which a client's batch may decompress, whatever its topic allows.
    pub(super) fn max_decompressed_bytes(&self) -> usize {
        self.max_request_bytes.max(TopicConfig::new().partition.max_decompressed_bytes)
    }
}

/// What the requests of all connections share.
pub(super) struct ServerState {
    pub(super) node: Arc<Node>,
    pub(super) config: ServerConfig,
    pub(super) fetch_sessions: Arc<SessionCache>,
    /// The memory for the records in fetch responses, and for the buffers of each connection's [`TopicProducer`].
    pub(super) record_memory: Arc<Pool>,
    /// See [`RequestContext::acquire_scan_permit`].
    pub(super) scan_permits: Arc<Pool>,
    /// A request holds a *slot* while it decompresses a batch, which bounds the memory for decompression. There are
    /// many slots for small batches, and a few for batches of any size. Unlike with the node's own
    /// `DecompressionSlots`, each user has a share, and a request that waits occupies no thread.
    ///
    /// No slot is held across an `await`, because a client can keep its connection from being polled.
    pub(super) small_decompression_slots: Arc<Pool>,
    pub(super) large_decompression_slots: Arc<Pool>,
    pub(super) blocking_calls: BlockingCalls,
    pub(super) quota_usage: QuotaUsage,
    pub(super) user_state: UserState,
    pub(super) offset_connections: Mutex<OffsetConnections>,
}

/// The state that the requests of one connection share.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) server: Arc<ServerState>,
    pub(super) connection: ConnectionId,
    /// Set once a request has been refused because its producer has moved to a newer connection.
    pub(super) is_replaced: Arc<AtomicBool>,
    /// The [`MonotonicTime`] until which a quota keeps the connection from starting further requests.
    pub(super) throttled_until: Arc<AtomicU64>,
    pub(super) principal: String,
    pub(super) host: String,
    /// Keeps a producer's later batches from overtaking one that was rejected.
    pub(super) rejected_batches: Arc<Mutex<RejectedBatches>>,
    /// The latest result of [`RequestContext::match_pattern`].
    pub(super) cached_matches: Arc<Mutex<Option<CachedMatches>>>,
    pub(super) producer: Arc<Mutex<Option<TopicProducer>>>,
    pub(super) known_resets: Arc<Mutex<KnownResets>>,
}

impl Session {
    /// Returns the name whose share of each pool the connection uses.
    pub(super) fn user(&self) -> &str {
        if self.principal == ANONYMOUS { &self.host } else { &self.principal }
    }

    pub(super) fn accounts(&self) -> Accounts<'_> {
        Accounts {
            authenticator: self.server.config.authenticator.as_deref(),
            users: self.server.config.users.read().clone(),
            image: self.server.node.metadata().image(),
        }
    }

    /// Refuses a transactional request that has arrived after its producer moved to a newer connection. Makes this
    /// connection close after that request, and returns a retriable error for it. If the client does still use this
    /// connection, it then retries on a new one, where the request is accepted.
    pub(super) fn close_as_replaced(&self) -> Error {
        self.is_replaced.store(true, Ordering::Relaxed);
        codes::COORDINATOR_NOT_AVAILABLE
    }

    /// Fails if the node cannot serve clients.
    pub(super) fn check_available(&self) -> std::result::Result<(), Disconnect> {
        self.server.node.check_open().map_err(Disconnect::LogStopped)?;
        match ClusterMember::of(self.server.node.controller()) {
            Some(member) if member.is_stalled() => Err(Disconnect::DiskStalled),
            _ => Ok(()),
        }
    }
}

/// The first argument of every handler.
#[derive(Clone)]
pub(super) struct RequestContext {
    pub(super) session: Arc<Session>,
    pub(super) version: i16,
    pub(super) client_id: String,
    pub(super) started_at: MonotonicTime,
    time_limit: Arc<TimeLimit>,
    scan_permit: Arc<OnceLock<Reservation>>,
}

impl RequestContext {
    pub(super) fn new(session: Arc<Session>, version: i16, client_id: String) -> Self {
        let started_at = session.server.node.clock().monotonic();
        let time_limit = Arc::new(TimeLimit::new(started_at, DEFAULT_TIMEOUT));
        Self { session, version, client_id, started_at, time_limit, scan_permit: Arc::default() }
    }

    /// Applies the timeout in an administrative request. Clients that send zero still expect the request to take
    /// effect, so they get a short timeout.
    pub(super) fn with_timeout(self, timeout: Duration) -> Self {
        let timeout = if timeout.is_zero() { CLIENT_TIMEOUT } else { timeout.min(MAX_TIMEOUT) };
        Self { time_limit: Arc::new(TimeLimit::new(self.started_at, timeout)), ..self }
    }

    pub(super) fn node(&self) -> &Arc<Node> {
        &self.session.server.node
    }

    pub(super) fn executor(&self) -> &Arc<Executor> {
        self.node().scheduler().executor()
    }

    pub(super) fn config(&self) -> &ServerConfig {
        &self.session.server.config
    }

    pub(super) fn principal(&self) -> &str {
        &self.session.principal
    }

    pub(super) fn client_host(&self) -> &str {
        &self.session.host
    }

    /// Returns the deadline that this request's work and its calls to the controller and the coordinators share.
    pub(super) fn deadline(&self) -> MonotonicTime {
        self.time_limit.deadline
    }

    /// Returns the end of a wait for the creation of a coordinator's topic. All keys of a request share it.
    pub(super) fn coordinator_deadline(&self) -> MonotonicTime {
        self.started_at.after(CLIENT_TIMEOUT)
    }

    /// Returns the end of a wait for the followers, for which the client has chosen `timeout`.
    pub(super) fn replication_deadline(&self, timeout: Duration) -> MonotonicTime {
        self.started_at.after(timeout.min(MAX_TIMEOUT))
    }

    pub(super) fn check_deadline(&self) -> Result<()> {
        self.time_limit.check(self.executor().now())
    }

    /// Lets other connections use the thread if this request has had it for long. Call this between steps whose number
    /// the client chooses.
    pub(super) async fn yield_if_due(&self) {
        self.time_limit.yield_if_due(self.executor()).await;
    }

    /// Runs one step of the request. Fails with [`Error::TimedOut`] if the deadline passes before or during the step.
    pub(super) async fn run_step<T>(&self, step: impl Future<Output = Result<T>> + Send) -> Result<T> {
        self.yield_if_due().await;
        self.check_deadline()?;
        let result = self.executor().timeout_at(self.deadline(), step).await.ok_or(Error::timed_out())?;
        result.map_err(|error| error.last_attempt().clone())
    }

    /// Like [`Self::run_step`], but waits only as long as a coordinator may take.
    pub(super) async fn call_coordinator<T>(&self, call: impl Future<Output = Result<T>> + Send) -> Result<T> {
        self.run_step(with_client_timeout(self.executor(), call)).await
    }

    /// Runs a blocking call of the library on another thread, as one [step](Self::run_step). At the deadline, the step
    /// fails, but the call keeps running.
    pub(super) async fn call_blocking<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Arc<Node>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.run_step(self.call_blocking_to_completion(call)).await
    }

    /// Like [`Self::call_blocking`], but once the call has started, waits for its result even beyond the deadline. The
    /// call must therefore have its own time limit.
    pub(super) async fn call_blocking_to_completion<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Arc<Node>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let calls = &self.session.server.blocking_calls;
        let permit = self.acquire_one(&calls.permits).await?;
        calls.run(self.node(), permit, call).await
    }

    /// Waits for a *scan permit*, which the request keeps until it ends. Fails only at the deadline.
    ///
    /// A request that copies or searches the log's state, such as `ListGroups`, can need far more memory than its size
    /// suggests. It needs one of the few permits, so that only a few such requests run at once.
    pub(super) async fn acquire_scan_permit(&self) -> Result<()> {
        if self.scan_permit.get().is_none() {
            let permit = self.acquire_one(&self.session.server.scan_permits).await?;
            self.scan_permit.get_or_init(|| permit);
        }
        Ok(())
    }

    /// Waits until the user may decompress a small batch. Fails only at the deadline.
    pub(super) async fn acquire_small_slot(&self) -> Result<Reservation> {
        self.acquire_one(&self.session.server.small_decompression_slots).await
    }

    /// Like [`Self::acquire_small_slot`], for a batch of any size.
    pub(super) async fn acquire_large_slot(&self) -> Result<Reservation> {
        self.check_deadline()?;
        self.acquire_one(&self.session.server.large_decompression_slots).await
    }

    async fn acquire_one(&self, pool: &Arc<Pool>) -> Result<Reservation> {
        let reservation = Reservation::wait_for(pool, self.session.user(), 1);
        self.executor().timeout_at(self.deadline(), reservation).await.ok_or(Error::timed_out())
    }

    /// Counts `item`, and `growth` further bytes, against the principal's limit on stored state (`max_state_bytes`).
    /// Fails if they do not fit.
    pub(super) fn reserve_state(&self, item: Item, growth: usize) -> Result<()> {
        self.session.server.user_state.reserve(self.node(), self.principal(), item, growth)
    }

    /// Returns whether `pattern` matches each of `names`.
    pub(super) async fn match_pattern(&self, pattern: &str, names: &[&str]) -> Result<Vec<bool>> {
        let input = BuildHasherDefault::<DefaultHasher>::new().hash_one((pattern, names));
        if let Some(cached) = &*self.session.cached_matches.lock()
            && cached.input == input
        {
            return Ok(cached.matches.clone());
        }
        self.acquire_scan_permit().await?;
        let regex = patterns::compile(pattern, names)?;
        let mut matches = Vec::with_capacity(names.len());
        for name in names {
            self.check_deadline()?;
            matches.push(regex.is_match(name));
            self.yield_if_due().await;
        }
        *self.session.cached_matches.lock() = Some(CachedMatches { input, matches: matches.clone() });
        Ok(matches)
    }

    pub(super) fn quota(&self, quota_type: QuotaType) -> Option<Quota> {
        let image = self.node().metadata().image();
        Quota::find(image.settings(), quota_type, self.principal(), &self.client_id)
    }

    /// Counts `bytes` against `quota`. Returns the throttle time, for which the connection starts no other request.
    pub(super) fn charge(&self, quota: Quota, bytes: usize) -> Duration {
        let clock = self.node().clock();
        let time_until_within_quota = self.session.server.quota_usage.record(quota, bytes, clock.as_ref());
        // A throttled connection may stop reading, and then does not notice that its client has left. Limit the
        // throttle time, so that such a connection does not stay open for long.
        let throttle_time = time_until_within_quota.min(self.config().idle_timeout);
        if !throttle_time.is_zero() {
            let until = clock.monotonic().after(throttle_time);
            self.session.throttled_until.fetch_max(until.0, Ordering::Relaxed);
        }
        throttle_time
    }

    pub(super) fn is_allowed(&self, operation: Operation, resource: Resource<'_>) -> bool {
        let access = Access { principal: self.principal(), host: self.client_host(), operation, resource };
        self.config().authorizer.as_ref().is_none_or(|authorizer| authorizer.authorize(&access))
    }

    /// Like [`Self::is_allowed`], but logs a denial, and returns the error that Kafka has for this kind of resource.
    pub(super) fn authorize(&self, operation: Operation, resource: Resource<'_>) -> Result<()> {
        if self.is_allowed(operation, resource) {
            return Ok(());
        }
        audit::log_denial(self, operation, resource);
        match resource {
            Resource::Topic(_) => Err(codes::TOPIC_AUTHORIZATION_FAILED),
            Resource::Group(_) => Err(codes::GROUP_AUTHORIZATION_FAILED),
            Resource::TransactionalId(_) => Err(codes::TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
            Resource::Cluster => Err(codes::CLUSTER_AUTHORIZATION_FAILED),
        }
    }

    /// Returns the allowed operations as a bit field (KIP-430), or Kafka's value for "not requested".
    pub(super) fn authorized_operations(&self, is_requested: bool, resource: Resource<'_>) -> i32 {
        if !is_requested {
            return i32::MIN;
        }
        let mut bits = 0;
        for &operation in resource.operations() {
            if self.is_allowed(operation, resource) {
                bits |= 1 << (operation as i32);
            }
        }
        bits
    }

    /// Authorizes `operation` and returns the topic. An error carries only a Kafka error code, without a message. A
    /// client that lacks permission does not learn whether the topic exists.
    pub(super) fn topic(&self, operation: Operation, name: &str) -> Result<Arc<Topic>> {
        self.authorize(operation, Resource::Topic(name))?;
        self.node().local_topics().get(name).map_err(|error| codes::for_partition(&error))
    }

    /// Like [`Self::topic`], for the versions of a request that identify topics by id (KIP-516).
    pub(super) fn topic_by_id(&self, operation: Operation, id: TopicId) -> Result<Arc<Topic>> {
        let topic = self.node().local_topics().get_by_id(id)?;
        self.authorize(operation, Resource::Topic(&topic.name))?;
        Ok(topic)
    }
}
