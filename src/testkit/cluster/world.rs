//! Runs the nodes of a `TestCluster` in virtual time.
//!
//! While a node waits in `Transport::recv`, the other nodes run and time advances. To *run* a node is to call
//! `Log::tick`. All nodes share one clock, to which each node adds its own *skew*.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::DerefMut;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::network::Network;
use crate::clock::{Clock, ManualClock, MonotonicTime};
use crate::cluster::transport::{Frame, Transport};
use crate::log::Log;
use crate::storage::MemoryStorage;
use crate::types::{NodeId, Timestamp};
use crate::util::sync::Mutex;

const NEVER: MonotonicTime = MonotonicTime(u64::MAX);

/// The state that the test and the transports share. No lock is held while a node runs.
#[doc(hidden)]
pub struct World {
    pub clock: Arc<ManualClock>,
    network: Mutex<Network>,
    running: Mutex<BTreeMap<NodeId, RunningNode>>,
    /// Called each time the nodes have run. Returns the deadline for its next call.
    pub on_step: OnceLock<Box<dyn Fn() -> MonotonicTime + Send + Sync>>,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            clock: Arc::new(ManualClock::at(Timestamp(1_700_000_000_000))),
            network: Mutex::new(Network::new(seed)),
            running: Mutex::default(),
            on_step: OnceLock::new(),
        }
    }

    pub fn network(&self) -> impl DerefMut<Target = Network> {
        self.network.lock()
    }

    pub fn random(&self) -> u64 {
        self.network.lock().random()
    }

    pub(super) fn log(&self, id: NodeId) -> Option<Log> {
        Some(self.running.lock().get(&id)?.log.clone())
    }

    /// Returns the clock that a running node adds to the shared one.
    pub fn clock_skew(&self, id: NodeId) -> Arc<ManualClock> {
        Arc::clone(&self.running.lock()[&id].process.skew)
    }

    /// Pauses or resumes a node.
    ///
    /// # Panics
    ///
    /// Panics if the node is not running.
    pub fn set_paused(&self, id: NodeId, is_paused: bool) {
        self.running.lock().get_mut(&id).expect("the node should be running").is_paused = is_paused;
    }

    pub(super) fn new_process(self: &Arc<Self>, id: NodeId, storage: MemoryStorage) -> Arc<Process> {
        // Discard the frames that arrived while the node was down.
        while self.network.lock().receive(id, self.clock.monotonic()).is_some() {}
        Arc::new(Process { id, world: Arc::clone(self), storage, is_terminated: false.into(), skew: Arc::default() })
    }

    pub(super) fn add_node(&self, log: Log, process: Arc<Process>) {
        self.running.lock().insert(process.id, RunningNode { log, process, is_paused: false });
    }

    pub(super) fn terminate(&self, id: NodeId) {
        let node = self.running.lock().remove(&id);
        if let Some(node) = node {
            node.terminate();
        }
    }

    pub(super) fn terminate_all(&self) {
        let running = std::mem::take(&mut *self.running.lock());
        running.into_values().for_each(RunningNode::terminate);
    }

    /// Runs all nodes except `blocked_node`, which is inside a blocking call. Returns `true` as soon as `condition`
    /// holds, or `false` at `deadline`.
    pub(super) fn run(
        &self,
        blocked_node: Option<NodeId>,
        deadline: MonotonicTime,
        condition: &mut dyn FnMut() -> bool,
    ) -> bool {
        loop {
            for (_, log) in self.runnable(blocked_node) {
                log.tick();
            }
            let next_step = match self.on_step.get() {
                Some(on_step) => on_step(),
                None => NEVER,
            };
            if condition() {
                return true;
            }
            let now = self.clock.monotonic();
            if now >= deadline {
                return false;
            }
            let next_event = self.next_event(blocked_node).unwrap_or(NEVER);
            self.advance_to(deadline.min(next_event).min(next_step));
        }
    }

    /// Like [`Self::run`], but each step runs only the nodes that are *due*: their next tick has come, or a frame has
    /// arrived for them.
    ///
    /// `condition` must not call any node. Such a call could give the node work, and this function would not notice.
    pub(super) fn run_due_nodes(
        &self,
        blocked_node: Option<NodeId>,
        deadline: MonotonicTime,
        condition: &mut dyn FnMut() -> bool,
    ) -> bool {
        if self.on_step.get().is_some() {
            // The callback may use any node.
            return self.run(blocked_node, deadline, condition);
        }
        let mut nodes = Vec::new();
        for node in self.running.lock().values() {
            if node.can_run(blocked_node) {
                nodes.push((node.clone(), node.next_tick().unwrap_or(NEVER)));
            }
        }
        self.schedule_arrivals(&mut nodes);
        loop {
            let now = self.clock.monotonic();
            for (node, due) in &mut nodes {
                if *due <= now {
                    node.log.tick();
                    *due = node.next_tick().unwrap_or(NEVER);
                }
            }
            if condition() {
                return true;
            }
            if now >= deadline {
                return false;
            }
            let mut next = self.schedule_arrivals(&mut nodes).min(deadline);
            // The blocked node is not among `nodes`, but a frame for it ends its wait.
            if let Some(id) = blocked_node
                && let Some(arrival) = self.network.lock().next_arrival(id)
            {
                next = next.min(arrival);
            }
            self.advance_to(next);
        }
    }

    /// Sets each node's due time to the arrival of its next frame, if that is earlier. Returns the earliest due time.
    fn schedule_arrivals(&self, nodes: &mut [(RunningNode, MonotonicTime)]) -> MonotonicTime {
        let network = self.network.lock();
        let mut first = NEVER;
        for (node, due) in nodes {
            if let Some(arrival) = network.next_arrival(node.process.id) {
                *due = arrival.min(*due);
            }
            first = first.min(*due);
        }
        first
    }

    /// Advances the clock to `time`, and by at least a millisecond.
    fn advance_to(&self, time: MonotonicTime) {
        // Whole milliseconds keep the wall clock in step with the monotonic one.
        let millis = time.0.saturating_sub(self.clock.monotonic().0).div_ceil(1_000_000);
        self.clock.advance(Duration::from_millis(millis.max(1)));
    }

    /// Returns the next time at which a frame arrives or a node has work.
    fn next_event(&self, blocked_node: Option<NodeId>) -> Option<MonotonicTime> {
        let running = self.running.lock();
        let runnable = running.iter().filter(|(_, node)| node.can_run(blocked_node));
        let ticks = runnable.clone().filter_map(|(_, node)| node.next_tick());
        // The blocked node does not tick, but a frame for it ends its wait.
        let receivers = runnable.map(|(id, _)| *id).chain(blocked_node);
        let arrivals = receivers.filter_map(|id| self.network.lock().next_arrival(id));
        ticks.chain(arrivals).min()
    }

    /// Returns the id and log of each running node that is not paused, other than `except`.
    pub fn runnable(&self, except: Option<NodeId>) -> Vec<(NodeId, Log)> {
        let running = self.running.lock();
        let runnable = running.iter().filter(|(_, node)| node.can_run(except));
        runnable.map(|(id, node)| (*id, node.log.clone())).collect()
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct RunningNode {
    log: Log,
    process: Arc<Process>,
    is_paused: bool,
}

impl RunningNode {
    fn can_run(&self, blocked_node: Option<NodeId>) -> bool {
        !self.is_paused && Some(self.process.id) != blocked_node
    }

    /// Returns the time of the node's next work on the shared clock, which lacks the node's skew.
    fn next_tick(&self) -> Option<MonotonicTime> {
        let on_own_clock = self.log.next_tick()?;
        let skew = self.process.skew.monotonic();
        Some(MonotonicTime(on_own_clock.0.saturating_sub(skew.0)))
    }

    fn terminate(self) {
        self.process.is_terminated.store(true, Ordering::Relaxed);
        // The process is already terminated, so the close may fail.
        let _ = self.log.close();
    }
}

/// The transport and the clock of a node, from its start until it is killed or stopped.
pub(super) struct Process {
    id: NodeId,
    world: Arc<World>,
    storage: MemoryStorage,
    is_terminated: AtomicBool,
    /// Added to the shared clock. On a killed node, `recv` advances the skew, so that blocking calls time out without
    /// time passing for the other nodes.
    skew: Arc<ManualClock>,
}

impl Process {
    fn is_dead(&self) -> bool {
        self.is_terminated.load(Ordering::Relaxed) || self.storage.is_killed()
    }
}

impl Transport for Process {
    fn send(&self, to: NodeId, frame: Frame) {
        if !self.is_dead() {
            self.world.network.lock().send(self.id, to, frame, self.world.clock.monotonic());
        }
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        if self.is_dead() {
            self.skew.advance(timeout.max(Duration::from_secs(1)));
            return None;
        }
        let has_frame = || {
            let arrival = self.world.network.lock().next_arrival(self.id);
            arrival.is_some_and(|arrival| arrival <= self.world.clock.monotonic())
        };
        if !timeout.is_zero() && !has_frame() {
            let deadline = self.world.clock.monotonic().after(timeout);
            self.world.run_due_nodes(Some(self.id), deadline, &mut || self.is_dead() || has_frame());
            if self.is_dead() {
                return None;
            }
        }
        self.world.network.lock().receive(self.id, self.world.clock.monotonic())
    }

    fn is_refusing(&self, node: NodeId) -> bool {
        self.world.network.lock().refusals.contains(&(self.id, node))
    }

    fn peers(&self) -> Vec<NodeId> {
        self.world.network.lock().peers.clone()
    }
}

impl Clock for Process {
    fn wall(&self) -> Timestamp {
        Timestamp(self.world.clock.wall().0 + self.skew.wall().0)
    }

    fn monotonic(&self) -> MonotonicTime {
        MonotonicTime(self.world.clock.monotonic().0 + self.skew.monotonic().0)
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Process").field("id", &self.id).finish_non_exhaustive()
    }
}
