//! Generates payments with per-account sequence numbers, so that consumers can detect loss, duplication and reordering.

use std::collections::BTreeMap;

use taffrail::Record;
use taffrail::record::RecordView;

use crate::program::AppResult;

const ACCOUNTS: u64 = 500;

/// Generates payments and tracks the last sequence number of each account.
pub(crate) struct PaymentGenerator {
    rng_state: u64,
    count: u64,
    last_sequence_by_account: BTreeMap<String, u64>,
}

pub(crate) struct Payment {
    account: String,
    value: String,
}

impl PaymentGenerator {
    pub(crate) fn new() -> Self {
        Self { rng_state: 1, count: 0, last_sequence_by_account: BTreeMap::new() }
    }

    pub(crate) fn next(&mut self) -> Payment {
        // A linear congruential generator, whose high bits are the most random.
        self.rng_state = self.rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let account = format!("account-{}", (self.rng_state >> 33) % ACCOUNTS);
        let sequence = self.last_sequence_by_account.entry(account.clone()).or_default();
        *sequence += 1;
        self.count += 1;
        let value = format!("{{\"number\":{sequence},\"cents\":{}}}", (self.rng_state >> 40) % 100_000);
        Payment { account, value }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }
}

impl Payment {
    pub(crate) fn record(&self) -> Record<'_> {
        Record::new(&self.value).key(&self.account)
    }
}

/// Tracks the last sequence number that a group has consumed for each account.
#[derive(Default)]
pub(crate) struct ConsumedPayments {
    count: u64,
    last_sequence_by_account: BTreeMap<String, u64>,
}

impl ConsumedPayments {
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Records a payment. Fails unless it is the next one for its account.
    pub(crate) fn add(&mut self, record: &RecordView<'_>) -> AppResult<()> {
        let account = std::str::from_utf8(record.key().unwrap_or_default())?;
        let payment: serde_json::Value = serde_json::from_slice(record.value().unwrap_or_default())?;
        let sequence = payment["number"].as_u64().unwrap_or_default();
        let last = match self.last_sequence_by_account.get_mut(account) {
            Some(last) => last,
            None => self.last_sequence_by_account.entry(account.to_owned()).or_default(),
        };
        if sequence != *last + 1 {
            return Err(format!("payment {sequence} of {account} arrived after payment {last}").into());
        }
        *last = sequence;
        self.count += 1;
        Ok(())
    }

    /// Returns whether every generated payment has been consumed.
    pub(crate) fn is_complete(&self, payments: &PaymentGenerator) -> bool {
        self.last_sequence_by_account == payments.last_sequence_by_account
    }
}
