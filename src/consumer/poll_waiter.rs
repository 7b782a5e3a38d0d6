//! The poll loop shared by consumers and readers.
//!
//! A poll that finds no records is *idle*. It registers a listener for topic changes and shutdown, and fetches once
//! more before it blocks, so that it cannot miss a wake-up. It registers and fetches again whenever the assignment
//! changes. The listeners for new records belong to the fetcher (see `ready_set`).
//!
//! A poll whose timeout has expired still skips aborted records and transaction markers to reach the records after
//! them. It skips only up to the first high watermark that it sees, so it returns even if aborted records keep
//! arriving.
//!
//! A loop that ignores errors must not spin, so a poll waits before it repeats an error. The fetcher skips a partition
//! that has failed, which lets the others continue. Any other error stops the whole client, so the poll just sleeps.

use std::time::Duration;

use super::consumer_records::ConsumerRecords;
use super::fetcher::{FailedPartitions, FetchBound, FetchOutcome, Fetcher};
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::runtime::clock_driver::ClockDriver;
use crate::runtime::scheduler::NodeListenerGuard;

/// The least time between two errors from the same source, if the poll can wait. Kafka: `retry.backoff.ms`.
const MIN_ERROR_INTERVAL: Duration = Duration::from_millis(100);

/// A client that the poll loop can drive.
pub(super) trait Pollable {
    /// The result of a poll. The default value stands for no records.
    type Records: Default;

    fn fetcher(&mut self) -> &mut Fetcher;

    /// Does the work that a waiting poll needs before its first fetch.
    fn begin_poll(&mut self) -> Result<()> {
        Ok(())
    }

    /// Fetches once, without waiting for records.
    fn poll_once(&mut self, bound: Option<&FetchBound>) -> Result<FetchOutcome<Self::Records>>;

    /// Returns when an idle poll must wake up even if no records arrive. Never later than `deadline`.
    fn next_wakeup(&self, deadline: MonotonicTime) -> MonotonicTime {
        deadline
    }

    /// Returns `true` if the client holds back records because their handler has failed.
    fn is_backing_off(&self) -> bool {
        false
    }
}

impl Pollable for Fetcher {
    type Records = ConsumerRecords;

    fn fetcher(&mut self) -> &mut Fetcher {
        self
    }

    fn poll_once(&mut self, bound: Option<&FetchBound>) -> Result<FetchOutcome> {
        self.fetch(bound)
    }
}

/// The reason why the poll loop has ended without an error.
enum PollOutcome<R> {
    Records(R),
    /// No records have arrived yet, but the timeout has expired or the waker has interrupted the wait.
    NoRecordsYet,
    /// All records below the end of the poll's [`FetchBound`] have been returned. Only a bounded poll ends this way.
    BoundReached,
}

impl<R: Default> PollOutcome<R> {
    /// Returns the result of a poll that has no bound.
    fn records_or_empty(self) -> R {
        match self {
            Self::Records(records) => records,
            Self::NoRecordsYet | Self::BoundReached => R::default(),
        }
    }
}

/// Polls until records are available, `timeout` expires or the waker interrupts the wait.
pub(super) fn poll<C: Pollable>(client: &mut C, timeout: Duration) -> Result<C::Records> {
    client.fetcher().clear_end_offsets();
    let deadline = client.fetcher().now().after(timeout);
    let outcome = poll_paced(client, None, deadline)?;
    Ok(outcome.records_or_empty())
}

/// Polls until records are available or all partitions are idle.
pub(super) fn try_poll<C: Pollable>(client: &mut C) -> Result<C::Records> {
    client.fetcher().clear_end_offsets();
    let outcome = poll_without_waiting(client, None)?;
    Ok(outcome.records_or_empty())
}

/// Like [`poll`], but fails if `timeout` expires. The result is that of [`Reader::poll_to`](super::Reader::poll_to):
/// `None` once the end of `bound` is reached, and empty records if the waker has interrupted the wait.
/// The records are also empty if a backoff has used up the time, because that is no sign of an outage.
pub(super) fn poll_to(
    client: &mut impl Pollable<Records = ConsumerRecords>,
    bound: &FetchBound,
    timeout: Duration,
) -> Result<Option<ConsumerRecords>> {
    let deadline = client.fetcher().now().after(timeout);
    let may_time_out = !client.is_backing_off();
    match poll_paced(client, Some(bound), deadline)? {
        PollOutcome::Records(records) => Ok(Some(records)),
        PollOutcome::NoRecordsYet if may_time_out && client.fetcher().now() >= deadline => Err(Error::timed_out()),
        PollOutcome::NoRecordsYet => Ok(Some(ConsumerRecords::default())),
        PollOutcome::BoundReached => {
            client.fetcher().clear_end_offsets();
            Ok(None)
        }
    }
}

/// Like [`poll_until`], but waits before it returns an error that repeats the previous one.
fn poll_paced<C: Pollable>(
    client: &mut C,
    bound: Option<&FetchBound>,
    deadline: MonotonicTime,
) -> Result<PollOutcome<C::Records>> {
    let result = poll_until(client, bound, deadline);
    match result {
        Ok(_) => client.fetcher().errors.clear_reported(),
        Err(_) => delay_repeated_error(client, deadline),
    }
    result
}

/// Returns the error of a call that has no timeout, but first waits if it repeats the previous error.
pub(super) fn pace_error(client: &mut impl Pollable, error: Error) -> Error {
    let deadline = client.fetcher().now().after(MIN_ERROR_INTERVAL);
    client.fetcher().errors.clear_partition();
    delay_repeated_error(client, deadline);
    error
}

/// Records that the client is about to return an error. First waits if the previous error had the same source:
/// either the same partition, or no partition.
fn delay_repeated_error(client: &mut impl Pollable, deadline: MonotonicTime) {
    if let Some(previous) = client.fetcher().errors.previous_report_time() {
        // Ignore `next_wakeup`. The error may keep the client from doing the work that is due, such as an automatic
        // commit. That wake-up time could then stay in the past, and the poll would never sleep.
        sleep(client.fetcher(), previous.after(MIN_ERROR_INTERVAL).min(deadline));
    }
    let now = client.fetcher().now();
    client.fetcher().errors.note_reported(now);
}

/// Waits until `wake_at`, or until the waker interrupts the wait.
fn sleep(fetcher: &Fetcher, wake_at: MonotonicTime) {
    while fetcher.now() < wake_at {
        let was_woken = fetcher.waker().take_wakeup();
        if was_woken {
            return;
        }
        let was_signalled = fetcher.node().scheduler().wait(fetcher.signal(), wake_at);
        if !was_signalled {
            return;
        }
    }
}

/// Fetches until the poll has an outcome, and blocks whenever it is idle before `deadline`.
fn poll_until<C: Pollable>(
    client: &mut C,
    bound: Option<&FetchBound>,
    deadline: MonotonicTime,
) -> Result<PollOutcome<C::Records>> {
    client.begin_poll()?;
    let mut driver = ClockDriver::until(deadline);
    let mut listener: Option<NodeListener> = None;
    loop {
        client.fetcher().round_robin.begin_attempt(FailedPartitions::Skip { next_retry: None });
        match client.poll_once(bound)? {
            FetchOutcome::Records(records) => return Ok(PollOutcome::Records(records)),
            FetchOutcome::BoundReached => return Ok(PollOutcome::BoundReached),
            FetchOutcome::Retry if client.fetcher().now() >= deadline => return poll_without_waiting(client, bound),
            FetchOutcome::Retry => {}
            FetchOutcome::Idle if client.fetcher().now() >= deadline => return finish_idle_poll(client, bound),
            FetchOutcome::Idle => {
                let was_woken = client.fetcher().waker().take_wakeup();
                if was_woken {
                    return Ok(PollOutcome::NoRecordsYet);
                }
                let wake_at = client.next_wakeup(deadline);
                let fetcher = &*client.fetcher();
                let scheduler = fetcher.node().scheduler();
                let revision = fetcher.assignment().revision();
                let has_current_listener = listener.as_ref().is_some_and(|listener| listener.revision == revision);
                if has_current_listener {
                    scheduler.wait_with(fetcher.signal(), fetcher.next_check(wake_at), &mut driver);
                } else {
                    // Fetch once more before waiting, because the new listener has missed the changes so far.
                    listener = Some(NodeListener { revision, _guard: scheduler.listen(fetcher.signal()) });
                }
            }
        }
    }
}

/// Ends a poll that is idle at its deadline.
///
/// The poll may have skipped partitions because they have failed recently, and it tries them now. If they still fail,
/// it returns their error, and not an empty result that looks like the end of the log.
fn finish_idle_poll<C: Pollable>(client: &mut C, bound: Option<&FetchBound>) -> Result<PollOutcome<C::Records>> {
    let has_skipped_partitions = client.fetcher().round_robin.next_retry().is_some();
    if has_skipped_partitions { poll_without_waiting(client, bound) } else { Ok(PollOutcome::NoRecordsYet) }
}

/// Fetches until the poll has an outcome or is idle. Partitions that have failed recently get their turns too.
fn poll_without_waiting<C: Pollable>(client: &mut C, bound: Option<&FetchBound>) -> Result<PollOutcome<C::Records>> {
    client.fetcher().round_robin.begin_attempt(FailedPartitions::Retry);
    loop {
        match client.poll_once(bound)? {
            FetchOutcome::Records(records) => return Ok(PollOutcome::Records(records)),
            FetchOutcome::BoundReached => return Ok(PollOutcome::BoundReached),
            FetchOutcome::Retry => {}
            FetchOutcome::Idle => return Ok(PollOutcome::NoRecordsYet),
        }
    }
}

/// Raises the fetcher's signal on topic changes and at shutdown, until it is dropped.
struct NodeListener {
    /// The assignment's change counter at the time of registration. The listener is stale once it advances.
    revision: u64,
    _guard: NodeListenerGuard,
}
