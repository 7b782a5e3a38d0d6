//! Capacity planning formulas for disk space, nodes, partitions and catch-up time.
//!
//! All arithmetic uses integers. Node counts, partition counts and the catch-up time round up; everything else rounds
//! down. Units are decimal: 1 KB is 1,000 bytes.

use std::fmt;

use super::format::{format_bytes, format_count, format_daily_bytes, format_duration, format_nonzero_bytes};

/// The inputs to a capacity plan.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct Workload {
    /// Events produced per second
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = up_to::<1_000_000_000_000>)]
    pub(super) events_per_second: u64,
    /// Event size in bytes
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = up_to::<2_147_483_647>)]
    pub(super) event_bytes: u64,
    /// Retention period in days
    #[arg(long, value_name = "N", default_value_t = 7, value_parser = up_to::<36_500>)]
    pub(super) retention_days: u64,
    /// Replicas per partition, including the leader
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = up_to::<100>)]
    pub(super) replication_factor: u64,
    /// Write throughput per node in MB/s, including follower replicas
    #[arg(long, value_name = "N", default_value_t = 150, value_parser = up_to::<1_000_000_000>)]
    pub(super) node_mb_per_second: u64,
    /// Consumers per group
    #[arg(long, value_name = "N", default_value_t = 200, value_parser = up_to::<1_000_000_000>)]
    pub(super) consumers: u64,
    /// Throughput per consumer in events/s; defaults to 30000 unless --consumer-mb-per-second is given
    #[arg(long, value_name = "N", value_parser = up_to::<1_000_000_000_000>)]
    pub(super) consumer_events_per_second: Option<u64>,
    /// Throughput per consumer in MB/s
    #[arg(long, value_name = "N", value_parser = up_to::<1_000_000_000>)]
    pub(super) consumer_mb_per_second: Option<u64>,
    /// Length of a consumer outage in hours
    #[arg(long, value_name = "N", default_value_t = 24, value_parser = up_to::<1_000_000>)]
    pub(super) outage_hours: u64,
}

/// Parses a positive integer, which may contain underscores. The limits keep the formulas from overflowing.
fn up_to<const MAX: u64>(text: &str) -> Result<u64, String> {
    let number = text.replace('_', "").parse().ok().filter(|number| (1..=MAX).contains(number));
    number.ok_or_else(|| format!("must be an integer from 1 to {MAX}"))
}

impl Workload {
    /// Calculates the resources that this workload needs.
    pub(super) fn plan(&self) -> Plan {
        let events = u128::from(self.events_per_second);
        let size = u128::from(self.event_bytes);
        let replicas = u128::from(self.replication_factor);
        let bytes = events * size;
        let retained_bytes = bytes * DAY * u128::from(self.retention_days);
        let nodes = (bytes * replicas).div_ceil(u128::from(self.node_mb_per_second) * MEGA);
        let partitions = self.partition_count();
        let read_bytes_per_second = self.consume_rate();
        let surplus_bytes_per_second = read_bytes_per_second.saturating_sub(bytes);
        let outage_hours = u128::from(self.outage_hours);
        let retention_hours = u128::from(self.retention_days) * 24;
        let backlog_bytes = bytes * outage_hours.min(retention_hours) * HOUR;
        let lost_hours = outage_hours.saturating_sub(retention_hours);
        let catch_up_seconds =
            if surplus_bytes_per_second > 0 { Some(backlog_bytes.div_ceil(surplus_bytes_per_second)) } else { None };
        Plan {
            events_per_day: events * DAY,
            bytes_per_day: bytes * DAY,
            replicated_bytes_per_day: bytes * replicas * DAY,
            retained_bytes,
            disk_bytes: retained_bytes * replicas,
            nodes,
            disk_bytes_per_node: retained_bytes * replicas / nodes,
            partitions,
            partition_events_per_second: events / partitions,
            partition_bytes_per_second: bytes / partitions,
            seconds_between_events: partitions / events,
            segment_fill_seconds: SEGMENT_BYTES * partitions / bytes,
            retained_bytes_per_partition: retained_bytes / partitions,
            backlog_events: backlog_bytes / size,
            backlog_bytes,
            lost_hours,
            lost_events: events * lost_hours * HOUR,
            lost_bytes: bytes * lost_hours * HOUR,
            surplus_events_per_second: surplus_bytes_per_second / size,
            catch_up_seconds,
            read_bytes_per_second,
        }
    }

    /// Returns the smallest partition count that gives every consumer a partition, and keeps each partition's traffic
    /// within one consumer's throughput. The result may exceed [`MAX_PARTITIONS`].
    fn partition_count(&self) -> u128 {
        let events = u128::from(self.events_per_second);
        let size = u128::from(self.event_bytes);
        let mut partitions = u128::from(self.consumers);
        if let Some(events_per_consumer) = self.consumer_events_per_second {
            let needed = events.div_ceil(events_per_consumer.into());
            partitions = partitions.max(needed);
        }
        if let Some(mb_per_consumer) = self.consumer_mb_per_second {
            let needed = (events * size).div_ceil(u128::from(mb_per_consumer) * MEGA);
            partitions = partitions.max(needed);
        }
        partitions
    }

    /// Returns the group's throughput in bytes per second. The unit is bytes because, for large events, a rate in
    /// events per second could round down to zero.
    fn consume_rate(&self) -> u128 {
        let size = u128::from(self.event_bytes);
        let by_events = self.consumer_events_per_second.map(|per_consumer| u128::from(per_consumer) * size);
        let by_bytes = self.consumer_mb_per_second.map(|per_consumer| u128::from(per_consumer) * MEGA);
        let per_consumer = [by_events, by_bytes].into_iter().flatten().min();
        per_consumer
            .map_or(u128::from(self.events_per_second) * size, |per_consumer| per_consumer * u128::from(self.consumers))
    }
}

const MEGA: u128 = 1_000_000;
/// An hour in seconds.
const HOUR: u128 = 3600;
const DAY: u128 = 24 * HOUR;
/// The segment size that the plan assumes: a round 1 GB. A segment of the default size, 1 GiB, takes 7% longer to fill.
const SEGMENT_BYTES: u128 = 1_000_000_000;
/// Maximum number of partitions in a topic.
const MAX_PARTITIONS: u128 = 100_000;

/// The resources that a workload needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) events_per_day: u128,
    pub(super) bytes_per_day: u128,
    pub(super) replicated_bytes_per_day: u128,
    /// Retained data before replication.
    pub(super) retained_bytes: u128,
    /// Retained data, including all replicas.
    pub(super) disk_bytes: u128,
    pub(super) nodes: u128,
    pub(super) disk_bytes_per_node: u128,
    pub(super) partitions: u128,
    /// The rate at which one partition receives events.
    pub(super) partition_events_per_second: u128,
    pub(super) partition_bytes_per_second: u128,
    /// Seconds between events in one partition, or 0 if less than a second.
    pub(super) seconds_between_events: u128,
    /// Seconds that one partition takes to fill a segment.
    pub(super) segment_fill_seconds: u128,
    pub(super) retained_bytes_per_partition: u128,
    /// Events produced during the outage that are still retained when it ends.
    pub(super) backlog_events: u128,
    pub(super) backlog_bytes: u128,
    /// Hours of unread events that retention deletes during the outage.
    pub(super) lost_hours: u128,
    pub(super) lost_events: u128,
    pub(super) lost_bytes: u128,
    /// The rate at which the lag shrinks after the outage.
    pub(super) surplus_events_per_second: u128,
    /// `None` if the consumers never catch up.
    pub(super) catch_up_seconds: Option<u128>,
    /// The rate at which one group reads while it catches up.
    pub(super) read_bytes_per_second: u128,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut line = |name: &str, text: String| writeln!(f, "  {name:<22}{text}");
        let daily = format_daily_bytes(self.bytes_per_day);
        let replicated = format_daily_bytes(self.replicated_bytes_per_day);
        line("per day", format!("{} events, {daily}, {replicated} replicated", format_count(self.events_per_day)))?;
        line("disk", format!("{}, {} replicated", format_bytes(self.retained_bytes), format_bytes(self.disk_bytes)))?;
        line(
            "nodes",
            format!(
                "{} for write throughput; {} each",
                format_count(self.nodes),
                format_bytes(self.disk_bytes_per_node)
            ),
        )?;
        line("partitions", format!("{} at {}", format_count(self.partitions), self.format_partition_rate()))?;
        if self.partitions > MAX_PARTITIONS {
            let max = format_count(MAX_PARTITIONS);
            line("", format!("a topic has at most {max}: split the topic, or use fewer, faster consumers"))?;
        }
        line("partition size", format!("{} per replica", format_nonzero_bytes(self.retained_bytes_per_partition)))?;
        let fill_seconds = if self.segment_fill_seconds > 0 {
            format_count(self.segment_fill_seconds)
        } else {
            "less than 1".to_owned()
        };
        line("1 GB segment", format!("fills in {fill_seconds} s"))?;
        let backlog = format!("{} events, {}", format_count(self.backlog_events), format_bytes(self.backlog_bytes));
        line("backlog", backlog)?;
        if self.lost_hours > 0 {
            let lost = format_count(self.lost_events);
            let hours = format_count(self.lost_hours);
            let reason = format!("the outage exceeds retention by {hours} h");
            line("LOST", format!("{lost} events, {}: {reason}", format_bytes(self.lost_bytes)))?;
        }
        line("catching up", self.format_catch_up())?;
        line("catch-up reads", format!("{} per second per group", format_bytes(self.read_bytes_per_second)))
    }
}

impl Plan {
    fn format_catch_up(&self) -> String {
        let Some(seconds) = self.catch_up_seconds else {
            return "never: consumers are no faster than producers".to_owned();
        };
        let surplus = match self.surplus_events_per_second {
            0 => "less than 1 event".to_owned(),
            1 => "1 event".to_owned(),
            surplus => format!("{} events", format_count(surplus)),
        };
        format!("lag shrinks by {surplus} per second: {}", format_duration(seconds))
    }

    fn format_partition_rate(&self) -> String {
        let bytes = format_nonzero_bytes(self.partition_bytes_per_second);
        match (self.partition_events_per_second, self.seconds_between_events) {
            (0, 0..2) => format!("less than 1 event and {bytes} per second"),
            (0, seconds) => format!("1 event every {} s, {bytes} per second", format_count(seconds)),
            (1, _) => format!("1 event and {bytes} per second"),
            (events, _) => format!("{} events and {bytes} per second", format_count(events)),
        }
    }
}
