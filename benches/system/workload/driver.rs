//! Paces the producer, and polls until the groups have every event.

use std::num::ParseIntError;
use std::str::FromStr;
use std::sync::OnceLock;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use anyhow::{Result, ensure};
use support::nodes::{TIMEOUT, TOPIC, send_to_each};
use taffrail::consumer::ConsumerRecords;
use taffrail::{Consumer, Log, Producer, Record};

use super::EVENT_BYTES;

pub(crate) const POLL_TIMEOUT: Duration = Duration::from_millis(50);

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
    pub(crate) duration: Duration,
}

impl Load {
    /// Returns the time at which the event with this index should be sent. Events are due on whole milliseconds, so
    /// that waiting for them costs little. A few nanoseconds keep the times apart, because they are also the keys.
    pub(crate) fn send_time(&self, index: u64, now: Duration) -> Duration {
        match self.rate {
            Rate::PerSecond(rate) => {
                Duration::from_millis(index * 1000 / u64::from(rate)) + Duration::from_nanos(index % 1000)
            }
            Rate::Unlimited => now,
        }
    }

    /// Opens a group, and waits until it has read a first record from each partition.
    pub(crate) fn open_group(&self, log: &Log, name: &str) -> Result<Consumer> {
        self.read_first_records(log.consumer(name).subscribe([TOPIC]).open()?)
    }

    pub(crate) fn read_first_records(&self, mut consumer: Consumer) -> Result<Consumer> {
        let driver = Driver { total: u64::from(self.partitions).into(), ..Driver::start(*self) };
        driver.consume(&mut consumer, |_, _| ())?;
        Ok(consumer)
    }
}

/// What the producer does when the duration of the load has passed.
#[derive(Clone, Copy)]
pub(crate) enum Ending {
    /// It sends the events that are overdue.
    CatchUp,
    /// It stops, and sends an end mark, which is a record without a key, to each partition.
    Marks,
}

/// One run of a load. All times are relative to its start.
pub(crate) struct Driver {
    load: Load,
    started: Instant,
    /// The number of records that each group must read, once it is known. It is zero if sending has failed.
    total: OnceLock<u64>,
}

impl Driver {
    pub(crate) fn start(load: Load) -> Self {
        Self { load, started: Instant::now(), total: OnceLock::new() }
    }

    pub(crate) fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Calls `publish` when each event is due, with its value, its send time and the time before waiting for that.
    /// Returns the number of events once all are acknowledged.
    pub(crate) fn produce(
        &self,
        producer: &Producer,
        ending: Ending,
        mut publish: impl FnMut(&mut [u8], Duration, Duration) -> Result<()>,
    ) -> Result<u64> {
        let mut value = [0; EVENT_BYTES];
        fastrand::Rng::with_seed(1).fill(&mut value);
        let mut sent = 0;
        let marks = loop {
            let now = self.now();
            let send_time = self.load.send_time(sent, now);
            match ending {
                Ending::CatchUp if send_time >= self.load.duration => break 0,
                Ending::Marks if now >= self.load.duration => break self.load.partitions,
                _ => thread::sleep(send_time.saturating_sub(now)),
            }
            if let Err(error) = publish(&mut value, send_time, now) {
                self.total.get_or_init(|| 0);
                return Err(error);
            }
            sent += 1;
        };
        self.total.get_or_init(|| sent + u64::from(marks));
        send_to_each(producer, marks, b"end")?;
        Ok(sent)
    }

    /// Polls for a group that has `received` records so far. Returns `None` if it has all of them.
    pub(crate) fn poll(&self, consumer: &mut Consumer, received: u64) -> Result<Option<ConsumerRecords>> {
        if self.total.get().is_some_and(|total| received >= *total) {
            return Ok(None);
        }
        let records = consumer.poll(POLL_TIMEOUT)?;
        let is_stuck = records.is_empty() && self.now() > self.load.duration + TIMEOUT;
        ensure!(!is_stuck, "the last events did not arrive");
        Ok(Some(records))
    }

    /// Reads all events of [`send_timed`] in a loop that commits after each poll. Calls `receive` with
    /// the send time of each event, and the time at which it was committed.
    pub(crate) fn consume(&self, consumer: &mut Consumer, mut receive: impl FnMut(Duration, Duration)) -> Result<()> {
        let mut received = 0;
        while let Some(records) = self.poll(consumer, received)? {
            consumer.commit()?;
            let now = self.now();
            for record in &records {
                received += 1;
                if let Some(key) = record.key() {
                    receive(decode_time(key)?, now);
                }
            }
        }
        Ok(())
    }
}

/// Sends an event whose key is its send time.
pub(crate) fn send_timed(producer: &Producer, value: &[u8], send_time: Duration) -> Result<()> {
    let key = u64::try_from(send_time.as_nanos())?.to_be_bytes();
    let _ = producer.send(TOPIC, Record::new(value).key(&key))?;
    Ok(())
}

pub(crate) fn decode_time(key: &[u8]) -> Result<Duration> {
    Ok(Duration::from_nanos(u64::from_be_bytes(key.try_into()?)))
}

pub(crate) fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
