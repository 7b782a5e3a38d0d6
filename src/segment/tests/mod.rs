//! Tests single segments and their indexes.
#![allow(
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    clippy::cast_sign_loss,
    reason = "test values are small"
)]

mod corruption;
#[cfg(feature = "gzip")]
mod decompression_limit;
mod indexes;
mod kafka_compat;
mod recovery;
mod support;
