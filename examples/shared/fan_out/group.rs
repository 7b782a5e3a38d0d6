//! A consumer group with an optional throughput limit. The limit applies per *step*, in which the simulation advances
//! virtual time by two minutes.

use std::time::Duration;

use taffrail::{Consumer, Log};

use super::TOPIC;
use super::payments::{ConsumedPayments, PaymentGenerator};
use crate::program::AppResult;

/// Equal to one simulation step, so that the committed offsets, from which the lag is calculated, stay current.
const COMMIT_INTERVAL: Duration = Duration::from_secs(120);

pub(crate) struct Group {
    name: &'static str,
    member_count: usize,
    /// Payments that the whole group can process per step, or `None` for no limit.
    max_per_step: Option<u64>,
    /// Payments consumed over the limit, because polls return whole batches. They count against later steps.
    excess: u64,
    consumers: Vec<Consumer>,
    consumed: ConsumedPayments,
}

impl Group {
    pub(crate) fn new(name: &'static str, member_count: usize, max_per_step: Option<u64>) -> Self {
        Self {
            name,
            member_count,
            max_per_step,
            excess: 0,
            consumers: Vec::new(),
            consumed: ConsumedPayments::default(),
        }
    }

    pub(crate) fn name(&self) -> &'static str {
        self.name
    }

    pub(crate) fn consumed_count(&self) -> u64 {
        self.consumed.count()
    }

    pub(crate) fn is_running(&self) -> bool {
        !self.consumers.is_empty()
    }

    /// Starts the members, which share the partitions and resume from the committed offsets.
    pub(crate) fn start(&mut self, log: &Log) -> AppResult<()> {
        for _ in 0..self.member_count {
            // Auto-commit runs at this interval and whenever a partition is revoked.
            let consumer = log.consumer(self.name).subscribe([TOPIC]).auto_commit(COMMIT_INTERVAL);
            self.consumers.push(consumer.max_bytes(4096).open()?);
        }
        Ok(())
    }

    /// Closes the members, which commits their offsets.
    pub(crate) fn stop(&mut self) -> AppResult<()> {
        for consumer in self.consumers.drain(..) {
            consumer.close()?;
        }
        Ok(())
    }

    /// Polls until the group has caught up or reached its limit for this step.
    pub(crate) fn consume(&mut self) -> AppResult<()> {
        let mut budget = self.max_per_step.map_or(u64::MAX, |max| max.saturating_sub(self.excess));
        self.excess = self.max_per_step.map_or(0, |max| self.excess.saturating_sub(max));
        loop {
            let mut is_idle = true;
            for consumer in &mut self.consumers {
                if budget == 0 {
                    return Ok(());
                }
                let records = consumer.try_poll()?;
                let previous_count = self.consumed.count();
                for record in &records {
                    self.consumed.add(&record).map_err(|error| format!("{}: {error}", self.name))?;
                }
                let count = self.consumed.count() - previous_count;
                self.excess += count.saturating_sub(budget);
                budget = budget.saturating_sub(count);
                is_idle &= records.is_empty();
            }
            if is_idle {
                return Ok(());
            }
        }
    }

    /// Checks that the group consumed every payment exactly once.
    pub(crate) fn verify(&self, payments: &PaymentGenerator) -> AppResult<()> {
        if self.consumed.is_complete(payments) {
            return Ok(());
        }
        Err(format!("{} consumed {} of {} payments", self.name, self.consumed.count(), payments.count()).into())
    }
}
