//! Finds anomalies in a history, like Jepsen's Kafka checker. It has no access to the nodes.
//!
//! The history lists everything that the clients did and saw. It ends with the *final read*, in which a new reader
//! receives all records. That read determines the order of each partition, and all earlier events must agree with it.
//!
//! Partitions `0..PARTITIONS` belong to the input topic. The *pipeline* copies input partition `n` in transactions to
//! partition `PARTITIONS + n`, which belongs to the output topic.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::clients::PARTITIONS;
use crate::history::Event;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Anomaly {
    /// An acknowledged, polled or committed record is missing, or the pipeline did not copy a record.
    Lost,
    Duplicated,
    Reordered,
    /// A record is visible although its transaction did not commit.
    AbortedRead,
    /// A record is visible although it was not sent to that partition.
    NeverSent,
    /// The consumer group skipped a record.
    Skipped,
    /// A group member read an offset below its position, or started before a committed offset.
    Rewound,
    /// A record was sent and acknowledged while its producer's node was cut off from all other nodes.
    AcknowledgedInIsolation,
}

#[derive(Default)]
pub(crate) struct Report {
    acknowledged: usize,
    polled: usize,
    committed: usize,
    aborted: usize,
    anomalies: BTreeMap<Anomaly, Vec<String>>,
}

impl Report {
    pub(crate) fn is_valid(&self) -> bool {
        self.anomalies.is_empty()
    }

    pub(crate) fn count(&self, anomaly: Anomaly) -> usize {
        self.anomalies.get(&anomaly).map_or(0, Vec::len)
    }

    fn require(&mut self, condition: bool, otherwise: Anomaly, event: Event) {
        if !condition {
            self.anomalies.entry(otherwise).or_default().push(format!("{event:?}"));
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { acknowledged, polled, committed, aborted, anomalies } = self;
        let [lost, duplicated, reordered, aborted_reads] =
            [Anomaly::Lost, Anomaly::Duplicated, Anomaly::Reordered, Anomaly::AbortedRead].map(|kind| self.count(kind));
        writeln!(
            f,
            "acknowledged {acknowledged}, polled {polled}, transactions committed {committed}, aborted {aborted}"
        )?;
        write!(f, "lost {lost}, duplicated {duplicated}, reordered {reordered}, aborted reads {aborted_reads}")?;
        for (anomaly, events) in anomalies {
            write!(f, "\n{anomaly:?}: {} times, first at {}", events.len(), events[0])?;
        }
        Ok(())
    }
}

/// The records of the final read.
#[derive(Default)]
struct FinalLog {
    /// Record ids by partition and offset.
    ids: BTreeMap<(u32, u64), u64>,
    /// Offsets by partition and record id.
    offsets: BTreeMap<(u32, u64), u64>,
    /// The number of records in each transaction, by the number that the pipeline gave the transaction.
    transaction_sizes: BTreeMap<u64, usize>,
}

/// Checks a history of (node id, event) pairs.
pub(crate) fn check(history: &[(u32, Event)]) -> Report {
    let mut log = FinalLog::default();
    let mut report = Report::default();
    for &(_, event) in history {
        if let Event::FinalRead { partition, offset, id, transaction } = event {
            let is_last = log.ids.range((partition, offset)..(partition + 1, 0)).next().is_none();
            report.require(is_last, Anomaly::Reordered, event);
            report.require(log.offsets.insert((partition, id), offset).is_none(), Anomaly::Duplicated, event);
            log.ids.insert((partition, offset), id);
            *log.transaction_sizes.entry(transaction).or_default() += 1;
        }
    }
    check_producers(history, &log, &mut report);
    check_isolation(history, &mut report);
    check_group(history, &log, &mut report);
    check_pipeline(history, &log, &mut report);
    report
}

/// A record must follow the earlier records of its producer, and all records that were acknowledged before it was sent.
fn check_producers(history: &[(u32, Event)], log: &FinalLog, report: &mut Report) {
    let mut sent = BTreeSet::new();
    let mut last_sent = BTreeMap::new();
    let mut last_acknowledged = BTreeMap::new();
    for &(node, event) in history {
        match event {
            Event::Listening { .. } => last_sent.retain(|&(sender, _), _| sender != node),
            Event::Sending { partition, id } => {
                sent.insert((partition, id));
                if let Some(&offset) = log.offsets.get(&(partition, id)) {
                    let previous = last_sent.insert((node, partition), offset);
                    let previous = previous.max(last_acknowledged.get(&partition).copied());
                    report.require(previous < Some(offset), Anomaly::Reordered, event);
                }
            }
            Event::Acknowledged { partition, offset, id } => {
                report.acknowledged += 1;
                report.require(log.ids.get(&(partition, offset)) == Some(&id), Anomaly::Lost, event);
                track_highest_offset(&mut last_acknowledged, partition, offset);
            }
            Event::FinalRead { partition, id, .. } => {
                report.require(sent.contains(&(partition % PARTITIONS, id)), Anomaly::NeverSent, event);
            }
            _ => {}
        }
    }
}

/// A record that is sent on an isolated node must not be acknowledged before that node is reconnected.
fn check_isolation(history: &[(u32, Event)], report: &mut Report) {
    let mut isolated = None;
    let mut sent_in_isolation = BTreeSet::new();
    for &(node, event) in history {
        match event {
            Event::Isolated { node } => isolated = Some(node),
            Event::Reconnected => {
                isolated = None;
                sent_in_isolation = BTreeSet::new();
            }
            Event::Sending { id, .. } if isolated == Some(node) => {
                sent_in_isolation.insert(id);
            }
            Event::Acknowledged { id, .. } => {
                report.require(!sent_in_isolation.contains(&id), Anomaly::AcknowledgedInIsolation, event);
            }
            _ => {}
        }
    }
}

/// A member must read consecutive records, starting at or after the committed offset. The group must read all records.
fn check_group(history: &[(u32, Event)], log: &FinalLog, report: &mut Report) {
    // Maps (node, partition) to the lowest offset that the node's member may read next, and whether the member has read
    // from the partition since it was assigned.
    let mut positions = BTreeMap::new();
    let mut committed = BTreeMap::new();
    let mut polled = BTreeSet::new();
    for &(node, event) in history {
        match event {
            Event::Listening { .. } => positions.retain(|&(member, _), _| member != node),
            Event::Assigned { partition } => {
                positions.insert((node, partition), (committed.get(&partition).copied().unwrap_or(0), false));
            }
            Event::Revoked { partition } => {
                positions.remove(&(node, partition));
            }
            Event::Polled { partition, offset, id } => {
                report.polled += 1;
                polled.insert((partition, offset));
                report.require(log.ids.get(&(partition, offset)) == Some(&id), Anomaly::Lost, event);
                let position = positions.insert((node, partition), (offset + 1, true));
                let (next, has_read) = position.unwrap_or_else(|| panic!("node {node} has no assignment: {event:?}"));
                report.require(offset >= next, Anomaly::Rewound, event);
                let mut skipped = log.ids.range((partition, next.min(offset))..(partition, offset));
                report.require(!has_read || skipped.next().is_none(), Anomaly::Skipped, event);
            }
            Event::OffsetsCommitted => {
                for (&(_, partition), &(next, _)) in positions.range((node, 0)..(node + 1, 0)) {
                    track_highest_offset(&mut committed, partition, next);
                }
            }
            Event::FinalRead { partition, offset, .. } => {
                report.require(polled.contains(&(partition, offset)), Anomaly::Skipped, event);
            }
            _ => {}
        }
    }
}

/// Each output partition must be a copy of its input partition, and consist of whole, committed transactions.
fn check_pipeline(history: &[(u32, Event)], log: &FinalLog, report: &mut Report) {
    let mut may_be_committed = BTreeSet::new();
    let mut last_copied = BTreeMap::new();
    for &(_, event) in history {
        match event {
            Event::Committing { transaction, records } => {
                may_be_committed.insert(transaction);
                let is_atomic = log.transaction_sizes.get(&transaction).is_none_or(|size| *size >= records);
                report.require(is_atomic, Anomaly::Lost, event);
            }
            Event::Committed { transaction } => {
                report.committed += 1;
                report.require(log.transaction_sizes.contains_key(&transaction), Anomaly::Lost, event);
            }
            Event::Aborted { transaction } => {
                report.aborted += 1;
                may_be_committed.remove(&transaction);
            }
            Event::FinalRead { partition, id, .. } if partition < PARTITIONS => {
                report.require(log.offsets.contains_key(&(partition + PARTITIONS, id)), Anomaly::Lost, event);
            }
            Event::FinalRead { partition, id, transaction, .. } => {
                report.require(may_be_committed.contains(&transaction), Anomaly::AbortedRead, event);
                let input = log.offsets.get(&(partition - PARTITIONS, id));
                report.require(input.is_some(), Anomaly::Lost, event);
                report.require(last_copied.insert(partition, input).flatten() <= input, Anomaly::Reordered, event);
            }
            _ => {}
        }
    }
}

fn track_highest_offset(offsets: &mut BTreeMap<u32, u64>, partition: u32, offset: u64) {
    offsets.entry(partition).and_modify(|highest| *highest = offset.max(*highest)).or_insert(offset);
}

#[test]
fn each_anomaly_is_detected() {
    let read = |partition, offset, id| Event::FinalRead { partition, offset, id, transaction: partition.into() };
    let output = PARTITIONS;
    let transaction = PARTITIONS.into();
    let valid = [
        Event::Reconnected,
        Event::Sending { partition: 0, id: 1 },
        Event::Sending { partition: 0, id: 2 },
        Event::Acknowledged { partition: 0, offset: 0, id: 1 },
        Event::Committing { transaction, records: 2 },
        Event::Committed { transaction },
        Event::Assigned { partition: 0 },
        Event::Polled { partition: 0, offset: 0, id: 1 },
        Event::OffsetsCommitted,
        Event::Assigned { partition: 0 },
        Event::Polled { partition: 0, offset: 1, id: 2 },
        Event::Assigned { partition: output },
        Event::Polled { partition: output, offset: 0, id: 1 },
        Event::Polled { partition: output, offset: 1, id: 2 },
        read(0, 0, 1),
        read(0, 1, 2),
        read(output, 0, 1),
        read(output, 1, 2),
    ]
    .map(|event| (1, event));
    assert!(check(&valid).is_valid());
    for (index, replacement, anomaly) in [
        (0, Event::Isolated { node: 1 }, Anomaly::AcknowledgedInIsolation),
        (0, Event::Sending { partition: 0, id: 2 }, Anomaly::Reordered),
        (2, Event::Failed, Anomaly::NeverSent),
        (3, Event::Acknowledged { partition: 0, offset: 1, id: 1 }, Anomaly::Lost),
        (4, Event::Committing { transaction, records: 3 }, Anomaly::Lost),
        (5, Event::Aborted { transaction }, Anomaly::AbortedRead),
        (7, Event::Failed, Anomaly::Skipped),
        (10, Event::Polled { partition: 0, offset: 0, id: 1 }, Anomaly::Rewound),
        (17, read(output, 1, 1), Anomaly::Duplicated),
    ] {
        let mut history = valid;
        history[index].1 = replacement;
        assert!(check(&history).count(anomaly) > 0, "{replacement:?} is not reported as {anomaly:?}");
    }
}
