//! Handles `OffsetCommit`, `TxnOffsetCommit`, `OffsetFetch` and `OffsetDelete`.
//!
//! Each handler checks the group and the requested partitions, and passes the valid ones to this node's group
//! coordinator. An invalid partition gets its own error, and does not fail the others.

use std::sync::Arc;

use super::{MAX_ENTRIES, check_group, execute, reserve_growth, to_code};
use crate::directory::local_topics::Topic;
use crate::error::{Error, Result};
use crate::group::state_machine::{
    Command, Epoch, MAX_OFFSET_METADATA_BYTES, MemberIdentity, OffsetAndMetadata, OffsetSource, Reply, check_offsets,
};
use crate::protocol::{
    OffsetCommitRequest, OffsetCommitRequestTopic, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse,
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchResponse, OffsetFetchResponseGroup,
    OffsetFetchResponsePartition, OffsetFetchResponseTopic, PartitionError, RequestedPartitions, TopicErrors,
    TxnOffsetCommitRequest, TxnOffsetCommitResponse, non_negative,
};
use crate::state_machine::ProducerIdentity;
use crate::transaction::request::TxnRequest;
use crate::types::{TopicId, TopicPartition};
use crate::util::collections::{SortedMap, SortedSet};
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::context::audit::{Scope, audited};
use crate::wire::context::user_state::Item;
use crate::wire::outcome::Outcome;
use crate::wire::security::{Operation, Resource};

/// A commit is *pipelined* if its connection may start the next commit before this one is acknowledged. That is allowed
/// only for commits up to this size, and only while fewer than [`MAX_PIPELINED_BACKLOG`] requests wait for the writes
/// of the group's shard. A few connections could otherwise queue so many writes that the commits of all others time
/// out.
const MAX_PIPELINED_BYTES: usize = 32 << 10;
const MAX_PIPELINED_BACKLOG: usize = 1000;
/// A fetch of more offsets than this can need much memory, so it waits for a *scan permit*, of which the server has
/// only a few.
const MAX_PARTITIONS_WITHOUT_PERMIT: usize = 256;

/// The offsets of a commit, after the checks that concern single partitions.
#[derive(Default)]
struct Commit {
    /// The offsets that passed, and the topic id of each.
    offsets: Vec<(TopicPartition, OffsetAndMetadata)>,
    topic_ids: Vec<TopicId>,
    /// An entry for every partition of the request.
    results: Vec<TopicErrors>,
}

impl Commit {
    /// Checks each partition. `access` is the result of the checks on the whole request, such as authorization for the
    /// group. If it is an error, all partitions fail.
    fn check(context: &RequestContext, access: &Result<()>, topics: Vec<OffsetCommitRequestTopic>) -> Self {
        let mut commit = Self::default();
        for OffsetCommitRequestTopic { name, partitions, .. } in topics {
            let topic = match access {
                Ok(()) => context.topic(Operation::Read, &name),
                Err(error) => Err(error.clone()),
            };
            let mut results = Vec::new();
            for partition in partitions {
                let partition_index = partition.partition_index;
                let metadata = partition.committed_metadata.unwrap_or_default();
                let error = match find_partition(&topic, partition_index) {
                    Err(error) => Some(error),
                    Ok(_) if metadata.len() > MAX_OFFSET_METADATA_BYTES => Some(codes::OFFSET_METADATA_TOO_LARGE),
                    Ok(topic_id) => {
                        let value = OffsetAndMetadata::from_kafka(
                            partition.committed_offset,
                            partition.committed_leader_epoch,
                            metadata,
                        );
                        commit.offsets.push((TopicPartition::from((&*name, partition_index)), value));
                        commit.topic_ids.push(topic_id);
                        None
                    }
                };
                results.push(PartitionError { partition_index, error });
            }
            commit.results.push(TopicErrors { name, partitions: results });
        }
        commit
    }

    /// Removes the offsets that are from before a reset, and reports an error for their partitions. An application may
    /// keep sending such an offset, which must not stop the commits of its other partitions.
    fn reject_outdated(&mut self, context: &RequestContext, group: &str, member: Option<&MemberIdentity>) {
        if self.offsets.is_empty() {
            return;
        }
        let coordinator = context.node().groups().local_coordinator().for_clients();
        let mut known_resets = context.session.known_resets.lock();
        known_resets.use_group(group, || coordinator.reset_horizon(group));
        let conflicts =
            coordinator.inspect(group, |shard| known_resets.find_outdated(shard, group, member, &mut self.offsets));
        drop(known_resets);
        // If this check fails, so does the same check in the commit, which reports the error.
        let Some(conflicts) = conflicts.ok().filter(|conflicts| !conflicts.is_empty()) else { return };
        let entries = std::mem::take(&mut self.offsets).into_iter().zip(std::mem::take(&mut self.topic_ids));
        (self.offsets, self.topic_ids) = entries.filter(|((partition, _), _)| !conflicts.contains(partition)).unzip();
        for TopicErrors { name, partitions } in &mut self.results {
            for result in partitions.iter_mut().filter(|result| result.error.is_none()) {
                if conflicts.contains(&TopicPartition::from((name.as_str(), result.partition_index))) {
                    // After `STALE_MEMBER_EPOCH`, Java would retry its last commit instead of releasing the partition.
                    result.error = Some(codes::UNKNOWN_MEMBER_ID);
                }
            }
        }
    }

    /// Counts the offsets against the user's limit on stored state. If they do not fit, removes them, and reports the
    /// error for their partitions. Only a transactional commit has a `producer`.
    fn reserve(&mut self, context: &RequestContext, group: &str, producer: Option<ProducerIdentity>) {
        // Check the size first, because it bounds the work under the coordinator's lock.
        let mut result = check_offsets(group, &self.offsets);
        if result.is_ok() {
            result = reserve_growth(context, Item::Offsets, group, |shard| {
                shard.commit_growth(group, &self.offsets, producer.is_some())
            });
        }
        if let Err(error) = result {
            self.offsets.clear();
            fail_remaining(&mut self.results, &error);
        }
    }
}

/// Returns the id of `topic` if it has the partition.
fn find_partition(topic: &Result<Arc<Topic>>, index: u32) -> Result<TopicId> {
    let topic = topic.as_ref().map_err(codes::bare)?;
    if index < topic.partition_count() { Ok(topic.id) } else { Err(codes::UNKNOWN_TOPIC_OR_PARTITION) }
}

/// Reports the failure of a commit for all partitions that have no error of their own.
fn fail_remaining(results: &mut [TopicErrors], error: &Error) {
    let error = match error {
        Error::RecordTooLarge { .. } => codes::INVALID_COMMIT_OFFSET_SIZE,
        Error::FencedMemberEpoch { .. } => codes::STALE_MEMBER_EPOCH,
        other => to_code(other),
    };
    for partition in results.iter_mut().flat_map(|topic| &mut topic.partitions) {
        if partition.error.is_none() {
            partition.error = Some(error.clone());
        }
    }
}

/// Submits the commit, and returns a future that waits for its acknowledgement.
///
/// The connection starts further commits in the meantime, so that they share an fsync. Otherwise, the heartbeats of a
/// client that commits often would wait behind one fsync per commit.
pub(in crate::wire) async fn offset_commit(context: RequestContext, request: OffsetCommitRequest) -> Outcome {
    let OffsetCommitRequest { group_id: group, member_id, group_instance_id: instance_id, topics, .. } = request;
    let access = check_commit(&context, &group, request.retention_time);
    let mut commit = Commit::check(&context, &access, topics);
    // A client that is not a member of the group, such as an admin client, sends a negative generation.
    let epoch = request.generation_id_or_member_epoch.and_then(non_negative);
    let member = epoch.map(|epoch| MemberIdentity { member_id, instance_id, epoch: Epoch(epoch) });
    commit.reserve(&context, &group, /* producer */ None);
    commit.reject_outdated(&context, &group, member.as_ref());
    let Commit { offsets, topic_ids, mut results } = commit;
    let coordinator = context.node().groups().local_coordinator().for_clients();
    let sizes = offsets.iter().map(|(partition, offset)| group.len() + partition.topic.len() + offset.metadata.len());
    let is_pipelined =
        sizes.sum::<usize>() <= MAX_PIPELINED_BYTES && coordinator.backlog(&group) < MAX_PIPELINED_BACKLOG;
    let submitted = if offsets.is_empty() {
        None
    } else {
        let command = Command::CommitOffsets { group, member, offsets, producer: None };
        Some(coordinator.commit(command, topic_ids))
    };
    let response = async move {
        let error = match submitted {
            Some(Ok(commit)) => commit.await.err(),
            Some(Err(error)) => Some(error),
            // No offset has passed the checks, so every partition already has its error.
            None => None,
        };
        if let Some(error) = error {
            fail_remaining(&mut results, &error);
        }
        Outcome::respond(&OffsetCommitResponse { topics: results, ..OffsetCommitResponse::default() }, context.version)
    };
    if is_pipelined { Outcome::Appended(Box::pin(response)) } else { response.await }
}

/// Checks a commit as a whole.
///
/// Old versions of the request can ask for a retention, but the coordinator keeps all offsets for the same time.
/// Rejects a request for a longer time, because the offsets would expire while the client relies on them.
fn check_commit(context: &RequestContext, group: &str, retention_ms: i64) -> Result<()> {
    check_group(context, Operation::Read, group)?;
    let Some(retention) = context.node().groups().local_coordinator().offsets_retention() else { return Ok(()) };
    // A negative value asks for the default.
    if u128::try_from(retention_ms).is_ok_and(|requested| requested > retention.as_millis()) {
        return Err(codes::INVALID_REQUEST);
    }
    Ok(())
}

pub(in crate::wire) async fn txn_offset_commit(
    context: RequestContext,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let TxnOffsetCommitRequest { transactional_id, group_id: group, member_id, topics, .. } = request;
    let producer = ProducerIdentity { id: request.producer_id, epoch: request.producer_epoch };
    let access = check_transactional_commit(&context, &transactional_id, producer, &group);
    let topics = topics.into_iter().map(Into::into).collect();
    let mut commit = Commit::check(&context, &access, topics);
    commit.reserve(&context, &group, Some(producer));
    let Commit { offsets, topic_ids, mut results } = commit;
    if !offsets.is_empty() {
        let generation_id = request.generation_id_or_member_epoch.and_then(non_negative);
        // A request with a member id but no generation is from a member that has lost its generation. Pass on its
        // identity, so that the coordinator fences it.
        let is_member = generation_id.is_some() || !member_id.is_empty();
        let epoch = Epoch(generation_id.unwrap_or_default());
        let member = is_member.then_some(MemberIdentity { member_id, instance_id: request.group_instance_id, epoch });
        let command = Command::CommitOffsets { group: group.clone(), member, offsets, producer: Some(producer) };
        let verify = || verify_transaction(&context, &transactional_id, producer, &group);
        let coordinator = context.node().groups().local_coordinator().for_clients();
        let commit = coordinator.commit_in_transaction(producer.id, command, topic_ids, verify);
        if let Err(error) = context.call_coordinator(commit).await {
            // Producers know only the errors of the classic protocol.
            let error = match error {
                Error::StaleMemberEpoch { .. } | Error::FencedMemberEpoch { .. } => codes::ILLEGAL_GENERATION,
                Error::ProducerFenced { .. } => codes::INVALID_PRODUCER_EPOCH,
                Error::ConcurrentTransactions => codes::COORDINATOR_LOAD_IN_PROGRESS,
                other => other,
            };
            fail_remaining(&mut results, &error);
        } else {
            // From now on, refuse this producer's delayed commits from older connections.
            let session = &context.session;
            session.server.offset_connections.lock().insert(producer, session.connection, context.executor().now());
        }
    }
    TxnOffsetCommitResponse { topics: results, ..TxnOffsetCommitResponse::default() }
}

fn check_transactional_commit(
    context: &RequestContext,
    transactional_id: &str,
    producer: ProducerIdentity,
    group: &str,
) -> Result<()> {
    context.authorize(Operation::Write, Resource::TransactionalId(transactional_id))?;
    check_group(context, Operation::Read, group)?;
    let session = &context.session;
    // If the producer has since committed on a newer connection, this request may be from an earlier transaction.
    if session.server.offset_connections.lock().is_replaced(producer, session.connection) {
        return Err(session.close_as_replaced());
    }
    Ok(())
}

/// Checks that the producer's transaction includes the group's partition of the offsets topic. Since version 5, the
/// request itself adds that partition (KIP-890).
async fn verify_transaction(context: &RequestContext, id: &str, producer: ProducerIdentity, group: &str) -> Result<()> {
    let node = context.node();
    let deadline = context.deadline();
    let (topic, index) = node.group_partition(group, deadline).await?;
    let partitions = [(topic.id, TopicPartition::from((&*topic.name, index)))];
    let request = if context.version >= 5 {
        TxnRequest::AddPartitions { producer, partitions: &partitions }
    } else {
        TxnRequest::VerifyPartitions { producer, partitions: &partitions }
    };
    node.txn_client().call(id, request, deadline, /* attempts */ &mut 0).await?;
    Ok(())
}

pub(in crate::wire) async fn offset_fetch(context: RequestContext, request: OffsetFetchRequest) -> OffsetFetchResponse {
    let OffsetFetchRequest { group_id, topics, groups, require_stable } = request;
    if context.version >= 8 {
        let groups = fetch_groups(&context, groups, require_stable).await;
        return OffsetFetchResponse { groups, ..OffsetFetchResponse::default() };
    }
    // Older versions have the fields of a single group at the top level.
    let group = OffsetFetchRequestGroup { group_id, topics, ..OffsetFetchRequestGroup::default() };
    let fetched = fetch_groups(&context, vec![group], require_stable).await.remove(0);
    OffsetFetchResponse { topics: fetched.topics, error: fetched.error, ..OffsetFetchResponse::default() }
}

/// Returns one response for each distinct group.
async fn fetch_groups(
    context: &RequestContext,
    groups: Vec<OffsetFetchRequestGroup>,
    require_stable: bool,
) -> Vec<OffsetFetchResponseGroup> {
    let mut responses = Vec::new();
    let mut seen = SortedSet::new();
    // The limits apply to the total of this group and all earlier ones.
    let mut requested_partitions = 0;
    for group in groups {
        let is_new = seen.insert(group.group_id.clone());
        if !is_new {
            continue;
        }
        for topic in group.topics.iter().flatten() {
            requested_partitions += topic.partition_indexes.len();
        }
        let fetches_all_offsets = group.topics.is_none();
        if fetches_all_offsets || requested_partitions > MAX_PARTITIONS_WITHOUT_PERMIT {
            // Waiting for the permit fails only at the deadline. The fetch below then fails too, and reports the
            // timeout in the fields that this version of the response has.
            let _ = context.acquire_scan_permit().await;
        }
        let fetched = if requested_partitions > MAX_ENTRIES {
            failed_group(group.group_id, codes::INVALID_REQUEST)
        } else {
            fetch_group(context, group, require_stable).await
        };
        responses.push(fetched);
    }
    responses
}

/// Handles one group of `OffsetFetch`.
async fn fetch_group(
    context: &RequestContext,
    request: OffsetFetchRequestGroup,
    require_stable: bool,
) -> OffsetFetchResponseGroup {
    let OffsetFetchRequestGroup { group_id, member_id, member_epoch, topics } = request;
    let member = match (member_id, member_epoch.and_then(non_negative)) {
        (Some(member_id), Some(epoch)) => Some(MemberIdentity { member_id, instance_id: None, epoch: Epoch(epoch) }),
        _ => None,
    };
    let error = match fetch(context, &group_id, member, topics.as_deref(), require_stable).await {
        Ok(topics) => return OffsetFetchResponseGroup { group_id, topics, error: None },
        Err(Error::FencedMemberEpoch { .. }) => codes::STALE_MEMBER_EPOCH,
        Err(error) => to_code(&error),
    };
    // Before version 2, the response has no error field for the group, so each partition reports the error.
    if context.version < 2 {
        let topics = topics.iter().flatten().map(|topic| failed_topic(topic, &error)).collect();
        return OffsetFetchResponseGroup { group_id, topics, error: None };
    }
    failed_group(group_id, error)
}

/// The entries for a response, by topic name and partition index.
type FetchedOffsets = SortedMap<String, SortedMap<u32, OffsetFetchResponsePartition>>;

/// Fetches the offsets of one group, for all topics that the client may see if `topics` is `None`.
async fn fetch(
    context: &RequestContext,
    group: &str,
    member: Option<MemberIdentity>,
    topics: Option<&[RequestedPartitions]>,
    require_stable: bool,
) -> Result<Vec<OffsetFetchResponseTopic>> {
    check_group(context, Operation::Describe, group)?;
    if let Some(member) = member {
        execute(context, Command::CheckFetcher { group: group.to_owned(), member }).await?;
    }
    let partitions = topics.map(|topics| existing_partitions(context, topics));
    let offsets = read_offsets(context, group, partitions, require_stable).await?;
    match topics {
        Some(topics) => Ok(requested_topics(context, topics, &offsets)),
        None => Ok(visible_topics(context, offsets)),
    }
}

/// Returns the requested partitions that exist and that the client may see, without duplicates.
fn existing_partitions(context: &RequestContext, topics: &[RequestedPartitions]) -> Vec<TopicPartition> {
    let mut partitions = SortedSet::new();
    for requested in topics {
        let topic = context.topic(Operation::Describe, &requested.name);
        for &index in &requested.partition_indexes {
            if find_partition(&topic, index).is_ok() {
                partitions.insert(TopicPartition::from((&*requested.name, index)));
            }
        }
    }
    partitions.into_iter().collect()
}

/// Asks the coordinator for the offsets of `partitions`, or for all of the group's offsets.
async fn read_offsets(
    context: &RequestContext,
    group: &str,
    partitions: Option<Vec<TopicPartition>>,
    require_stable: bool,
) -> Result<FetchedOffsets> {
    // Ask for the pending offsets (those in open transactions) first. In the other order, a transaction could commit
    // between the two commands, and the older offset would be returned as stable.
    let mut pending = Vec::new();
    if require_stable {
        let reply = execute(context, Command::PendingOffsets { group: group.to_owned() }).await?;
        let Reply::Partitions(found) = reply else { return Err(codes::UNKNOWN_SERVER_ERROR) };
        pending = found;
    }
    let selects_all = partitions.is_none();
    let command = Command::FetchOffsets { group: group.to_owned(), partitions, require_stable: false };
    let coordinator = context.node().groups().local_coordinator().for_clients();
    context.session.known_resets.lock().use_group(group, || coordinator.reset_horizon(group));
    let mut committed = execute(context, command).await?.into_all_offsets()?;
    // As in Kafka, the client's `auto.offset.reset` applies to an added partition.
    committed.retain(|(_, commit)| commit.source != OffsetSource::AddedPartition);
    context.session.known_resets.lock().record_fetch(group, &committed);

    let mut offsets = FetchedOffsets::new();
    for (TopicPartition { topic, partition }, commit) in committed {
        let entry = OffsetFetchResponsePartition {
            committed_offset: commit.value.kafka_offset(),
            committed_leader_epoch: commit.value.leader_epoch,
            metadata: Some(commit.value.metadata),
            ..no_offset(partition, None)
        };
        offsets.entry(topic).or_default().insert(partition, entry);
    }
    for TopicPartition { topic, partition } in pending {
        // As in Kafka, "all offsets" are those of the partitions that have a committed one.
        let has_committed = offsets.get(&topic).is_some_and(|offsets| offsets.contains_key(&partition));
        if selects_all && !has_committed {
            continue;
        }
        let entry = no_offset(partition, Some(codes::UNSTABLE_OFFSET_COMMIT));
        offsets.entry(topic).or_default().insert(partition, entry);
    }
    Ok(offsets)
}

/// Returns the offsets of all topics that the client may see.
fn visible_topics(context: &RequestContext, offsets: FetchedOffsets) -> Vec<OffsetFetchResponseTopic> {
    let mut topics = Vec::new();
    for (name, partitions) in offsets {
        if context.is_allowed(Operation::Describe, Resource::Topic(&name)) {
            let partitions = partitions.into_values().collect();
            topics.push(OffsetFetchResponseTopic { name, partitions, topic_id: None });
        }
    }
    topics
}

/// Returns an entry for each requested partition, in the order of the request.
fn requested_topics(
    context: &RequestContext,
    requested: &[RequestedPartitions],
    offsets: &FetchedOffsets,
) -> Vec<OffsetFetchResponseTopic> {
    // A partition that is requested twice is returned once, because its metadata can be large.
    let mut seen: SortedMap<String, SortedSet<u32>> = SortedMap::new();
    let mut topics = Vec::with_capacity(requested.len());
    for topic in requested {
        let topic_offsets = offsets.get(&topic.name);
        let access = context.authorize(Operation::Describe, Resource::Topic(&topic.name));
        let seen_indexes = seen.entry(topic.name.clone()).or_default();
        let mut partitions = Vec::new();
        for &index in &topic.partition_indexes {
            let is_new = seen_indexes.insert(index);
            if !is_new {
                continue;
            }
            let found = topic_offsets.and_then(|offsets| offsets.get(&index));
            let entry = match (&access, found) {
                (Ok(()), Some(entry)) => entry.clone(),
                (Ok(()), None) => no_offset(index, None),
                (Err(error), _) => no_offset(index, Some(codes::bare(error))),
            };
            partitions.push(entry);
        }
        topics.push(OffsetFetchResponseTopic { name: topic.name.clone(), partitions, topic_id: None });
    }
    topics
}

fn failed_group(group_id: String, error: Error) -> OffsetFetchResponseGroup {
    OffsetFetchResponseGroup { group_id, topics: Vec::new(), error: Some(error) }
}

/// Reports `error` for each requested partition.
fn failed_topic(topic: &RequestedPartitions, error: &Error) -> OffsetFetchResponseTopic {
    let partitions = topic.partition_indexes.iter().map(|index| no_offset(*index, Some(error.clone()))).collect();
    OffsetFetchResponseTopic { name: topic.name.clone(), partitions, topic_id: None }
}

fn no_offset(partition_index: u32, error: Option<Error>) -> OffsetFetchResponsePartition {
    OffsetFetchResponsePartition {
        partition_index,
        metadata: Some(String::new()),
        error,
        ..OffsetFetchResponsePartition::default()
    }
}

pub(in crate::wire) async fn offset_delete(
    context: RequestContext,
    request: OffsetDeleteRequest,
) -> OffsetDeleteResponse {
    match delete(&context, request).await {
        Ok(topics) => OffsetDeleteResponse { topics, ..OffsetDeleteResponse::default() },
        Err(error) => OffsetDeleteResponse { error: Some(to_code(&error)), ..OffsetDeleteResponse::default() },
    }
}

async fn delete(context: &RequestContext, request: OffsetDeleteRequest) -> Result<Vec<TopicErrors>> {
    let OffsetDeleteRequest { group_id: group, topics } = request;
    check_group(context, Operation::Delete, &group)?;
    let requested_partitions: usize = topics.iter().map(|topic| topic.partitions.len()).sum();
    if requested_partitions > MAX_ENTRIES {
        return Err(codes::INVALID_REQUEST);
    }
    // A group without members disappears with its last offset. If one topic has the last offsets, the deletion for the
    // next topic fails with `UnknownGroup`, which the loop below must therefore ignore. To report a group that did not
    // exist at all, first send a deletion of no offsets, which only checks the group.
    execute(context, Command::DeleteOffsets { group: group.clone(), partitions: Vec::new() }).await?;
    let mut results = Vec::new();
    for requested in topics {
        let topic = context.topic(Operation::Read, &requested.name);
        let mut result = TopicErrors { name: requested.name, partitions: Vec::new() };
        let mut valid = Vec::new();
        for partition in requested.partitions {
            let partition_index = partition.partition_index;
            let error = find_partition(&topic, partition_index).err();
            if error.is_none() {
                valid.push(TopicPartition::from((&*result.name, partition_index)));
            }
            result.partitions.push(PartitionError { partition_index, error });
        }
        let action = format!("delete {} offsets of topic {:?} from group {group:?}", valid.len(), result.name);
        let deletion = execute(context, Command::DeleteOffsets { group: group.clone(), partitions: valid });
        match audited(context, Scope::Offsets { group: group.as_str(), topic: &result.name }, action, deletion).await {
            Ok(_) | Err(Error::UnknownGroup { .. }) => {}
            Err(error @ (Error::GroupSubscribedToTopic { .. } | Error::UnstableOffsetCommit { .. })) => {
                fail_remaining(std::slice::from_mut(&mut result), &error);
            }
            Err(error) => return Err(error),
        }
        results.push(result);
    }
    Ok(results)
}
