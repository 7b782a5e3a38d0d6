//! `taffrail serve`: serves a log to Kafka clients, alone or as a node of a cluster.
//!
//! The main thread opens the log, accepts sockets, and starts a thread for each client. The library's [`Server`]
//! handles the requests, and the `client` module connects it to a socket.

mod client;
mod cluster;
mod file;
mod grants;
mod logging;
mod monitoring;
pub(crate) mod recover;
mod reload;
mod security;
mod socket;
mod tiering;
mod tls;
pub(crate) mod users;

use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, ToSocketAddrs as _};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Weak;
use std::thread;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use serde_json::json;
use taffrail::config::{Durability, GroupConfig};
use taffrail::wire::Server;
use taffrail::{Log, TopicConfig};

use self::tls::Tls;
use crate::Result;
use crate::directory;
use crate::interrupt::{CHECK_INTERVAL, Interrupt};
use crate::output::{Output, plural};
use crate::settings::Settings;

/// Each client needs a file descriptor for its socket, its poller and its waker.
const DESCRIPTORS_PER_CLIENT: u64 = 3;
/// The file descriptors that are set aside for the listeners, the other nodes, lock files and directory syncs.
const RESERVED_DESCRIPTORS: u64 = 64;

/// The interval between checks of whether the log has failed.
const FAILURE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Serve a log to Kafka clients
///
/// Creates the log if the directory is empty or does not exist. Prints a line when it is ready, and runs until Ctrl-C
/// or SIGTERM. SIGHUP reloads certificates, users and grants. The options for new topics apply to the topics that
/// clients create.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The address to listen on; port 0 selects a free port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:9092")]
    listen: String,
    /// The address that clients are told to connect to [default: the one in --listen]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_address)]
    advertise: Option<(String, u16)>,
    /// The maximum number of clients; reduced if the limit on open files is too low for it
    #[arg(long, value_name = "COUNT", default_value = "1024")]
    max_connections: NonZeroUsize,
    /// Disconnect a client that is idle for this long
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_timeout)]
    idle_timeout: Duration,
    /// The time that an empty group of the classic protocol waits for more members before its first rebalance
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = humantime::parse_duration)]
    initial_rebalance_delay: Duration,
    /// Remove a member of a KIP-848 group after it has been silent for this long; classic members choose their own
    #[arg(long, value_name = "TIME", default_value = "45s", value_parser = parse_timeout)]
    group_session_timeout: Duration,
    /// How often records are deleted for their age
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = humantime::parse_duration)]
    retention_check_interval: Duration,
    /// The pause between the passes that verify all records in the background, or never
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = parse_interval)]
    scrub_interval: Interval,
    /// The bytes per second that those passes verify
    #[arg(long, value_name = "SIZE", default_value = "4MiB")]
    scrub_rate: bytesize::ByteSize,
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
    #[arg(long, value_name = "MODE", default_value = "auto", help_heading = "New topics")]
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

/// The interval of periodic work, or `None` if it is disabled.
#[derive(Clone, Copy, Debug)]
struct Interval(Option<Duration>);

fn parse_interval(text: &str) -> Result<Interval> {
    if text == "never" {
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
        let required_replicas = defaults.get_replication_factor().max(defaults.get_min_insync_replicas());
        if let Some(count) = required_replicas
            && count as usize > self.cluster.node_count()
        {
            return Err(format!("new topics need {count} replicas; list at least that many nodes in --peers").into());
        }
        Ok(defaults)
    }

    fn group_config(&self) -> Result<GroupConfig> {
        let heartbeat_interval = GroupConfig::new().get_heartbeat_interval().min(self.group_session_timeout / 3);
        let config = GroupConfig::new()
            .initial_rebalance_delay(self.initial_rebalance_delay)
            .session_timeout(self.group_session_timeout)
            .heartbeat_interval(heartbeat_interval);
        config.validate()?;
        Ok(config)
    }

    /// Returns the host and port that clients are told to connect to, if the server listens on `address`.
    fn advertised_address(&self, address: SocketAddr) -> Result<(String, u16)> {
        if let Some(advertised) = &self.advertise {
            return Ok(advertised.clone());
        }
        if address.ip().is_unspecified() {
            return Err(format!("clients cannot connect to {address}; specify their address with --advertise").into());
        }
        let (host, _) = split_address(&self.listen)?;
        Ok((host.to_owned(), address.port()))
    }
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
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
    let tls = security.tls(&mut reloader)?;
    let users = security.users()?;
    let permissions = security.permissions(&mut reloader)?;
    let cannot_listen = |error| format!("cannot listen on {listen}: {error}");
    let addresses: Vec<_> = listen.to_socket_addrs().map_err(cannot_listen)?.collect();
    security.check_exposure(&addresses)?;
    let listener = TcpListener::bind(&addresses[..]).map_err(cannot_listen)?;
    let address = listener.local_addr()?;
    let (host, port) = arguments.advertised_address(address)?;

    let open_file_limit = raise_open_file_limit();
    let max_connections = arguments.max_connections.get().min(client_capacity(open_file_limit));
    let interrupt = Interrupt::register()?;
    let mut monitoring = arguments.monitoring.start()?;
    let builder = directory::builder(dir, &tiering.store)?
        .tiering(tiering.config())
        .groups(groups)
        .retention_check_interval(arguments.retention_check_interval)
        .scrub_interval(arguments.scrub_interval.0)
        .scrub_bytes_per_second(arguments.scrub_rate.0)
        .advertised_address(host, port);
    let log = cluster.open(dir, builder, arguments.durability, security, &interrupt, &mut reloader)?;
    let mut server = Server::builder(&log)
        .auto_create_topics(arguments.auto_create_topics)
        .topic_defaults(defaults)
        .max_connections(max_connections)
        .idle_timeout(arguments.idle_timeout);
    if let Some(users) = users {
        security.warn_about_unknown_admins(&users);
        server = server.users(users);
    }
    if let Some(permissions) = permissions {
        server = server.authorizer(permissions);
    }
    let server = server.build()?;
    security.make_users_reloadable(server.clone(), &mut reloader);
    reloader.start()?;
    if max_connections < arguments.max_connections.get() {
        let clients = plural(max_connections, "client");
        tracing::warn!("the limit on open files allows only {clients}; see `ulimit -Hn`");
    }
    if let Some(monitoring) = &mut monitoring {
        monitoring.watch(&log)?;
    }
    if !interrupt.is_requested() {
        out.text(format_args!("listening on {address}"))?;
        out.json(&json!({"listening": address.to_string()}))?;
    }
    serve_and_close(listener, log, &server, tls.as_ref(), &interrupt)
}

/// Serves each client on its own thread until the process is interrupted or the log fails. Then closes the log.
fn serve_and_close(
    listener: TcpListener,
    log: Log,
    server: &Server,
    tls: Option<&Tls>,
    interrupt: &Interrupt,
) -> Result<ExitCode> {
    thread::scope(|scope| {
        let start_client = |stream: TcpStream, peer: SocketAddr| -> Result<Weak<TcpStream>> {
            let connection = server.accept(peer.ip().to_string())?;
            let client = client::Client::new(stream)?;
            let socket = client.socket.downgrade();
            let serve = move || {
                let result = client::serve(client, connection, tls);
                logging::connection_ended(peer, result);
            };
            thread::Builder::new().name("taffrail-client".to_owned()).spawn_scoped(scope, serve)?;
            Ok(socket)
        };
        let accepted = accept_clients(listener, &log, server, interrupt, start_client);
        tracing::info!("shutting down");
        // Closing the log ends the clients' threads, so do it even after an error.
        let closed = log.close();
        accepted?;
        closed?;
        Ok(ExitCode::SUCCESS)
    })
}

/// Raises the soft limit on open files to the hard limit if possible, and returns the resulting limit.
#[cfg(unix)]
fn raise_open_file_limit() -> u64 {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Windows has no such limit.
#[cfg(windows)]
const fn raise_open_file_limit() -> u64 {
    u64::MAX
}

/// Returns how many clients fit in the half of the limit on open files that the log does not use.
fn client_capacity(open_file_limit: u64) -> usize {
    let count = (open_file_limit / 2).saturating_sub(RESERVED_DESCRIPTORS) / DESCRIPTORS_PER_CLIENT;
    usize::try_from(count.max(1)).unwrap_or(usize::MAX)
}

/// Passes new sockets to `start` until the process is interrupted or the log fails.
fn accept_clients(
    listener: TcpListener,
    log: &Log,
    server: &Server,
    interrupt: &Interrupt,
    mut start: impl FnMut(TcpStream, SocketAddr) -> Result<Weak<TcpStream>>,
) -> Result<()> {
    listener.set_nonblocking(true)?;
    let mut listener = mio::net::TcpListener::from_std(listener);
    let mut poll = Poll::new()?;
    poll.registry().register(&mut listener, Token(0), Interest::READABLE)?;
    let mut events = Events::with_capacity(1);
    let mut checked_at = Instant::now();
    let mut sockets: Vec<Weak<TcpStream>> = Vec::new();
    while !interrupt.is_requested() {
        if checked_at.elapsed() >= FAILURE_CHECK_INTERVAL {
            // Stop serving if a fatal error has stopped the log.
            log.check_open()?;
            sockets.retain(|socket| socket.strong_count() > 0);
            // If this node's disk does not respond, make the clients move to other nodes.
            if server.is_stalled() {
                disconnect(&sockets);
            }
            checked_at = Instant::now();
        }
        match listener.accept() {
            Ok((stream, peer)) => match start(stream, peer) {
                Ok(socket) => sockets.push(socket),
                Err(error) => logging::connection_ended(peer, Err(error)),
            },
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                client::wait(&mut poll, &mut events, CHECK_INTERVAL)?;
            }
            // The process may have run out of file descriptors.
            Err(error) => {
                tracing::warn!("cannot accept a connection: {error}");
                thread::sleep(CHECK_INTERVAL);
            }
        }
    }
    Ok(())
}

/// Disconnects the clients whose threads may be blocked on the disk.
fn disconnect(sockets: &[Weak<TcpStream>]) {
    for socket in sockets.iter().filter_map(Weak::upgrade) {
        // This fails only if the client has already left.
        let _ = socket.shutdown(Shutdown::Both);
    }
}

pub(crate) fn split_address(text: &str) -> Result<(&str, &str)> {
    let (host, port) = text.rsplit_once(':').ok_or("expected HOST:PORT")?;
    Ok((host.trim_matches(['[', ']']), port))
}

fn parse_address(text: &str) -> Result<(String, u16)> {
    let (host, port) = split_address(text)?;
    if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Err("clients cannot connect to this host".into());
    }
    match port.parse() {
        Ok(port @ 1..) if (1..=255).contains(&host.len()) => Ok((host.to_owned(), port)),
        _ => Err("expected a host of 1 to 255 bytes, and a port from 1 to 65535".into()),
    }
}

pub(crate) fn parse_timeout(text: &str) -> Result<Duration> {
    let timeout = humantime::parse_duration(text)?;
    if timeout < Duration::from_millis(1) { Err("expected at least 1ms".into()) } else { Ok(timeout) }
}
