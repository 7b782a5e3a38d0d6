//! Accepts Kafka clients on a TCP port, and serves any number of them with a bounded number of threads.
//!
//! ```text
//! Acceptor ──► Dispatcher ──► Queue ────► worker ─────► Client ───────► Connection
//! accepts      polls          by user     may block     moves bytes     handles requests
//! ```
//!
//! The acceptor and the dispatcher share one thread. A client needs a worker only while it can make progress, and not
//! while it waits for its socket, for records or for other clients. Clients that have yet to authenticate have their
//! own few workers, because anyone can make the server compute signatures and password hashes.
//!
//! A listener stops in three steps. The thread that drops it, or that closes the log, closes the port. The dispatcher
//! then shuts down every socket and wakes its client. The workers drop the clients, and exit after the last one.

mod acceptor;
mod builder;
mod capacity;
mod client;
mod dispatcher;
mod failure;
pub(super) mod handle;
mod poller;
mod port;
pub(super) mod protection;
mod queue;
pub(super) mod settings;
mod socket;
mod task;
mod threads;
#[cfg_attr(not(feature = "tls"), path = "tls_disabled.rs")]
pub(super) mod tls;
mod workers;
