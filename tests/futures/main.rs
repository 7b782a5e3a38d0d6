//! Tests the futures of the `async` feature, on a standalone log and in a cluster. They run on the minimal executor in
//! `executor.rs`, and on Tokio.
//!
//! Every test also checks that no future accesses the storage on a thread of its executor.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../support/mod.rs"]
mod support;

/// Declares the tests `name::standalone`, `name::local_leader` and `name::remote_leader` for each function
/// `name(fixture: &Fixture)`.
macro_rules! in_every_setup {
    ($($name:ident),+ $(,)?) => {$(
        mod $name {
            use crate::fixture::Fixture;

            #[test]
            fn standalone() {
                super::$name(&Fixture::standalone());
            }

            #[test]
            fn local_leader() {
                super::$name(&Fixture::local_leader());
            }

            #[test]
            fn remote_leader() {
                super::$name(&Fixture::remote_leader());
            }
        }
    )+};
}

mod appender;
#[cfg(feature = "slow-tests")]
mod bursts;
mod cancellation;
mod closing;
mod consumer;
mod executor;
mod fixture;
mod overtaking;
mod producer;
mod yielding;
