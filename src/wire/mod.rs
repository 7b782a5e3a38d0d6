//! Serves Kafka's protocol, so that Kafka clients and tools can use a [`Log`](crate::Log).
//!
//! With the feature `tcp`, `Server::builder(&log).listen(address)` opens a port for them and for the `taffrail`
//! command. The [guide](crate::guide::kafka_clients) shows how, and lists the supported requests.
//!
//! Everything else in this module performs no network I/O. An application that has its own sockets gets a
//! [`Connection`] for each from its [`Server`], and moves bytes between the two. An [`AdminClient`] administers a
//! cluster through such a connection.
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
#[cfg(feature = "tcp")]
mod listener;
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
#[cfg(feature = "tcp")]
pub use listener::handle::Listener;
#[cfg(feature = "tcp")]
pub use listener::protection::Protection;
#[cfg(feature = "tls")]
pub use listener::tls::ServerTls;
pub use operator::client::{AdminClient, AdminError, ProduceReport};
pub use operator::status::{PartitionInfo, ReplicaStatus, ServerStatus, TopicInfo};
pub use sasl::mechanism::SaslMechanism;
pub use sasl::users::Users;
pub use security::{Access, Authenticator, Authorizer, Operation, Resource};
pub use server::{Server, ServerBuilder};
