//! Decides how long a member's handler takes for each order.
//!
//! A handler keeps one speed for a period. A quick period lets the polls grow, and ends after a number of orders, so
//! usually in the middle of a poll. A slow period ends after a time. Either can also end while the member is idle.

use std::time::Duration;

use taffrail::clock::MonotonicTime;

use crate::rng::Rng;

/// A poll of 500 orders takes 250 s at this speed, and so fits the default `max_poll_interval` of 300 s.
const SLOWEST: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
enum PeriodEnd {
    AfterOrders(u64),
    At(MonotonicTime),
}

#[derive(Debug)]
pub(super) struct Speed {
    time_per_order: Duration,
    end: PeriodEnd,
}

impl Speed {
    pub(super) fn quick(rng: &mut Rng) -> Self {
        let time_per_order = Duration::from_micros(rng.pick(&[0, 0, 1, 1, 5, 200]));
        Self { time_per_order, end: PeriodEnd::AfterOrders(rng.between(500, 4_000)) }
    }

    pub(super) fn random(rng: &mut Rng, now: MonotonicTime) -> Self {
        let (time_per_order, seconds) = rng.weighted(&[
            (3, (Duration::ZERO, 0)),
            (1, (SLOWEST / 25, 10)),
            (2, (SLOWEST / 4, 330)),
            (1, (SLOWEST, 20)),
            (5, (SLOWEST, 330)),
            (2, (SLOWEST, 700)),
            (1, (SLOWEST, 2_500)),
        ]);
        if time_per_order.is_zero() {
            return Self::quick(rng);
        }
        Self { time_per_order, end: PeriodEnd::At(now.after(Duration::from_secs(seconds))) }
    }

    pub(super) fn has_ended(&self, now: MonotonicTime) -> bool {
        match self.end {
            PeriodEnd::AfterOrders(count) => count == 0,
            PeriodEnd::At(time) => now >= time,
        }
    }

    /// Counts an order towards the end of the period, and returns the time that it takes.
    pub(super) const fn take_order(&mut self) -> Duration {
        if let PeriodEnd::AfterOrders(count) = &mut self.end {
            *count -= 1;
        }
        self.time_per_order
    }
}
