//! Measures failover pauses, during a round's fault and its recovery.
//!
//! The pause of writes is the longest time that the producer on the client-only node waited for an acknowledgement. The
//! pause of reads is the longest time that a partition had an acknowledged record which the group had not read.

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use crate::faults::{Fault, Round};
use crate::history::{Entry, Event};
use crate::node::{CLIENT, ELECTION_TIMEOUT, MEMBER_SESSION_TIMEOUT, SESSION_TIMEOUT};

/// The pauses, by fault and by whether it targeted the active controller.
#[derive(Default)]
pub(crate) struct Pauses(BTreeMap<(Fault, bool), Vec<Pause>>);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Pause {
    pub(crate) writes: Duration,
    pub(crate) reads: Duration,
}

impl Pause {
    /// Returns the pause in `entries`. Only the producers on the nodes `writers` count.
    pub(crate) fn of(entries: &[Entry], writers: &[u32]) -> Self {
        Self { writes: longest_write_pause(entries, writers), reads: longest_read_pause(entries) }
    }

    fn worst<'a>(pauses: impl Iterator<Item = &'a Self> + Clone) -> Self {
        Self {
            writes: pauses.clone().map(|pause| pause.writes).max().unwrap_or_default(),
            reads: pauses.map(|pause| pause.reads).max().unwrap_or_default(),
        }
    }
}

impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "writes {:.2} s, reads {:.2} s", self.writes.as_secs_f64(), self.reads.as_secs_f64())
    }
}

impl Pauses {
    /// Computes a round's pause from its history entries, stores the pause and returns it.
    pub(crate) fn add(&mut self, round: &Round, entries: &[Entry]) -> Pause {
        let pause = Pause::of(entries, &[CLIENT]);
        self.0.entry((round.fault, round.targets_controller)).or_default().push(pause);
        pause
    }

    pub(crate) fn are_within_bound(&self) -> bool {
        let worst = self.worst_single_failure();
        worst.writes <= bound().writes && worst.reads <= bound().reads
    }

    fn worst_single_failure(&self) -> Pause {
        let single_failures = self.0.iter().filter(|((fault, _), _)| fault.is_single_failure());
        Pause::worst(single_failures.flat_map(|(_, pauses)| pauses))
    }
}

impl fmt::Display for Pauses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<28}{:>6}  worst pause", "fault", "rounds")?;
        for ((fault, targets_controller), pauses) in &self.0 {
            let name = format!("{fault:?}{}", if *targets_controller { ", controller" } else { "" });
            writeln!(f, "{name:<28}{:>6}  {}", pauses.len(), Pause::worst(pauses.iter()))?;
        }
        write!(f, "worst pause for a single failure: {} (bound: {})", self.worst_single_failure(), bound())
    }
}

fn longest_write_pause(entries: &[Entry], writers: &[u32]) -> Duration {
    let mut sent_at = BTreeMap::new();
    let mut pause = Duration::ZERO;
    for entry in entries.iter().filter(|entry| writers.contains(&entry.node)) {
        match entry.event {
            Event::Sending { id, .. } => {
                sent_at.insert(id, entry.time);
            }
            Event::Acknowledged { id, .. } => {
                pause = pause.max(entry.time - sent_at.remove(&id).unwrap_or(entries[0].time));
            }
            _ => {}
        }
    }
    pause
}

fn longest_read_pause(entries: &[Entry]) -> Duration {
    // For each partition, the acknowledgement times of the unread records by offset, and the highest offset read.
    let mut unread: BTreeMap<u32, BTreeMap<u64, Instant>> = BTreeMap::new();
    let mut last_read = BTreeMap::new();
    let mut pause = Duration::ZERO;
    for entry in entries {
        match entry.event {
            Event::Acknowledged { partition, offset, .. } if last_read.get(&partition) < Some(&offset) => {
                unread.entry(partition).or_default().insert(offset, entry.time);
            }
            Event::Polled { partition, offset, .. } => {
                last_read.insert(partition, offset);
                unread.entry(partition).or_default().retain(|unread_offset, _| *unread_offset > offset);
            }
            _ => {}
        }
        for acknowledged_at in unread.values().filter_map(|records| records.values().next()) {
            pause = pause.max(entry.time - *acknowledged_at);
        }
    }
    pause
}

/// Returns the longest pause that the failure of a single node may cause. If that node was the group's coordinator, the
/// session of its own member starts again after the failover.
fn bound() -> Pause {
    let writes = SESSION_TIMEOUT + 2 * ELECTION_TIMEOUT + Duration::from_secs(1);
    Pause { writes, reads: writes + MEMBER_SESSION_TIMEOUT + Duration::from_secs(2) }
}
