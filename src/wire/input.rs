//! Buffers a client's bytes until they form a *frame*, which is one request with a four-byte size in front.
//!
//! Every connection may buffer [`FREE_BYTES`]. Larger buffers draw on the server's [`MemoryPool`], so clients that
//! exhaust the pool delay only the large requests of other clients. A buffer grows as the bytes of a frame arrive, and
//! not merely because a client has announced a size.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};

use super::disconnect::Disconnect;
use crate::sync::{Notify, NotifyGuard};

/// The buffer size that is not charged to the pool.
pub(super) const FREE_BYTES: usize = 64 << 10;
const INITIAL_BYTES: usize = 8 << 10;
/// The size to which a buffer may grow in one step, and which it may keep between requests. It fits the requests of
/// clients with default settings, which therefore never wait for memory while they hold some.
const STEP_BYTES: usize = 2 << 20;
const PREFIX_BYTES: usize = 4;

/// The memory that all connections of a server share.
#[derive(Debug)]
pub(super) struct MemoryPool {
    limit: usize,
    used: AtomicUsize,
    released: Notify,
}

impl MemoryPool {
    pub(super) fn new(limit: usize) -> Self {
        Self { limit, used: AtomicUsize::new(0), released: Notify::default() }
    }

    fn try_reserve(&self, bytes: usize) -> bool {
        let add = |used: usize| used.checked_add(bytes).filter(|used| *used <= self.limit);
        self.used.try_update(Ordering::AcqRel, Ordering::Acquire, add).is_ok()
    }

    fn release(&self, bytes: usize) {
        if bytes > 0 {
            self.used.fetch_sub(bytes, Ordering::AcqRel);
            self.released.notify();
        }
    }

    fn is_half_used(&self) -> bool {
        self.used.load(Ordering::Acquire) > self.limit / 2
    }
}

/// The bytes that a connection has received but not yet handled.
pub(super) struct InputBuffer {
    pool: Arc<MemoryPool>,
    /// The buffer, or empty while it is in `shared`.
    writable: BytesMut,
    /// The buffer, from the time that a frame is taken until more space is requested.
    shared: Bytes,
    start: usize,
    end: usize,
    /// Set while the buffer waits for the pool.
    subscription: Option<NotifyGuard>,
}

impl InputBuffer {
    pub(super) fn new(pool: Arc<MemoryPool>) -> Self {
        let writable = BytesMut::zeroed(INITIAL_BYTES);
        Self { pool, writable, shared: Bytes::new(), start: 0, end: 0, subscription: None }
    }

    /// Returns the next frame without its size, or `None` if it is incomplete.
    pub(super) fn peek_frame(&self, max_bytes: usize) -> Result<Option<&[u8]>, Disconnect> {
        let Some((prefix, rest)) = self.unread().split_first_chunk() else { return Ok(None) };
        let size = i32::from_be_bytes(*prefix);
        match usize::try_from(size) {
            Ok(size) if size <= max_bytes => Ok(rest.get(..size)),
            _ => Err(Disconnect::InvalidRequest(format!("its size of {size} bytes is not between 0 and {max_bytes}"))),
        }
    }

    /// Removes the frame of `size` bytes that [`Self::peek_frame`] has returned. The frame shares the buffer, which is
    /// reused if the frame is dropped before the next call to [`Self::poll_space`].
    pub(super) fn take_frame(&mut self, size: usize) -> Bytes {
        if self.shared.is_empty() {
            self.shared = std::mem::take(&mut self.writable).freeze();
        }
        self.start += PREFIX_BYTES + size;
        self.shared.slice(self.start - size..self.start)
    }

    /// Returns `true` if the buffer holds part of a frame that needs memory from the pool.
    pub(super) fn has_large_frame(&self) -> bool {
        self.subscription.is_some() || (self.capacity() > FREE_BYTES && self.start < self.end)
    }

    /// Makes [`Self::space`] non-empty. The next frame must be incomplete, and its size must be valid.
    pub(super) fn poll_space(&mut self, context: &Context<'_>) -> Poll<()> {
        let size = self.unread().first_chunk().map_or(0, |prefix| u32::from_be_bytes(*prefix) as usize);
        let needed = PREFIX_BYTES + size;
        if !self.shared.is_empty() {
            self.writable = std::mem::take(&mut self.shared).into();
        }
        if self.start == self.end || self.start + needed > self.capacity() {
            self.writable.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        let capacity = self.capacity();
        if self.end == capacity {
            let wanted = if needed <= STEP_BYTES { needed.next_power_of_two().max(FREE_BYTES) } else { needed };
            let wanted = wanted.min(STEP_BYTES.max(2 * capacity)).min(self.pool.limit / 2 + FREE_BYTES);
            // Subscribe first, so that no release is missed.
            self.subscription = Some(self.pool.released.subscribe(context.waker().clone()));
            if !self.pool.try_reserve(charge(wanted) - charge(capacity)) {
                return Poll::Pending;
            }
            self.subscription = None;
            self.reallocate(wanted);
        } else if needed.max(self.end) <= FREE_BYTES
            && (capacity > STEP_BYTES || (capacity > FREE_BYTES && self.pool.is_half_used()))
            && self.start == 0
        {
            self.reallocate(FREE_BYTES);
            self.pool.release(charge(capacity));
        }
        Poll::Ready(())
    }

    /// Returns the space for more bytes, after [`Self::poll_space`] has provided it.
    pub(super) fn space(&mut self) -> &mut [u8] {
        &mut self.writable[self.end..]
    }

    pub(super) fn advance(&mut self, count: usize) {
        assert!(count <= self.writable.len().saturating_sub(self.end), "the count exceeds the input buffer");
        self.end += count;
    }

    fn reallocate(&mut self, capacity: usize) {
        let mut buffer = BytesMut::zeroed(capacity);
        buffer[..self.end].copy_from_slice(&self.writable[..self.end]);
        self.writable = buffer;
    }

    fn capacity(&self) -> usize {
        self.writable.len() + self.shared.len()
    }

    fn unread(&self) -> &[u8] {
        let buffer: &[u8] = if self.shared.is_empty() { &self.writable } else { &self.shared };
        &buffer[self.start..self.end]
    }
}

impl Drop for InputBuffer {
    fn drop(&mut self) {
        self.subscription = None;
        self.pool.release(charge(self.capacity()));
    }
}

const fn charge(capacity: usize) -> usize {
    capacity.saturating_sub(FREE_BYTES)
}
