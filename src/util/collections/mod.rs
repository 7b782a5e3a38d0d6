//! A sorted map and a sorted set that are quick to compile.
//!
//! The crate uses maps of almost 200 key and value types. The compiler generates about 6,000 lines of LLVM IR for each
//! `BTreeMap` type, which would be more than a third of the crate. [`SortedMap`] and [`SortedSet`] need a fraction of
//! that. Their methods behave like those of `BTreeMap` and `BTreeSet`.
//!
//! Unlike a hash map, they iterate in the same order in every run, which the simulators rely on, and clients cannot
//! choose keys that collide.
#![allow(dead_code, reason = "each combination of features uses different methods")]

mod iter;
mod map;
mod set;
#[cfg(all(test, not(loom)))]
mod tests;

pub(crate) use map::{Changes, Entry, SortedMap};
pub(crate) use set::SortedSet;
