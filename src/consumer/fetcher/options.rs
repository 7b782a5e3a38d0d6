//! The options that the application gives a consumer or reader, and the settings that vary between its polls.

use super::collector::PollLimits;
use crate::consumer::position::OffsetResetPolicy;
use crate::consumer::subscription_state::TopicPartitionState;
use crate::error::{Error, Result};
use crate::group::state_machine::PartitionSet;
use crate::partition::ReadOptions;
use crate::types::IsolationLevel;

const DEFAULT_FETCH_BYTES: usize = ReadOptions::new().max_bytes;

#[derive(Clone, Copy, Debug)]
pub(in crate::consumer) struct FetchOptions {
    pub(in crate::consumer) isolation: IsolationLevel,
    pub(in crate::consumer) offset_reset_policy: OffsetResetPolicy,
    /// The limit for a whole poll. Kafka: `fetch.max.bytes`.
    pub(in crate::consumer) max_bytes: usize,
    /// The limit for one turn of a partition. Kafka: `max.partition.fetch.bytes`.
    pub(in crate::consumer) max_partition_bytes: usize,
    pub(in crate::consumer) max_poll_records: Option<usize>,
}

impl FetchOptions {
    /// Returns the defaults of a reader. One poll's records fit in the CPU cache.
    pub(in crate::consumer) const fn for_reader() -> Self {
        Self {
            isolation: IsolationLevel::ReadCommitted,
            offset_reset_policy: OffsetResetPolicy::Error,
            max_bytes: DEFAULT_FETCH_BYTES,
            max_partition_bytes: DEFAULT_FETCH_BYTES,
            max_poll_records: None,
        }
    }

    /// Returns the defaults of a consumer. A consumer must process each poll in time, and usually commits after it, so
    /// the number of records is the limit that matters. [`PollSize`](super::poll_size::PollSize) chooses that number.
    pub(in crate::consumer) const fn for_consumer() -> Self {
        Self { max_bytes: 50 << 20, ..Self::for_reader() }
    }

    /// Returns the most bytes that one turn of a partition reads.
    pub(super) fn max_fetch_bytes(&self) -> usize {
        self.max_partition_bytes.min(self.max_bytes)
    }

    pub(in crate::consumer) fn validate(&self) -> Result<()> {
        if self.max_poll_records == Some(0) {
            return Err(Error::InvalidConfig { setting: "max_poll_records", reason: "must be at least 1".to_owned() });
        }
        Ok(())
    }
}

/// The settings of the current poll. A client changes them between polls.
pub(in crate::consumer) struct PollSettings {
    pub(super) options: FetchOptions,
    /// The limit on a poll's records, unless the application has set one in `options`.
    pub(in crate::consumer) default_poll_records: usize,
    pub(in crate::consumer) scope: PollScope,
    pub(in crate::consumer) handling: Handling,
    pub(in crate::consumer) selection: Selection,
}

impl PollSettings {
    pub(super) const fn new(options: FetchOptions) -> Self {
        Self {
            options,
            default_poll_records: usize::MAX,
            scope: PollScope::ReadyPartitions,
            handling: Handling::Sequential,
            selection: Selection::All,
        }
    }

    pub(in crate::consumer) fn max_poll_records(&self) -> usize {
        let limit = self.options.max_poll_records.unwrap_or(self.default_poll_records);
        match self.selection {
            Selection::Retry { max_records, .. } => limit.min(max_records),
            Selection::All | Selection::Except(_) => limit,
        }
    }

    /// Returns `true` unless the application has set the limit on a poll's records.
    pub(in crate::consumer) const fn has_default_poll_size(&self) -> bool {
        self.options.max_poll_records.is_none()
    }

    pub(super) fn poll_limits(&self) -> PollLimits {
        let fetches = match (self.handling, self.scope) {
            (Handling::Sequential, PollScope::ReadyPartitions) => usize::MAX,
            (Handling::Sequential, PollScope::OneFetch) | (Handling::Concurrent, _) => 1,
        };
        PollLimits { records: self.max_poll_records(), bytes: self.options.max_bytes, fetches }
    }
}

/// The partitions that a fetch reads.
pub(in crate::consumer) enum Selection {
    All,
    /// The fetch repeats up to `max_records` records of a poll that has failed.
    Retry {
        partitions: PartitionSet,
        max_records: usize,
    },
    /// The fetch leaves these partitions to their retries.
    Except(PartitionSet),
}

impl Selection {
    pub(super) fn excludes(&self, state: &TopicPartitionState) -> bool {
        match self {
            Self::All => false,
            Self::Retry { partitions, .. } => !state.is_in(partitions),
            Self::Except(partitions) => state.is_in(partitions),
        }
    }
}

/// How much a poll fetches within its limits on records and bytes.
#[derive(Clone, Copy)]
pub(in crate::consumer) enum PollScope {
    /// The poll fetches from all partitions that have records.
    ReadyPartitions,
    /// The poll ends after the first partition that has records. This is for an async stream of single records, which
    /// discards and later refetches the records that it has not returned in time. If its polls covered several
    /// partitions, a slow application might only ever receive the records of the first.
    #[cfg_attr(not(feature = "async"), expect(dead_code, reason = "only that feature has streams"))]
    OneFetch,
}

/// The way in which the application processes the records of the current poll.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::consumer) enum Handling {
    /// The poll returns the records, and the application processes them before it polls again.
    Sequential,
    /// The records go to per-partition queues, from which concurrent handlers receive them.
    ///
    /// The queues share one limit, so a fetch ends after the first partition that has records. Those records change how
    /// much room the other partitions have.
    Concurrent,
}
