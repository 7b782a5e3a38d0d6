//! Buffers a client's bytes until they form a *frame*, which is one request with a four-byte size in front.
//!
//! Every connection may buffer [`UNPOOLED_BYTES`] (64 KiB). Larger buffers reserve memory from the server's [`Pool`],
//! of which each user has a share. Clients that exhaust their share therefore delay only the large requests of the same
//! user. A buffer grows as the bytes of a frame arrive, and not merely because a client has announced a size.

use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};

use crate::util::sync::NotifyGuard;
use crate::wire::disconnect::Disconnect;
use crate::wire::pool::{Pool, Reservation, UNPOOLED_BYTES};

const INITIAL_BYTES: usize = 8 << 10;
/// A buffer may grow to this size with a single reservation from the pool, and may keep this size between requests. A
/// request from a client with default settings fits, so it never needs a second reservation.
const STEP_BYTES: usize = 2 << 20;
const PREFIX_BYTES: usize = 4;
/// The first bytes that a TLS client sends.
const TLS_HANDSHAKE: [u8; 2] = [22, 3];

/// The bytes that a connection has received but not yet handled.
pub(super) struct InputBuffer {
    buffer: Buffer,
    /// The position of the first byte that has not been taken as part of a frame.
    start: usize,
    /// The position after the last received byte.
    end: usize,
    /// Set while the buffer waits for the pool.
    subscription: Option<NotifyGuard>,
    reservation: Reservation,
}

impl InputBuffer {
    pub(super) fn new(pool: &Arc<Pool>) -> Self {
        let buffer = Buffer::Writable(BytesMut::zeroed(INITIAL_BYTES));
        let reservation = Reservation::empty(pool);
        Self { buffer, start: 0, end: 0, subscription: None, reservation }
    }

    /// Returns the next frame without its size, or `None` if it is incomplete.
    pub(super) fn peek_frame(&self, max_bytes: usize) -> Result<Option<&[u8]>, Disconnect> {
        let Some((prefix, rest)) = self.unread().split_first_chunk() else { return Ok(None) };
        let size = i32::from_be_bytes(*prefix);
        match usize::try_from(size) {
            Ok(size) if size <= max_bytes => Ok(rest.get(..size)),
            _ if prefix.starts_with(&TLS_HANDSHAKE) => {
                Err(Disconnect::InvalidRequest("the client uses TLS, but this port does not".to_owned()))
            }
            _ => Err(Disconnect::InvalidRequest(format!("its size of {size} bytes is not between 0 and {max_bytes}"))),
        }
    }

    /// Removes the frame of `size` bytes that [`Self::peek_frame`] has returned. The frame shares the buffer, which is
    /// reused if the frame is dropped before the next call to [`Self::poll_space`].
    pub(super) fn take_frame(&mut self, size: usize) -> Bytes {
        self.start += PREFIX_BYTES + size;
        self.buffer.share(self.start - size..self.start)
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.start == self.end
    }

    /// Returns `true` if the buffer holds part of a frame that needs memory from the pool.
    pub(super) fn has_large_frame(&self) -> bool {
        let waits_for_pool = self.subscription.is_some();
        let uses_pool = !self.reservation.is_empty();
        waits_for_pool || (uses_pool && !self.is_empty())
    }

    /// Makes [`Self::space`] non-empty, or returns `Pending` until the pool has enough memory. Call this only after
    /// `peek_frame` has returned `Ok(None)`.
    pub(super) fn poll_space(&mut self, user: &str, context: &Context<'_>) -> Poll<()> {
        let needed = self.next_frame_bytes();
        self.buffer.make_writable();
        if self.is_empty() || self.start + needed > self.capacity() {
            self.move_unread_to_front();
        }

        let capacity = self.capacity();
        let is_full = self.end == capacity;
        if is_full {
            let new_capacity = self.grown_capacity(needed);
            // Subscribe first, so that no release is missed.
            self.subscription = Some(self.reservation.pool().subscribe(context.waker().clone()));
            let is_reserved = self.reservation.try_resize(user, new_capacity.saturating_sub(UNPOOLED_BYTES));
            if !is_reserved {
                return Poll::Pending;
            }
            self.subscription = None;
            self.reallocate(new_capacity);
        } else if self.should_shrink(needed) {
            self.reallocate(UNPOOLED_BYTES);
            self.reservation.release();
        }
        Poll::Ready(())
    }

    /// Returns the space for more bytes, after [`Self::poll_space`] has provided it.
    pub(super) fn space(&mut self) -> &mut [u8] {
        &mut self.buffer.make_writable()[self.end..]
    }

    pub(super) fn advance(&mut self, count: usize) {
        let space = if let Buffer::Writable(bytes) = &self.buffer { bytes.len() - self.end } else { 0 };
        assert!(count <= space, "the count exceeds the input buffer");
        self.end += count;
    }

    /// Returns the size of the next frame including its prefix, or only that of the prefix if it is incomplete.
    fn next_frame_bytes(&self) -> usize {
        match self.unread().first_chunk() {
            Some(prefix) => PREFIX_BYTES + u32::from_be_bytes(*prefix) as usize,
            None => PREFIX_BYTES,
        }
    }

    fn move_unread_to_front(&mut self) {
        self.buffer.make_writable().copy_within(self.start..self.end, 0);
        self.end -= self.start;
        self.start = 0;
    }

    /// Returns the next capacity of a full buffer, for a frame of `needed` bytes.
    ///
    /// For a frame of 300 KiB, a new buffer grows to 512 KiB at once. For a frame of 10 MiB, it grows to 2, 4, 8 and
    /// 10 MiB, each time that it is full.
    fn grown_capacity(&self, needed: usize) -> usize {
        let wanted = if needed <= STEP_BYTES { needed.next_power_of_two().max(UNPOOLED_BYTES) } else { needed };
        // Beyond `STEP_BYTES`, only double the buffer, so that a client must send the bytes for which it takes memory.
        let step_limit = STEP_BYTES.max(2 * self.capacity());
        // One buffer may use at most half of the pool.
        let pool_limit = self.reservation.pool().limit() / 2 + UNPOOLED_BYTES;
        wanted.min(step_limit).min(pool_limit)
    }

    /// Returns `true` if the buffer should return its memory to the pool before a frame of `needed` bytes.
    fn should_shrink(&self, needed: usize) -> bool {
        let fits_unpooled_buffer = self.start == 0 && needed <= UNPOOLED_BYTES && self.end <= UNPOOLED_BYTES;
        if !fits_unpooled_buffer {
            return false;
        }
        let capacity = self.capacity();
        let is_too_large_to_keep = capacity > STEP_BYTES;
        let uses_pool = capacity > UNPOOLED_BYTES;
        is_too_large_to_keep || (uses_pool && self.reservation.pool().is_scarce())
    }

    fn reallocate(&mut self, capacity: usize) {
        let mut buffer = BytesMut::zeroed(capacity);
        buffer[..self.end].copy_from_slice(&self.buffer.bytes()[..self.end]);
        self.buffer = Buffer::Writable(buffer);
    }

    fn capacity(&self) -> usize {
        self.buffer.bytes().len()
    }

    fn unread(&self) -> &[u8] {
        &self.buffer.bytes()[self.start..self.end]
    }
}

enum Buffer {
    Writable(BytesMut),
    /// Frames can refer to it without a copy.
    Shared(Bytes),
}

impl Buffer {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Writable(bytes) => bytes,
            Self::Shared(bytes) => bytes,
        }
    }

    fn share(&mut self, range: Range<usize>) -> Bytes {
        if let Self::Writable(bytes) = self {
            *self = Self::Shared(std::mem::take(bytes).freeze());
        }
        let Self::Shared(bytes) = self else { unreachable!("the buffer was just frozen") };
        bytes.slice(range)
    }

    /// Copies the buffer only if a frame still refers to it.
    fn make_writable(&mut self) -> &mut [u8] {
        if let Self::Shared(bytes) = self {
            *self = Self::Writable(std::mem::take(bytes).into());
        }
        let Self::Writable(bytes) = self else { unreachable!("the buffer was just made writable") };
        bytes
    }
}
