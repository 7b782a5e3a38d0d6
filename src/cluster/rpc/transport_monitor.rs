//! Reports a transport that blocks in a method that must not block.
//!
//! One slow call proves little, because the process may have been paused, or the thread preempted. The monitor
//! therefore adds up the time that the calls take, and subtracts an allowance of 10 ms whenever one returns. It reports
//! the transport when the sum reaches 750 ms. Calls of 100 ms each add 90 ms, so the ninth is reported.
//!
//! The monitor reads its clock when a call begins or ends, and whenever the standby thread checks it. The time between
//! two readings counts as at most 250 ms. One long call is thus reported only if other threads run meanwhile. A pause
//! of the process, however long, adds only 250 ms, which the next 25 quick calls remove.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::clock::{MonotonicTime, SteppedClock};
use crate::cluster::transport::{Frame, Transport};
use crate::config::invalid_setting;
use crate::panic_guard::PanicGuard;
use crate::runtime::background_errors::report_error;
use crate::runtime::environment::Environment;
use crate::runtime::scheduler::{STANDBY_INTERVAL, Watchdog};
use crate::types::NodeId;
use crate::util::sync::Mutex;

const ALLOWANCE_PER_CALL: Duration = Duration::from_millis(10);
const MAX_BLOCKED_TIME: Duration = Duration::from_millis(750);
/// The expected time between readings of the monitor's clock. A longer gap counts as at most twice this interval.
const STEP_INTERVAL: Duration = Duration::from_millis(125);
const _: () = assert!(2 * STEP_INTERVAL.as_millis() < MAX_BLOCKED_TIME.as_millis(), "one pause would be reported");
const _: () =
    assert!(2 * STEP_INTERVAL.as_millis() > STANDBY_INTERVAL.as_millis(), "the watchdog's steps would count as pauses");

/// The application's transport, and the name of its type. Errors do not use its `Debug` output, which could contain
/// secrets, or need a lock that a blocked call holds.
#[derive(Debug)]
pub(crate) struct NamedTransport {
    name: &'static str,
    transport: Box<dyn Transport>,
}

impl NamedTransport {
    pub(crate) fn new<T: Transport>(transport: T) -> Self {
        Self { name: std::any::type_name::<T>(), transport: Box::new(transport) }
    }
}

/// Forwards all calls to the application's transport, and reports a background error if they block. A panic fails the
/// node.
pub(crate) struct MonitoredTransport {
    name: &'static str,
    inner: Box<dyn Transport>,
    env: Arc<Environment>,
    panics: Arc<PanicGuard>,
    usage: Mutex<Usage>,
}

impl MonitoredTransport {
    pub(crate) fn new(
        NamedTransport { name, transport }: NamedTransport,
        env: Arc<Environment>,
        panics: Arc<PanicGuard>,
    ) -> Self {
        let clock = SteppedClock::new(env.clock().monotonic()).with_interval(STEP_INTERVAL);
        Self { name, inner: transport, env, panics, usage: Mutex::new(Usage { clock, methods: Vec::new() }) }
    }

    fn timed<T>(&self, method: Method, call: impl FnOnce() -> T) -> T {
        self.update(|usage| usage.begin(method));
        let _guard = CallGuard { transport: self, method };
        self.panics.watch(call)
    }

    /// Accounts for the time since the last update, applies `change`, and reports the methods that are blocked.
    fn update(&self, change: impl FnOnce(&mut Usage)) {
        let now = self.env.clock().monotonic();
        let mut usage = self.usage.lock();
        let blocked = usage.advance(now);
        change(&mut usage);
        drop(usage);
        for method in blocked {
            let reason = format!(
                "`{}` blocks in {method}, which holds up heartbeats and replication with all nodes; this method must \
                 not block, so connect and write on another thread, and drop the frames that do not fit its queue",
                self.name
            );
            report_error!(self.env, &invalid_setting("transport", reason), "failed to use the transport");
        }
    }
}

impl Watchdog for MonitoredTransport {
    fn check(&self) {
        self.update(|_| ());
    }
}

#[warn(clippy::missing_trait_methods, reason = "a default method would hide the application's")]
impl Transport for MonitoredTransport {
    fn send(&self, to: NodeId, frame: Frame) {
        self.timed(Method::Send(to), || self.inner.send(to, frame));
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        self.panics.watch(|| self.inner.recv(timeout))
    }

    fn close(&self) {
        // The node is closing anyway, and must still stop its threads and unlock its directory.
        let _ = self.panics.catch(|| self.inner.close());
    }

    fn peers(&self) -> Vec<NodeId> {
        self.timed(Method::Peers, || self.inner.peers())
    }

    fn advertised_address(&self) -> Option<String> {
        self.panics.watch(|| self.inner.advertised_address())
    }

    fn learn_addresses(&self, addresses: &[(NodeId, String)]) {
        self.timed(Method::LearnAddresses, || self.inner.learn_addresses(addresses));
    }

    fn learn_cluster(&self, cluster_id: &str, log_id: Option<[u8; 16]>) {
        self.timed(Method::LearnCluster, || self.inner.learn_cluster(cluster_id, log_id));
    }

    fn is_duplicate(&self) -> bool {
        self.panics.watch(|| self.inner.is_duplicate())
    }

    fn is_refusing(&self, node: NodeId) -> bool {
        self.timed(Method::IsRefusing(node), || self.inner.is_refusing(node))
    }
}

impl fmt::Debug for MonitoredTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

/// Ends a call when dropped, even if the transport panics.
struct CallGuard<'a> {
    transport: &'a MonitoredTransport,
    method: Method,
}

impl Drop for CallGuard<'_> {
    fn drop(&mut self) {
        self.transport.update(|usage| usage.end(self.method));
    }
}

/// A method that must not block. Peers are counted separately, so that healthy ones do not hide a dead one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    Send(NodeId),
    IsRefusing(NodeId),
    Peers,
    LearnAddresses,
    LearnCluster,
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Send(node) => write!(f, "`Transport::send` to node {node}"),
            Self::IsRefusing(node) => write!(f, "`Transport::is_refusing` for node {node}"),
            Self::Peers => f.write_str("`Transport::peers`"),
            Self::LearnAddresses => f.write_str("`Transport::learn_addresses`"),
            Self::LearnCluster => f.write_str("`Transport::learn_cluster`"),
        }
    }
}

struct Usage {
    /// The executor's running time cannot be used, because a task steps it, and the transport may block that task.
    clock: SteppedClock,
    /// The methods that are running, or have exceeded their allowance.
    methods: Vec<MethodUsage>,
}

struct MethodUsage {
    method: Method,
    running_calls: u32,
    /// The time for which at least one call was running, less the allowances.
    blocked_time: Duration,
}

impl Usage {
    /// Returns the running methods that have reached [`MAX_BLOCKED_TIME`].
    fn advance(&mut self, now: MonotonicTime) -> Vec<Method> {
        let before = self.clock.elapsed();
        self.clock.step(now);
        let step = self.clock.elapsed().saturating_sub(before);
        let mut blocked = Vec::new();
        for usage in self.methods.iter_mut().filter(|usage| usage.running_calls > 0) {
            usage.blocked_time = (usage.blocked_time + step).min(MAX_BLOCKED_TIME);
            if usage.blocked_time == MAX_BLOCKED_TIME {
                blocked.push(usage.method);
            }
        }
        blocked
    }

    fn begin(&mut self, method: Method) {
        match self.methods.iter_mut().find(|usage| usage.method == method) {
            Some(usage) => usage.running_calls += 1,
            None => self.methods.push(MethodUsage { method, running_calls: 1, blocked_time: Duration::ZERO }),
        }
    }

    fn end(&mut self, method: Method) {
        if let Some(usage) = self.methods.iter_mut().find(|usage| usage.method == method) {
            usage.running_calls -= 1;
            usage.blocked_time = usage.blocked_time.saturating_sub(ALLOWANCE_PER_CALL);
        }
        self.methods.retain(|usage| usage.running_calls > 0 || !usage.blocked_time.is_zero());
    }
}
