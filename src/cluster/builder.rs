//! The methods of [`LogBuilder`] and [`Log`] that create, open and administer a node of a cluster.

use std::any::Any;
use std::sync::Arc;

use super::admin::handle::Cluster;
use super::conversion::convert_to_cluster;
use super::membership::{MemberOptions, QuorumProtocol};
use super::replica_manager::ReplicationFactory;
use super::replication::{GuardedReplication, Replication, ReplicationContext};
use super::rpc::transport_monitor::NamedTransport;
use super::startup::{format_voter, open_member};
use super::transport::Transport;
use crate::config::ClusterConfig;
#[cfg(doc)]
use crate::error::Error;
use crate::error::Result;
use crate::log::{Log, LogBuilder, NodeOpener};
use crate::metadata::quorum::{MetadataQuorum, QuorumContext};
use crate::node::Node;
use crate::node::startup::NodeOptions;
use crate::types::NodeId;

impl LogBuilder {
    /// Makes the log a node of a cluster, with the id `node_id` (Kafka: `node.id`). By default a log is standalone.
    ///
    /// A new cluster forms only if its voters are formatted, by [`Self::format_if_empty`] or by [`Self::format`]. Other
    /// nodes start with an empty directory.
    ///
    /// [`open`](Self::open) returns without waiting for other nodes, so they can start in any order. A call that needs
    /// them waits for up to [`ClusterConfig::api_timeout()`]. If the cluster rejects the node, all later calls return
    /// the reason.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    /// use taffrail::{ClusterConfig, InProcessNetwork, Log, NodeId, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let root = directory.path();
    /// let network = InProcessNetwork::new();
    /// let cluster = ClusterConfig::new("shop", [NodeId(1)]);
    /// let open = |id: NodeId| {
    ///     let builder = Log::builder(root.join(id.to_string())).format_if_empty(true);
    ///     builder.cluster(id, cluster.clone(), network.join(id)).open()
    /// };
    /// let (first, second) = (open(NodeId(1))?, open(NodeId(2))?);
    /// first.cluster()?.wait_for_nodes(2, Duration::from_secs(30))?;
    /// second.create_topic("orders", TopicConfig::new().partitions(4).replication_factor(2))?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[doc(alias = "node.id")]
    pub fn cluster(mut self, node_id: NodeId, config: ClusterConfig, transport: impl Transport) -> Self {
        self.cluster_settings().node = Some((node_id, config, NamedTransport::new(transport)));
        self
    }

    /// Sets whether a voter with an empty directory formats it, if the cluster does not exist yet. Defaults to `false`.
    ///
    /// Every node can set this at every start. It has no effect on a node that has joined its cluster, or that is not
    /// one of the voters in its [`ClusterConfig`].
    ///
    /// An empty directory can also belong to a voter that has lost its disk. The voter therefore waits in the
    /// background until all other voters and all [peers of its transport](Transport::peers) have responded, and then
    /// for twice the [`ClusterConfig::election_timeout()`], or 2 s by default. If it has heard from any node that has
    /// joined the cluster, it formats nothing, and rejoins that cluster as soon as it has a controller.
    ///
    /// A new cluster thus forms only if all the listed voters and peers are running and empty, and no other node of an
    /// earlier cluster reaches them. To have the nodes wait even then, call [`Self::format`] once for each voter
    /// instead.
    pub fn format_if_empty(mut self, enabled: bool) -> Self {
        self.cluster_settings().format_if_empty = enabled;
        self
    }

    /// Sets the rack or availability zone of a node in a cluster (Kafka: `broker.rack`). The replicas of a new
    /// partition are spread over as many racks as possible. By default a node has no rack.
    #[doc(alias = "broker.rack")]
    pub fn rack(mut self, rack: impl Into<String>) -> Self {
        self.cluster_settings().rack = Some(rack.into());
        self
    }

    /// Sets whether a node in a cluster holds no replicas. Such a node can still run clients and be a voter. Defaults
    /// to `false`.
    ///
    /// Unless such a node is a voter, the cluster forgets it when it is closed, or has sent no heartbeat for its
    /// [`ClusterConfig::session_timeout()`]. Any number of them can therefore come and go, each with a new id. A node
    /// that was only paused or cut off registers again by itself.
    pub fn client_only(mut self, enabled: bool) -> Self {
        self.cluster_settings().client_only = enabled;
        self
    }

    /// Sets the [`Replication`] that decides which replicas are in the ISR, and when records are committed. Defaults to
    /// [`IsrReplication`](crate::cluster::replication::IsrReplication). All nodes must use the same implementation.
    ///
    /// With every implementation, the controller elects the leaders, and followers fetch records from them. For a Raft
    /// of your own, use a [`Partition`](crate::Partition) as its [write-ahead log](crate::guide::write_ahead_logs).
    ///
    /// `factory` is called once for each replica that the node opens, including those of internal topics. It must not
    /// call into the log.
    ///
    /// The node logs and ignores impossible decisions, such as a high watermark beyond the log end offset. On a leader,
    /// such a decision also fails the writes that are waiting to be committed.
    pub fn replication(
        mut self,
        factory: impl Fn(&ReplicationContext) -> Box<dyn Replication> + Send + Sync + 'static,
    ) -> Self {
        let panics = Arc::clone(&self.panics);
        let create = move |context: &ReplicationContext| GuardedReplication::wrap(factory(context), &panics);
        self.cluster_settings().replication = ReplicationFactory(Arc::new(create));
        self
    }

    /// Sets the consensus protocol for the metadata of a cluster. Defaults to `RaftQuorum` with the `raft` feature, and
    /// otherwise to [`SingleNodeQuorum`](crate::testkit::quorum::SingleNodeQuorum). All voters must use the same
    /// protocol. Not part of the public API.
    ///
    /// `factory` is called when the node opens or creates its metadata log, and after a storage error. It must not call
    /// into the log. An error that it returns is reported as [`Error::InvalidConfig`].
    #[doc(hidden)]
    #[cfg(feature = "internals")]
    pub fn quorum<F>(mut self, factory: F) -> Self
    where
        F: Fn(&QuorumContext<'_>) -> std::result::Result<Box<dyn MetadataQuorum>, String> + Send + Sync + 'static,
    {
        self.cluster_settings().quorum = QuorumProtocol { multi_voter: Some(Arc::new(factory)) };
        self
    }

    /// Prepares the directory of one of a new cluster's voters, like `kafka-storage format`.
    ///
    /// Call this once for each voter in `cluster`, before it is first opened with [`Self::cluster`]. The cluster
    /// starts once all of them are running. Do not format a node that joins or rejoins an existing cluster. A program
    /// that cannot tell whether it starts for the first time uses [`Self::format_if_empty`] instead.
    ///
    /// Only this builder's storage, clock and seed apply.
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidLogDir`] if the directory is already formatted or contains a standalone log.
    /// - [`Error::InconsistentClusterId`] if it belongs to another cluster.
    /// - [`Error::InvalidConfig`] or [`Error::InvalidName`] if `cluster` is invalid or `node_id` is not one of its
    ///   voters, or if it has several voters and the `raft` feature is disabled.
    /// - [`Error::Locked`] if the directory is open.
    /// - [`Error::Io`] or [`Error::Poisoned`] if a file operation fails. The call can be repeated.
    pub fn format(mut self, node_id: NodeId, cluster: &ClusterConfig) -> Result<()> {
        self.cluster_settings().quorum.validate(node_id, cluster)?;
        format_voter(&self.into_options(), node_id, cluster)
    }

    /// Turns the closed standalone log in this builder's directory into the first node of a new cluster. This cannot be
    /// undone.
    ///
    /// Call this instead of [`Self::format`], and then open the directory with [`Self::cluster`]. `node_id` must
    /// be the first voter in `cluster`, and all other nodes start with an empty directory. Any further voters in the
    /// list are added once they are running.
    ///
    /// Every node can call this at every start. If the directory is empty, or already belongs to this node of this
    /// cluster, there is nothing to convert, and the call succeeds whichever voters `cluster` lists.
    ///
    /// The log keeps its topics, configurations, committed offsets, transactions and producer ids, and takes the id of
    /// `cluster`. Its topics have one replica until they are reassigned. Internal topics gain replicas as nodes join.
    ///
    /// If the log was [restored from a cluster](crate::guide::backups#restoring-a-cluster), pass that cluster's
    /// configuration. Each topic then gets its original replication factor and `min_insync_replicas` back, as soon as
    /// enough nodes have joined.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    /// use taffrail::{ClusterConfig, InProcessNetwork, Log, NodeId, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let path = directory.path().join("data");
    /// let standalone = Log::open(&path)?;
    /// standalone.create_topic("orders", TopicConfig::new())?;
    /// standalone.close()?;
    ///
    /// let (id, network) = (NodeId(1), InProcessNetwork::new());
    /// let cluster = ClusterConfig::new("shop", [id]);
    /// Log::builder(&path).convert_to_cluster(id, &cluster)?;
    /// let node = Log::builder(&path).cluster(id, cluster, network.join(id)).open()?;
    /// node.cluster()?.wait_for_nodes(1, Duration::from_secs(30))?;
    /// assert_eq!(node.list_topics()?, ["orders"]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// - [`Error::InvalidConfig`] or [`Error::InvalidName`] if `cluster` is invalid or has another first voter, or a
    ///   topic has a setting that clusters do not support. The log stays standalone.
    /// - [`Error::InvalidLogDir`] if the directory belongs to another node, or has partitions but is not a log.
    /// - [`Error::InconsistentClusterId`] if it belongs to another cluster.
    /// - [`Error::Tier`] if the log is a read replica or a rehearsed restore.
    /// - [`Error::Io`] or [`Error::Poisoned`] if a file operation fails. After such an error or a crash, repeat the
    ///   call with the same arguments.
    /// - The errors of [`Self::open`], such as [`Error::Locked`] if the log is open.
    pub fn convert_to_cluster(self, node_id: NodeId, cluster: &ClusterConfig) -> Result<()> {
        convert_to_cluster(self.into_options(), node_id, cluster)
    }

    fn cluster_settings(&mut self) -> &mut ClusterSettings {
        // `LogBuilder` belongs to a lower layer, so it stores `ClusterSettings` as a trait object.
        let opener: &mut dyn Any = self.opener.get_or_insert_with(|| Box::<ClusterSettings>::default()).as_mut();
        opener.downcast_mut().expect("`ClusterSettings` is the only opener")
    }
}

impl Log {
    /// Returns a handle for administering the cluster that this node belongs to.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the log is standalone, that is, was opened without [`LogBuilder::cluster`].
    pub fn cluster(&self) -> Result<Cluster> {
        Cluster::new(self.node())
    }
}

/// The settings of a [`LogBuilder`] that apply only to a node of a cluster.
#[derive(Debug, Default)]
struct ClusterSettings {
    /// The arguments of [`LogBuilder::cluster`]. Without them, the log is standalone and ignores the other settings.
    node: Option<(NodeId, ClusterConfig, NamedTransport)>,
    rack: Option<String>,
    client_only: bool,
    format_if_empty: bool,
    replication: ReplicationFactory,
    quorum: QuorumProtocol,
}

impl NodeOpener for ClusterSettings {
    fn open(self: Box<Self>, options: NodeOptions, client_address: Option<&(String, u16)>) -> Result<Arc<Node>> {
        let Self { node, rack, client_only, format_if_empty, replication, quorum } = *self;
        let Some((node_id, config, transport)) = node else { return Node::open(options) };
        let client_address = client_address.cloned();
        let member =
            MemberOptions { node_id, config, rack, client_only, format_if_empty, client_address, replication, quorum };
        open_member(options, member, transport)
    }
}
