//! The poll loop shared by consumers and readers.
//!
//! A poll that finds no records is *idle*. It registers a listener for topic changes and shutdown, and fetches once
//! more before it blocks, so that it cannot miss a wake-up. It registers and fetches again whenever the assignment
//! changes. The listeners for new records belong to the fetcher (see `ready_set`).
//!
//! A poll whose timeout has expired still skips aborted records and transaction markers to reach the records after
//! them. It skips only up to the first high watermark that it sees, so it returns even if aborted records keep
//! arriving.

use std::time::Duration;

use super::consumer_records::ConsumerRecords;
use super::fetcher::{FetchBound, FetchOutcome, Fetcher};
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::log::runtime::clock_driver::ClockDriver;
use crate::log::runtime::scheduler::NodeListenerGuard;

/// A client that the poll loop can drive.
pub(super) trait Pollable {
    fn fetcher(&mut self) -> &mut Fetcher;

    /// Makes one fetch attempt without waiting for records.
    fn poll_once(&mut self) -> Result<FetchOutcome>;

    /// Returns when an idle poll must wake up even if no records arrive. Never later than `deadline`.
    fn next_wakeup(&self, deadline: MonotonicTime) -> MonotonicTime {
        deadline
    }
}

impl Pollable for Fetcher {
    fn fetcher(&mut self) -> &mut Fetcher {
        self
    }

    fn poll_once(&mut self) -> Result<FetchOutcome> {
        self.fetch()
    }
}

/// A reader's poll that ends, without records, when the position reaches a bound.
struct BoundedPoll<'a> {
    fetcher: &'a mut Fetcher,
    bound: &'a FetchBound,
}

impl Pollable for BoundedPoll<'_> {
    fn fetcher(&mut self) -> &mut Fetcher {
        self.fetcher
    }

    fn poll_once(&mut self) -> Result<FetchOutcome> {
        self.fetcher.fetch_to(self.bound)
    }
}

/// Implements [`Reader::poll_to`](super::Reader::poll_to).
pub(super) fn poll_to(fetcher: &mut Fetcher, bound: &FetchBound, timeout: Duration) -> Result<Option<ConsumerRecords>> {
    fetcher.clear_error_partition();
    fetcher.refresh_metadata()?;
    if fetcher.has_reached(bound)? {
        return Ok(None);
    }
    let deadline = fetcher.now().after(timeout);
    fetcher.set_bound(Some(bound.clone()));
    let result = poll(&mut BoundedPoll { fetcher, bound }, timeout);
    fetcher.set_bound(None);
    let records = result?;
    if records.is_empty() && fetcher.has_reached(bound)? {
        return Ok(None);
    }
    if records.is_empty() && fetcher.now() >= deadline {
        return Err(Error::TimedOut);
    }
    Ok(Some(records))
}

/// Polls until records are available, `timeout` expires or the waker interrupts the wait.
pub(super) fn poll(client: &mut impl Pollable, timeout: Duration) -> Result<ConsumerRecords> {
    let deadline = client.fetcher().now().after(timeout);
    let mut driver = ClockDriver::until(deadline);
    let mut listener: Option<NodeListener> = None;
    loop {
        client.fetcher().clear_skip_limits();
        match client.poll_once()? {
            FetchOutcome::Records(records) => return Ok(records),
            FetchOutcome::Retry => {
                if client.fetcher().now() >= deadline {
                    return try_poll(client);
                }
            }
            FetchOutcome::Idle => {
                if client.fetcher().now() >= deadline {
                    return Ok(ConsumerRecords::default());
                }
                let was_woken = client.fetcher().waker().take_wakeup();
                if was_woken {
                    return Ok(ConsumerRecords::default());
                }
                let wake_at = client.next_wakeup(deadline);
                let fetcher = &*client.fetcher();
                let scheduler = fetcher.node().scheduler();
                let revision = fetcher.assignment().revision();
                if listener.as_ref().is_some_and(|listener| listener.revision == revision) {
                    scheduler.wait_with(fetcher.signal(), fetcher.next_check(wake_at), &mut driver);
                } else {
                    // Fetch once more before waiting, because the new listener has missed the changes so far.
                    listener = Some(NodeListener { revision, _guard: scheduler.listen(fetcher.signal()) });
                }
            }
        }
    }
}

/// Polls until records are available or all partitions are idle.
pub(super) fn try_poll(client: &mut impl Pollable) -> Result<ConsumerRecords> {
    client.fetcher().clear_skip_limits();
    loop {
        match client.poll_once()? {
            FetchOutcome::Records(records) => return Ok(records),
            FetchOutcome::Retry => {}
            FetchOutcome::Idle => return Ok(ConsumerRecords::default()),
        }
    }
}

/// Raises the fetcher's signal on topic changes and at shutdown, until it is dropped.
struct NodeListener {
    /// The assignment's change counter at the time of registration. The listener is stale once it advances.
    revision: u64,
    _guard: NodeListenerGuard,
}
