//! A bounded pool of reusable batch buffers (Kafka: `BufferPool`).
//!
//! Invariants:
//!
//! - The total capacity of allocated and pooled buffers never exceeds the limit. Pooled buffers are evicted to make
//!   room for an allocation.
//! - Dropping a [`Buffer`] releases its capacity and wakes the threads waiting for memory.
//! - Async sends get memory in their order of arrival, so that small records cannot starve a large one.
//! - A pooled buffer holds no memory beyond its capacity. A [`CompressionBuffer`] is attached to a buffer only while
//!   that buffer's batch is being appended.
//!
//! Compression buffers do not count towards the limit. There is one for each batch being compressed, and up to
//! [`MAX_POOLED_COMPRESSION_BUFFERS`] are cached. Each takes the size of a batch plus the codec's state.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use crate::record::builder::{BatchBuilder, CompressionBuffer};
use crate::util::collections::SortedMap;
use crate::util::invariant::debug_invariant;
use crate::util::sync::{self, Event, Mutex, Signal};

/// The maximum number of compression buffers kept for reuse. More than two threads rarely compress at the same time.
const MAX_POOLED_COMPRESSION_BUFFERS: usize = 2;

#[derive(Debug)]
pub(super) struct BufferPool {
    limit: usize,
    state: Mutex<State>,
    freed: Event,
}

#[derive(Debug, Default)]
struct State {
    /// The total bytes of the buffers in use and of the reservations.
    used: usize,
    /// The total capacity of the buffers in `free_lists`.
    pooled: usize,
    /// Reusable buffers, keyed by capacity.
    free_lists: SortedMap<usize, Vec<BatchBuilder>>,
    compression_buffers: Vec<CompressionBuffer>,
    /// The async sends that wait for memory, keyed by their order of arrival.
    waiters: SortedMap<u64, Waker>,
}

/// Memory that was set aside for one allocation. It counts as used until it is dropped.
#[derive(Debug)]
pub(super) struct Reservation {
    bytes: usize,
    pool: Arc<BufferPool>,
}

/// A batch buffer whose capacity counts towards the pool's limit.
#[derive(Debug)]
pub(super) struct Buffer {
    pub(super) builder: BatchBuilder,
    capacity: usize,
    reuse: Reuse,
    pool: Arc<BufferPool>,
}

/// The parts of a [`Buffer`] that go back to the pool. The others are freed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reuse {
    BuilderAndCompressionBuffer,
    /// The compression buffer was detached, and left only a copy of the compressed bytes in its place.
    BuilderOnly,
    /// The buffer was sized for an oversized record.
    Nothing,
}

impl BufferPool {
    pub(super) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, state: Mutex::default(), freed: Event::new() })
    }

    /// Returns the memory limit in bytes.
    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the total capacity of the buffers in use.
    pub(super) fn used(&self) -> usize {
        self.state.lock().used
    }

    /// Allocates a buffer of `bytes` or `batch_size`, whichever is larger. Returns `None` if that would exceed the
    /// limit, or if async sends are waiting for memory.
    pub(super) fn try_allocate(self: &Arc<Self>, bytes: usize, batch_size: usize) -> Option<Buffer> {
        self.try_allocate_from(None, bytes, batch_size)
    }

    /// Like [`Self::try_allocate`], but a `reservation` provides the memory and takes precedence over waiting sends.
    pub(super) fn try_allocate_from(
        self: &Arc<Self>,
        mut reservation: Option<Reservation>,
        bytes: usize,
        batch_size: usize,
    ) -> Option<Buffer> {
        let capacity = bytes.max(batch_size);
        let mut state = self.state.lock();
        if let Some(reservation) = &mut reservation {
            // Release the reserved memory under this lock, so that no other allocation can take it.
            state.used -= reservation.bytes;
            reservation.bytes = 0;
        } else if !state.waiters.is_empty() {
            return None;
        }
        let used = state.used.checked_add(capacity)?;
        if used > self.limit {
            return None;
        }
        state.used = used;
        let pooled = state.take_pooled(capacity);
        let evicted = state.evict(self.limit);
        debug_invariant!(state.used + state.pooled <= self.limit, "an allocation evicts enough pooled buffers");
        state.check_invariants(self.limit);
        drop(state);
        drop(evicted);

        let builder = pooled.unwrap_or_else(|| BatchBuilder::with_capacity(capacity));
        let reuse = if capacity == batch_size { Reuse::BuilderAndCompressionBuffer } else { Reuse::Nothing };
        Some(Buffer { builder, capacity, reuse, pool: Arc::clone(self) })
    }

    /// Waits for earlier calls to finish and for `bytes` to be available, and reserves them. Whenever this call is
    /// first in line but memory is short, it calls `reclaim` to ask the producer to free some.
    pub(super) async fn reserve(self: &Arc<Self>, bytes: usize, reclaim: impl Fn()) -> Reservation {
        let waiter = Waiter::join(self);
        let poll = |context: &mut Context<'_>| {
            let mut state = self.state.lock();
            state.waiters.insert(waiter.key, context.waker().clone());
            let is_first_in_line = state.waiters.keys().next() == Some(&waiter.key);
            if !is_first_in_line {
                return Poll::Pending;
            }
            if bytes > self.limit - state.used {
                drop(state);
                reclaim();
                return Poll::Pending;
            }
            state.used += bytes;
            state.check_invariants(self.limit);
            Poll::Ready(Reservation { bytes, pool: Arc::clone(self) })
        };
        std::future::poll_fn(poll).await
    }

    /// Raises `signal` whenever memory is released, until the returned guard is dropped.
    pub(super) fn listen(self: &Arc<Self>, signal: &sync::Arc<Signal>) -> ListenerGuard {
        self.freed.listen(signal);
        ListenerGuard { pool: Arc::clone(self), signal: sync::Arc::clone(signal) }
    }

    /// Wakes waiting threads, because memory was released or can now be reclaimed.
    pub(super) fn notify(&self) {
        self.freed.notify();
        let first_waiter = self.state.lock().waiters.values().next().cloned();
        if let Some(waker) = first_waiter {
            waker.wake();
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.pool.state.lock().used -= self.bytes;
        self.pool.notify();
    }
}

/// A place in the line of async sends that wait for memory.
struct Waiter<'a> {
    key: u64,
    pool: &'a BufferPool,
}

impl<'a> Waiter<'a> {
    fn join(pool: &'a BufferPool) -> Self {
        let mut state = pool.state.lock();
        let key = match state.waiters.last_key_value() {
            Some((last_key, _)) => last_key + 1,
            None => 0,
        };
        state.waiters.insert(key, Waker::noop().clone());
        Self { key, pool }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let _dropped_after_unlock = self.pool.state.lock().waiters.remove(&self.key);
        self.pool.notify();
    }
}

impl State {
    fn take_pooled(&mut self, capacity: usize) -> Option<BatchBuilder> {
        let free_list = self.free_lists.get_mut(&capacity)?;
        let builder = free_list.pop()?;
        self.pooled -= capacity;
        Some(builder)
    }

    /// Takes `buffer` for reuse, unless enough are pooled already.
    fn offer_compression_buffer(&mut self, buffer: &mut CompressionBuffer) {
        if self.compression_buffers.len() < MAX_POOLED_COMPRESSION_BUFFERS {
            self.compression_buffers.push(std::mem::take(buffer));
        }
    }

    /// Removes pooled buffers until the total is within `limit`. Returns them so that they can be freed outside the
    /// lock.
    fn evict(&mut self, limit: usize) -> Vec<BatchBuilder> {
        let mut evicted = Vec::new();
        while self.used + self.pooled > limit {
            let Some(mut free_list) = self.free_lists.first_entry() else { break };
            let capacity = *free_list.key();
            if let Some(builder) = free_list.get_mut().pop() {
                evicted.push(builder);
                self.pooled -= capacity;
            } else {
                free_list.remove();
            }
        }
        evicted
    }

    fn check_invariants(&self, limit: usize) {
        debug_invariant!(self.used <= limit, "the {} bytes in use are within the limit of {limit}", self.used);
        debug_invariant!(
            self.free_lists.iter().map(|(capacity, list)| capacity * list.len()).sum::<usize>() == self.pooled,
            "each pooled buffer is counted once"
        );
    }
}

impl Buffer {
    /// Returns the capacity in bytes.
    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Moves the records to a buffer of `capacity` bytes, if that memory is available.
    pub(super) fn try_grow(&mut self, capacity: usize) {
        let Some(mut other) = self.pool.try_allocate(capacity, capacity) else { return };
        self.builder.swap_memory(&mut other.builder);
        std::mem::swap(&mut self.capacity, &mut other.capacity);
        std::mem::swap(&mut self.reuse, &mut other.reuse);
    }

    /// Attaches a compression buffer to the batch until this buffer is dropped.
    pub(super) fn attach_compression_buffer(&mut self) {
        let compression_buffer = self.pool.state.lock().compression_buffers.pop();
        self.builder.set_compression_buffer(compression_buffer.unwrap_or_default());
    }

    /// Returns the codec's state to the pool early. The batch keeps its compressed bytes.
    pub(super) fn detach_compression_buffer(&mut self) {
        let mut compression_buffer = self.builder.detach_compression_buffer();
        if self.reuse != Reuse::Nothing {
            self.pool.state.lock().offer_compression_buffer(&mut compression_buffer);
            self.reuse = Reuse::BuilderOnly;
        }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let pool = &*self.pool;
        let mut builder = std::mem::take(&mut self.builder);
        builder.clear();
        let mut compression_buffer = builder.take_compression_buffer();
        let mut state = pool.state.lock();
        state.used -= self.capacity;
        let mut unpooled_builder = None;
        if self.reuse == Reuse::Nothing {
            unpooled_builder = Some(builder);
        } else {
            state.free_lists.entry(self.capacity).or_default().push(builder);
            state.pooled += self.capacity;
        }
        if self.reuse == Reuse::BuilderAndCompressionBuffer && compression_buffer.is_allocated() {
            state.offer_compression_buffer(&mut compression_buffer);
        }
        state.check_invariants(pool.limit);
        // Whatever was not pooled is freed outside the lock.
        drop(state);
        drop(unpooled_builder);
        drop(compression_buffer);
        pool.notify();
    }
}

/// Unregisters a signal from the pool when dropped.
#[derive(Debug)]
pub(super) struct ListenerGuard {
    pool: Arc<BufferPool>,
    signal: sync::Arc<Signal>,
}

impl Drop for ListenerGuard {
    fn drop(&mut self) {
        self.pool.freed.unlisten(&self.signal);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::BufferPool;
    use crate::util::sync::{Arc, Signal};

    /// Returns the number of pooled buffers and their total capacity.
    fn pooled(pool: &BufferPool) -> (usize, usize) {
        let state = pool.state.lock();
        (state.free_lists.values().map(Vec::len).sum(), state.pooled)
    }

    #[test]
    fn allocations_respect_limit_and_are_released() {
        let pool = BufferPool::new(100);
        let first = pool.try_allocate(1, 40);
        let second = pool.try_allocate(40, 40);
        assert!(
            first.is_some() && second.is_some() && pool.try_allocate(1, 40).is_none(),
            "only two buffers should fit"
        );
        drop(first);
        assert!(pool.try_allocate(61, 40).is_none(), "an oversized buffer should count at its full size");
        let large = pool.try_allocate(60, 40);
        assert_eq!((large.is_some(), pool.used()), (true, 100));
        drop((large, second));
        assert_eq!((pool.used(), pooled(&pool)), (0, (1, 40)), "oversized buffers should not be pooled");
        assert!(pool.try_allocate(usize::MAX, 40).is_none());
    }

    /// The limit also holds with oversized buffers and mixed batch sizes.
    #[test]
    fn allocation_evicts_pooled_buffers() {
        let pool = BufferPool::new(100);
        let buffers: Vec<_> = (0..4).map(|_| pool.try_allocate(1, 25)).collect();
        drop(buffers);
        assert_eq!(pooled(&pool), (4, 100));
        let large = pool.try_allocate(60, 25);
        assert_eq!((large.is_some(), pooled(&pool)), (true, (1, 25)));
        let other = pool.try_allocate(1, 20);
        assert_eq!((other.is_some(), pooled(&pool)), (true, (0, 0)));
        drop((large, other));
        assert_eq!(pooled(&pool), (1, 20));
        let reused = pool.try_allocate(1, 20);
        assert_eq!((reused.is_some(), pooled(&pool)), (true, (0, 0)), "the pooled buffer should be reused");
    }

    #[cfg(feature = "gzip")]
    #[test]
    fn compression_buffers_are_pooled_separately() {
        use super::{Buffer, MAX_POOLED_COMPRESSION_BUFFERS};
        use crate::record::builder::Record;

        let pool = BufferPool::new(4000);
        let mut buffers: Vec<Buffer> = (0..4).filter_map(|_| pool.try_allocate(1, 1000)).collect();
        for buffer in &mut buffers {
            buffer.attach_compression_buffer();
            let builder = std::mem::take(&mut buffer.builder).compression(crate::types::Compression::Gzip);
            buffer.builder = builder;
            buffer.builder.push(&Record::new("a")).unwrap();
            buffer.builder.encode().unwrap();
        }
        drop(buffers);
        assert_eq!(pool.state.lock().compression_buffers.len(), MAX_POOLED_COMPRESSION_BUFFERS);
        let mut state = pool.state.lock();
        let mut builders = state.free_lists.values_mut().flatten();
        assert!(builders.all(|builder| !builder.take_compression_buffer().is_allocated()));
    }

    #[cfg(feature = "async")]
    #[test]
    fn memory_is_reserved_in_order_of_arrival() {
        use std::task::{Context, Poll, Waker};

        let pool = BufferPool::new(100);
        let mut context = Context::from_waker(Waker::noop());
        let held = pool.try_allocate(50, 10);
        let mut large = Box::pin(pool.reserve(90, || {}));
        let mut small = Box::pin(pool.reserve(20, || {}));
        assert!(large.as_mut().poll(&mut context).is_pending() && small.as_mut().poll(&mut context).is_pending());
        drop(held);
        assert!(pool.try_allocate(1, 10).is_none() && small.as_mut().poll(&mut context).is_pending());
        let Poll::Ready(reservation) = large.as_mut().poll(&mut context) else { panic!("the memory is free") };
        let buffer = pool.try_allocate_from(Some(reservation), 80, 10);
        assert_eq!((buffer.is_some(), pool.used()), (true, 80));
        assert!(small.as_mut().poll(&mut context).is_ready());
        assert_eq!(pool.used(), 80, "an unused reservation should be released");
    }

    #[test]
    fn listener_is_notified_on_release() {
        let pool = BufferPool::new(40);
        let signal = Arc::new(Signal::default());
        let buffer = pool.try_allocate(1, 40);
        let listener = pool.listen(&signal);
        assert!(!signal.wait(Duration::ZERO));
        drop(buffer);
        assert!(signal.wait(Duration::ZERO));
        drop(listener);
        pool.notify();
        assert!(!signal.wait(Duration::ZERO));
    }
}
