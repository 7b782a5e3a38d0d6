//! `OffsetCommit`, `TxnOffsetCommit`, `OffsetFetch` and `OffsetDelete`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{MAX_ENTRIES, check_group, execute, to_code};
use crate::error::{Error, Result};
use crate::group::{Command, Epoch, MAX_OFFSET_METADATA_BYTES, MemberIdentity, OffsetAndMetadata, Reply};
use crate::node::Topic;
use crate::protocol::{
    OffsetCommitRequest, OffsetCommitRequestTopic, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse,
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchResponse,
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponseTopic, PartitionError, TopicErrors,
    TxnOffsetCommitRequest, TxnOffsetCommitResponse,
};
use crate::state_machine::ProducerIdentity;
use crate::types::{TopicId, TopicPartition};
use crate::wire::codes;
use crate::wire::context::RequestContext;
use crate::wire::outcome::Outcome;
use crate::wire::security::{Operation, Resource};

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
    /// Checks each partition. All of them fail if `access` is an error.
    fn check(context: &RequestContext, access: &Result<()>, topics: Vec<OffsetCommitRequestTopic>) -> Self {
        let mut commit = Self::default();
        for OffsetCommitRequestTopic { name, partitions, .. } in topics {
            let topic = access.clone().and_then(|()| context.topic(Operation::Read, &name));
            let mut results = Vec::new();
            for partition in partitions {
                let (partition_index, metadata) = (partition.partition_index, partition.committed_metadata);
                let metadata = metadata.unwrap_or_default();
                let error = match find_partition(&topic, partition_index) {
                    Err(error) => Some(error),
                    Ok(_) if metadata.len() > MAX_OFFSET_METADATA_BYTES => Some(codes::OFFSET_METADATA_TOO_LARGE),
                    Ok(topic_id) => {
                        let (offset, leader_epoch) = (partition.committed_offset, partition.committed_leader_epoch);
                        let value = OffsetAndMetadata::from_kafka(offset, leader_epoch, metadata);
                        commit.offsets.push(((&*name, partition_index).into(), value));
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
}

/// Returns the id of `topic` if it has the partition.
fn find_partition(topic: &Result<Arc<Topic>>, index: u32) -> Result<TopicId> {
    let topic = topic.as_ref().map_err(codes::bare)?;
    if index < topic.partition_count() { Ok(topic.id) } else { Err(codes::UNKNOWN_TOPIC_OR_PARTITION) }
}

/// Reports the failure of a commit for all partitions that have no error of their own.
fn fail_remaining(results: &mut [TopicErrors], error: &Error) {
    let error =
        if matches!(error, Error::RecordTooLarge { .. }) { codes::INVALID_COMMIT_OFFSET_SIZE } else { to_code(error) };
    for partition in results.iter_mut().flat_map(|topic| &mut topic.partitions) {
        partition.error.get_or_insert_with(|| error.clone());
    }
}

/// Like `Produce`, this has two phases, so that asynchronous commits share an fsync. Otherwise a client that commits
/// often would queue its heartbeats behind them.
pub(in crate::wire) async fn offset_commit(context: RequestContext, request: OffsetCommitRequest) -> Outcome {
    let OffsetCommitRequest { group_id: group, member_id, group_instance_id: instance_id, topics, .. } = request;
    let access = check_group(&context, Operation::Read, &group);
    let Commit { offsets, topic_ids, mut results } = Commit::check(&context, &access, topics);
    let submitted = (!offsets.is_empty()).then(|| {
        let epoch = request.generation_id_or_member_epoch;
        let member = epoch.map(|epoch| MemberIdentity { member_id, instance_id, epoch: Epoch(epoch) });
        let command = Command::CommitOffsets { group, member, offsets, producer: None };
        context.node().groups().local_coordinator().for_clients().commit(command, topic_ids)
    });
    Outcome::Appended(Box::pin(async move {
        if let Some(submitted) = submitted
            && let Err(error) = async { submitted?.await }.await
        {
            fail_remaining(&mut results, &error);
        }
        Outcome::respond(&OffsetCommitResponse { topics: results, ..OffsetCommitResponse::default() }, context.version)
    }))
}

pub(in crate::wire) async fn txn_offset_commit(
    context: RequestContext,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let TxnOffsetCommitRequest { transactional_id, group_id: group, member_id, generation_id, topics, .. } = request;
    let access = context.authorize(Operation::Write, Resource::TransactionalId(&transactional_id));
    let access = access.and_then(|()| check_group(&context, Operation::Read, &group));
    let topics = topics.into_iter().map(Into::into).collect();
    let Commit { offsets, topic_ids, mut results } = Commit::check(&context, &access, topics);
    if !offsets.is_empty() {
        // A member that has lost its generation must be fenced, so it does not count as a non-member.
        let member = (generation_id.is_some() || !member_id.is_empty()).then(|| MemberIdentity {
            member_id,
            instance_id: request.group_instance_id,
            epoch: Epoch(generation_id.unwrap_or_default()),
        });
        let producer = ProducerIdentity { id: request.producer_id, epoch: request.producer_epoch };
        let command = Command::CommitOffsets { group: group.clone(), member, offsets, producer: Some(producer) };
        let verify = || verify_transaction(&context, &transactional_id, producer, &group);
        let coordinator = context.node().groups().local_coordinator().for_clients();
        if let Err(error) = coordinator.commit_in_transaction(producer.id, command, topic_ids, verify).await {
            // Producers know only the errors of the classic protocol.
            let error = match error {
                Error::StaleMemberEpoch { .. } | Error::FencedMemberEpoch { .. } => codes::ILLEGAL_GENERATION,
                Error::ProducerFenced { .. } => codes::INVALID_PRODUCER_EPOCH,
                Error::ConcurrentTransactions => codes::COORDINATOR_LOAD_IN_PROGRESS,
                other => other,
            };
            fail_remaining(&mut results, &error);
        }
    }
    TxnOffsetCommitResponse { topics: results, ..TxnOffsetCommitResponse::default() }
}

/// Checks that the producer's transaction includes the group's partition of the offsets topic. Since version 5, the
/// request itself adds that partition (KIP-890).
async fn verify_transaction(context: &RequestContext, id: &str, producer: ProducerIdentity, group: &str) -> Result<()> {
    let (node, deadline) = (context.node(), context.deadline());
    let (topic, index) = node.group_partition(group, deadline).await?;
    let partitions = [(topic.id, (&*topic.name, index).into())];
    if context.version >= 5 {
        node.txn_client().add_partitions_async(id, producer, &partitions, deadline).await
    } else {
        node.txn_client().verify_partitions(id, producer, &partitions, deadline).await
    }
}

pub(in crate::wire) async fn offset_fetch(context: RequestContext, request: OffsetFetchRequest) -> OffsetFetchResponse {
    let OffsetFetchRequest { group_id, topics, mut groups, require_stable } = request;
    let is_batch = context.version >= 8;
    if !is_batch {
        groups = vec![OffsetFetchRequestGroup { group_id, topics, ..OffsetFetchRequestGroup::default() }];
    }
    let (mut response, mut seen, mut entries) = (OffsetFetchResponse::default(), BTreeSet::new(), 0);
    for OffsetFetchRequestGroup { group_id, member_id, member_epoch, topics } in groups {
        if !seen.insert(group_id.clone()) {
            continue;
        }
        entries += topics.iter().flatten().map(|topic| topic.partition_indexes.len()).sum::<usize>();
        let result = if entries > MAX_ENTRIES {
            Err(codes::INVALID_REQUEST)
        } else {
            let member = member_id.zip(member_epoch);
            let member =
                member.map(|(member_id, epoch)| MemberIdentity { member_id, instance_id: None, epoch: Epoch(epoch) });
            fetch(&context, &group_id, member, topics.as_deref(), require_stable).await.map_err(|error| match error {
                Error::FencedMemberEpoch { .. } => codes::STALE_MEMBER_EPOCH,
                other => to_code(&other),
            })
        };
        let (topics, error) = match result {
            Ok(topics) => (topics, None),
            // Version 1 has no error for the group.
            Err(error) if context.version < 2 && entries <= MAX_ENTRIES => {
                let failed = |topic: &OffsetFetchRequestTopic| {
                    fetched_topic(topic, |index| no_offset(index, Some(error.clone())))
                };
                (topics.iter().flatten().map(failed).collect(), None)
            }
            Err(error) => (Vec::new(), Some(error)),
        };
        if is_batch {
            response.groups.push(OffsetFetchResponseGroup { group_id, topics, error });
        } else {
            (response.topics, response.error) = (topics, error);
        }
    }
    response
}

/// Fetches the offsets of one group, for all topics that the client may see if `topics` is `None`.
async fn fetch(
    context: &RequestContext,
    group: &str,
    member: Option<MemberIdentity>,
    topics: Option<&[OffsetFetchRequestTopic]>,
    require_stable: bool,
) -> Result<Vec<OffsetFetchResponseTopic>> {
    check_group(context, Operation::Describe, group)?;
    if let Some(member) = member {
        execute(context, Command::CheckFetcher { group: group.to_owned(), member }).await?;
    }
    let existing = topics.map(|topics| {
        let mut partitions = BTreeSet::new();
        for OffsetFetchRequestTopic { name, partition_indexes } in topics {
            let topic = context.topic(Operation::Describe, name);
            let indexes = partition_indexes.iter().filter(|index| find_partition(&topic, **index).is_ok());
            partitions.extend(indexes.map(|index| TopicPartition::from((&**name, *index))));
        }
        partitions.into_iter().collect()
    });
    // Ask for the pending offsets first. In the other order, a transaction could commit between the two commands, and
    // the older offset would be returned as stable.
    let mut pending = Vec::new();
    if require_stable
        && let Reply::Partitions(found) = execute(context, Command::PendingOffsets { group: group.to_owned() }).await?
    {
        pending = found;
    }
    let command = Command::FetchOffsets { group: group.to_owned(), partitions: existing, require_stable: false };
    let mut found: BTreeMap<String, BTreeMap<u32, _>> = BTreeMap::new();
    for (TopicPartition { topic, partition }, commit) in execute(context, command).await?.into_offsets()? {
        let entry = OffsetFetchResponsePartition {
            committed_offset: Some(commit.value.offset),
            committed_leader_epoch: commit.value.leader_epoch,
            metadata: Some(commit.value.metadata),
            ..no_offset(partition, None)
        };
        found.entry(topic).or_default().insert(partition, entry);
    }
    for TopicPartition { topic, partition } in pending {
        found.entry(topic).or_default().insert(partition, no_offset(partition, Some(codes::UNSTABLE_OFFSET_COMMIT)));
    }
    let Some(topics) = topics else {
        found.retain(|name, _| context.is_allowed(Operation::Describe, Resource::Topic(name)));
        let topic = |(name, partitions): (_, BTreeMap<_, _>)| OffsetFetchResponseTopic {
            name,
            partitions: partitions.into_values().collect(),
            topic_id: None,
        };
        return Ok(found.into_iter().map(topic).collect());
    };
    // A partition that is requested twice is returned once, because its metadata can be large.
    let mut seen: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
    let topic = |topic: &OffsetFetchRequestTopic| {
        let (offsets, access) =
            (found.get(&topic.name), context.authorize(Operation::Describe, Resource::Topic(&topic.name)));
        let seen = seen.entry(topic.name.clone()).or_default();
        let indexes = topic.partition_indexes.iter().filter(|index| seen.insert(**index));
        let partition = |index: &u32| match (&access, offsets.and_then(|offsets| offsets.get(index))) {
            (Ok(()), Some(entry)) => entry.clone(),
            _ => no_offset(*index, access.as_ref().err().map(codes::bare)),
        };
        OffsetFetchResponseTopic {
            name: topic.name.clone(),
            partitions: indexes.map(partition).collect(),
            topic_id: None,
        }
    };
    Ok(topics.iter().map(topic).collect())
}

fn fetched_topic(
    topic: &OffsetFetchRequestTopic,
    partition: impl Fn(u32) -> OffsetFetchResponsePartition,
) -> OffsetFetchResponseTopic {
    let partitions = topic.partition_indexes.iter().copied().map(partition).collect();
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
    if topics.iter().map(|topic| topic.partitions.len()).sum::<usize>() > MAX_ENTRIES {
        return Err(codes::INVALID_REQUEST);
    }
    // Check the group first, because it disappears if it has nothing but the offsets that are deleted below.
    execute(context, Command::DeleteOffsets { group: group.clone(), partitions: Vec::new() }).await?;
    let mut results = Vec::new();
    for requested in topics {
        let (topic, name) = (context.topic(Operation::Read, &requested.name), requested.name);
        let check = |index| PartitionError { partition_index: index, error: find_partition(&topic, index).err() };
        let partitions: Vec<_> =
            requested.partitions.iter().map(|partition| check(partition.partition_index)).collect();
        let valid = partitions.iter().filter(|partition| partition.error.is_none());
        let valid = valid.map(|partition| (&*name, partition.partition_index).into()).collect();
        let mut result = [TopicErrors { name, partitions }];
        match execute(context, Command::DeleteOffsets { group: group.clone(), partitions: valid }).await {
            Ok(_) | Err(Error::UnknownGroup { .. }) => {}
            Err(error @ (Error::GroupSubscribedToTopic { .. } | Error::UnstableOffsetCommit { .. })) => {
                fail_remaining(&mut result, &error);
            }
            Err(error) => return Err(error),
        }
        results.extend(result);
    }
    Ok(results)
}
