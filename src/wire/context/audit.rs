//! Logs who has changed what, and who was denied, at a bounded rate.
//!
//! Each user has a separate limit for each kind of event, so a flood hides neither the events of other users, nor
//! successful changes behind failed ones.
//!
//! Suppose that a user is denied 50 times within one [`INTERVAL`]. The first 20 denials are logged, and then a notice
//! that further ones are omitted. At the end of the interval, a *summary* reports that 30 of 50 were omitted.

use std::fmt::{self, Display};
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use super::RequestContext;
use crate::clock::MonotonicTime;
use crate::types::NodeId;
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;
use crate::util::trace::{self, Fields};
use crate::wire::security::{Operation, Resource};

const INTERVAL: Duration = Duration::from_secs(10);
/// The number of pairs of user and kind that are counted separately in an interval. All further users share one count
/// for each kind.
const MAX_SEPARATE_COUNTS: usize = 100;
/// The length limit of each part of an event that a client can choose.
const MAX_CHARACTERS: usize = 500;

/// What a change or a denial applies to. It supplies the fields of the event.
#[derive(Clone, Copy)]
pub(in crate::wire) enum Scope<'a> {
    Cluster,
    Topic(&'a str),
    Partition(&'a str, u32),
    Group(&'a str),
    Offsets { group: &'a str, topic: &'a str },
}

impl<'a> Scope<'a> {
    /// Omits a name that is too long, because a shortened one could be mistaken for another name.
    fn fields(self) -> Fields<'a> {
        let empty = Fields::default();
        let mut fields = match self {
            Self::Cluster => empty,
            Self::Topic(topic) => empty.topic(topic),
            Self::Partition(topic, index) => empty.topic(topic).index(index),
            Self::Group(group) => empty.group(group),
            Self::Offsets { group, topic } => empty.group(group).topic(topic),
        };
        fields.topic = fields.topic.filter(|name| name.len() <= MAX_CHARACTERS);
        fields.group = fields.group.filter(|name| name.len() <= MAX_CHARACTERS);
        fields
    }
}

/// A change that a client has requested. It is logged when this is dropped, because it can take effect even if the
/// client disconnects before its result is known.
pub(in crate::wire) struct Change<'a> {
    context: &'a RequestContext,
    scope: Scope<'a>,
    /// Each of these gets its own event.
    actions: Vec<String>,
    result: ChangeResult,
}

enum ChangeResult {
    Unknown,
    Done,
    Failed { reason: String },
}

impl<'a> Change<'a> {
    pub(in crate::wire) fn start(
        context: &'a RequestContext,
        scope: Scope<'a>,
        actions: impl Into<Vec<String>>,
    ) -> Self {
        Self { context, scope, actions: actions.into(), result: ChangeResult::Unknown }
    }

    pub(in crate::wire) fn finish<T>(mut self, result: &Result<T, impl Display>) {
        self.result = match result {
            Ok(_) => ChangeResult::Done,
            Err(error) => ChangeResult::Failed { reason: shorten(&error.to_string()) },
        };
    }

    pub(in crate::wire) fn fail(mut self, reason: &str) {
        self.result = ChangeResult::Failed { reason: reason.to_owned() };
    }
}

impl Drop for Change<'_> {
    fn drop(&mut self) {
        let fields = self.scope.fields();
        let (kind, fields, outcome) = match &self.result {
            ChangeResult::Done => (Kind::Change, fields, "done"),
            ChangeResult::Failed { reason } => (Kind::Failure, fields.error(reason), "failed"),
            ChangeResult::Unknown => (Kind::Change, fields, "the request ended before its result was known"),
        };
        for action in &self.actions {
            log(self.context, kind, fields, action, outcome);
        }
    }
}

/// Runs `operation`, and logs it as a [`Change`].
pub(in crate::wire) async fn audited<T, E: Display>(
    context: &RequestContext,
    scope: Scope<'_>,
    action: String,
    operation: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let change = Change::start(context, scope, [action]);
    let result = operation.await;
    change.finish(&result);
    result
}

pub(super) fn log_denial(context: &RequestContext, operation: Operation, resource: Resource<'_>) {
    let scope = match resource {
        Resource::Topic(topic) => Scope::Topic(topic),
        Resource::Group(group) => Scope::Group(group),
        Resource::TransactionalId(_) | Resource::Cluster => Scope::Cluster,
    };
    log(context, Kind::Denial, scope.fields(), &format_args!("{operation:?} on {resource:?}"), "denied");
}

/// Logs an event if the user is within the limit for its kind. The first event beyond the limit is replaced with a
/// notice, and the rest of the interval's events are only counted.
fn log(context: &RequestContext, kind: Kind, fields: Fields<'_>, action: &dyn Display, outcome: &str) {
    let now = context.node().clock().monotonic();
    let mut limits = context.config().audit_limits.lock();
    let previous_counts = limits.end_interval_if_due(now);
    let count = limits.count(context.principal(), kind);
    let interval_end = limits.interval_end;
    drop(limits);

    let node = context.node().env().cluster_node_id();
    log_omitted(node, previous_counts);
    let (fields, event) = if count <= kind.limit() {
        (fields, format!("{}: {outcome}", shorten(&action.to_string())))
    } else if count == kind.limit() + 1 {
        schedule_summary(context, interval_end);
        (Fields::default(), format!("omitting further {kind} for up to {INTERVAL:?}"))
    } else {
        return;
    };
    let user = describe_user(context.principal());
    kind.emit(fields.node(node), &format!("{user} at {}: {event}", context.client_host()));
}

fn log_omitted(node: Option<NodeId>, counts: Counts) {
    let fields = Fields::default().node(node);
    for ((user, kind), count) in counts {
        if count > kind.limit() {
            let user = user.as_deref().map_or("other users".to_owned(), describe_user);
            kind.emit(fields, &format!("{user}: omitted {} of {count} {kind}", count - kind.limit()));
        }
    }
}

/// Logs the numbers of omitted events at `interval_end`, or when the log is closed, even if no other event follows.
fn schedule_summary(context: &RequestContext, interval_end: MonotonicTime) {
    let node = context.node().env().cluster_node_id();
    let summary = PendingSummary { node, limits: Arc::clone(&context.config().audit_limits), interval_end };
    let executor = Arc::clone(context.executor());
    context.executor().spawn_detached(Box::pin(async move {
        executor.sleep_until(interval_end).await;
        drop(summary);
    }));
}

/// Ends the interval and logs its summary when it is dropped, unless a later event has already done so. Closing the log
/// drops all tasks, so the summary is logged in that case too.
struct PendingSummary {
    node: Option<NodeId>,
    limits: Arc<Mutex<AuditLimits>>,
    interval_end: MonotonicTime,
}

impl Drop for PendingSummary {
    fn drop(&mut self) {
        let counts = self.limits.lock().end_interval_if_due(self.interval_end);
        log_omitted(self.node, counts);
    }
}

fn describe_user(name: &str) -> String {
    shorten(&format!("user {name:?}"))
}

/// Returns the start of `text`, on one line.
fn shorten(text: &str) -> String {
    let start: String = text.chars().take(MAX_CHARACTERS).collect();
    let ellipsis = if start.len() < text.len() { "..." } else { "" };
    start.replace(char::is_control, " ") + ellipsis
}

/// The numbers of events by user and kind. `None` stands for the users beyond [`MAX_SEPARATE_COUNTS`].
type Counts = SortedMap<(Option<String>, Kind), u64>;

/// Counts the events of a server's current interval.
#[derive(Default)]
pub(in crate::wire) struct AuditLimits {
    interval_end: MonotonicTime,
    counts: Counts,
}

impl AuditLimits {
    /// Returns the counts of the interval that has ended, if any.
    fn end_interval_if_due(&mut self, now: MonotonicTime) -> Counts {
        if now < self.interval_end {
            return Counts::new();
        }
        self.interval_end = now.after(INTERVAL);
        mem::take(&mut self.counts)
    }

    /// Counts an event, and returns the new count.
    fn count(&mut self, user: &str, kind: Kind) -> u64 {
        let mut key = (Some(user.to_owned()), kind);
        if self.counts.len() >= MAX_SEPARATE_COUNTS && !self.counts.contains_key(&key) {
            key = (None, kind);
        }
        let count = self.counts.entry(key).or_default();
        *count += 1;
        *count
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Change,
    Failure,
    Denial,
}

impl Kind {
    /// Returns the number of events that are logged per user and interval.
    const fn limit(self) -> u64 {
        match self {
            Self::Change => 100,
            Self::Failure | Self::Denial => 20,
        }
    }

    fn emit(self, fields: Fields<'_>, message: &str) {
        match self {
            Self::Change | Self::Failure => trace::audit::change(fields, message),
            Self::Denial => trace::audit::denial(fields, message),
        }
    }
}

impl Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Change => "changes",
            Self::Failure => "failed changes",
            Self::Denial => "denials",
        })
    }
}
