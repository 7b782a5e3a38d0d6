//! Serves Kafka's protocol, so that Kafka clients and tools can use a [`Log`](crate::Log).
//!
//! This module performs no network I/O. The application accepts sockets, gets a [`Connection`] for each from its
//! [`Server`], and moves bytes between the two. The [guide](crate::guide::kafka_clients) lists the supported requests.
//! An [`AdminClient`] administers a cluster through such a connection.
//!
//! ```
//! use std::task::{Context, Poll, Waker};
//! use taffrail::Log;
//! use taffrail::wire::Server;
//!
//! # let directory = tempfile::tempdir()?;
//! let log = Log::builder(directory.path()).advertised_address("127.0.0.1", 9092).open()?;
//! let server = Server::builder(&log).build()?;
//! let mut connection = server.accept("127.0.0.1")?;
//!
//! // An ApiVersions request with the correlation id 7, as it would arrive from a socket.
//! let request = [0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 7, 0, 0];
//! let mut context = Context::from_waker(Waker::noop());
//! if let Poll::Ready(buffer) = connection.poll_input(&mut context)? {
//!     buffer[..request.len()].copy_from_slice(&request);
//!     connection.advance_input(request.len());
//! }
//! let mut socket = Vec::new();
//! while let Poll::Ready(Some(mut output)) = connection.poll_output(&mut context)? {
//!     output.write_to(&mut socket)?;
//! }
//! assert_eq!(socket[4..8], [0, 0, 0, 7]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod admin;
mod apis;
mod cluster;
mod codes;
mod configs;
mod connection;
mod context;
mod disconnect;
mod fetch;
mod groups;
mod header;
mod metadata;
mod offsets;
pub(crate) mod operator;
mod outcome;
mod pool;
mod produce;
mod rejected_batches;
pub(crate) mod sasl;
mod security;
mod server;
mod topics;
mod transactions;

pub use connection::{Connection, Output};
pub use disconnect::Disconnect;
pub use operator::client::{AdminClient, AdminError};
pub use operator::status::{ReplicaStatus, ServerStatus};
pub use sasl::mechanism::SaslMechanism;
pub use sasl::users::Users;
pub use security::{Access, Authenticator, Authorizer, Operation, Resource};
pub use server::{Server, ServerBuilder};
