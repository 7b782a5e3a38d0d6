//! Divides the memory for decompressing batches among the users of a server.

use std::sync::Arc;

use crate::partition::{LARGE_SLOTS, SMALL_SLOTS};
use crate::wire::pool::Pool;

/// Like the node's `DecompressionSlots`, but each user has a share, and a request that waits occupies no thread.
///
/// No slot is held across an `await`, because a client can keep its connection from being polled.
pub(in crate::wire) struct DecompressionPools {
    pub(super) small: Arc<Pool>,
    pub(super) large: Arc<Pool>,
}

impl Default for DecompressionPools {
    fn default() -> Self {
        Self { small: Pool::new(SMALL_SLOTS), large: Pool::new(LARGE_SLOTS) }
    }
}
