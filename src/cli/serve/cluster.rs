//! Opens the log that is served, either standalone or as a node of a cluster.

use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use taffrail::cluster::transport::{TcpTransport, TcpTransportBuilder, TlsConfig};
use taffrail::config::{ClusterConfig, Durability};
use taffrail::error::TimeoutReason;
use taffrail::types::NodeId;
use taffrail::{Error, Log, LogBuilder};

use super::reload::{Reloader, Validities};
use super::security::SecurityArguments;
use crate::Result;
use crate::arguments::address::Address;
use crate::arguments::quantity::parse_integer;
use crate::arguments::text::read_pem;
use crate::directory;
use crate::interrupt::{CHECK_INTERVAL, Interrupt};
use crate::store::Store;

/// The interval between notes about what a starting node is waiting for.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, clap::Args)]
pub(super) struct ClusterArguments {
    /// Run as this node of a cluster
    #[arg(long, value_name = "ID", requires = "peers")]
    node_id: Option<u32>,
    /// The address at which each node, including this one, listens for the others; to join a cluster, list this node
    /// and the voters
    #[arg(long, value_name = "ID=[HOST:]PORT,...", value_delimiter = ',', value_parser = parse_peer)]
    #[arg(requires = "node_id")]
    peers: Vec<(NodeId, String)>,
    /// The nodes that may connect although they are not in --peers, such as 1-9,20 [default: none with --peer-tls,
    /// otherwise all]
    #[arg(long, value_name = "ID[-ID],...", value_delimiter = ',', value_parser = parse_ids, requires = "node_id")]
    allow_nodes: Vec<RangeInclusive<NodeId>>,
    /// The nodes that elect the controller; a longer list adds voters, but a shorter one removes none [default: all
    /// peers]
    #[arg(long, value_name = "ID,...", value_delimiter = ',', value_parser = parse_integer::<u32>, requires = "node_id")]
    voters: Vec<u32>,
    /// Create the cluster if all peers have empty directories; a node that lost its disk rejoins instead, so this can
    /// be given at every start
    #[arg(long, requires = "node_id")]
    format: bool,
    /// The name of the cluster
    #[arg(long, value_name = "NAME", default_value = "taffrail", requires = "node_id")]
    cluster_id: String,
    /// The rack or availability zone of this node
    #[arg(long, requires = "node_id")]
    rack: Option<String>,
    /// Elect new leaders for a node's partitions after the node has been silent for this long
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = super::parse_timeout, requires = "node_id")]
    session_timeout: Duration,
    /// How often this node takes back the leadership of the partitions that prefer it, or never
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = super::parse_interval, requires = "node_id")]
    leader_balance_interval: super::Interval,
    /// Use mutual TLS between nodes, with ca.pem, node-ID.pem and node-ID.key in this directory
    #[arg(long, value_name = "DIR", requires = "node_id")]
    peer_tls: Option<PathBuf>,
}

impl ClusterArguments {
    /// Returns the number of nodes, or `None` if `--peers` need not list them all because the cluster exists already.
    pub(super) fn known_node_count(&self) -> Option<usize> {
        match self.node_id {
            None => Some(1),
            Some(_) if self.format => Some(self.peers.len()),
            Some(_) => None,
        }
    }

    /// Opens the log. In a cluster, waits until the node can serve clients or the process is interrupted.
    pub(super) fn open(
        &self,
        dir: &Path,
        mut builder: LogBuilder,
        durability: Durability,
        security: &SecurityArguments,
        interrupt: &Interrupt,
        reloader: &mut Reloader,
    ) -> Result<Log> {
        let is_new = directory::is_unused(dir);
        let Some(id) = self.node_id.map(NodeId) else {
            if !is_new {
                check_standalone_log(dir)?;
            }
            return Ok(builder.open()?);
        };
        let voters = self.voter_ids();
        let may_create_cluster = self.format && is_new && voters.contains(&id);
        let config = ClusterConfig::new(&self.cluster_id, voters)
            .session_timeout(self.session_timeout)
            .heartbeat_interval(self.session_timeout / 6)
            .leader_balance_interval(self.leader_balance_interval.0)
            .internal_topic_durability(durability);
        self.check_peers()?;
        let transport = self.listen(id, security, reloader)?;
        if let Some(rack) = &self.rack {
            builder = builder.rack(rack);
        }
        // In a new cluster, wait for all nodes, so that the first topics get all their replicas.
        let node_count = if may_create_cluster { self.peers.len() } else { 1 };
        let log = builder.cluster(id, config, Arc::clone(&transport)).format_if_empty(self.format).open()?;
        wait_for_nodes(&log, node_count, &transport, interrupt)?;
        Ok(log)
    }

    fn voter_ids(&self) -> Vec<NodeId> {
        if self.voters.is_empty() {
            self.peers.iter().map(|(id, _)| *id).collect()
        } else {
            self.voters.iter().copied().map(NodeId).collect()
        }
    }

    fn check_peers(&self) -> Result<()> {
        let mut ids = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        for (id, address) in &self.peers {
            let is_new_id = ids.insert(id.0);
            let is_new_address = addresses.insert(address);
            if !is_new_id || !is_new_address {
                return Err(format!("{id}={address} repeats an id or an address in --peers").into());
            }
        }
        for voter in &self.voters {
            if !ids.contains(voter) {
                return Err(format!("--peers lacks node {voter}, which is a voter; add {voter}=HOST:PORT").into());
            }
        }
        Ok(())
    }

    fn listen(&self, id: NodeId, security: &SecurityArguments, reloader: &mut Reloader) -> Result<Arc<TcpTransport>> {
        let Some((_, address)) = self.peers.iter().find(|(peer, _)| *peer == id) else {
            return Err(format!("--peers lacks node {id}; add {id}=HOST:PORT").into());
        };
        let peers = self.peers.iter().map(|(id, address)| (*id, address.as_str()));
        let mut builder = TcpTransport::builder(id).peers(peers);
        if can_be_advertised(address) {
            builder = builder.advertise(address);
        }
        for ids in &self.allow_nodes {
            builder = builder.allow_nodes(ids.clone());
        }
        // Without TLS, allow all node ids by default. A list would protect nothing, because anyone who reaches the port
        // can claim the id of a listed node.
        if self.allow_nodes.is_empty() && self.peer_tls.is_none() {
            builder = builder.allow_nodes(NodeId(0)..=NodeId(u32::MAX));
        }
        if let Some(dir) = &self.peer_tls {
            return bind_with_tls(builder, address, dir, id, reloader);
        }
        if security.insecure {
            builder = builder.allow_plaintext(true);
        } else if security.authenticates_clients() {
            return Err(
                "any process could avoid authentication by joining as a node; add --peer-tls, or --insecure".into()
            );
        } else {
            self.check_loopback()?;
        }
        bind(builder, address)
    }

    /// Fails if a peer is on another machine. The transport repeats this check for names that do not resolve yet.
    fn check_loopback(&self) -> Result<()> {
        for (_, host_and_port) in &self.peers {
            let Ok(addresses) = host_and_port.to_socket_addrs() else { continue };
            for address in addresses {
                if !address.ip().to_canonical().is_loopback() {
                    return Err(format!("{address} is not a loopback address; add --peer-tls, or --insecure").into());
                }
            }
        }
        Ok(())
    }
}

/// Fails unless `dir` contains a standalone log that may be opened for writing.
fn check_standalone_log(dir: &Path) -> Result<()> {
    if Log::open_read_only(dir)?.is_cluster_node() {
        return Err(format!("{} belongs to a cluster; add its --node-id and --peers", dir.display()).into());
    }
    // This rejects a backup, and a directory without a metadata log.
    directory::preview(dir, &Store::default())?;
    Ok(())
}

/// Waits until the cluster has `node_count` nodes, turns out not to be new, or the process is interrupted. Prints notes
/// in the meantime.
fn wait_for_nodes(log: &Log, node_count: usize, transport: &TcpTransport, interrupt: &Interrupt) -> Result<()> {
    let mut noted_at = Instant::now();
    while !interrupt.is_requested() {
        let condition = match log.cluster()?.wait_for_nodes(node_count, CHECK_INTERVAL) {
            Ok(()) => break,
            Err(Error::TimedOut { reason: TimeoutReason::Wait { condition, .. }, .. }) => condition,
            Err(error) => return Err(error.into()),
        };
        if has_joined_existing_cluster(log, node_count)? {
            break;
        }
        if noted_at.elapsed() >= NOTE_INTERVAL {
            tracing::warn!("waiting for {condition}");
            for line in transport.status().to_string().lines() {
                tracing::warn!("{line}");
            }
            noted_at = Instant::now();
        }
    }
    Ok(())
}

/// Returns `true` if this node is active in a cluster that is not new: it has topics, or has had `node_count` nodes.
///
/// A node that starts with `--format` on a replaced disk expects a new cluster, and waits for all peers. If it joins an
/// existing cluster instead, it can become a leader, so it must serve clients even while some peers are down.
fn has_joined_existing_cluster(log: &Log, node_count: usize) -> Result<bool> {
    let cluster = log.cluster()?;
    let has_joined = cluster.wait_for_nodes(1, Duration::ZERO).is_ok();
    if !has_joined {
        return Ok(false);
    }
    let has_topics = !log.list_topics()?.is_empty() || !log.list_internal_topics()?.is_empty();
    Ok(has_topics || cluster.describe()?.nodes.len() >= node_count)
}

fn bind(builder: TcpTransportBuilder, address: &str) -> Result<Arc<TcpTransport>> {
    let transport = builder
        .bind(address)
        .map_err(|error| format!("cannot listen for peers on {address}: {error}; check --peers"))?;
    Ok(Arc::new(transport))
}

fn bind_with_tls(
    builder: TcpTransportBuilder,
    address: &str,
    dir: &Path,
    id: NodeId,
    reloader: &mut Reloader,
) -> Result<Arc<TcpTransport>> {
    let dir = dir.to_owned();
    let load = move || -> Result<(TlsConfig, Validities)> {
        let mut validities = Validities::default();
        let chain = validities.read(&dir.join(format!("node-{id}.pem")))?;
        let authorities = validities.read(&dir.join("ca.pem"))?;
        let key = read_pem(&dir.join(format!("node-{id}.key")))?;
        Ok((TlsConfig::from_pem(authorities, chain, key)?, validities))
    };
    let (config, validities) = load()?;
    let transport = bind(builder.tls(config), address)?;
    let running = Arc::clone(&transport);
    reloader.add_certificates("--peer-tls", validities, move || {
        let (config, validities) = load()?;
        running.set_tls(config)?;
        Ok(validities)
    });
    Ok(transport)
}

/// Returns `false` for an address such as `0.0.0.0:7400`, which does not tell other nodes where to connect.
fn can_be_advertised(address: &str) -> bool {
    match address.parse::<SocketAddr>() {
        Ok(address) => !address.ip().is_unspecified() && address.port() != 0,
        Err(_) => true,
    }
}

fn parse_ids(text: &str) -> Result<RangeInclusive<NodeId>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let ids = NodeId(parse_integer(first)?)..=NodeId(parse_integer(last)?);
    if ids.is_empty() {
        return Err("the lower id must come first".into());
    }
    Ok(ids)
}

fn parse_peer(text: &str) -> Result<(NodeId, String)> {
    let (id, address) = text.split_once('=').ok_or("expected ID=HOST:PORT or ID=PORT")?;
    let address: Address = address.parse()?;
    Ok((NodeId(parse_integer(id)?), address.to_string()))
}
