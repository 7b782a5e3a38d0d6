//! Capacity planning formulas for disk space, nodes, partitions and catch-up time.
//!
//! All arithmetic uses integers. Node counts, partition counts and the catch-up time round up; everything else rounds
//! down. Units are decimal: 1 KB is 1,000 bytes.

use std::fmt;

/// The inputs to a capacity plan. The default is the base case of [`reference_values`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Workload {
    pub(crate) events_per_second: u64,
    pub(crate) event_bytes: u64,
    pub(crate) retention_days: u64,
    pub(crate) replication_factor: u64,
    /// Write throughput of one node, including follower replicas.
    pub(crate) node_mb_per_second: u64,
    pub(crate) consumers: u64,
    /// Throughput limit of one consumer. If neither limit is set, the group exactly matches the produce rate.
    pub(crate) consumer_events_per_second: Option<u64>,
    pub(crate) consumer_mb_per_second: Option<u64>,
    pub(crate) outage_hours: u64,
}

impl Default for Workload {
    fn default() -> Self {
        Self {
            events_per_second: 1_000_000,
            event_bytes: 1000,
            retention_days: 7,
            replication_factor: 3,
            node_mb_per_second: 150,
            consumers: 200,
            consumer_events_per_second: Some(30_000),
            consumer_mb_per_second: None,
            outage_hours: 24,
        }
    }
}

/// The name, maximum value and description of each flag.
pub(crate) const FLAGS: [(&str, u64, &str); 9] = [
    ("--events-per-second", 1_000_000_000_000, "events produced per second"),
    ("--event-bytes", 2_147_483_647, "event size in bytes"),
    ("--retention-days", 36_500, "retention period in days"),
    ("--replication-factor", 100, "replicas per partition, including the leader"),
    ("--node-mb-per-second", 1_000_000_000, "write throughput per node in MB/s"),
    ("--consumers", 1_000_000_000, "consumers per group"),
    ("--consumer-events-per-second", 1_000_000_000_000, "throughput per consumer in events/s"),
    ("--consumer-mb-per-second", 1_000_000_000, "throughput per consumer in MB/s"),
    ("--outage-hours", 1_000_000, "length of the consumer outage in hours"),
];

impl Workload {
    /// Parses `--flag value` pairs. Setting either consumer limit replaces the default limit.
    pub(crate) fn parse(arguments: impl IntoIterator<Item = String>) -> Result<Self, String> {
        let mut workload = Self::default();
        let (mut events, mut megabytes) = (None, None);
        let mut arguments = arguments.into_iter();
        while let Some(flag) = arguments.next() {
            let (_, max, _) =
                FLAGS.iter().find(|(name, ..)| *name == flag).ok_or_else(|| format!("unknown flag {flag}"))?;
            let text = arguments.next().ok_or_else(|| format!("{flag} needs a number"))?;
            let number = text.replace('_', "").parse().ok().filter(|number| (1..=*max).contains(number));
            let number: u64 =
                number.ok_or_else(|| format!("{flag} must be an integer from 1 to {max}, got {text:?}"))?;
            match flag.as_str() {
                "--events-per-second" => workload.events_per_second = number,
                "--event-bytes" => workload.event_bytes = number,
                "--retention-days" => workload.retention_days = number,
                "--replication-factor" => workload.replication_factor = number,
                "--node-mb-per-second" => workload.node_mb_per_second = number,
                "--consumers" => workload.consumers = number,
                "--consumer-events-per-second" => events = Some(number),
                "--consumer-mb-per-second" => megabytes = Some(number),
                _ => workload.outage_hours = number,
            }
        }
        if events.is_some() || megabytes.is_some() {
            (workload.consumer_events_per_second, workload.consumer_mb_per_second) = (events, megabytes);
        }
        Ok(workload)
    }

    /// Calculates the resources that this workload needs.
    pub(crate) fn plan(&self) -> Plan {
        let (events, size) = (u128::from(self.events_per_second), u128::from(self.event_bytes));
        let replicas = u128::from(self.replication_factor);
        let bytes = events * size;
        let retained_bytes = bytes * DAY * u128::from(self.retention_days);
        let nodes = (bytes * replicas).div_ceil(u128::from(self.node_mb_per_second) * MEGA);
        let partitions = self.partition_count();
        let read_bytes_per_second = self.consume_rate();
        let surplus_bytes_per_second = read_bytes_per_second.saturating_sub(bytes);
        let (outage_hours, retention_hours) = (u128::from(self.outage_hours), u128::from(self.retention_days) * 24);
        let backlog_bytes = bytes * outage_hours.min(retention_hours) * HOUR;
        let lost_hours = outage_hours.saturating_sub(retention_hours);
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
            catch_up_seconds: (surplus_bytes_per_second > 0).then(|| backlog_bytes.div_ceil(surplus_bytes_per_second)),
            read_bytes_per_second,
        }
    }

    /// Returns enough partitions that every consumer has one and none exceeds a consumer's throughput. The result may
    /// exceed [`MAX_PARTITIONS`].
    fn partition_count(&self) -> u128 {
        let (events, size) = (u128::from(self.events_per_second), u128::from(self.event_bytes));
        let by_events = self.consumer_events_per_second.map_or(1, |per_consumer| events.div_ceil(per_consumer.into()));
        let by_bytes = self
            .consumer_mb_per_second
            .map_or(1, |per_consumer| (events * size).div_ceil(u128::from(per_consumer) * MEGA));
        by_events.max(by_bytes).max(self.consumers.into())
    }

    /// Returns the group's throughput in bytes per second. A rate in events per second could round to zero for large
    /// events.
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
const HOUR: u128 = 3600;
const DAY: u128 = 24 * HOUR;
/// A round 1 GB. The default segment size of 1 GiB takes 7% longer to fill.
const SEGMENT_BYTES: u128 = 1_000_000_000;
/// Maximum number of partitions in a topic.
const MAX_PARTITIONS: u128 = 100_000;

/// The resources that a workload needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) events_per_day: u128,
    pub(crate) bytes_per_day: u128,
    pub(crate) replicated_bytes_per_day: u128,
    /// Retained data before replication.
    pub(crate) retained_bytes: u128,
    pub(crate) disk_bytes: u128,
    pub(crate) nodes: u128,
    pub(crate) disk_bytes_per_node: u128,
    pub(crate) partitions: u128,
    /// The rate at which one partition receives events.
    pub(crate) partition_events_per_second: u128,
    pub(crate) partition_bytes_per_second: u128,
    /// Seconds between events in one partition, or 0 if less than a second.
    pub(crate) seconds_between_events: u128,
    /// Seconds that one partition takes to fill a segment.
    pub(crate) segment_fill_seconds: u128,
    pub(crate) retained_bytes_per_partition: u128,
    /// Events produced during the outage that are still retained when it ends.
    pub(crate) backlog_events: u128,
    pub(crate) backlog_bytes: u128,
    /// Hours of unread events that retention deletes during the outage.
    pub(crate) lost_hours: u128,
    pub(crate) lost_events: u128,
    pub(crate) lost_bytes: u128,
    /// The rate at which the lag shrinks after the outage.
    pub(crate) surplus_events_per_second: u128,
    /// `None` if the consumers never catch up.
    pub(crate) catch_up_seconds: Option<u128>,
    /// The rate at which one group reads while it catches up.
    pub(crate) read_bytes_per_second: u128,
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut line = |name: &str, text: String| writeln!(f, "  {name:<22}{text}");
        let (daily, replicated) =
            (format_daily_bytes(self.bytes_per_day), format_daily_bytes(self.replicated_bytes_per_day));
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
            let (lost, hours) = (format_count(self.lost_events), format_count(self.lost_hours));
            let reason = format!("the outage exceeds retention by {hours} h");
            line("LOST", format!("{lost} events, {}: {reason}", format_bytes(self.lost_bytes)))?;
        }
        line("catching up", self.format_catch_up())?;
        line("catch-up reads", format!("{} per second per group", format_bytes(self.read_bytes_per_second)))
    }
}

impl Plan {
    pub(crate) fn format_catch_up(&self) -> String {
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

/// Formats seconds, followed by minutes or hours for longer durations.
fn format_duration(seconds: u128) -> String {
    let text = format!("{} s", format_count(seconds));
    match seconds {
        0..60 => text,
        60..HOUR => format!("{text} = {} min", format_tenths(seconds * 10 / 60)),
        _ => format!("{text} = {} h", format_tenths(seconds * 10 / HOUR)),
    }
}

/// Formats a positive size that may have been rounded down to zero.
fn format_nonzero_bytes(number: u128) -> String {
    if number > 0 { format_bytes(number) } else { "less than 1 B".to_owned() }
}

/// Formats a count with thousands separators, or in billions if it is that large.
pub(crate) fn format_count(number: u128) -> String {
    const BILLION: u128 = 1_000_000_000;
    if number >= BILLION {
        return format!("{} billion", format_tenths(number * 10 / BILLION));
    }
    with_commas(number)
}

/// Formats a size with three significant digits.
pub(crate) fn format_bytes(number: u128) -> String {
    let Some((unit, name)) = largest_unit(number) else { return format!("{number} B") };
    let digits = match number / unit {
        0..10 => format_hundredths((number * 100 + unit / 2) / unit),
        10..100 => format_tenths((number * 10 + unit / 2) / unit),
        _ => with_commas((number + unit / 2) / unit),
    };
    format!("{digits} {name}")
}

/// Formats a size with one decimal place.
fn format_daily_bytes(number: u128) -> String {
    let Some((unit, name)) = largest_unit(number) else { return format!("{number} B") };
    format!("{} {name}", format_tenths((number * 10 + unit / 2) / unit))
}

fn largest_unit(number: u128) -> Option<(u128, &'static str)> {
    const UNITS: [(u128, &str); 5] =
        [(1_000_000_000_000_000, "PB"), (1_000_000_000_000, "TB"), (1_000_000_000, "GB"), (MEGA, "MB"), (1000, "KB")];
    UNITS.into_iter().find(|(unit, _)| number >= *unit)
}

fn with_commas(number: u128) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats `number / 10`, omitting a zero fraction.
fn format_tenths(number: u128) -> String {
    if number.is_multiple_of(10) {
        with_commas(number / 10)
    } else {
        format!("{}.{}", with_commas(number / 10), number % 10)
    }
}

fn format_hundredths(number: u128) -> String {
    if number.is_multiple_of(10) { format_tenths(number / 10) } else { format!("{}.{:02}", number / 100, number % 100) }
}

/// A calculated value and its known correct result.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReferenceValue {
    pub(crate) name: &'static str,
    pub(crate) actual: String,
    pub(crate) expected: &'static str,
}

/// Evaluates the reference workloads: a million events per second, the same with faster nodes or longer retention, and
/// half that rate with bandwidth-limited consumers that never catch up.
pub(crate) fn reference_values() -> Vec<ReferenceValue> {
    let base = Workload::default();
    let fast = Workload { node_mb_per_second: 500, ..base.clone() }.plan();
    let month = Workload { retention_days: 30, ..base.clone() }.plan();
    let bandwidth_limited = Workload {
        events_per_second: 500_000,
        consumers: 10,
        consumer_events_per_second: None,
        consumer_mb_per_second: Some(50),
        ..base.clone()
    };
    let (plan, bandwidth_limited) = (base.plan(), bandwidth_limited.plan());
    let partition = |plan: &Plan| {
        format!(
            "{}/s, {}/s",
            format_count(plan.partition_events_per_second),
            format_bytes(plan.partition_bytes_per_second)
        )
    };
    let value = |name, actual, expected| ReferenceValue { name, actual, expected };
    vec![
        value("events per day", format_count(plan.events_per_day), "86.4 billion"),
        value("bytes per day", format_daily_bytes(plan.bytes_per_day), "86.4 TB"),
        value("replicated bytes per day", format_daily_bytes(plan.replicated_bytes_per_day), "259.2 TB"),
        value("retained bytes", format_bytes(plan.retained_bytes), "605 TB"),
        value("disk", format_bytes(plan.disk_bytes), "1.81 PB"),
        value("disk for 30 days", format_bytes(month.disk_bytes), "7.78 PB"),
        value("nodes", format_count(plan.nodes), "20"),
        value("partitions", format_count(plan.partitions), "200"),
        value("rate per partition", partition(&plan), "5,000/s, 5 MB/s"),
        value(
            "catch-up after a day",
            plan.format_catch_up(),
            "lag shrinks by 5,000,000 events per second: 17,280 s = 4.8 h",
        ),
        value("catch-up reads", format_bytes(plan.read_bytes_per_second), "6 GB"),
        value("nodes at 500 MB/s", format_count(fast.nodes), "6"),
        value("disk per node", format_bytes(fast.disk_bytes_per_node), "302 TB"),
        value("partitions for 50 MB/s each", format_count(bandwidth_limited.partitions), "10"),
        value("seconds to fill a segment", format_count(bandwidth_limited.segment_fill_seconds), "20"),
        value("partition size", format_bytes(bandwidth_limited.retained_bytes_per_partition), "30.2 TB"),
        value(
            "catch-up without spare throughput",
            bandwidth_limited.format_catch_up(),
            "never: consumers are no faster than producers",
        ),
    ]
}
