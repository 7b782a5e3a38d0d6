//! The producer and the consumers of one row.

use std::num::ParseIntError;
use std::str::FromStr;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use taffrail::{Consumer, Producer, Record, TopicConfig};

use crate::deployment::Deployment;
use crate::memory::touch_free_memory;
use crate::{BenchResult, EVENT_BYTES};

pub(crate) const TOPIC: &str = "events";
const WARM_UP: Duration = Duration::from_secs(1);
/// An estimate of the most that three replicas write together.
const MAX_BYTES_PER_SECOND: u64 = 1_700_000_000;
const POLL_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rate {
    PerSecond(u32),
    Unlimited,
}

impl FromStr for Rate {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "unlimited" => Ok(Self::Unlimited),
            number => Ok(Self::PerSecond(number.parse()?)),
        }
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PerSecond(events) => events.fmt(f),
            Self::Unlimited => f.write_str("unlimited"),
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) rate: Rate,
    pub(crate) partitions: u32,
    pub(crate) groups: usize,
    pub(crate) duration: Duration,
}

pub(crate) struct Outcome {
    /// The rate of the slowest client, which is the producer or a group.
    pub(crate) events_per_second: f64,
    pub(crate) p50: Duration,
    pub(crate) p99: Duration,
    /// CPU time divided by elapsed time.
    pub(crate) cores: f64,
}

/// The records that one group received in the measured time.
#[derive(Default)]
struct Received {
    /// The number of events polled in that time.
    events: u32,
    /// The latencies of the events sent in that time.
    latencies: Vec<Duration>,
}

impl Load {
    pub(crate) fn run(self, deployment: &mut Deployment) -> BenchResult<Outcome> {
        let (producer, mut consumers) = self.open_clients(deployment)?;
        // The host pauses the machine when it takes unused memory back, which would dominate a paced row's latency.
        if self.rate == Rate::Unlimited {
            touch_free_memory(MAX_BYTES_PER_SECOND * (WARM_UP + self.duration).as_secs())?;
        }
        let total = OnceLock::new();
        let started = Instant::now();
        thread::scope(|scope| {
            let sender = scope.spawn(|| {
                let result = self.produce(&producer, started, &total);
                // After an error, this stops the consumers.
                total.get_or_init(|| 0);
                result
            });
            let mut receivers = Vec::new();
            for consumer in &mut consumers {
                receivers.push(scope.spawn(|| self.consume(consumer, started, &total)));
            }

            thread::sleep(WARM_UP);
            let cpu_before = deployment.cpu_seconds()?;
            let measured_from = Instant::now();
            thread::sleep(self.duration);
            let cores = (deployment.cpu_seconds()? - cpu_before) / measured_from.elapsed().as_secs_f64();

            let mut events = sender.join().map_err(|_| "the producer panicked")??;
            let mut latencies = Vec::new();
            for receiver in receivers {
                let received = receiver.join().map_err(|_| "a consumer panicked")??;
                events = events.min(received.events);
                latencies.extend(received.latencies);
            }
            latencies.sort_unstable();
            let percentile = |percent: usize| latencies.get(latencies.len() * percent / 100).copied();
            Ok(Outcome {
                events_per_second: f64::from(events) / self.duration.as_secs_f64(),
                p50: percentile(50).unwrap_or_default(),
                p99: percentile(99).unwrap_or_default(),
                cores,
            })
        })
    }

    /// Creates the topic, and passes one event through each partition to each group.
    fn open_clients(self, deployment: &Deployment) -> BenchResult<(Producer, Vec<Consumer>)> {
        let log = deployment.client_node(0);
        log.create_topic(TOPIC, TopicConfig::new().partitions(self.partitions))?;
        let producer = log.producer().open()?;
        for partition in 0..self.partitions {
            producer.send(TOPIC, Record::new("first").partition(partition))?;
        }
        producer.flush()?;

        let mut consumers = Vec::new();
        for group in 1..=self.groups {
            let name = format!("group-{group}");
            let mut consumer = deployment.client_node(group).consumer(name.as_str()).subscribe([TOPIC]).open()?;
            let mut received = 0;
            while received < self.partitions as usize {
                received += consumer.poll(POLL_TIMEOUT)?.len();
            }
            consumers.push(consumer);
        }
        Ok((producer, consumers))
    }

    /// Sends events whose keys are their send times, and sets `total` to their number. Returns the number that was sent
    /// in the measured time.
    fn produce(self, producer: &Producer, started: Instant, total: &OnceLock<u32>) -> BenchResult<u32> {
        let mut value = [0; EVENT_BYTES];
        fastrand::Rng::with_seed(1).fill(&mut value);
        let mut sent = 0;
        let mut measured = 0;
        loop {
            let now = started.elapsed();
            let send_time = match self.rate {
                Rate::PerSecond(rate) => Duration::from_secs(1) * sent / rate,
                Rate::Unlimited => now,
            };
            if send_time >= WARM_UP + self.duration {
                break;
            }
            thread::sleep(send_time.saturating_sub(now));
            let key = u64::try_from(send_time.as_nanos())?.to_be_bytes();
            producer.send(TOPIC, Record::new(&value).key(&key))?;
            sent += 1;
            if self.is_measured(now) {
                measured += 1;
            }
        }
        producer.flush()?;
        total.get_or_init(|| sent);
        Ok(measured)
    }

    /// Polls until the group has every event.
    fn consume(self, consumer: &mut Consumer, started: Instant, total: &OnceLock<u32>) -> BenchResult<Received> {
        let mut received = Received::default();
        let mut count = 0;
        while count < *total.get().unwrap_or(&u32::MAX) {
            let records = consumer.poll(POLL_TIMEOUT)?;
            let now = started.elapsed();
            for record in &records {
                let key = record.key().unwrap_or_default().try_into()?;
                let send_time = Duration::from_nanos(u64::from_be_bytes(key));
                count += 1;
                if self.is_measured(now) {
                    received.events += 1;
                }
                if self.is_measured(send_time) {
                    received.latencies.push(now.saturating_sub(send_time));
                }
            }
        }
        Ok(received)
    }

    fn is_measured(self, time: Duration) -> bool {
        (WARM_UP..WARM_UP + self.duration).contains(&time)
    }
}
