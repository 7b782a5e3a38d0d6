//! `taffrail serve`: serves a log to Kafka clients, alone or as a node of a cluster.
//!
//! The library's listener serves the clients. This module adds what belongs to a whole process: options, signals,
//! logging, the limit on open files and the allocator's settings.

mod capacity;
mod cluster;
mod grants;
mod logging;
mod memory;
mod monitoring;
pub(crate) mod recover;
mod reload;
mod security;
mod tiering;
pub(crate) mod users;

use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs as _};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use taffrail::config::{Durability, GroupConfig};
use taffrail::storage::FileStorage;
use taffrail::wire::Server;
use taffrail::{Log, TopicConfig};

use self::capacity::Capacity;
use self::security::TlsFiles;
use crate::Result;
use crate::arguments::address::Address;
use crate::arguments::quantity::{is_unlimited, parse_duration, parse_size};
use crate::arguments::settings::Settings;
use crate::directory;
use crate::interrupt::{CHECK_INTERVAL, Interrupt};
use crate::output::{Output, plural};

/// Without `--max-connections`, the server warns if it has room for fewer clients than this.
const EXPECTED_CONNECTIONS: usize = 1024;
/// The interval at which free memory is released. Memory that is needed again causes page faults.
const RELEASE_INTERVAL: Duration = Duration::from_secs(20);

/// Serve a log to Kafka clients
///
/// Creates the log if the directory is empty or does not exist. Prints a line when it is ready, and runs until Ctrl-C
/// or SIGTERM. SIGHUP reloads certificates, users and grants. The options for new topics apply to the topics that
/// clients create.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The address to listen on; the default host is 127.0.0.1, and port 0 selects a free port
    #[arg(long, value_name = "[HOST:]PORT", default_value = "127.0.0.1:9092")]
    listen: Address,
    /// The address that clients are told to connect to [default: the one in --listen]
    #[arg(long, value_name = "[HOST:]PORT", value_parser = parse_advertised)]
    advertise: Option<Address>,
    /// The maximum number of clients, of which one user may have seven eighths; reduced if the limit on open files is
    /// too low for it [default: 16384]
    #[arg(long, value_name = "COUNT")]
    max_connections: Option<NonZeroUsize>,
    /// Disconnect a client that is idle for this long
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_timeout)]
    idle_timeout: Duration,
    /// The memory that one user's topics may take, and likewise its offsets, producer ids and other kinds of state
    #[arg(long, value_name = "SIZE", default_value = "128MiB", value_parser = parse_size)]
    max_state_bytes: u64,
    /// The time that an empty group of the classic protocol waits for more members before its first rebalance
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = parse_duration)]
    initial_rebalance_delay: Duration,
    /// Remove a member of a KIP-848 group after it has been silent for this long; classic members choose their own
    #[arg(long, value_name = "TIME", default_value = "45s", value_parser = parse_timeout)]
    group_session_timeout: Duration,
    /// Delete the committed offsets of a group that is unused for this long, or never
    #[arg(long, value_name = "TIME", default_value = "never", value_parser = parse_interval)]
    offsets_retention: Interval,
    /// How often records are deleted for their age
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration)]
    retention_check_interval: Duration,
    /// The pause between the passes that verify all records in the background, or never
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = parse_interval)]
    scrub_interval: Interval,
    /// The bytes per second that those passes verify
    #[arg(long, value_name = "SIZE", default_value = "4MiB", value_parser = parse_size)]
    scrub_rate: u64,
    /// Create a topic when a client first asks for it
    #[arg(long, help_heading = "New topics")]
    auto_create_topics: bool,
    /// The number of partitions
    #[arg(long, value_name = "COUNT", default_value_t = 1, help_heading = "New topics")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    partitions: u32,
    /// The number of replicas [default: 3, or the number of nodes if that is lower]
    #[arg(long, value_name = "COUNT", help_heading = "New topics")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    replication_factor: Option<u32>,
    /// When records are acknowledged: after an fsync (sync), without one (os), or after one unless they are replicated
    /// (auto)
    #[arg(long, value_name = "MODE", default_value = "sync", help_heading = "New topics")]
    durability: Durability,
    #[command(flatten, next_help_heading = "New topics")]
    settings: Settings,
    #[command(flatten, next_help_heading = "Security")]
    security: security::SecurityArguments,
    #[command(flatten, next_help_heading = "Cluster")]
    cluster: cluster::ClusterArguments,
    #[command(flatten, next_help_heading = "Tiered storage")]
    tiering: tiering::TieringArguments,
    #[command(flatten, next_help_heading = "Monitoring")]
    logging: logging::LoggingArguments,
    #[command(flatten, next_help_heading = "Monitoring")]
    monitoring: monitoring::MonitoringArguments,
}

/// A period of time, or `None` for "never".
#[derive(Clone, Copy, Debug)]
struct Interval(Option<Duration>);

fn parse_interval(text: &str) -> Result<Interval> {
    if is_unlimited(text) {
        return Ok(Interval(None));
    }
    Ok(Interval(Some(parse_timeout(text)?)))
}

impl Arguments {
    /// Returns the configuration of the topics that clients create.
    fn topic_defaults(&self) -> Result<TopicConfig> {
        let mut defaults = TopicConfig::new().partitions(self.partitions).durability(self.durability);
        if let Some(replicas) = self.replication_factor {
            defaults = defaults.replication_factor(replicas);
        }
        let defaults = self.settings.apply(defaults)?;
        defaults.validate()?;
        if defaults.get_remote_storage() && !self.tiering.store.is_given() {
            return Err("new topics need remote storage; add --store URL".into());
        }
        // A setting that is not given requires nothing.
        let replication_factor = defaults.get_replication_factor().unwrap_or(0);
        let count = replication_factor.max(defaults.get_min_insync_replicas().unwrap_or(0));
        if self.cluster.known_node_count().is_some_and(|nodes| count as usize > nodes) {
            return Err(format!("new topics need {count} replicas; list at least that many nodes in --peers").into());
        }
        Ok(defaults)
    }

    fn group_config(&self) -> Result<GroupConfig> {
        let heartbeat_interval = GroupConfig::new().get_heartbeat_interval().min(self.group_session_timeout / 3);
        let mut config = GroupConfig::new()
            .initial_rebalance_delay(self.initial_rebalance_delay)
            .session_timeout(self.group_session_timeout)
            .heartbeat_interval(heartbeat_interval);
        if let Interval(Some(retention)) = self.offsets_retention {
            config = config.offsets_retention(retention);
        }
        config.validate()?;
        Ok(config)
    }

    /// Returns the host and port that clients are told to connect to, if the server listens on `address`.
    fn advertised_address(&self, address: SocketAddr) -> Result<Address> {
        if let Some(advertised) = &self.advertise {
            return Ok(advertised.clone());
        }
        if address.ip().is_unspecified() {
            return Err(format!("clients cannot connect to {address}; specify their address with --advertise").into());
        }
        Ok(Address { host: self.listen.host.clone(), port: address.port() })
    }
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    memory::limit_arenas();
    let logger = arguments.logging.start(out)?;
    match open_and_serve(arguments, out) {
        Ok(exit_code) => Ok(exit_code),
        Err(error) => {
            logger.report_fatal_error(&*error);
            Ok(ExitCode::FAILURE)
        }
    }
}

fn open_and_serve(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { dir, listen, security, cluster, tiering, .. } = arguments;
    let defaults = arguments.topic_defaults()?;
    let groups = arguments.group_config()?;
    let mut reloader = reload::Reloader::register()?;
    let tls_files = security.tls_files();
    let loaded_tls = tls_files.as_ref().map(TlsFiles::load).transpose()?;
    // `validities` has the periods in which the certificates are valid.
    let (tls, validities) = loaded_tls.unzip();
    let users = security.users()?;
    let permissions = security.permissions(&mut reloader)?;
    let cannot_listen = |error| format!("cannot listen on {listen}: {error}; choose another address with --listen");
    let addresses: Vec<_> = listen.to_socket_addrs().map_err(cannot_listen)?.collect();
    security.check_exposure(&addresses)?;
    let socket = TcpListener::bind(&addresses[..]).map_err(cannot_listen)?;
    let address = socket.local_addr()?;
    let Address { host, port } = arguments.advertised_address(address)?;

    let capacity = Capacity::acquire(arguments.max_connections);
    let interrupt = Interrupt::register()?;
    let mut monitoring = arguments.monitoring.start()?;
    let builder = directory::builder(dir, &tiering.store)?
        .storage(Arc::new(FileStorage::new().max_open_files(capacity.log_files)))
        .tiering(tiering.config())
        .groups(groups)
        .retention_check_interval(arguments.retention_check_interval)
        .scrub_interval(arguments.scrub_interval.0)
        .scrub_bytes_per_second(arguments.scrub_rate)
        .advertised_address(host, port);
    let log = cluster.open(dir, builder, arguments.durability, security, &interrupt, &mut reloader)?;
    let mut server = Server::builder(&log)
        .max_state_bytes(arguments.max_state_bytes.try_into().unwrap_or(usize::MAX))
        .auto_create_topics(arguments.auto_create_topics)
        .topic_defaults(defaults)
        .max_connections(capacity.connections)
        .idle_timeout(arguments.idle_timeout)
        .allow_insecure(security.insecure);
    if let Some(tls) = tls {
        server = server.tls(tls);
    }
    if let Some(users) = users {
        security.warn_about_unknown_admins(&users);
        if let Some(permissions) = &permissions {
            permissions.warn_about_unknown_grantees(&users);
        }
        server = server.users(users);
    }
    if let Some(permissions) = permissions {
        server = server.authorizer(permissions);
    }
    let listener = Arc::new(server.listen_on(socket)?);
    if let Some((files, validities)) = tls_files.zip(validities) {
        files.make_reloadable(validities, Arc::clone(&listener), &mut reloader);
    }
    security.make_users_reloadable(listener.server().clone(), &mut reloader);
    reloader.start()?;
    if capacity.connections < arguments.max_connections.map_or(EXPECTED_CONNECTIONS, NonZeroUsize::get) {
        let clients = plural(capacity.connections, "client");
        tracing::warn!("the limit on open files allows only {clients}; see `ulimit -Hn`");
    }
    if let Some(monitoring) = &mut monitoring
        && !interrupt.is_requested()
    {
        monitoring.watch(&log)?;
    }
    if !interrupt.is_requested() {
        out.text(format_args!("listening on {address}"))?;
        out.json(&json!({"listening": address.to_string()}))?;
    }
    let waited = wait_for_interrupt(&log, &interrupt);
    tracing::info!("shutting down");
    // Clients are still served while the node hands over its partitions.
    let closed = log.close();
    waited?;
    closed?;
    Ok(ExitCode::SUCCESS)
}

/// Returns once the process is interrupted, or fails once a fatal error has stopped the log.
fn wait_for_interrupt(log: &Log, interrupt: &Interrupt) -> Result<()> {
    let mut released_at = Instant::now();
    while !interrupt.is_requested() {
        log.check_open()?;
        if released_at.elapsed() >= RELEASE_INTERVAL {
            memory::release_free_pages();
            released_at = Instant::now();
        }
        thread::sleep(CHECK_INTERVAL);
    }
    Ok(())
}

fn parse_advertised(text: &str) -> Result<Address> {
    let address: Address = text.parse()?;
    if address.port == 0 || address.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Err("clients cannot connect to this address; specify the host and port that they use".into());
    }
    Ok(address)
}

pub(crate) fn parse_timeout(text: &str) -> Result<Duration> {
    let timeout = parse_duration(text)?;
    if timeout < Duration::from_millis(1) { Err("expected at least 1ms".into()) } else { Ok(timeout) }
}
