//! Operations that run concurrently with the cleaner.

use std::thread;

use super::RoundTrigger;
use crate::clock::{Clock as _, ManualClock};
use crate::error::Error;
use crate::partition::tests::{NOW, batch, compacted, encoded_at, follower, replicate};
use crate::partition::{EarlyRemoval, Partition};
use crate::storage::MemoryStorage;
use crate::types::Offset;

#[test]
fn waiting_close_runs_before_the_next_step() {
    let partition = Partition::builder("data/t-0").storage(MemoryStorage::new(1).shared()).open().unwrap();
    let cleaner = &partition.inner.cleaner;
    thread::scope(|scope| {
        let current_step = cleaner.pause();
        scope.spawn(|| partition.clone().close().unwrap());
        while cleaner.turnstile.try_lock().is_some() {
            thread::yield_now();
        }
        drop(current_step);
        assert!(matches!(partition.compact(1), Err(Error::Closed { .. })));
    });
}

#[test]
fn log_that_is_discarded_during_planning_does_not_get_the_horizon_of_the_plan() {
    for (is_discarded, expected_horizon) in [(false, Offset(2)), (true, Offset::ZERO)] {
        let replica = follower(compacted());
        replicate(&replica, &encoded_at(batch(2), /* base */ 0, /* epoch */ 0)).unwrap();
        replica.roll().unwrap();
        replica.replication().update_high_watermark(Offset(2));
        replica.replication().set_fully_replicated_offset(Offset(2));
        let cleaner = &replica.inner.cleaner;
        let now = ManualClock::at(NOW).now();
        let trigger = RoundTrigger::Force(EarlyRemoval::Nothing);
        let plan = cleaner.plan_round(&mut cleaner.state.lock(), now, trigger).unwrap().unwrap();
        if is_discarded {
            replica.discard_log().unwrap();
        }
        cleaner.store_tombstone_horizon(&plan).unwrap();
        assert_eq!(replica.replication().tombstone_horizon(), expected_horizon);
    }
}
