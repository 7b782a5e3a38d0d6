//! The layouts of all messages.
//!
//! Fields have Kafka's names, without the suffixes `_ms` and `_code`. Tagged fields that are not declared are skipped.

#[cfg(feature = "wire")]
mod admin;
#[cfg(feature = "wire")]
mod classic_groups;
#[cfg(feature = "wire")]
mod clients;
mod common;
mod controller;
mod fetch;
mod groups;
mod produce;
mod quorum;
#[cfg(feature = "wire")]
mod quotas;
#[cfg(feature = "wire")]
mod reassignment;
#[cfg(feature = "wire")]
mod security;
mod stats;
#[cfg(feature = "wire")]
mod tools;
mod transactions;
mod unclean;

pub(crate) use common::*;
pub(crate) use controller::*;
pub(crate) use fetch::*;
pub(crate) use groups::*;
pub(crate) use produce::*;
pub(crate) use quorum::*;
pub(crate) use stats::*;
pub(crate) use transactions::*;
pub(crate) use unclean::*;
#[cfg(feature = "wire")]
pub(crate) use {admin::*, classic_groups::*, clients::*, quotas::*, reassignment::*, security::*, tools::*};
