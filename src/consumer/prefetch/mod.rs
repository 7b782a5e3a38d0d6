//! Tells a prefetcher what each assigned partition needs, and buffers the results.
//!
//! In a cluster, the *prefetcher* sends a consumer's requests to other nodes in the background. It sees the consumer's
//! assignment through the two traits implemented here. It asks each partition for its *demand*, which is a fetch, a
//! *lookup* of an offset (Kafka: `ListOffsets`) or nothing. It passes the response to `accept_fetch` or
//! `accept_lookup`, and a later poll takes the buffered result. Until then, the demand is `Buffered`. That asks for no
//! request, but tells the prefetcher how much memory is in use, and whether the partition will soon need a fetch.
//!
//! A stale leader may wrongly report that a position is beyond the log end or was truncated. Such an error is
//! *withheld*: it is buffered, but returned only after a lookup has confirmed that the node is still the leader.

pub(super) mod background_call;
pub(super) mod position_validation;
#[cfg_attr(not(feature = "tiering"), path = "remote_lookups_disabled.rs")]
pub(super) mod remote_lookups;

use bytes::Bytes;

use super::position::FetchPosition;
use super::subscription_state::{Buffered, Prefetch, SubscriptionState, TopicPartitionState};
use crate::clock::MonotonicTime;
use crate::directory::leader::is_routing_error;
use crate::directory::local_topics::Target;
use crate::error::{Error, Result};
use crate::ids::PartitionId;
use crate::node::fetch::prefetcher::{AssignedPartition, Assignment, Demand, Lookup};
use crate::node::fetch::read_service::{FetchSpec, OffsetSpec, PartitionQuery};
use crate::partition::RawFetch;
use crate::types::{IsolationLevel, NodeId, Offset};

impl Assignment for SubscriptionState {
    fn revision(&self) -> u64 {
        self.revision()
    }

    fn bump_revision(&mut self) {
        self.bump_revision();
    }

    fn mark_received(&mut self, index: usize) {
        self.mark_received(index);
    }

    fn partition_count(&self) -> usize {
        self.len()
    }

    fn partition(&self, index: usize) -> &dyn AssignedPartition {
        &self.states()[index]
    }

    fn partition_mut(&mut self, index: usize) -> &mut dyn AssignedPartition {
        self.state_mut(index)
    }
}

impl AssignedPartition for TopicPartitionState {
    fn id(&self) -> PartitionId {
        self.partition_id()
    }

    fn demand(&self, max_bytes: usize) -> Option<(NodeId, Demand)> {
        let leader = self.route().ok()?.state.leader?;
        let prefetch = &self.prefetch;
        if let Some(query) = self.lookup_query() {
            return Some((leader, Demand::Lookup { query, is_retry: prefetch.has_lookup_failed }));
        }
        let node = match self.follower() {
            Some(Target::Remote(follower)) => follower,
            _ => leader,
        };
        let demand = if let Some(query) = fetch_query(self, max_bytes) {
            Demand::Fetch {
                query,
                last_served_round: prefetch.last_served_round,
                can_long_poll: prefetch.can_long_poll,
                // A fetch from a distant node reads ahead, for several of the consumer's polls. The limit on those
                // polls is 1 after a seek or pause, and then 2, 4, 8 and so on, so that an early seek discards little.
                max_polls: 2_u32.saturating_pow(prefetch.sequential_fetches),
            }
        } else if self.is_suspended() {
            Demand::Nothing
        } else {
            buffered_demand(prefetch, max_bytes)
        };
        Some((node, demand))
    }

    fn lookup_query(&self) -> Option<PartitionQuery<Lookup>> {
        let spec = match (&self.prefetch.buffered, self.fetch_position) {
            // The error may come from a stale leader, whose log is out of date. This lookup detects that case, because
            // a node returns the latest offset only after confirming that it is still the leader.
            (Some(Buffered::WithheldError(_)), _) => OffsetSpec::Latest,
            (None, FetchPosition::AwaitingLookup(spec)) => spec,
            _ => return None,
        };
        query(self, Lookup { spec, id: self.prefetch.lookup_id })
    }

    fn accept_fetch(
        &mut self,
        result: Result<RawFetch>,
        isolation: IsolationLevel,
        receive_round: u64,
        now: MonotonicTime,
    ) {
        // The next fetch may wait on the node for new records, unless this one returned records and left more behind.
        self.prefetch.can_long_poll = true;
        match result {
            Ok(mut fetched) => {
                // With concurrent handlers, the batches may wait long for room in the partition's queue. Copy them, or
                // they would keep the whole response in memory, with the batches of the other partitions.
                if self.queue.is_some() {
                    fetched.records = Bytes::copy_from_slice(&fetched.records);
                }
                // Return to the preferred follower once the backoff after its failure has passed.
                if self.prefetch.use_leader_until.is_some_and(|time| time <= now) {
                    self.prefetch.use_leader_until = None;
                }
                let advanced = self.remote_position().is_some_and(|position| fetched.next_offset > position.offset);
                if advanced {
                    let is_caught_up = fetched.next_offset >= fetched.max_offset(isolation);
                    self.prefetch.can_long_poll = is_caught_up;
                    self.prefetch.last_served_round = receive_round;
                    self.prefetch.sequential_fetches = self.prefetch.sequential_fetches.saturating_add(1);
                }
                // Even an empty result is needed to resolve `Earliest` to an offset.
                if advanced || self.fetch_position == FetchPosition::Earliest {
                    self.prefetch.buffered = Some(Buffered::Ready(Ok(fetched)));
                }
            }
            Err(error) if self.follower().is_some() => self.prefetch.fall_back_to_leader(&error, now),
            // The leader has moved or is unavailable. The demand remains, so the fetch is sent again.
            Err(error) if is_routing_error(&error) => {}
            Err(error) => self.prefetch.buffered = Some(Buffered::error(error)),
        }
    }

    fn accept_lookup(&mut self, result: Result<Offset>) {
        self.prefetch.has_lookup_failed = result.is_err();
        let offset = match result {
            Ok(offset) => offset,
            Err(error) if is_routing_error(&error) => return,
            Err(error) => {
                self.prefetch.buffered = Some(Buffered::Ready(Err(error)));
                return;
            }
        };
        match self.prefetch.buffered.take() {
            // The log has since grown to include the fetch position, so the error no longer applies.
            Some(Buffered::WithheldError(Error::OffsetOutOfRange { requested, .. })) if requested <= offset => {}
            // The node is still the leader, which confirms the error.
            Some(Buffered::WithheldError(error)) => self.prefetch.buffered = Some(Buffered::Ready(Err(error))),
            // No error was awaiting confirmation, so the lookup was for the offset at which to start fetching.
            _ => self.fetch_position = FetchPosition::At(offset.into()),
        }
    }
}

/// Describes the partition's buffered result, if it has one. `max_bytes` is the size of a fetch for one poll.
///
/// A result is *read ahead* if it lasts for more than one poll. If it does not, the partition will soon need a fetch.
/// The prefetcher then postpones its next long poll (a fetch that waits for new records), which it would have to
/// replace.
fn buffered_demand(prefetch: &Prefetch, max_bytes: usize) -> Demand {
    match &prefetch.buffered {
        Some(Buffered::Ready(Ok(fetched))) => {
            let bytes = fetched.records.len();
            Demand::Buffered { bytes, is_read_ahead: bytes > max_bytes }
        }
        // A remainder is the part of a fetch that exceeded a poll's limits. It counts as 0 bytes, because the fetcher
        // limits that memory itself, and it should not hold up the other partitions' fetches.
        Some(Buffered::Remainder(_, later_batches)) => {
            // In one *turn*, a partition returns at most one poll's worth of records.
            let is_read_ahead = prefetch.remainder_turns > 1 || later_batches.is_some();
            Demand::Buffered { bytes: 0, is_read_ahead }
        }
        Some(Buffered::Ready(Err(_)) | Buffered::WithheldError(_)) => {
            Demand::Buffered { bytes: 0, is_read_ahead: false }
        }
        None => Demand::Nothing,
    }
}

/// Returns the fetch that the partition needs from another node, if any.
fn fetch_query(state: &TopicPartitionState, max_bytes: usize) -> Option<PartitionQuery<FetchSpec>> {
    let is_remote = matches!(state.fetch_target(), Target::Remote(_));
    if !is_remote || state.is_suspended() || state.prefetch.buffered.is_some() {
        return None;
    }
    let position = state.remote_position()?;
    let spec = FetchSpec {
        offset: position.offset,
        last_epoch: position.leader_epoch,
        max_bytes: state.prefetch.max_fetch_bytes.map_or(max_bytes, |limit| limit.min(max_bytes)),
        from_follower: state.follower().is_some(),
    };
    query(state, spec)
}

fn query<T>(state: &TopicPartitionState, spec: T) -> Option<PartitionQuery<T>> {
    let route = state.route().ok()?;
    let leader_epoch = Some(route.state.leader_epoch);
    Some(PartitionQuery { topic_id: state.topic_id(), partition: state.partition_index, leader_epoch, spec })
}
