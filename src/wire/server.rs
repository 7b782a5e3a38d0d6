//! The settings and limits that the connections to one node share.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::connection::{Connection, Shared};
use super::context::blocking_calls::BlockingCalls;
use super::context::offset_connections::OffsetConnections;
use super::context::quotas::QuotaUsage;
use super::context::user_state::UserState;
use super::context::{ANONYMOUS, ServerConfig, ServerState, Session};
use super::disconnect::Disconnect;
#[cfg(feature = "tcp")]
use super::listener::settings::Settings;
use super::pool::Pool;
use super::sasl::users::Users;
use super::security::{Authenticator, Authorizer};
use crate::cluster::membership::ClusterMember;
use crate::cluster::rpc::consumer_sessions::SessionCache;
use crate::config::TopicConfig;
use crate::error::{Error, Result};
use crate::log::Log;
use crate::node::Node;
use crate::partition::{LARGE_SLOTS, SMALL_SLOTS};
#[cfg(feature = "tcp")]
use crate::runtime::environment::Environment;
use crate::transaction::state_machine::ConnectionId;
use crate::util::sync::{Mutex, RwLock};

/// The number of requests that may copy or search the log's state at once, for example to list all groups.
const SCAN_PERMITS: usize = 9;
pub(super) const DEFAULT_CONNECTIONS: usize = 1024;

/// Serves a [`Log`] to Kafka clients, like a broker. Clones share their limits.
///
/// With the feature `tcp`, the builder's `listen` opens a port. Otherwise, call [`accept`](Self::accept) for each of
/// the application's own sockets.
///
/// A server does not keep its log open. Once the log is closed, all connections end with [`Disconnect::LogStopped`].
#[derive(Clone)]
pub struct Server {
    state: Arc<ServerState>,
    shared: Arc<Shared>,
}

impl Server {
    /// Returns a builder for a server of `log`, which must have an
    /// [advertised address](crate::LogBuilder::advertised_address).
    pub fn builder(log: &Log) -> ServerBuilder {
        let (host, port) = log.client_address().cloned().unwrap_or_default();
        let config = ServerConfig {
            host,
            port,
            auto_create_topics: false,
            topic_defaults: TopicConfig::new(),
            authenticator: None,
            users: RwLock::new(None),
            authorizer: None,
            audit_limits: Arc::default(),
            max_state_bytes: 128 << 20,
            max_request_bytes: 100 << 20,
            max_buffered_bytes: 256 << 20,
            max_connections: DEFAULT_CONNECTIONS,
            idle_timeout: Duration::from_secs(600),
        };
        ServerBuilder {
            node: Arc::clone(log.node()),
            config,
            max_connections: None,
            #[cfg(feature = "tcp")]
            listener: Settings::default(),
        }
    }

    /// Creates the connection for a new client. `host` is the client's IP address, which is passed to the
    /// [`Authorizer`] and shown in the descriptions of groups.
    ///
    /// # Errors
    ///
    /// Returns [`Disconnect::TooManyConnections`], [`Disconnect::DiskStalled`] or [`Disconnect::LogStopped`].
    pub fn accept(&self, host: impl Into<String>) -> std::result::Result<Connection, Disconnect> {
        let session = self.session(host.into());
        session.check_available()?;
        Connection::new(&self.shared, session)
    }

    /// Replaces the [`users`](ServerBuilder::users) of this server and its clones.
    ///
    /// The connections of a user who was removed or changed end at their next request, unless an [`Authenticator`]
    /// checked their password. [`Users::set_password`] changes a user even if the password is the same.
    pub fn set_users(&self, users: Users) {
        *self.state.config.users.write() = Some(Arc::new(users));
    }

    /// Returns `true` while other nodes of a cluster take over from this one because its disk does not respond.
    ///
    /// Connections then end with [`Disconnect::DiskStalled`], except for those whose threads are blocked on the disk.
    /// Shut down their sockets from another thread, so that the clients move to the new leaders without a timeout.
    ///
    /// This is also `true` for about 1.5 s after a single partition was found to hang, although new connections are
    /// accepted. Clients that reconnect get an error for that partition, and are served for the others.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        ClusterMember::of(self.state.node.controller()).is_some_and(|member| member.has_blocked_clients())
    }

    #[cfg(feature = "tcp")]
    pub(super) fn env(&self) -> &Environment {
        self.state.node.env()
    }

    fn session(&self, host: String) -> Session {
        Session {
            server: Arc::clone(&self.state),
            connection: ConnectionId::next(self.state.node.clock().monotonic()),
            is_replaced: Arc::default(),
            throttled_until: Arc::default(),
            principal: ANONYMOUS.to_owned(),
            host,
            rejected_batches: Arc::default(),
            cached_matches: Arc::default(),
            producer: Arc::default(),
            known_resets: Arc::default(),
        }
    }
}

#[cfg(test)]
impl Server {
    /// Returns the context for calling a handler directly.
    pub(super) fn context(&self, version: i16) -> super::context::RequestContext {
        let session = Arc::new(self.session(String::new()));
        super::context::RequestContext::new(session, version, "test".to_owned())
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("node", &self.state.node).finish_non_exhaustive()
    }
}

/// Builder for a [`Server`]. By default, every client may do everything.
#[must_use]
pub struct ServerBuilder {
    node: Arc<Node>,
    config: ServerConfig,
    /// The limit that was asked for. A listener has a default of its own.
    pub(super) max_connections: Option<usize>,
    #[cfg(feature = "tcp")]
    pub(super) listener: Settings,
}

impl ServerBuilder {
    /// Sets whether a client's request for the metadata of an unknown topic creates it.
    /// Default: `false`. Kafka: `auto.create.topics.enable`, whose default is `true`.
    #[doc(alias = "auto.create.topics.enable")]
    pub const fn auto_create_topics(mut self, enabled: bool) -> Self {
        self.config.auto_create_topics = enabled;
        self
    }

    /// Sets the configuration of the topics that clients create, except for what their requests specify.
    /// Default: [`TopicConfig::new`]. Kafka: `num.partitions`, `default.replication.factor` and the `log.*` settings.
    ///
    /// A topic keeps the defaults with which it was created.
    #[doc(alias = "num.partitions")]
    pub fn topic_defaults(mut self, config: TopicConfig) -> Self {
        self.config.topic_defaults = config;
        self
    }

    /// Requires clients to log in as one of `users`, with SCRAM-SHA-256, SCRAM-SHA-512 or PLAIN.
    ///
    /// This also admits the users that were created with Kafka's `AlterUserScramCredentials` request, which needs
    /// [`Operation::Alter`](super::Operation::Alter) on the cluster. That request cannot change `users`.
    pub fn users(mut self, users: Users) -> Self {
        self.config.users = RwLock::new(Some(Arc::new(users)));
        self
    }

    /// Requires clients to log in, and checks the passwords that they send with SASL/PLAIN. Any [`users`](Self::users)
    /// then apply only to SCRAM.
    pub fn authenticator(mut self, authenticator: impl Authenticator) -> Self {
        self.config.authenticator = Some(Box::new(authenticator));
        self
    }

    /// Sets the authorizer that is asked for every request. Kafka: `authorizer.class.name`.
    pub fn authorizer(mut self, authorizer: impl Authorizer) -> Self {
        self.config.authorizer = Some(Box::new(authorizer));
        self
    }

    /// Sets the size of the largest request, in bytes. A larger one closes its connection. Until a client has
    /// authenticated, the limit is at most 32 KiB. Default: 100 MiB. Kafka: `socket.request.max.bytes`.
    ///
    /// No batch may decompress to more than this size or 64 MiB, whichever is larger, even if its topic allows it.
    #[doc(alias = "socket.request.max.bytes")]
    pub const fn max_request_bytes(mut self, bytes: usize) -> Self {
        self.config.max_request_bytes = bytes;
        self
    }

    /// Sets the total size of the buffers for requests, in bytes, not counting the first 64 KiB of each connection. At
    /// the limit, larger requests wait. It must be at least twice [`max_request_bytes`](Self::max_request_bytes).
    /// Default: 256 MiB. Kafka: `queued.max.request.bytes`.
    ///
    /// The same amount is available for fetched records that are not yet sent, and again for requests in progress and
    /// other responses. Of each, a [user](Connection::user) may hold seven eighths of what the other users leave.
    #[doc(alias = "queued.max.request.bytes")]
    pub const fn max_buffered_bytes(mut self, bytes: usize) -> Self {
        self.config.max_buffered_bytes = bytes;
        self
    }

    /// Sets the maximum number of connections. Default: 1,024. Kafka: `max.connections`.
    ///
    /// For a listener, the default is at most an eighth of the process's soft limit on open files (`ulimit -n`), so
    /// that clients cannot take the descriptors that the application needs. A limit of 1,024 files allows 128
    /// connections.
    ///
    /// A [user](Connection::user) may have seven eighths of the connections that the other users leave.
    ///
    /// At the limit, a new connection evicts one that has yet to log in or, without passwords, to send a request: the
    /// oldest from the host that has the most. Its task is woken, and its next poll fails. New connections are refused
    /// if there is none, or while the application holds `count` evicted ones.
    #[doc(alias = "max.connections")]
    pub const fn max_connections(mut self, count: usize) -> Self {
        self.max_connections = Some(count);
        self
    }

    /// Sets how long a client may go without sending a request or reading its responses.
    /// Default: 10 minutes. Kafka: `connections.max.idle.ms`.
    #[doc(alias = "connections.max.idle.ms")]
    pub const fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.config.idle_timeout = timeout;
        self
    }

    /// Sets how much state of each kind one user may create through this server, in estimated bytes of memory. The
    /// kinds are topics, small segments, committed offsets, transactional ids and producer ids. Group members get a
    /// quarter of this size. All clients without a name are one user. Default: 128 MiB.
    pub const fn max_state_bytes(mut self, bytes: usize) -> Self {
        self.config.max_state_bytes = bytes;
        self
    }

    #[cfg(feature = "tcp")]
    pub(super) fn requires_login(&self) -> bool {
        self.config.authenticator.is_some() || self.config.users.read().is_some()
    }

    /// Creates a server for the application's own sockets.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the log has no advertised address, or if a setting is invalid.
    pub fn build(self) -> Result<Server> {
        let Self { node, mut config, .. } = self;
        let invalid = |setting, reason: &str| Err(Error::InvalidConfig { setting, reason: reason.to_owned() });
        if !(1..=255).contains(&config.host.len()) || config.port == 0 {
            return invalid("advertised_address", "open the log with the host and port that clients connect to");
        }
        #[cfg(feature = "tcp")]
        if self.listener.has_tls() {
            return invalid("tls", "applies only to `listen`; add TLS to the application's own sockets instead");
        }
        if config.max_buffered_bytes / 2 < config.max_request_bytes {
            return invalid("max_buffered_bytes", "must be at least twice `max_request_bytes`");
        }
        if config.idle_timeout.is_zero() {
            return invalid("idle_timeout", "must not be zero");
        }
        if let Some(count) = self.max_connections {
            config.max_connections = count;
        }
        config.topic_defaults.validate()?;
        config.topic_defaults = config.topic_defaults.to_defaults()?;
        let executor = Arc::clone(node.scheduler().executor());
        let fetch_sessions = Arc::new(SessionCache::new(node.env(), &executor, node.log_manager().topics()));
        let shared = Arc::new(Shared::new(&config));
        let state = Arc::new(ServerState {
            blocking_calls: BlockingCalls::new(&node),
            node,
            fetch_sessions,
            record_memory: Pool::new(config.max_buffered_bytes),
            scan_permits: Pool::new(SCAN_PERMITS),
            small_decompression_slots: Pool::new(SMALL_SLOTS),
            large_decompression_slots: Pool::new(LARGE_SLOTS),
            quota_usage: QuotaUsage::default(),
            user_state: UserState::new(config.max_state_bytes),
            offset_connections: Mutex::new(OffsetConnections::new(config.idle_timeout)),
            config,
        });
        Ok(Server { state, shared })
    }
}

impl fmt::Debug for ServerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerBuilder").field("node", &self.node).finish_non_exhaustive()
    }
}
