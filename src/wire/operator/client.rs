//! [`AdminClient`], which administers a running server.

use std::io::{self, Read, Write};
use std::ops::Range;
use std::time::Duration;
use std::{fmt, mem};

use bytes::Bytes;

use super::messages::{self, Failure, OperatorRequest, Plan, ResetTarget, Response};
use super::status::{PartitionInfo, ReplicaStatus, ServerStatus, TopicInfo};
use crate::admin::groups::{GroupDescription, GroupListing, OffsetResetTarget, group_description};
use crate::clock::{Clock as _, ClockReading, SystemClock};
use crate::cluster::admin::description::DataLoss;
#[cfg(doc)]
use crate::cluster::admin::handle::Cluster;
use crate::cluster::admin::reassignment::{ReassignmentPlan, ReassignmentProgress};
use crate::cluster::rpc::group_messages::decode_description;
use crate::consumer::{PartitionSelector, Position};
use crate::directory::local_topics::TopicNames;
use crate::error::Error;
use crate::lag::GroupLag;
use crate::lag::compute::{LagInputs, RetentionLimits, aggregate_group_lag, sample_partition_lag};
use crate::lag::sampler::{QUERY_RATE_WINDOW, RateSampler};
use crate::partition::{FetchData, RawFetch, ReadOptions, SegmentSummary};
use crate::protocol::{
    AlterableConfig, ApiVersionsRequest, ConfigEntry, CreatableTopic, CreateTopicsRequest, DeleteTopicState,
    DeleteTopicsRequest, Field, Format, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResource, Message as _,
    Request, SaslAuthenticateRequest, SaslHandshakeRequest, decode_error,
};
use crate::record::builder::{BatchBuilder, Record};
#[cfg(feature = "tiering")]
use crate::tiering::{AttachMode, AttachReport};
use crate::types::{NodeId, Offset, Timestamp, TopicId, TopicPartition};
use crate::wire::context::time_limit::DEFAULT_TIMEOUT;
use crate::wire::sasl::mechanism::SaslMechanism;
use crate::wire::sasl::scram::ScramClient;
use crate::wire::security::Operation;
use crate::wire::{codes, configs};

/// The size of the largest response. If the peer speaks TLS or HTTP instead, its first four bytes decode to a larger
/// size, so the client fails at once.
const MAX_RESPONSE_BYTES: u32 = 256 << 20;

/// The timeout in Kafka's requests. It equals that of the server for taffrail's own requests.
const REQUEST_TIMEOUT: Duration = DEFAULT_TIMEOUT;

type Result<T> = std::result::Result<T, AdminError>;

/// Administers a log from another process, through the [`Server`](crate::wire::Server) of any node. The command's
/// option `--server` is built on it.
///
/// The application supplies a blocking stream, and with it TLS and timeouts. The server waits at most 25 seconds for
/// other nodes. Most requests are taffrail's own, so a Kafka broker does not understand them. A server that does not
/// know a request closes the connection.
///
/// The methods for topics, records and groups work on any server, and name the permissions that they need. Of the
/// methods for the cluster, those that only read need [`Operation::Describe`] on the cluster, which reveals the names
/// of all topics. The others need [`Operation::Alter`] on the cluster. Of these, a standalone server supports
/// [`status`](Self::status) and the methods for one replica.
///
/// # Errors
///
/// Every method returns [`AdminError::Rejected`] if the server reports an error. After any other error, the outcome is
/// unknown, and the client must be replaced. All requests are safe to repeat, except for
/// [`produce`](Self::produce) and a reset that shifts offsets.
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
    /// The pause that a quota demands before the next request.
    throttle_time: Duration,
    lag_samples: RateSampler,
}

#[expect(clippy::missing_errors_doc, reason = "the type documents the errors, which all methods share")]
impl<S: Read + Write> AdminClient<S> {
    /// Creates a client, and checks that the other end of `stream` speaks Kafka's protocol.
    pub fn connect(stream: S) -> Result<Self> {
        let mut client = Self {
            stream,
            correlation_id: 0,
            throttle_time: Duration::ZERO,
            lag_samples: RateSampler::new(QUERY_RATE_WINDOW),
        };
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
            return Err(AdminError::Rejected { code: codes::of(&error), message, cause: None });
        }
        let Some(hash) = mechanism.scram_hash() else {
            // The mechanism is PLAIN, which has a single message.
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
        into_result(self.exchange(request, R::VERSION)?)
    }

    fn exchange_token(&mut self, token: &str) -> Result<Bytes> {
        let response = self.exchange(&SaslAuthenticateRequest { auth_bytes: token.to_owned().into() }, 1)?;
        if let Some(error) = response.error {
            let message = "wrong user name or password".to_owned();
            return Err(AdminError::Rejected { code: codes::of(&error), message, cause: None });
        }
        Ok(response.auth_bytes)
    }

    fn exchange<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response> {
        std::thread::sleep(mem::take(&mut self.throttle_time));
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

/// Topics and records.
#[expect(clippy::missing_errors_doc, reason = "the type documents the errors, which all methods share")]
impl<S: Read + Write> AdminClient<S> {
    /// Returns the topics on which the user has `Describe`, including internal ones, sorted by name.
    pub fn topics(&mut self) -> Result<Vec<TopicInfo>> {
        self.call(&messages::GetTopics { name: None })
    }

    /// Returns one topic. Needs `Describe` on it.
    pub fn topic(&mut self, name: &str) -> Result<TopicInfo> {
        only(self.call(&messages::GetTopics { name: Some(name.to_owned()) })?)
    }

    /// Returns the state of each partition of `topic`, in order. A partition whose leader does not respond within two
    /// seconds has an error. Needs `Describe` on the topic.
    pub fn partitions(&mut self, topic: &str) -> Result<Vec<Result<PartitionInfo>>> {
        let partitions = self.call(&messages::GetPartitions { topic: topic.to_owned(), index: None })?;
        Ok(partitions.into_iter().map(into_result).collect())
    }

    /// Returns the state of one partition, and waits for a leader if it has none. Needs `Describe` on the topic.
    pub fn partition(&mut self, partition: impl Into<TopicPartition>) -> Result<PartitionInfo> {
        let TopicPartition { topic, partition } = partition.into();
        into_result(only(self.call(&messages::GetPartitions { topic, index: Some(partition) })?)?)
    }

    /// Returns the segments on the leader's disk, oldest first, each with the time of its last write. Needs `Describe`
    /// on the topic.
    pub fn segments(&mut self, partition: impl Into<TopicPartition>) -> Result<Vec<(SegmentSummary, Timestamp)>> {
        self.call(&messages::GetSegments { partition: partition.into() })
    }

    /// Returns the first offset whose timestamp is at or after `time`, or the last stable offset if every record below
    /// that is older. Needs `Describe` on the topic.
    pub fn offset_for_timestamp(&mut self, partition: impl Into<TopicPartition>, time: Timestamp) -> Result<Offset> {
        self.call(&messages::FindOffset { partition: partition.into(), time })
    }

    /// Reads like [`Log::fetch`](crate::Log::fetch), but does not wait for new records. Only the isolation level and
    /// the size limit of `options` apply. Needs `Read` on the topic, and counts against the user's quota.
    pub fn fetch(
        &mut self,
        partition: impl Into<TopicPartition>,
        position: impl Into<Position>,
        options: ReadOptions,
    ) -> Result<(FetchData, Position)> {
        let position = position.into();
        let ReadOptions { isolation_level: isolation, max_bytes, .. } = options;
        let request = messages::FetchRecords { partition: partition.into(), position, isolation, max_bytes };
        loop {
            let response = self.call(&request)?;
            self.throttle_time = response.throttle_time;
            // Without a position, the client is above its quota. The next call first waits for the throttle time.
            let Some(next) = response.next else { continue };
            let raw = RawFetch {
                records: response.batches,
                next_offset: next.offset,
                leader_epoch: next.leader_epoch,
                high_watermark: response.high_watermark,
                last_stable_offset: next.offset,
                log_start_offset: response.log_start_offset,
                ..RawFetch::default()
            };
            let fetched = FetchData::from_raw(raw, position.offset, isolation, response.max_decompressed_bytes);
            let fetched = fetched.map_err(|error| AdminError::from_failure(Failure::new(&error)))?;
            // Decoding stops early if the batches exceed the limit for their decompressed size.
            let is_partial = fetched.next_offset() < next.offset;
            let next = if is_partial {
                Position { offset: fetched.next_offset(), leader_epoch: fetched.leader_epoch(), ..next }
            } else {
                next
            };
            return Ok((fetched, next));
        }
    }

    /// Writes records in order, and waits for their results. Needs `Write` on the topic, and counts against the user's
    /// quota. Send at most 20,000 records in one call.
    ///
    /// The server uses an idempotent [`Producer`](crate::Producer) with the default partitioner, which retries for up
    /// to 20 seconds. A record without a timestamp gets the server's time.
    ///
    /// If the call returns [`AdminError::Rejected`], no record was written. After any other error, some may have been.
    pub fn produce(&mut self, topic: &str, records: &[Record<'_>]) -> Result<ProduceReport> {
        let reject = |error| AdminError::from_failure(Failure::new(&error));
        let mut batch = BatchBuilder::new();
        let mut choices = Vec::with_capacity(records.len());
        // If a record cannot be encoded, only those before it are sent. This is its index and its error.
        let mut invalid_record = None;
        for record in records {
            if let Err(error) = batch.push(record) {
                invalid_record = Some((choices.len(), reject(error)));
                break;
            }
            choices.push(messages::RecordChoices {
                partition: record.partition,
                has_timestamp: record.timestamp.is_some(),
            });
        }
        if batch.is_empty() {
            return Ok(ProduceReport { acknowledged: 0, first_failure: invalid_record });
        }
        let batch = Bytes::copy_from_slice(batch.encode().map_err(reject)?);
        let produced = self.call(&messages::ProduceRecords { topic: topic.to_owned(), batch, choices })?;
        self.throttle_time = produced.throttle_time;
        let failure = produced.first_failure.map(|(index, failure)| (index, AdminError::from_failure(failure)));
        Ok(ProduceReport { acknowledged: produced.acknowledged, first_failure: failure.or(invalid_record) })
    }

    /// Deletes records like [`Log::delete_records`](crate::Log::delete_records). Needs `Delete` on the topic.
    pub fn delete_records(&mut self, partition: impl Into<TopicPartition>, before: Offset) -> Result<Offset> {
        self.call(&messages::DeleteRecords { partition: partition.into(), before })
    }

    /// Creates a topic, and returns its id. `settings` has Kafka's names and values. The server's
    /// [defaults](crate::wire::ServerBuilder::topic_defaults) apply to everything that is not given. Needs `Create` on
    /// the topic or the cluster.
    pub fn create_topic(
        &mut self,
        name: &str,
        partitions: Option<u32>,
        replication_factor: Option<u32>,
        settings: &[(&str, &str)],
    ) -> Result<TopicId> {
        let entry =
            |&(name, value): &(&str, &str)| ConfigEntry { name: name.to_owned(), value: Some(value.to_owned()) };
        let topic = CreatableTopic {
            name: name.to_owned(),
            num_partitions: partitions,
            replication_factor: replication_factor.map_or(-1, |factor| factor.try_into().unwrap_or(i16::MAX)),
            assignments: Vec::new(),
            configs: settings.iter().map(entry).collect(),
        };
        let request = CreateTopicsRequest { topics: vec![topic], timeout: REQUEST_TIMEOUT, validate_only: false };
        let result = only(self.exchange(&request, CreateTopicsRequest::VERSION)?.topics)?;
        check_topic_result(name, Operation::Create, result.error, result.error_message)?;
        result.topic_id.ok_or(AdminError::InvalidResponse)
    }

    /// Changes some settings of a topic, which have Kafka's names and values. Needs `AlterConfigs` on the topic.
    pub fn configure_topic(&mut self, name: &str, settings: &[(&str, &str)]) -> Result<()> {
        self.alter_topic(name, settings, /* validate_only */ false)
    }

    /// Checks that the server would accept [`configure_topic`](Self::configure_topic), and changes nothing.
    pub fn check_topic_settings(&mut self, name: &str, settings: &[(&str, &str)]) -> Result<()> {
        self.alter_topic(name, settings, /* validate_only */ true)
    }

    /// Deletes a topic like [`Log::delete_topic`](crate::Log::delete_topic). Needs `Delete` on it.
    pub fn delete_topic(&mut self, name: &str) -> Result<()> {
        let topics = vec![DeleteTopicState { name: Some(name.to_owned()), topic_id: None }];
        let request = DeleteTopicsRequest { topics, topic_names: Vec::new(), timeout: REQUEST_TIMEOUT };
        let result = only(self.exchange(&request, DeleteTopicsRequest::VERSION)?.responses)?;
        check_topic_result(name, Operation::Delete, result.error, result.error_message)
    }

    fn alter_topic(&mut self, name: &str, settings: &[(&str, &str)], validate_only: bool) -> Result<()> {
        let changes = settings.iter().map(|&(name, value)| AlterableConfig {
            name: name.to_owned(),
            config_operation: configs::SET,
            value: Some(value.to_owned()),
        });
        let resource = IncrementalAlterConfigsResource {
            resource_type: configs::TOPIC,
            resource_name: name.to_owned(),
            configs: changes.collect(),
        };
        let request = IncrementalAlterConfigsRequest { resources: vec![resource], validate_only };
        let result = only(self.exchange(&request, IncrementalAlterConfigsRequest::VERSION)?.responses)?;
        check_topic_result(name, Operation::AlterConfigs, result.error, result.error_message)
    }
}

/// Groups.
#[expect(clippy::missing_errors_doc, reason = "the type documents the errors, which all methods share")]
impl<S: Read + Write> AdminClient<S> {
    /// Returns the groups on which the user has `Describe`, sorted by name. `Describe` on the cluster shows them all.
    pub fn list_groups(&mut self) -> Result<Vec<GroupListing>> {
        let mut groups = Vec::new();
        for messages::GroupEntry { name, state } in self.call(&messages::GetGroups {})? {
            groups.push(GroupListing { name, state: state.parse().map_err(|_| AdminError::InvalidResponse)? });
        }
        Ok(groups)
    }

    /// Describes a group like [`Log::describe_group`](crate::Log::describe_group). Needs `Describe` on the group, and
    /// on the topics that its members have. Omits the offsets of the topics that the user may not describe.
    pub fn describe_group(&mut self, name: &str) -> Result<GroupDescription> {
        let group = self.call(&messages::GetGroup { group: name.to_owned() })?;
        let snapshot = decode_description(group.description).map_err(|_| AdminError::InvalidResponse)?;
        let names = TopicNames(group.topic_names.iter().map(|(id, name)| (*id, name.as_str())).collect());
        Ok(group_description(snapshot, &names, group.offsets))
    }

    /// Returns the lag of a group, like [`Log::lag`](crate::Log::lag). Needs `Describe` on the group, and omits the
    /// topics that the user may not describe.
    ///
    /// Rates are averaged over this client's calls of the last minute, so the first call has none.
    pub fn lag(&mut self, group: &str) -> Result<GroupLag> {
        let response = self.call(&messages::GetLag { group: group.to_owned() })?;
        let now = ClockReading { wall: response.server_time, monotonic: SystemClock.monotonic() };
        self.lag_samples.prune(now.monotonic);
        let mut lags = Vec::new();
        for entry in response.partitions {
            let messages::LagEntry { partition, committed, location, max_held_bytes, .. } = entry;
            if let Some(epoch) = entry.leader_epoch {
                self.lag_samples.set_leader_epoch(&partition, epoch);
            }
            let age = entry.retention_ms.map(Duration::from_millis);
            let limits = RetentionLimits { age, bytes: entry.retention_bytes, max_held_bytes };
            let inputs = LagInputs { partition, committed, location, limits };
            lags.push(sample_partition_lag(&mut self.lag_samples, group, &inputs, entry.appended_bytes, now));
        }
        Ok(aggregate_group_lag(group, lags))
    }

    /// Moves a group without members, like [`Log::reset_group_offsets`](crate::Log::reset_group_offsets). Needs `Read`
    /// on the group and on the selected topics.
    pub fn reset_group_offsets<'a>(
        &mut self,
        group: &str,
        selector: impl Into<PartitionSelector<'a>>,
        target: OffsetResetTarget,
    ) -> Result<Vec<(TopicPartition, Offset)>> {
        self.call(&reset_request(group, selector.into(), target))
    }

    /// Moves a group that may have members, like [`Log::reset_running_group`](crate::Log::reset_running_group). Needs
    /// `Read` on the group and on the selected topics.
    pub fn reset_running_group<'a>(
        &mut self,
        group: &str,
        selector: impl Into<PartitionSelector<'a>>,
        target: OffsetResetTarget,
    ) -> Result<Vec<(TopicPartition, Offset)>> {
        self.call(&messages::ResetGroup { is_running: true, ..reset_request(group, selector.into(), target) })
    }

    /// Deletes a group like [`Log::delete_group`](crate::Log::delete_group). Needs `Delete` on it.
    pub fn delete_group(&mut self, name: &str) -> Result<()> {
        self.call(&messages::DeleteGroup { group: name.to_owned() })?;
        Ok(())
    }
}

fn reset_request(group: &str, selector: PartitionSelector<'_>, target: OffsetResetTarget) -> messages::ResetGroup {
    let (topic, index) = match selector {
        PartitionSelector::All => (None, None),
        PartitionSelector::Topic(topic) => (Some(topic.to_owned()), None),
        PartitionSelector::Partition(topic, index) => (Some(topic.to_owned()), Some(index)),
    };
    let target = ResetTarget::encode(target);
    messages::ResetGroup { group: group.to_owned(), topic, index, target, is_running: false }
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
        /// The error that the server's log has returned. This is `None` if the server itself has refused the request,
        /// and for the changes to topics, which use Kafka's requests. Its paths are those of the server.
        cause: Option<Box<Error>>,
    },
}

impl AdminError {
    fn from_failure(Failure { code, message, details }: Failure) -> Self {
        let cause = decode_error(NodeId(0), &details).ok();
        // An error about the server's own state, such as its shutdown, is not encoded in full, and decodes as
        // `Error::Other`. It would add nothing to the code and the message.
        let cause = cause.filter(|cause| !matches!(cause, Error::Other(_)));
        Self::Rejected { code, message, cause: cause.map(Box::new) }
    }
}

/// The result of [`AdminClient::produce`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ProduceReport {
    /// The number of records that were acknowledged.
    pub acknowledged: usize,
    /// The index and the error of the first record that failed. All earlier records were acknowledged. Later ones can
    /// have been acknowledged too, because a record is sent without waiting for the earlier ones.
    pub first_failure: Option<(usize, AdminError)>,
}

fn into_result<T>(response: Response<T>) -> Result<T> {
    match response.failure {
        Some(failure) => Err(AdminError::from_failure(failure)),
        None => Ok(response.value),
    }
}

/// Checks the error fields of Kafka's response for a topic, on which the request needs the permission `operation`.
fn check_topic_result(topic: &str, operation: Operation, error: Option<Error>, message: Option<String>) -> Result<()> {
    let Some(error) = error else { return Ok(()) };
    let code = codes::of(&error);
    let message = if code == codes::of(&codes::TOPIC_AUTHORIZATION_FAILED) {
        format!("the user lacks the permission {operation:?} on topic {topic:?}")
    } else {
        message.unwrap_or_else(|| format!("the request for topic {topic:?} has failed with Kafka's error code {code}"))
    };
    Err(AdminError::Rejected { code, message, cause: None })
}

/// Returns the entry of a response to a request that had one entry.
fn only<T>(mut entries: Vec<T>) -> Result<T> {
    entries.pop().ok_or(AdminError::InvalidResponse)
}
