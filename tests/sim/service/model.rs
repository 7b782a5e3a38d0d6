//! What the service may do with its orders, and what it must have done in the end.
//!
//! A reset starts a new *pass* over a partition. The group must process each order from the start of its last pass. An
//! owner from an earlier pass keeps handling orders until it learns of the reset, but its work counts for nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Identifies a member of the service. It stays the same if the member opens a new consumer.
pub(super) type MemberId = u32;

#[derive(Clone, Copy, Debug)]
pub(super) struct Order {
    pub(super) partition: u32,
    pub(super) offset: u64,
    pub(super) key: u32,
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "offset {} of partition {}", self.offset, self.partition)
    }
}

/// How a member has come to own a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Assigner {
    /// After a reset, the group revokes the partition and assigns it again.
    Group,
    /// After a reset, the consumer may move to the new offset without any notice.
    Application,
}

pub(super) struct Model {
    partitions: Vec<Partition>,
    reset_count: usize,
}

#[derive(Default)]
struct Partition {
    /// Indexed by offset.
    orders: Vec<OrderState>,
    keys: BTreeMap<u32, KeyState>,
    /// The keys for which a concurrent handler is running.
    busy_keys: BTreeSet<u32>,
    owner: Option<Owner>,
    pass: Pass,
}

struct OrderState {
    /// The offset of the key's previous order.
    previous: Option<u64>,
    /// How many more times a handler fails on this order.
    failures_left: u64,
    /// The number of passes in which a transaction has committed this order.
    expected_invoices: u32,
}

#[derive(Default)]
struct KeyState {
    last_sent: Option<u64>,
    /// The service's result: the offset of the order that took effect last.
    value: Option<u64>,
}

struct Owner {
    member: MemberId,
    assigner: Assigner,
    /// Whether the member reads from a position of the current pass.
    is_current: bool,
    /// The offsets of the resets since the assignment.
    reset_offsets: Vec<u64>,
    /// The offset of each key's last order that this owner has finished.
    finished: BTreeMap<u32, u64>,
}

#[derive(Default)]
struct Pass {
    start: u64,
    /// The highest committed offset that the operator has seen.
    committed: u64,
    first_unprocessed: u64,
    /// The processed orders after `first_unprocessed`.
    processed_early: BTreeSet<u64>,
}

impl Pass {
    fn is_unprocessed(&self, offset: u64) -> bool {
        offset >= self.first_unprocessed && !self.processed_early.contains(&offset)
    }

    fn mark_processed(&mut self, offset: u64) {
        if offset > self.first_unprocessed {
            self.processed_early.insert(offset);
        } else if offset == self.first_unprocessed {
            self.first_unprocessed += 1;
            while self.processed_early.remove(&self.first_unprocessed) {
                self.first_unprocessed += 1;
            }
        }
    }
}

/// The producer and the operator.
impl Model {
    pub(super) fn new(partition_count: u32) -> Self {
        Self { partitions: (0..partition_count).map(|_| Partition::default()).collect(), reset_count: 0 }
    }

    pub(super) fn partition_count(&self) -> u32 {
        self.partitions.len() as u32
    }

    pub(super) fn order_count(&self) -> usize {
        self.partitions.iter().map(|partition| partition.orders.len()).sum()
    }

    pub(super) const fn reset_count(&self) -> usize {
        self.reset_count
    }

    pub(super) fn end(&self, partition: u32) -> u64 {
        self.partitions[partition as usize].orders.len() as u64
    }

    pub(super) fn first_unprocessed(&self, partition: u32) -> u64 {
        self.partitions[partition as usize].pass.first_unprocessed
    }

    /// Adds an order on which a handler fails `failures` times.
    pub(super) fn add_order(&mut self, partition: u32, key: u32, failures: u64) -> Order {
        let offset = self.end(partition);
        let state = &mut self.partitions[partition as usize];
        let previous = state.keys.entry(key).or_default().last_sent.replace(offset);
        state.orders.push(OrderState { previous, failures_left: failures, expected_invoices: 0 });
        Order { partition, offset, key }
    }

    /// Records a reset that has returned `Ok`.
    pub(super) fn reset(&mut self, partition: u32, offset: u64) {
        self.reset_count += 1;
        let state = &mut self.partitions[partition as usize];
        state.pass = Pass { start: offset, committed: offset, first_unprocessed: offset, ..Pass::default() };
        if let Some(owner) = &mut state.owner {
            owner.is_current = false;
            owner.reset_offsets.push(offset);
        }
    }

    /// Checks that the committed offset has moved only forwards since the last reset, and only over processed orders.
    pub(super) fn observe_commit(&mut self, partition: u32, offset: u64) {
        let pass = &mut self.partitions[partition as usize].pass;
        assert!(
            (pass.committed..=pass.first_unprocessed).contains(&offset),
            "wrong commit: partition {partition} is committed at {offset}, but {pass}"
        );
        pass.committed = offset;
    }

    pub(super) fn is_caught_up(&self) -> bool {
        self.partitions.iter().all(|partition| partition.pass.committed == partition.orders.len() as u64)
    }
}

/// The members.
impl Model {
    pub(super) fn assign(&mut self, member: MemberId, partition: u32, assigner: Assigner) {
        let owner = Owner { member, assigner, is_current: true, reset_offsets: Vec::new(), finished: BTreeMap::new() };
        self.partitions[partition as usize].owner = Some(owner);
    }

    pub(super) fn release(&mut self, member: MemberId, partition: u32) {
        self.partitions[partition as usize].owner.take_if(|owner| owner.member == member);
    }

    /// Checks that `member` owns the order's partition. Returns `false` if it has yet to learn of a reset.
    pub(super) fn check_owner(&mut self, member: MemberId, order: Order) -> bool {
        let state = &mut self.partitions[order.partition as usize];
        let Some(owner) = &mut state.owner else { panic!("no owner: member {member} handles {order}") };
        assert!(owner.member == member, "two owners: member {member} handles {order}, of member {}", owner.member);
        if owner.assigner == Assigner::Application && owner.reset_offsets.contains(&order.offset) {
            owner.is_current |= order.offset == state.pass.start;
            owner.finished.clear();
        }
        owner.is_current
    }

    /// Returns whether the handler fails on this attempt.
    pub(super) fn take_failure(&mut self, order: Order) -> bool {
        let failures_left = &mut self.partitions[order.partition as usize].orders[order.offset as usize].failures_left;
        let fails = *failures_left > 0;
        *failures_left = failures_left.saturating_sub(1);
        fails
    }

    /// Checks that no other handler is running for the order's key, in any member.
    pub(super) fn lock_key(&mut self, order: Order) {
        let was_free = self.partitions[order.partition as usize].busy_keys.insert(order.key);
        assert!(was_free, "two handlers: {order} is returned while a handler has its key {}", order.key);
    }

    pub(super) fn unlock_key(&mut self, order: Order) {
        self.partitions[order.partition as usize].busy_keys.remove(&order.key);
    }

    /// Makes `order` the value of its key, outside a transaction, and checks that it is the key's turn.
    pub(super) fn apply(&mut self, member: MemberId, order: Order) {
        let is_current = self.check_owner(member, order);
        let Partition { orders, keys, owner, pass, .. } = &mut self.partitions[order.partition as usize];
        keys.get_mut(&order.key).unwrap().value = Some(order.offset);
        if let Some(earlier) = owner.as_mut().unwrap().finished.insert(order.key, order.offset) {
            assert!(earlier < order.offset, "key order: member {member} handles {order} after offset {earlier}");
        }
        if !is_current {
            return;
        }
        assert!(order.offset >= pass.committed, "repeated order: member {member} handles {order}, but {pass}");
        if let Some(previous) = orders[order.offset as usize].previous {
            assert!(!pass.is_unprocessed(previous), "key order: member {member} handles {order} before {previous}");
        }
        pass.mark_processed(order.offset);
    }

    /// Records the input of a committed transaction. Only an order that continues its pass explains an invoice. Returns
    /// the number of the other orders, for which [`Self::check_invoices`] will fail.
    pub(super) fn commit_transaction(&mut self, input: &[Order]) -> usize {
        let mut unexplained = 0;
        for order in input {
            let state = &mut self.partitions[order.partition as usize];
            if order.offset == state.pass.first_unprocessed {
                state.pass.mark_processed(order.offset);
                state.orders[order.offset as usize].expected_invoices += 1;
            } else {
                unexplained += 1;
            }
        }
        unexplained
    }
}

/// The checks at the end.
impl Model {
    /// Checks the number of invoices for each order, and makes each key's last invoice its value.
    pub(super) fn check_invoices(&mut self, invoices: &[Order]) {
        let mut counts: Vec<_> = self.partitions.iter().map(|partition| vec![0; partition.orders.len()]).collect();
        for order in invoices {
            counts[order.partition as usize][order.offset as usize] += 1;
            self.partitions[order.partition as usize].keys.get_mut(&order.key).unwrap().value = Some(order.offset);
        }
        for (index, (partition, counts)) in self.partitions.iter().zip(counts).enumerate() {
            let expected = |offset: usize| partition.orders[offset].expected_invoices;
            let wrong: Vec<_> = (0..counts.len()).filter(|offset| counts[*offset] != expected(*offset)).collect();
            if let Some(&worst) = wrong.iter().max_by_key(|offset| counts[**offset]) {
                panic!(
                    "wrong counts: {} orders of partition {index}; offset {worst} is billed {} times instead of {}",
                    wrong.len(),
                    counts[worst],
                    expected(worst)
                );
            }
        }
    }

    /// Checks that each key has the value of its last order, unless that order precedes the last pass.
    pub(super) fn check_last_values(&self) {
        for Partition { keys, pass, .. } in &self.partitions {
            for (key, KeyState { last_sent, value }) in keys {
                let is_in_pass = *last_sent >= Some(pass.start);
                assert!(!is_in_pass || value == last_sent, "old value: key {key} ends at {value:?}, not {last_sent:?}");
            }
        }
    }
}

impl fmt::Display for Pass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { start, committed, first_unprocessed, .. } = self;
        write!(f, "the group began at {start}, has committed {committed}, and has processed up to {first_unprocessed}")
    }
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, Partition { orders, pass, .. }) in self.partitions.iter().enumerate() {
            write!(f, "partition {index} ends at {}, and {pass}. ", orders.len())?;
        }
        Ok(())
    }
}
