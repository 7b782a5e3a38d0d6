//! Decides what the threads of a pool do. It starts and wakes none itself, and receives the time as an argument.
//!
//! Invariant: while work waits, some thread is arriving or watching, unless no more threads can be started. A thread is
//! *arriving* from when it is started or woken until it looks for work. An idle thread is *watching* if it wakes within
//! [`WATCH_INTERVAL`] to check whether it is needed.
//!
//! In the fast pool, one thread at a time is the *network thread*, which receives *frames*, the messages of other
//! nodes. A vacancy in that role counts as waiting work. The work of partitions with small writes and of those with
//! large writes waits in separate queues, one for each [`SizeClass`], and the two take turns.
//!
//! The pool cannot see whether a job waits for the disk, so it goes by the job's age. A job is *active* for its first
//! millisecond in the fast pool, or its first 100 ms in the others. After that it is *blocked*, and another job may
//! start if no job is active. After [`STALLED_AFTER`] it is also *stalled*, and no longer counts towards the pool's
//! size.
//!
//! Suppose that a fast pool of size 2 has started two jobs at time 0, and that both wait for the disk. A third job
//! waits until 1 ms, when both are blocked, and then starts although the pool is full. A fourth waits until the third
//! has ended or is blocked too. From 100 ms on, the first two are stalled, and the pool again has room for two others.

use std::sync::Arc;
use std::time::Duration;

use super::Speed;
use crate::clock::MonotonicTime;
use crate::util::invariant::debug_invariant;
use crate::util::size_class::{FairQueue, SizeClass};
use crate::util::sync::Signal;

/// The number of blocked threads that a pool replaces. Beyond that, the whole disk has probably stalled.
pub(super) const MAX_SPARE_THREADS: usize = 64;
/// The time that work waits for a busy worker before another one joins in.
pub(super) const RAMP_UP_DELAY: Duration = Duration::from_micros(500);
/// The interval at which an idle thread checks on work that waits.
pub(super) const WATCH_INTERVAL: Duration = Duration::from_millis(1);
/// The time after which a job no longer counts towards the size of its pool.
pub(super) const STALLED_AFTER: Duration = Duration::from_millis(100);
const _: () = assert!(STALLED_AFTER.as_millis() >= WATCH_INTERVAL.as_millis(), "a job would stall while it is active");
pub(super) const SPAWN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The threads of a pool, and the jobs `J` that wait for them.
pub(super) struct PoolState<J> {
    /// The limit on the running jobs that have not stalled. It is exceeded only while all of them are blocked.
    size: usize,
    min_threads: usize,
    /// The time after which a job counts as blocked.
    blocked_after: Duration,
    /// The waiting work, and the time at which each entry was added.
    ready: FairQueue<(Work<J>, MonotonicTime)>,
    /// The size classes for which `ready` contains [`Work::PollTasks`].
    queued_polls: Vec<SizeClass>,
    /// Set while the pool needs a network thread and has none. An idle thread then starts no other work.
    network_unattended_since: Option<MonotonicTime>,
    /// The time at which a job was last pushed.
    last_push: MonotonicTime,
    /// The start times of the running jobs. Handling frames and polling tasks count as jobs.
    running: Vec<MonotonicTime>,
    threads: usize,
    /// The number of threads that are about to look for work.
    arriving: usize,
    /// The signals of the sleeping threads. The last is woken first, so that the surplus ones can exit.
    idle: Vec<Arc<Signal>>,
    /// Whether an idle thread will look for work within [`WATCH_INTERVAL`].
    is_watched: bool,
    retry_spawn_at: MonotonicTime,
    is_closed: bool,
}

enum Work<J> {
    Job(J),
    /// Polls the tasks that earlier jobs have woken.
    PollTasks(SizeClass),
}

/// What a thread did in its previous step.
#[derive(Clone, Copy)]
pub(super) enum Role {
    Idle,
    /// It has slept for a long time without being needed.
    Surplus,
    Worker,
    Network,
}

/// What a thread does next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step<J> {
    Run(J),
    PollTasks,
    ReceiveFrames,
    /// Sleeps for at most [`WATCH_INTERVAL`]. One idle thread at a time does this.
    Watch,
    Sleep,
}

/// The thread that must take or watch the waiting work.
pub(super) enum Recruit {
    Nobody,
    Idle(Arc<Signal>),
    NewThread,
}

/// What follows from a job.
pub(super) struct JobResult<J> {
    pub(super) duration: Duration,
    pub(super) has_woken_tasks: bool,
    /// The size class of the work that follows.
    pub(super) size_class: SizeClass,
    /// The next job of the same queue.
    pub(super) next: Option<J>,
}

impl<J> PoolState<J> {
    pub(super) fn new(speed: Speed, size: usize) -> Self {
        let is_fast = speed == Speed::Fast;
        Self {
            size,
            min_threads: if is_fast { 2 } else { 1 },
            blocked_after: if is_fast { WATCH_INTERVAL } else { STALLED_AFTER },
            ready: FairQueue::default(),
            queued_polls: Vec::new(),
            network_unattended_since: is_fast.then_some(MonotonicTime(0)),
            last_push: MonotonicTime(0),
            running: Vec::new(),
            threads: 0,
            arriving: 0,
            idle: Vec::new(),
            is_watched: false,
            retry_spawn_at: MonotonicTime(0),
            is_closed: false,
        }
    }

    pub(super) fn push(&mut self, job: J, size_class: SizeClass, now: MonotonicTime) {
        self.ready.class_mut(size_class).push_back((Work::Job(job), now));
        self.last_push = now;
    }

    pub(super) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Returns the signals of the threads to wake, and the waiting work.
    pub(super) fn close(&mut self) -> (Vec<Arc<Signal>>, impl Sized + use<J>) {
        self.is_closed = true;
        (self.idle.clone(), std::mem::take(&mut self.ready))
    }

    /// Restores the invariant. Call this after [`Self::push`] and [`Self::next_step`].
    pub(super) fn recruit(&mut self, now: MonotonicTime) -> Recruit {
        if self.is_closed || !self.has_waiting_work() || self.arriving > 0 {
            return Recruit::Nobody;
        }
        if self.is_watched && !self.needs_another_worker(now) {
            return Recruit::Nobody;
        }
        if let Some(signal) = self.idle.pop() {
            self.arriving += 1;
            return Recruit::Idle(signal);
        }
        let may_spawn = self.threads < self.size + MAX_SPARE_THREADS && now >= self.retry_spawn_at;
        if may_spawn { Recruit::NewThread } else { Recruit::Nobody }
    }

    pub(super) const fn lacks_threads(&self) -> bool {
        self.threads < self.min_threads
    }

    pub(super) const fn on_spawn(&mut self) {
        self.threads += 1;
        self.arriving += 1;
    }

    pub(super) fn on_failed_spawn(&mut self, now: MonotonicTime) {
        self.retry_spawn_at = now.after(SPAWN_RETRY_DELAY);
    }

    pub(super) const fn on_thread_start(&mut self) {
        self.arriving -= 1;
    }

    /// Decides what the thread with `signal` does next. Returns `None` if it must exit.
    pub(super) fn next_step(&mut self, role: Role, signal: &Arc<Signal>, now: MonotonicTime) -> Option<Step<J>> {
        let is_surplus = matches!(role, Role::Surplus) && !self.has_waiting_work() && self.threads > self.min_threads;
        if self.is_closed || is_surplus {
            self.threads -= 1;
            return None;
        }
        let needs_network_thread = self.needs_network_thread();
        let step = match role {
            // An idle thread stays out while the others keep up. If they do not, frames come before jobs.
            Role::Idle | Role::Surplus if !self.needs_another_worker(now) => self.begin_wait(signal, now),
            Role::Idle | Role::Surplus if needs_network_thread => self.begin_receiving(),
            // A worker, or an idle thread that joins in, takes jobs until there are none or the pool is full.
            Role::Idle | Role::Surplus | Role::Worker => {
                let may_work = self.active_jobs(now) == 0 || self.has_room(now);
                let next = if may_work { self.ready.pop() } else { None };
                match next {
                    Some((work, _)) => self.begin_work(work, now),
                    None if needs_network_thread => self.begin_receiving(),
                    None => self.begin_wait(signal, now),
                }
            }
            // The network thread runs a job itself only if no worker is active, and another thread can take its place.
            Role::Network => {
                let can_be_replaced = self.is_watched || self.arriving > 0;
                let may_work = self.active_jobs(now) == 0 && can_be_replaced;
                let next = if may_work { self.ready.pop() } else { None };
                let Some((work, _)) = next else { return Some(self.begin_receiving()) };
                self.network_unattended_since = Some(now);
                self.begin_work(work, now)
            }
        };
        Some(step)
    }

    /// Records that the network thread has frames to handle. [`Self::end_work`] must follow.
    pub(super) fn begin_frames(&mut self, now: MonotonicTime) {
        self.running.push(now);
    }

    pub(super) fn end_work(&mut self, start: MonotonicTime) {
        let index = self.running.iter().position(|time| *time == start);
        debug_invariant!(index.is_some(), "each job ends once");
        if let Some(index) = index {
            self.running.swap_remove(index);
        }
    }

    /// Queues the work that follows from a job: a poll of the tasks that it has woken, and the next job of its queue.
    pub(super) fn end_job(&mut self, start: MonotonicTime, result: JobResult<J>) {
        self.end_work(start);
        if self.is_closed {
            return;
        }
        let size_class = result.size_class;
        if result.has_woken_tasks {
            self.queue_poll(size_class, start, result.duration);
        }
        if let Some(job) = result.next {
            self.ready.class_mut(size_class).push_back((Work::Job(job), start));
        }
    }

    /// Queues a poll of the tasks that a job has woken.
    ///
    /// After a short job, the poll goes behind the waiting jobs of its size class. One poll then serves all of those
    /// jobs, and one message carries all of their results. After a long job, the poll goes to the front.
    fn queue_poll(&mut self, size_class: SizeClass, job_start: MonotonicTime, job_duration: Duration) {
        let is_queued = self.queued_polls.contains(&size_class);
        let was_long = job_duration >= WATCH_INTERVAL;
        let poll = Work::PollTasks(size_class);
        if was_long {
            self.ready.class_mut(size_class).push_front((poll, job_start));
        } else if !is_queued {
            self.ready.class_mut(size_class).push_back((poll, job_start.after(job_duration)));
        }
        if !is_queued {
            self.queued_polls.push(size_class);
        }
    }

    pub(super) fn end_watch(&mut self, signal: &Arc<Signal>) {
        self.is_watched = false;
        self.end_sleep(signal);
    }

    pub(super) fn end_sleep(&mut self, signal: &Arc<Signal>) {
        match self.idle.iter().rposition(|idle| Arc::ptr_eq(idle, signal)) {
            Some(index) => drop(self.idle.remove(index)),
            // `recruit` has removed the signal from `idle`, and has counted the thread as arriving.
            None => self.arriving -= 1,
        }
    }

    fn has_waiting_work(&self) -> bool {
        !self.ready.is_empty() || self.needs_network_thread()
    }

    const fn needs_network_thread(&self) -> bool {
        self.network_unattended_since.is_some()
    }

    /// Returns the number of running jobs that are not blocked.
    fn active_jobs(&self, now: MonotonicTime) -> usize {
        self.running.iter().filter(|start| now.since(**start) < self.blocked_after).count()
    }

    /// Returns `true` if fewer than `size` jobs are running, not counting the stalled ones.
    ///
    /// A blocked job still counts until it has stalled, because its thread may only have been preempted, and more
    /// threads would make that worse. The callers ignore this limit if no job is active.
    fn has_room(&self, now: MonotonicTime) -> bool {
        self.running.iter().filter(|start| now.since(**start) < STALLED_AFTER).count() < self.size
    }

    /// Returns whether an idle thread should join in. A missing network thread comes before any job.
    fn needs_another_worker(&self, now: MonotonicTime) -> bool {
        if let Some(since) = self.network_unattended_since {
            return now.since(since) >= RAMP_UP_DELAY;
        }
        let Some(queued_at) = self.ready.fronts().map(|(_, time)| *time).min() else { return false };
        self.active_jobs(now) == 0 || (self.has_room(now) && now.since(queued_at) >= RAMP_UP_DELAY)
    }

    fn begin_work(&mut self, work: Work<J>, now: MonotonicTime) -> Step<J> {
        self.running.push(now);
        match work {
            Work::Job(job) => Step::Run(job),
            Work::PollTasks(size_class) => {
                self.queued_polls.retain(|queued| *queued != size_class);
                Step::PollTasks
            }
        }
    }

    /// Makes the calling thread the network thread.
    const fn begin_receiving(&mut self) -> Step<J> {
        self.network_unattended_since = None;
        Step::ReceiveFrames
    }

    /// Makes the thread with `signal` idle. A busy pool stays watched, so that a new job need not wake a thread.
    fn begin_wait(&mut self, signal: &Arc<Signal>, now: MonotonicTime) -> Step<J> {
        self.idle.push(Arc::clone(signal));
        let is_busy = self.has_waiting_work() || now.since(self.last_push) < WATCH_INTERVAL;
        if self.is_watched || !is_busy {
            return Step::Sleep;
        }
        self.is_watched = true;
        Step::Watch
    }
}
