//! Runs the `service` on a log of its own after the main run, for a quarter of the seeds.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock, MonotonicTime};
use taffrail::storage::MemoryStorage;
use taffrail::{Log, Timestamp};

use super::hooked_storage::{HookPoint, HookedStorage};
use super::rng::Rng;
use super::service::{self, Host};
use super::trace::Trace;
use super::world::DIRECTORY;

/// The log takes a longer step of its clock for a pause of the process.
const MAX_STEP: Duration = Duration::from_secs(1);

pub(super) fn run(seed: u64, trace: &mut Trace) {
    if seed % 4 != 3 {
        return;
    }
    let mut rng = Rng::seeded(seed.rotate_left(40));
    let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
    let storage = HookedStorage::new(MemoryStorage::new(rng.next_seed()).shared());
    // Polls grow only if commits take time.
    let sync_time = Duration::from_millis(rng.pick(&[1, 5, 20]));
    let disk_clock = Arc::clone(&clock);
    storage.set_hook(HookPoint::BeforeSync, move |_| {
        disk_clock.advance(sync_time);
        Ok(())
    });
    let builder = Log::builder(DIRECTORY).storage(storage.shared()).clock(clock.clone()).seed(rng.next_seed());
    let log = builder.background_threads(false).open().unwrap();
    service::run(&Standalone { log, clock }, &mut rng, trace);
}

struct Standalone {
    log: Log,
    clock: Arc<ManualClock>,
}

impl Host for Standalone {
    fn log(&self, _: &mut Rng) -> Log {
        self.log.clone()
    }

    fn now(&self) -> MonotonicTime {
        self.clock.monotonic()
    }

    fn run_for(&self, duration: Duration) {
        let deadline = self.now().after(duration);
        while self.now() < deadline {
            self.clock.advance(deadline.since(self.now()).min(MAX_STEP));
            self.log.tick();
        }
    }

    fn disturb(&self, _: &mut Rng) -> String {
        self.clock.advance(2 * MAX_STEP);
        "the process is paused for a moment".to_owned()
    }
}
