//! The settings that the builders of consumers and readers share.

use crate::consumer::fetcher::FetchOptions;
use crate::consumer::position::StartOffset;

/// Where a client starts to read, and how it fetches from there.
pub(in crate::consumer) struct ReadConfig {
    pub(in crate::consumer) start_offset: StartOffset,
    pub(in crate::consumer) options: FetchOptions,
}

impl ReadConfig {
    pub(in crate::consumer) const fn new(options: FetchOptions) -> Self {
        Self { start_offset: StartOffset::Earliest, options }
    }
}

/// Generates the public setters of a builder whose field `read` is a [`ReadConfig`].
///
/// The caller documents the three setters whose meaning or default depends on the client, and imports the types of all
/// five parameters.
macro_rules! read_setters {
    (
        $(#[$start_offset_docs:meta])*
        start_offset;
        $(#[$max_bytes_docs:meta])*
        max_bytes;
        $(#[$max_poll_records_docs:meta])*
        max_poll_records;
    ) => {
        $(#[$start_offset_docs])*
        #[doc(alias = "auto.offset.reset")]
        pub fn start_offset(mut self, start: StartOffset) -> Self {
            self.read.start_offset = start;
            self
        }

        /// Sets how a poll handles a position that is out of range, for example because retention deleted it.
        ///
        /// Default: [`OffsetResetPolicy::Error`]. Kafka: `auto.offset.reset` (default: `latest`).
        #[doc(alias = "auto.offset.reset")]
        pub fn offset_reset_policy(mut self, policy: OffsetResetPolicy) -> Self {
            self.read.options.offset_reset_policy = policy;
            self
        }

        /// Sets which transactional records are visible.
        ///
        /// Default: [`IsolationLevel::ReadCommitted`]. Kafka: `isolation.level` (default: `read_uncommitted`).
        #[doc(alias = "isolation.level")]
        pub fn isolation_level(mut self, isolation: IsolationLevel) -> Self {
            self.read.options.isolation = isolation;
            self
        }

        $(#[$max_bytes_docs])*
        #[doc(alias = "fetch.max.bytes")]
        pub fn max_bytes(mut self, bytes: usize) -> Self {
            self.read.options.max_bytes = bytes;
            self
        }

        $(#[$max_poll_records_docs])*
        #[doc(alias = "max.poll.records")]
        pub fn max_poll_records(mut self, count: usize) -> Self {
            self.read.options.max_poll_records = Some(count);
            self
        }
    };
}

pub(in crate::consumer) use read_setters;
