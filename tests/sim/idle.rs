//! Idle periods of days and months, for a share of the seeds. They have their own random numbers.
//!
//! Some interrupt the main loop. After the run, a new log also hosts the `idle_clients`.

use std::sync::Arc;
use std::time::Duration;

use taffrail::Log;
use taffrail::clock::{Clock, ManualClock};
use taffrail::storage::MemoryStorage;

use super::idle_clients::{self, Host, WAL};
use super::rng::Rng;
use super::world::{DIRECTORY, World};

const TICK: Duration = Duration::from_millis(200);

/// Returns the source of the idle periods, if the run with this seed has any.
pub(super) fn rng_for_seed(seed: u64) -> Option<Rng> {
    (seed % 9 == 2).then(|| Rng::seeded(seed.rotate_left(16)))
}

impl World {
    pub(super) fn step_idle_periods(&mut self) {
        let Some(rng) = &mut self.idle_rng else { return };
        if !rng.one_in(40) {
            return;
        }
        let hours = rng.pick(&[25, 8 * 24, 100 * 24]);
        let jumps = rng.pick(&[1, 3]);
        self.trace.log(format_args!("all clients are idle for {hours} hours, in {jumps} jumps"));
        for _ in 0..jumps {
            self.complete_late_store_requests();
            self.advance_clock(Duration::from_secs(hours * 3_600 / jumps));
            self.log().tick();
        }
    }

    pub(super) fn run_idle_clients(&mut self) {
        let Some(rng) = &mut self.idle_rng else { return };
        let clock = Arc::new(ManualClock::at(self.clock.wall()));
        let storage = MemoryStorage::new(rng.next_seed());
        let builder = Log::builder(DIRECTORY).storage(storage.shared()).clock(clock.clone()).seed(rng.next_seed());
        let log = builder.background_threads(false).open().unwrap();
        idle_clients::run(&mut Standalone { log, clock, storage }, rng, &mut self.trace);
    }
}

struct Standalone {
    log: Log,
    clock: Arc<ManualClock>,
    storage: MemoryStorage,
}

impl Host for Standalone {
    fn log(&self) -> Log {
        self.log.clone()
    }

    fn skip(&mut self, duration: Duration) {
        self.clock.advance(duration);
        self.run_for(2 * TICK);
    }

    fn run_for(&mut self, duration: Duration) {
        for _ in 0..duration.as_millis().div_ceil(TICK.as_millis()) {
            self.clock.advance(TICK);
            self.storage.set_time(self.clock.wall());
            self.log.tick();
        }
    }

    fn poll_timeout(&mut self) -> Duration {
        // A poll that waits would take real time.
        self.run_for(TICK);
        Duration::ZERO
    }

    fn disturb(&mut self, _: &mut Rng) -> String {
        self.log.reopen_partition(WAL).unwrap();
        "the appender's partition is reopened".to_owned()
    }
}
