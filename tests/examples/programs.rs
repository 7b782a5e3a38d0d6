//! The example programs, compiled as modules.
#![expect(dead_code, reason = "the examples' `main` functions are not called")]
#![allow(clippy::duplicate_mod, reason = "each example includes the shared modules that it needs")]
#![allow(clippy::module_inception, reason = "some examples have a module of the same name")]

#[path = "../../examples/custom_replication.rs"]
pub(crate) mod custom_replication;
#[path = "../../examples/exactly_once.rs"]
pub(crate) mod exactly_once;
#[path = "../../examples/quickstart.rs"]
pub(crate) mod quickstart;
