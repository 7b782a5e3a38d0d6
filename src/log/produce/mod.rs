//! Delivers producers' batches to the leaders of their partitions.
//!
//! In a cluster, a producer's [`ProduceClient`] passes each batch to the [`LeaderAppender`] of the leading node, either
//! directly or in a request. In a standalone log, the producer calls a [`StandaloneLeader`].

mod appender;
mod client;
mod standalone;

pub(crate) use appender::{Acknowledgement, AppendOptions, Attempt, LeaderAppender};
pub(crate) use client::{Destination, ProduceClient};
pub(crate) use standalone::StandaloneLeader;

/// The maximum number of batches in a request.
pub(crate) const MAX_REQUEST_BATCHES: usize = 256;
