//! [`AdminClient`], which administers a running server.

use std::fmt;
use std::io::{self, Read, Write};
use std::ops::Range;

use bytes::Bytes;

use super::messages::{self, OperatorRequest, Plan};
use super::status::{ReplicaStatus, ServerStatus};
use crate::cluster::admin::description::DataLoss;
#[cfg(doc)]
use crate::cluster::admin::handle::Cluster;
use crate::cluster::admin::reassignment::{ReassignmentPlan, ReassignmentProgress};
use crate::protocol::{ApiVersionsRequest, Field, Format, Request, SaslAuthenticateRequest, SaslHandshakeRequest};
#[cfg(feature = "tiering")]
use crate::tiering::{AttachMode, AttachReport};
use crate::types::{NodeId, Offset, TopicPartition};
use crate::wire::codes;
use crate::wire::sasl::mechanism::SaslMechanism;
use crate::wire::sasl::scram::ScramClient;

/// The size of the largest response. It is below the sizes that a TLS record or HTTP appear to have.
const MAX_RESPONSE_BYTES: u32 = 256 << 20;

type Result<T> = std::result::Result<T, AdminError>;

/// Administers a cluster from another process, through the [`Server`](crate::wire::Server) of any node. The command
/// `taffrail cluster` is built on it.
///
/// The application supplies a blocking stream, and with it TLS and timeouts. The server waits at most 25 seconds for
/// the controller. The requests are taffrail's own, so a Kafka broker does not understand them.
///
/// Methods that only read need [`Operation::Describe`](crate::wire::Operation::Describe) on the cluster, which reveals
/// the names of all topics. The others need [`Operation::Alter`](crate::wire::Operation::Alter) on the cluster. A
/// standalone server supports [`status`](Self::status) and the methods for one replica.
///
/// # Errors
///
/// Every method returns [`AdminError::Rejected`] if the server reports an error. After any other error, the outcome is
/// unknown, and the client must be replaced. All requests are safe to repeat.
///
/// # Examples
///
/// ```no_run
/// use std::net::TcpStream;
/// use taffrail::wire::AdminClient;
///
/// let mut client = AdminClient::connect(TcpStream::connect("127.0.0.1:9092")?)?;
/// let plan = client.plan_rebalance()?;
/// print!("{plan}");
/// client.reassign(&plan.throttle(20 << 20))?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct AdminClient<S> {
    stream: S,
    correlation_id: i32,
}

#[expect(clippy::missing_errors_doc, reason = "the type documents the errors, which all methods share")]
impl<S: Read + Write> AdminClient<S> {
    /// Creates a client, and checks that the other end of `stream` speaks Kafka's protocol.
    pub fn connect(stream: S) -> Result<Self> {
        let mut client = Self { stream, correlation_id: 0 };
        client.exchange(&ApiVersionsRequest::default(), 0)?;
        Ok(client)
    }

    /// Logs in. A server that requires this closes the connection if another request comes first, or if this fails.
    ///
    /// With SCRAM, returns [`AdminError::InvalidResponse`] unless the server proves that it has the user's credential.
    pub fn authenticate(&mut self, mechanism: SaslMechanism, user: &str, password: &str) -> Result<()> {
        let handshake = self.exchange(&SaslHandshakeRequest { mechanism: mechanism.to_string() }, 1)?;
        if let Some(error) = handshake.error {
            let message = format!("the server does not accept passwords with SASL/{mechanism}");
            return Err(AdminError::Rejected { code: codes::of(&error), message });
        }
        let Some(hash) = mechanism.scram_hash() else {
            self.exchange_token(&format!("\0{user}\0{password}"))?;
            return Ok(());
        };
        let scram = ScramClient::new(hash, user);
        let server_first = self.exchange_token(&scram.first_message())?;
        let client_final = scram.prove(password, &server_first).ok_or(AdminError::InvalidResponse)?;
        let server_final = self.exchange_token(&client_final.message)?;
        if client_final.verify(&server_final) { Ok(()) } else { Err(AdminError::InvalidResponse) }
    }

    /// Returns the nodes and partitions. While the controller is down, the server uses its last known metadata.
    pub fn status(&mut self) -> Result<ServerStatus> {
        let messages::Status { node, cluster, addresses, partitions, corrupt_replicas, store_problems } =
            self.call(&messages::GetStatus {})?;
        let addresses = addresses.into_iter().map(|entry| (entry.node, (entry.host, entry.port))).collect();
        let partitions = partitions.into_iter().map(|entry| (entry.partition, entry.state)).collect();
        Ok(ServerStatus { node, cluster, addresses, partitions, corrupt_replicas, store_problems })
    }

    /// Computes a plan that evens out the replicas. See [`Cluster::plan_rebalance`].
    pub fn plan_rebalance(&mut self) -> Result<ReassignmentPlan> {
        let plan = self.call(&messages::PlanRebalance {})?;
        Ok(plan.into_reassignment_plan())
    }

    /// Computes a plan that moves all replicas off `node`. See [`Cluster::plan_drain`].
    pub fn plan_drain(&mut self, node: NodeId) -> Result<ReassignmentPlan> {
        let plan = self.call(&messages::PlanDrain { node })?;
        Ok(plan.into_reassignment_plan())
    }

    /// Computes a plan that changes the replication factor of `topic`. See [`Cluster::plan_replication_factor`].
    pub fn plan_replication_factor(&mut self, topic: &str, replicas: u32) -> Result<ReassignmentPlan> {
        let plan = self.call(&messages::PlanReplicationFactor { topic: topic.to_owned(), replicas })?;
        Ok(plan.into_reassignment_plan())
    }

    /// Starts a plan, without waiting for its moves. See [`Cluster::reassign`].
    pub fn reassign(&mut self, plan: &ReassignmentPlan) -> Result<()> {
        self.call(&messages::Reassign { plan: Plan::new(plan) })?;
        Ok(())
    }

    /// Returns the running reassignments. See [`Cluster::reassignments`].
    pub fn reassignments(&mut self) -> Result<Vec<ReassignmentProgress>> {
        self.call(&messages::ListReassignments {})
    }

    /// Restores the original replicas of `partitions`. See [`Cluster::cancel_reassignments`].
    pub fn cancel_reassignments(
        &mut self,
        partitions: impl IntoIterator<Item = impl Into<TopicPartition>>,
    ) -> Result<()> {
        self.call(&messages::CancelReassignments { partitions: partitions.into_iter().map(Into::into).collect() })?;
        Ok(())
    }

    /// Elects the preferred leaders, and returns how many changed. See [`Cluster::elect_preferred_leaders`].
    pub fn elect_preferred_leaders(&mut self) -> Result<usize> {
        self.call(&messages::ElectPreferredLeaders {})
    }

    /// Makes a running node a voter. See [`Cluster::add_voter`].
    pub fn add_voter(&mut self, node: NodeId) -> Result<()> {
        self.call(&messages::SetVoter { node, is_voter: true })?;
        Ok(())
    }

    /// Removes a voter or learner from the quorum. See [`Cluster::remove_voter`].
    pub fn remove_voter(&mut self, node: NodeId) -> Result<()> {
        self.call(&messages::SetVoter { node, is_voter: false })?;
        Ok(())
    }

    /// Stops placing new replicas on `node`. See [`Cluster::cordon_node`].
    pub fn cordon_node(&mut self, node: NodeId) -> Result<()> {
        self.call(&messages::SetCordoned { node, is_cordoned: true })?;
        Ok(())
    }

    /// Lets `node` receive replicas again. See [`Cluster::uncordon_node`].
    pub fn uncordon_node(&mut self, node: NodeId) -> Result<()> {
        self.call(&messages::SetCordoned { node, is_cordoned: false })?;
        Ok(())
    }

    /// Removes a node that was drained and closed. See [`Cluster::unregister_node`].
    pub fn unregister_node(&mut self, node: NodeId) -> Result<()> {
        self.call(&messages::UnregisterNode { node })?;
        Ok(())
    }

    /// Brings an offline partition back. **This can lose committed records.** See [`Cluster::elect_unclean_leader`].
    pub fn elect_unclean_leader(&mut self, partition: impl Into<TopicPartition>) -> Result<Option<DataLoss>> {
        self.call(&messages::ElectUncleanLeader { partition: partition.into() })
    }

    /// Accepts a possible loss, and stops reporting it. See [`Cluster::acknowledge_data_loss`].
    pub fn acknowledge_data_loss(&mut self, loss: &DataLoss) -> Result<()> {
        self.call(&messages::AcknowledgeDataLoss { loss: loss.clone() })?;
        Ok(())
    }

    /// Returns the known damage to the replica on `node`. The client must be connected to that node.
    pub fn replica_status(&mut self, node: NodeId, partition: impl Into<TopicPartition>) -> Result<ReplicaStatus> {
        self.call(&messages::GetReplicaStatus { node, partition: partition.into() })
    }

    /// Reads the whole replica on `node`, without a time limit, and returns its unreadable offsets. The client must be
    /// connected to that node.
    ///
    /// This needs the permission to alter the cluster, because corruption starts a repair, or can take a standalone
    /// partition offline. See [`PartitionHandle::verify`](crate::partition::PartitionHandle::verify).
    pub fn verify_replica(&mut self, node: NodeId, partition: impl Into<TopicPartition>) -> Result<Vec<Range<Offset>>> {
        self.call(&messages::VerifyReplica { node, partition: partition.into() })
    }

    /// Turns the lost offsets of the replica on `node` into a gap. **The corrupt bytes are deleted.** The client must
    /// be connected to that node. See
    /// [`PartitionHandle::acknowledge_corruption`](crate::partition::PartitionHandle::acknowledge_corruption).
    pub fn acknowledge_corruption(&mut self, node: NodeId, partition: impl Into<TopicPartition>) -> Result<()> {
        self.call(&messages::AcknowledgeCorruption { node, partition: partition.into() })?;
        Ok(())
    }

    /// Runs [`Log::attach_store`](crate::Log::attach_store) on `node`, without a time limit. The client must be
    /// connected to that node.
    #[cfg(feature = "tiering")]
    pub fn attach_store(&mut self, node: NodeId, mode: AttachMode) -> Result<AttachReport> {
        let losses = self.call(&messages::AttachStore { node, is_dry_run: mode == AttachMode::DryRun })?;
        Ok(AttachReport { lost_offsets: losses.into_iter().map(|loss| (loss.partition, loss.offsets)).collect() })
    }

    fn call<R: OperatorRequest>(&mut self, request: &R) -> Result<R::Value> {
        let response = self.exchange(request, R::VERSION)?;
        match response.failure {
            Some(messages::Failure { code, message }) => Err(AdminError::Rejected { code, message }),
            None => Ok(response.value),
        }
    }

    fn exchange_token(&mut self, token: &str) -> Result<Bytes> {
        let response = self.exchange(&SaslAuthenticateRequest { auth_bytes: token.to_owned().into() }, 1)?;
        if let Some(error) = response.error {
            let message = "wrong user name or password".to_owned();
            return Err(AdminError::Rejected { code: codes::of(&error), message });
        }
        Ok(response.auth_bytes)
    }

    fn exchange<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        self.send(R::API_KEY, &R::FORMAT, version, request)?;
        let body = self.receive(R::FORMAT.is_flexible(version))?;
        let mut response = R::Response::default();
        R::FORMAT.decode(&mut response, version, NodeId(0), &[body], &[]).map_err(|_| AdminError::InvalidResponse)?;
        Ok(response)
    }

    fn send(&mut self, api_key: i16, format: &Format, version: i16, request: &dyn Field) -> io::Result<()> {
        let mut message = Vec::new();
        message.extend(api_key.to_be_bytes());
        message.extend(version.to_be_bytes());
        message.extend(self.correlation_id.to_be_bytes());
        // The length of the client id.
        message.extend(0_i16.to_be_bytes());
        if format.is_flexible(version) {
            // The number of tagged fields.
            message.push(0);
        }
        message.extend(format.encode(request, version).body.concat());
        let size = i32::try_from(message.len()).map_err(io::Error::other)?;
        self.stream.write_all(&[&size.to_be_bytes()[..], &message].concat())?;
        self.stream.flush()
    }

    /// Reads a response, and returns it without its header.
    fn receive(&mut self, is_flexible: bool) -> Result<Bytes> {
        let mut size = [0; 4];
        self.stream.read_exact(&mut size)?;
        let size = u32::from_be_bytes(size);
        if size > MAX_RESPONSE_BYTES {
            return Err(AdminError::InvalidResponse);
        }
        // The buffer grows only as bytes arrive.
        let mut message = Vec::new();
        (&mut self.stream).take(size.into()).read_to_end(&mut message)?;
        if message.len() < size as usize {
            return Err(AdminError::Io(io::ErrorKind::UnexpectedEof.into()));
        }
        let mut header = self.correlation_id.to_be_bytes().to_vec();
        if is_flexible {
            header.push(0);
        }
        if !message.starts_with(&header) {
            return Err(AdminError::InvalidResponse);
        }
        Ok(Bytes::from(message).slice(header.len()..))
    }
}

impl<S> fmt::Debug for AdminClient<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AdminClient").finish_non_exhaustive()
    }
}

/// The error of an [`AdminClient`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The stream failed, or the server closed it. The request may have taken effect.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The server sent something other than the response.
    #[error("the server's response is malformed")]
    InvalidResponse,
    /// The server reported an error. If that is a timeout, the request may still take effect.
    #[error("{message}")]
    #[non_exhaustive]
    Rejected {
        /// Kafka's error code, such as 31 for a missing permission or 58 for a wrong password.
        code: i16,
        /// A description of the problem.
        message: String,
    },
}
