//! Fan-out: four consumer groups read the same stream of payments independently.
//!
//! ```text
//! cargo run --release --example fan_out
//! ```
//!
//! The warehouse loader stops for a day, which does not affect the other groups. The lag monitor warns that its unread
//! payments are nearing the retention limit. The loader then restarts and catches up while new payments keep arriving.
//! A `ManualClock` advances two minutes per step, so the day passes in seconds.

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::{Consumer, Durability, Log, Producer, Record, Retention, Timestamp, TopicConfig};

type AppResult<T> = Result<T, Box<dyn std::error::Error>>;

const TOPIC: &str = "payments";
pub(crate) const GROUPS: [&str; 4] = ["fraud-check", "ledger", "warehouse-loader", "dashboard"];
/// The index of the warehouse loader in `GROUPS`.
const LOADER: usize = 2;
const ACCOUNTS: usize = 500;
/// Each commit waits for the disk, and a simulated day has few real seconds. Lag counts from the last commit.
const COMMIT_INTERVAL: Duration = Duration::from_mins(20);

const STEP: Duration = Duration::from_secs(120);
const STEPS_PER_HOUR: u32 = 30;
const OUTAGE_STEPS: u32 = 24 * STEPS_PER_HOUR;
const PRODUCED_PER_STEP: usize = 120;
/// A backlog shrinks at five times the produce rate, so catching up takes a fifth of the outage.
const MAX_CONSUMED_PER_STEP: usize = 6 * PRODUCED_PER_STEP;

fn main() -> ExitCode {
    if let Err(error) = run() {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run() -> AppResult<()> {
    let directory = tempfile::tempdir()?;
    let mut simulation = Simulation::start(directory.path())?;
    let catch_up = simulation.run_outage()?;
    simulation.check_deliveries()?;
    simulation.log.close()?;
    println!(
        "verified: {} payments delivered to {} groups, none lost or duplicated, in order per account; \
         catching up took {catch_up:.3} of the 24 h outage",
        simulation.published,
        GROUPS.len()
    );
    Ok(())
}

pub(crate) struct Simulation {
    pub(crate) log: Log,
    clock: Arc<ManualClock>,
    producer: Producer,
    groups: Vec<Group>,
    published: usize,
    steps: u32,
}

impl Simulation {
    pub(crate) fn start(directory: &Path) -> AppResult<Self> {
        // Without background threads, the log does its periodic work only when `tick` is called.
        let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
        let log = Log::builder(directory).clock(clock.clone()).background_threads(false).open()?;
        let config = TopicConfig::new()
            .partitions(8)
            .retention(Retention::forever().age(Duration::from_hours(30)))
            .max_segment_age(Some(Duration::from_hours(1)))
            .durability(Durability::Os); // This example does not need to survive power loss.
        log.create_topic(TOPIC, config)?;

        let producer = log.producer().open()?;
        let mut groups = Vec::new();
        for name in GROUPS {
            let mut group = Group { name, consumer: None, received: Vec::new(), allowance: 0 };
            group.start(&log)?;
            groups.push(group);
        }
        Ok(Self { log, clock, producer, groups, published: 0, steps: 0 })
    }

    /// Stops the loader for a day. Returns the time that it needs to catch up, as a fraction of that day.
    pub(crate) fn run_outage(&mut self) -> AppResult<f64> {
        // The monitor runs until it is dropped.
        let _monitor = self.log.lag_monitor().on_alert(|alert| println!("ALERT: {alert}")).start()?;
        self.run_for(STEPS_PER_HOUR)?;

        println!("the loader stops");
        self.groups[LOADER].stop()?;
        self.run_for(OUTAGE_STEPS)?;

        println!("the loader restarts");
        self.groups[LOADER].start(&self.log)?;
        let mut catch_up_steps = 0;
        while self.groups[LOADER].received.len() < self.published {
            if catch_up_steps == OUTAGE_STEPS {
                return Err("the loader did not catch up within a day".into());
            }
            self.step()?;
            catch_up_steps += 1;
        }

        println!("the loader has caught up");
        self.run_for(STEPS_PER_HOUR)?;
        for group in &mut self.groups {
            group.stop()?;
        }
        Ok(f64::from(catch_up_steps) / f64::from(OUTAGE_STEPS))
    }

    fn run_for(&mut self, steps: u32) -> AppResult<()> {
        for _ in 0..steps {
            self.step()?;
        }
        Ok(())
    }

    /// Advances the clock, publishes payments and lets every group consume. Each payment is just its number.
    fn step(&mut self) -> AppResult<()> {
        self.steps += 1;
        self.clock.advance(STEP);
        for _ in 0..PRODUCED_PER_STEP {
            let account = format!("account-{}", self.published % ACCOUNTS);
            let _ = self.producer.send(TOPIC, Record::new(&self.published.to_string()).key(&account))?;
            self.published += 1;
        }
        self.producer.flush()?;
        self.log.tick();
        for group in &mut self.groups {
            group.consume()?;
        }
        if self.steps.is_multiple_of(3 * STEPS_PER_HOUR) {
            self.print_lag()?;
        }
        Ok(())
    }

    fn print_lag(&self) -> AppResult<()> {
        print!("lag after {:>2} h:", self.steps / STEPS_PER_HOUR);
        for name in GROUPS {
            let lag = self.log.lag(name)?;
            print!("   {name} {:>5}", lag.total.records);
        }
        println!();
        Ok(())
    }

    /// Checks that every group received each account's payments once and in order.
    pub(crate) fn check_deliveries(&self) -> AppResult<()> {
        let expected = sorted_by_account((0..self.published).collect());
        for group in &self.groups {
            if sorted_by_account(group.received.clone()) != expected {
                return Err(format!("{} lost, duplicated or reordered payments", group.name).into());
            }
        }
        Ok(())
    }
}

/// The sort is stable, so it keeps the order of each account's payments.
fn sorted_by_account(mut payments: Vec<usize>) -> Vec<usize> {
    payments.sort_by_key(|payment| payment % ACCOUNTS);
    payments
}

/// A consumer group with one member and a limited throughput.
struct Group {
    name: &'static str,
    /// `None` while the group is stopped.
    consumer: Option<Consumer>,
    received: Vec<usize>,
    /// The number of payments that the group may have received by the end of the current step.
    allowance: usize,
}

impl Group {
    /// Starts a consumer, which resumes from the group's committed offsets.
    fn start(&mut self, log: &Log) -> AppResult<()> {
        let consumer =
            log.consumer(self.name).subscribe([TOPIC]).auto_commit(COMMIT_INTERVAL).max_bytes(4096).open()?;
        self.consumer = Some(consumer);
        Ok(())
    }

    /// Commits the last poll, and closes the consumer.
    fn stop(&mut self) -> AppResult<()> {
        if let Some(mut consumer) = self.consumer.take() {
            consumer.commit()?;
            consumer.close()?;
        }
        Ok(())
    }

    /// Polls until the group has caught up or used its allowance.
    fn consume(&mut self) -> AppResult<()> {
        let Some(consumer) = &mut self.consumer else { return Ok(()) };
        self.allowance += MAX_CONSUMED_PER_STEP;
        while self.received.len() < self.allowance {
            let records = consumer.try_poll()?;
            if records.is_empty() {
                // Idle time cannot be saved for later.
                self.allowance = self.received.len();
                break;
            }
            for record in &records {
                let payment = record.value_str().unwrap_or_default().parse()?;
                self.received.push(payment);
            }
        }
        Ok(())
    }
}
