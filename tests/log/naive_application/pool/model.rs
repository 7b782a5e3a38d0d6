//! What the guide promises to a service with concurrent handlers, and the store that these handlers write to.
//!
//! A job is *waiting* until a handler finishes it, and is then *done*. No commit may pass a waiting job, and no poll
//! may return a done one. A fault or a seek can make a job *optional*, which allows both.
//!
//! A fault or a seek also makes pending records *stale*. A handler that finishes a stale record may write an old value.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use taffrail::clock::MonotonicTime;

const MIN_BACKOFF: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MemberId(pub(super) u32);

#[derive(Clone, Copy, Debug)]
pub(super) struct Job {
    pub(super) key: Option<u32>,
    pub(super) value_bytes: usize,
}

/// What one consumer may hand out or hold back.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) records: usize,
    pub(super) bytes: usize,
}

impl Limits {
    pub(super) const DEFAULT: Self = Self { records: 1000, bytes: 64 << 20 };

    fn check(self, member: MemberId, jobs: &[Job]) {
        assert!(jobs.len() <= self.records, "{member:?} has {} records, over {self:?}", jobs.len());
        // The last record may cross the limit, because otherwise a large one would never fit.
        let sizes = jobs.iter().map(|job| job.value_bytes);
        let bytes = sizes.clone().sum::<usize>() - sizes.max().unwrap_or(0);
        assert!(bytes <= self.bytes, "{member:?} has more than {bytes} bytes, over {self:?}");
    }
}

/// A member's partitions, and what it may have in memory for them.
struct Assignment {
    partitions: BTreeSet<u32>,
    memory: Limits,
}

impl Assignment {
    /// An added partition gets its part of half of `limits`, even if the earlier partitions have used them up.
    fn change(&mut self, partitions: &BTreeSet<u32>, limits: Limits) {
        if self.partitions.is_empty() {
            self.memory = limits;
        } else {
            for _ in partitions.difference(&self.partitions) {
                self.memory.records += (limits.records / 2).div_ceil(partitions.len());
                self.memory.bytes += (limits.bytes / 2).div_ceil(partitions.len());
            }
        }
        self.partitions.clone_from(partitions);
    }
}

/// Identifies one occasion on which a poll has returned a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Receipt {
    pub(super) partition: u32,
    offset: u64,
    /// Counts the receipts of the partition.
    number: u64,
}

/// What a handler has done with its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// It has overwritten the key's row, and marked the record as done.
    Written,
    /// It has marked the record as done without writing.
    GivenUp,
    Dropped,
}

/// A member's hold on a partition, from its first record or seek.
struct Owner {
    member: MemberId,
    first_receipt: u64,
    /// The member has each waiting job before this offset in memory.
    received_end: u64,
    lowest_seek: Option<u64>,
    /// The failures of each unfinished job. `None` after a fault or a seek, which may start the count again.
    failures: Option<BTreeMap<u64, Failures>>,
}

#[derive(Clone, Copy)]
struct Failures {
    count: u32,
    last_at: MonotonicTime,
}

#[derive(Default)]
pub(super) struct Partition {
    index: u32,
    is_ordered: bool,
    /// The jobs, by their offsets.
    jobs: Vec<Job>,
    waiting: BTreeSet<u64>,
    done: BTreeSet<u64>,
    /// The offset of the job that each key's row was last written from. A fault or a seek lowers it.
    rows: BTreeMap<u32, u64>,
    /// The receipt numbers of the pending records that are not stale, by their offsets.
    pending: BTreeMap<u64, u64>,
    /// The keys of those records.
    pending_keys: BTreeSet<u32>,
    /// The receipt numbers of the records that a seek has replaced.
    replaced: BTreeSet<u64>,
    receipts: u64,
    owner: Option<Owner>,
    committed: Option<u64>,
    /// Retention may have deleted the jobs before this offset.
    expired_end: u64,
    /// The number of calls that handlers have ended, not counting those for stale records.
    calls: u64,
}

impl Partition {
    pub(super) fn end(&self) -> u64 {
        self.jobs.len() as u64
    }

    pub(super) fn lag(&self) -> u64 {
        self.end() - self.committed.unwrap_or(0)
    }

    pub(super) const fn calls(&self) -> u64 {
        self.calls
    }

    pub(super) fn first_waiting(&self) -> Option<u64> {
        self.waiting.first().copied()
    }

    fn job(&self, offset: u64) -> Job {
        self.jobs[usize::try_from(offset).unwrap()]
    }

    pub(super) fn add(&mut self, offset: u64, job: Job) {
        assert_eq!(offset, self.end(), "a job has an unexpected offset");
        self.jobs.push(job);
        self.waiting.insert(offset);
    }

    fn is_owned_by(&self, member: MemberId) -> bool {
        self.owner.as_ref().is_some_and(|owner| owner.member == member)
    }

    fn take_ownership(&mut self, member: MemberId) -> &mut Owner {
        if !self.is_owned_by(member) {
            self.release();
        }
        self.owner.get_or_insert_with(|| Owner {
            member,
            first_receipt: self.receipts,
            received_end: 0,
            lowest_seek: None,
            failures: Some(BTreeMap::new()),
        })
    }

    fn release(&mut self) {
        let Self { index, pending, .. } = &*self;
        assert!(pending.is_empty(), "partition {index} has moved while {} records are pending", pending.len());
        self.owner = None;
    }

    /// Checks a record that a poll has returned.
    pub(super) fn receive(&mut self, member: MemberId, offset: u64, attempt: u32, now: MonotonicTime) -> Receipt {
        let index = self.index;
        let owner = self.take_ownership(member);
        owner.received_end = owner.received_end.max(offset + 1);
        if let Some(failures) = &owner.failures {
            let failures = failures.get(&offset);
            let expected = failures.map_or(1, |failures| failures.count + 1);
            assert!(attempt == expected, "attempt {expected} of job {index}/{offset} has the number {attempt}");
            let is_early = failures.is_some_and(|failures| now.since(failures.last_at) < MIN_BACKOFF);
            assert!(!is_early, "job {index}/{offset} is returned again without a backoff");
        }
        assert!(!self.done.contains(&offset), "job {index}/{offset} is repeated, although it is done");

        let number = self.receipts;
        self.receipts += 1;
        let earlier = self.pending.insert(offset, number);
        assert!(earlier.is_none(), "job {index}/{offset} is pending twice");
        if let Some(key) = self.ordered_key(offset) {
            let is_first = self.pending_keys.insert(key);
            assert!(is_first, "job {index}/{offset} is pending together with another job of its key");
        }
        Receipt { partition: index, offset, number }
    }

    fn ordered_key(&self, offset: u64) -> Option<u32> {
        self.job(offset).key.filter(|_| self.is_ordered)
    }

    fn is_stale(&self, receipt: Receipt) -> bool {
        self.pending.get(&receipt.offset) != Some(&receipt.number)
    }

    fn remove_pending(&mut self, offset: u64) {
        self.pending.remove(&offset);
        if let Some(key) = self.ordered_key(offset) {
            self.pending_keys.remove(&key);
        }
    }

    /// Checks what `PendingRecord::is_lost` has returned.
    pub(super) fn check_loss(&self, receipt: Receipt, is_lost: bool) {
        let has_new_owner = self.owner.as_ref().is_none_or(|owner| receipt.number < owner.first_receipt);
        if has_new_owner || self.replaced.contains(&receipt.number) {
            assert!(is_lost, "{receipt:?} does not report its loss");
        } else if !self.is_stale(receipt) {
            assert!(!is_lost, "{receipt:?} is lost without a fault or a seek");
        }
    }

    /// Checks the end of a handler's call.
    pub(super) fn end_call(&mut self, receipt: Receipt, outcome: Outcome, now: MonotonicTime) {
        let Receipt { partition: index, offset, .. } = receipt;
        if self.is_stale(receipt) {
            if outcome != Outcome::Dropped {
                self.waiting.remove(&offset);
            }
            return;
        }
        self.calls += 1;
        self.remove_pending(offset);
        if outcome == Outcome::Dropped {
            if let Some(Owner { failures: Some(failures), .. }) = &mut self.owner {
                let count = failures.get(&offset).map_or(1, |earlier| earlier.count + 1);
                failures.insert(offset, Failures { count, last_at: now });
            }
            return;
        }
        self.waiting.remove(&offset);
        self.done.insert(offset);
        if outcome == Outcome::Written
            && let Some(key) = self.ordered_key(offset)
        {
            let previous = self.rows.insert(key, offset).unwrap_or(0);
            assert!(offset >= previous, "a row goes back from job {index}/{previous} to job {index}/{offset}");
        }
    }

    pub(super) fn check_commit(&mut self, committed: u64) {
        let index = self.index;
        let limit = self.first_waiting().unwrap_or(self.end());
        assert!(committed <= limit, "the commit of {committed} passes the unfinished job {index}/{limit}");
        self.committed = Some(committed);
    }

    /// Lets the group repeat the jobs from `start` on once more, in their order.
    fn allow_repeats(&mut self, start: u64) {
        for offset in self.done.split_off(&start) {
            let row = self.job(offset).key.and_then(|key| self.rows.get_mut(&key));
            if let Some(row) = row {
                *row = start.min(*row);
            }
        }
    }

    /// A seek may repeat the jobs from its target on, and skip earlier jobs that the member has not reached yet.
    pub(super) fn seek(&mut self, member: MemberId, target: u64) {
        let owner = self.take_ownership(member);
        let skipped = owner.received_end..target;
        owner.received_end = owner.received_end.min(target);
        owner.lowest_seek = Some(owner.lowest_seek.map_or(target, |lowest| lowest.min(target)));
        owner.failures = None;
        self.waiting.retain(|offset| !skipped.contains(offset));
        for (offset, number) in self.pending.split_off(&target) {
            self.remove_pending(offset);
            self.replaced.insert(number);
        }
        self.allow_repeats(target);
    }

    /// A fault of the owner may repeat the jobs from its last commit on.
    fn excuse_owner(&mut self) {
        let owner = self.owner.as_mut().unwrap();
        owner.received_end = 0;
        owner.failures = None;
        let committed = self.committed.unwrap_or(0);
        // A commit that is still on its way may store a seek.
        let start = owner.lowest_seek.map_or(committed, |target| target.min(committed));
        self.pending.clear();
        self.pending_keys.clear();
        self.allow_repeats(start);
    }

    pub(super) fn allow_expiry(&mut self) {
        self.expired_end = self.end();
        // A group that has not started on the partition yet starts at the oldest job that is left, without an error.
        if self.committed.is_none() && self.receipts == 0 {
            self.waiting.clear();
        }
    }

    pub(super) fn check_log_start(&self, log_start: u64) {
        assert!(log_start <= self.expired_end, "partition {} has lost the jobs before {log_start}", self.index);
    }

    /// Returns the jobs that the owner must have in memory. It may hold back more, which no poll has shown yet.
    fn jobs_in_memory(&self) -> impl Iterator<Item = Job> {
        let end = self.owner.as_ref().map_or(0, |owner| owner.received_end);
        let repeated = self.pending.keys().filter(|offset| !self.waiting.contains(offset));
        self.waiting.range(..end).chain(repeated).map(|&offset| self.job(offset))
    }
}

pub(super) struct Model {
    pub(super) partitions: Vec<Partition>,
    limits: Limits,
    assignments: BTreeMap<MemberId, Assignment>,
}

impl Model {
    pub(super) fn new(partitions: u32, is_ordered: bool, limits: Limits) -> Self {
        let partitions = (0..partitions).map(|index| Partition { index, is_ordered, ..Partition::default() });
        Self { partitions: partitions.collect(), limits, assignments: BTreeMap::new() }
    }

    pub(super) fn partition(&mut self, index: u32) -> &mut Partition {
        &mut self.partitions[index as usize]
    }

    pub(super) fn lag(&self) -> u64 {
        self.partitions.iter().map(Partition::lag).sum()
    }

    pub(super) fn done_jobs(&self) -> usize {
        self.partitions.iter().map(|partition| partition.done.len()).sum()
    }

    fn owned_by(&mut self, member: MemberId) -> impl Iterator<Item = &mut Partition> {
        self.partitions.iter_mut().filter(move |partition| partition.is_owned_by(member))
    }

    /// Records that `member` crashes or loses its session.
    pub(super) fn excuse(&mut self, member: MemberId) {
        self.owned_by(member).for_each(Partition::excuse_owner);
    }

    /// Checks that `member` has no pending records of the partitions that it no longer has.
    pub(super) fn check_assignment(&mut self, member: MemberId, assigned: &BTreeSet<u32>) {
        self.owned_by(member).filter(|partition| !assigned.contains(&partition.index)).for_each(Partition::release);
        let empty = Assignment { partitions: BTreeSet::new(), memory: self.limits };
        self.assignments.entry(member).or_insert(empty).change(assigned, self.limits);
    }

    pub(super) fn check_memory(&mut self, member: MemberId) {
        let mut pending = Vec::new();
        let mut in_memory = Vec::new();
        for partition in self.owned_by(member) {
            pending.extend(partition.pending.keys().map(|&offset| partition.job(offset)));
            in_memory.extend(partition.jobs_in_memory());
        }
        self.limits.check(member, &pending);
        self.assignments[&member].memory.check(member, &in_memory);
    }
}
