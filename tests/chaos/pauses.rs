//! Measures failover pauses. The pause of a round is the longest time that the producer on the client-only node waited
//! for an acknowledgement, during the fault or the recovery.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::faults::{Fault, Round};
use crate::history::{Entry, Event};
use crate::node::{CLIENT, ELECTION_TIMEOUT, SESSION_TIMEOUT};

/// The sorted pauses, by fault and by whether it targeted the active controller.
#[derive(Default)]
pub(crate) struct Pauses(BTreeMap<(Fault, bool), Vec<Duration>>);

impl Pauses {
    /// Computes a round's pause from its history entries, stores the pause and returns it.
    pub(crate) fn add(&mut self, round: &Round, entries: &[Entry]) -> Duration {
        let pause = longest_pause(entries);
        let pauses = self.0.entry((round.fault, round.targets_controller)).or_default();
        pauses.push(pause);
        pauses.sort();
        pause
    }

    pub(crate) fn are_within_bound(&self) -> bool {
        self.worst_single_failure() <= bound()
    }

    fn worst_single_failure(&self) -> Duration {
        let single_failures = self.0.iter().filter(|((fault, _), _)| fault.is_single_failure());
        single_failures.flat_map(|(_, pauses)| pauses).copied().max().unwrap_or_default()
    }
}

impl fmt::Display for Pauses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:<28}{:>6}{:>10}{:>10}", "pause", "rounds", "median", "worst")?;
        for ((fault, targets_controller), pauses) in &self.0 {
            let name = format!("{fault:?}{}", if *targets_controller { ", controller" } else { "" });
            let [median, worst] = [pauses.len() / 2, pauses.len() - 1].map(|index| pauses[index].as_secs_f64());
            writeln!(f, "{name:<28}{:>6}{median:>8.2} s{worst:>8.2} s", pauses.len())?;
        }
        let [worst, bound] = [self.worst_single_failure(), bound()].map(|pause| pause.as_secs_f64());
        write!(f, "worst pause for a single failure: {worst:.2} s (bound: {bound:.2} s)")
    }
}

/// Returns the pause of the round that has these history entries.
pub(crate) fn longest_pause(entries: &[Entry]) -> Duration {
    let mut sent_at = BTreeMap::new();
    let mut pause = Duration::ZERO;
    for entry in entries.iter().filter(|entry| entry.node == CLIENT) {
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

/// Returns the longest pause that the failure of a single node may cause.
fn bound() -> Duration {
    SESSION_TIMEOUT + 2 * ELECTION_TIMEOUT + Duration::from_secs(1)
}
