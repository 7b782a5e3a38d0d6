//! Simulates one payment stream and four consumer groups in virtual time. One group, the warehouse loader, stops for a
//! day and then catches up.

mod group;
mod payments;
pub(crate) mod table;

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use taffrail::clock::{Clock, ManualClock};
use taffrail::config::{Durability, GroupConfig, Retention};
use taffrail::lag::LagMonitor;
use taffrail::{Log, Producer, Timestamp, TopicConfig};

use crate::program::AppResult;
use group::Group;
use payments::PaymentGenerator;

pub(crate) const TOPIC: &str = "payments";
const PARTITIONS: u32 = 8;
/// Virtual time per step.
const STEP: Duration = Duration::from_secs(120);
/// One payment per second.
const PAYMENTS_PER_STEP: u64 = 120;
/// The loader's throughput as a multiple of the produce rate.
const LOADER_SPEEDUP: u64 = 6;
const OUTAGE: Duration = Duration::from_secs(24 * 3600);
/// Period of normal operation before the outage and after the catch-up.
const STEADY_PERIOD: Duration = Duration::from_secs(3600);
/// Six hours longer than the outage, so that the loader restarts before its unread payments are deleted.
const RETENTION: Duration = Duration::from_secs(30 * 3600);
/// Steps between updates of the lag table.
const STEPS_PER_FRAME: u64 = 5;
const LOADER: &str = "warehouse-loader";

/// The log with its producer and consumer groups.
pub(crate) struct Simulation {
    log: Log,
    clock: Arc<ManualClock>,
    producer: Producer,
    payments: PaymentGenerator,
    groups: Vec<Group>,
    steps: u64,
    alerts: Receiver<String>,
    /// Takes the samples from which the lag table's rates are calculated.
    _monitor: LagMonitor,
    /// The duration of each catch-up as a fraction of the outage.
    catch_up_ratios: Vec<f64>,
}

impl Simulation {
    pub(crate) fn start(directory: &Path) -> AppResult<Self> {
        let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
        let log =
            Log::builder(directory).clock(clock.clone()).background_threads(false).groups(GroupConfig::new()).open()?;
        // Skip fsyncs, since this example does not need to survive power loss.
        let config = TopicConfig::new().partitions(PARTITIONS).durability(Durability::Os);
        let config =
            config.retention(Retention::forever().age(RETENTION)).max_segment_age(Some(Duration::from_secs(3600)));
        log.create_topic(TOPIC, config)?;
        let (sender, alerts) = channel();
        let monitor = log.monitor().window(Duration::from_secs(1200)).on_alert(move |alert| {
            drop(sender.send(alert.to_string()));
        });
        let monitor = monitor.start()?;
        let producer = log.producer().open()?;
        let groups =
            [("fraud-check", 2, None), ("ledger", 1, None), (LOADER, 2, Some(LOADER_SPEEDUP)), ("dashboard", 1, None)];
        let groups = groups
            .map(|(name, members, speed)| Group::new(name, members, speed.map(|speed| speed * PAYMENTS_PER_STEP)));
        let (payments, steps) = (PaymentGenerator::new(), 0);
        let mut simulation = Self {
            log,
            clock,
            producer,
            payments,
            groups: groups.into(),
            steps,
            alerts,
            _monitor: monitor,
            catch_up_ratios: Vec::new(),
        };
        for group in &mut simulation.groups {
            group.start(&simulation.log)?;
        }
        Ok(simulation)
    }

    /// Stops the loader for a day, then runs until it has caught up.
    pub(crate) fn run_outage(&mut self, mut render: impl FnMut(&Self) -> AppResult<()>) -> AppResult<()> {
        self.run_for(STEADY_PERIOD, &mut render)?;
        self.loader().stop()?;
        self.run_for(OUTAGE, &mut render)?;
        let log = self.log.clone();
        self.loader().start(&log)?;
        let restarted_at = self.clock.monotonic();
        while self.loader().consumed_count() < self.payments.count() {
            self.run_for(STEP, &mut render)?;
            if self.clock.monotonic().since(restarted_at) > OUTAGE {
                return Err("the loader failed to catch up".into());
            }
        }
        self.catch_up_ratios.push(self.clock.monotonic().since(restarted_at).as_secs_f64() / OUTAGE.as_secs_f64());
        self.run_for(STEADY_PERIOD, &mut render)
    }

    fn run_for(&mut self, duration: Duration, render: &mut impl FnMut(&Self) -> AppResult<()>) -> AppResult<()> {
        for _ in 0..duration.as_secs() / STEP.as_secs() {
            self.step()?;
            if self.steps.is_multiple_of(STEPS_PER_FRAME) {
                render(self)?;
            }
        }
        Ok(())
    }

    /// Advances the clock by [`STEP`], produces payments and lets every group consume.
    fn step(&mut self) -> AppResult<()> {
        self.steps += 1;
        self.clock.advance(STEP);
        for _ in 0..PAYMENTS_PER_STEP {
            let payment = self.payments.next();
            self.producer.send(TOPIC, payment.record())?;
        }
        self.producer.flush()?;
        self.log.tick();
        for group in &mut self.groups {
            group.consume()?;
        }
        Ok(())
    }

    /// Returns whether a running group lags by more than the loader can consume in one step.
    fn is_catching_up(&self) -> bool {
        self.groups.iter().any(|group| {
            group.is_running() && group.consumed_count() + LOADER_SPEEDUP * PAYMENTS_PER_STEP < self.payments.count()
        })
    }

    fn loader(&mut self) -> &mut Group {
        self.groups.iter_mut().find(|group| group.name() == LOADER).expect("the loader group is created at startup")
    }

    /// Checks the delivered payments, catch-up times and committed offsets. Returns a summary line.
    pub(crate) fn verify(mut self) -> AppResult<String> {
        for group in &mut self.groups {
            group.consume()?;
            group.stop()?;
            group.verify(&self.payments)?;
        }
        // The loader consumes at six times the produce rate, so its backlog shrinks at five times that rate. Catching
        // up therefore takes a fifth of the outage. Allow 5% deviation.
        if let Some(ratio) = self.catch_up_ratios.iter().find(|ratio| (*ratio - 0.2).abs() > 0.2 * 0.05) {
            return Err(format!("catching up took {ratio:.3} of the outage, expected 0.2").into());
        }
        for group in &self.groups {
            let lag = self.log.lag(group.name())?.total;
            if lag.records != 0 {
                return Err(format!("{} still has a lag of {} payments", group.name(), lag.records).into());
            }
        }
        self.log.close()?;
        let ratios: Vec<_> = self.catch_up_ratios.iter().map(|ratio| format!("{ratio:.3}")).collect();
        Ok(format!(
            "verified: {} payments delivered to {} groups, none lost or duplicated, in order per account; \
                 catching up took {} of the 24 h outage",
            self.payments.count(),
            self.groups.len(),
            ratios.join(", ")
        ))
    }
}
