//! Sends a group member's offsets to a transaction.

use taffrail::Error;
use taffrail::consumer::TransactionOffsets;

use super::transactions::Fenced;
use super::txn_driver::{Request, Response};
use super::world::World;

impl World {
    /// Sends `offsets` to a random producer's transaction, beginning one if necessary. Returns the transaction's index
    /// and the result, or `None` if no transaction could begin. `has_offsets` is `true` if the model knows that
    /// `offsets` is not empty.
    pub(super) fn send_offsets_to_txn(
        &mut self,
        offsets: TransactionOffsets,
        has_offsets: bool,
    ) -> Option<(usize, taffrail::Result<()>)> {
        let actor_index = self.rng.index(self.txn_producers.len());
        if self.txn_producers[actor_index].instances.is_empty() && !self.open_instance(actor_index) {
            return None;
        }
        let instance_index = self.txn_producers[actor_index].instances.len() - 1;
        if self.txn_producers[actor_index].instances[instance_index].open_txn.is_none()
            && !self.begin_txn(actor_index, instance_index)
        {
            return None;
        }
        let instance = &mut self.txn_producers[actor_index].instances[instance_index];
        let txn_index = instance.open_txn.unwrap();
        let Response::SendOffsets(result) = instance.driver.call(Request::SendOffsets(Box::new(offsets))) else {
            panic!("expected a SendOffsets response");
        };
        let fenced = instance.fenced;
        let transaction = &mut self.model.transactions[txn_index];
        transaction.has_offsets |= has_offsets && result.is_ok();
        if let Err(error) = &result {
            transaction.has_failed = true;
            self.check_send_offsets_error(actor_index, instance_index, fenced, error);
        }
        Some((txn_index, result))
    }

    fn check_send_offsets_error(&mut self, actor_index: usize, instance_index: usize, fenced: Fenced, error: &Error) {
        let cause = match error {
            Error::TransactionAbortable { cause, .. } => (**cause).clone(),
            other => other.clone(),
        };
        match &cause {
            Error::UnknownMemberId { .. }
            | Error::FencedMemberEpoch { .. }
            | Error::StaleMemberEpoch { .. }
            | Error::FencedInstanceId { .. }
            | Error::RevokedBeforeCommit { .. } => self.trace.count("rejected commits"),
            Error::TransactionAborted if fenced != Fenced::No => {}
            cause => self.check_txn_send_error(actor_index, instance_index, cause),
        }
    }
}
