//! A generated service that passes pending records to a pool of handlers, behind an unbounded queue.
//!
//! Each handler overwrites its key's row in a store. The service has no code for order, retries or rebalances. It meets
//! backlogs, a dependency that fails or stalls, and members that come and go. The `model` says that:
//!
//! - A row never goes back to an older value, and only failed calls are repeated. The exceptions are a seek, and the
//!   uncommitted jobs of a member that crashes or loses its session.
//! - No commit passes an unfinished job.
//! - No member holds more records or bytes than its limits allow.
//! - The loop of a healthy member sees no error.
//! - Every partition gets its turn, even beside one that is stuck, and the group reaches the end.

mod handlers;
mod member;
mod model;
mod plan;

use std::time::Duration;

use fastrand::Rng;
use taffrail::clock::{Clock as _, MonotonicTime};
use taffrail::{Log, NodeId, Record, TopicConfig};

use self::handlers::{Backend, Dependency};
use self::member::{Crash, Health, Member};
use self::model::{Limits, MemberId, Model, Partition};
pub(super) use self::plan::Size;
use self::plan::{Plan, choose};
use super::deployment::Deployment;
use super::model::DAY;
use crate::support::counts;

const STEPS: usize = 30;
const MAX_MEMBERS: usize = 4;
const SECOND: Duration = Duration::from_secs(1);
const JOBS: &str = "jobs";
const GROUP: &str = "pool";
/// Longer than a session in a cluster.
const ISOLATION_TIME: Duration = Duration::from_secs(30);
/// The time without progress after which the group counts as stuck. It outlasts a killed member's session.
const MAX_IDLE_TIME: Duration = Duration::from_secs(100);

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Sends jobs to the first `partitions` partitions.
    Send {
        jobs: u32,
        partitions: u32,
    },
    Work(Dependency, Duration),
    /// Works for longer than `max_poll_interval`.
    WorkLong,
    StartMember,
    StopMember,
    Seek,
    Fault(Fault),
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Crash(Crash),
    KillNode,
    /// One member stands still until the group has removed it.
    Freeze,
    /// One node is cut off from the others.
    Isolate,
    /// A member joins while the handlers are stalled, until the other members give up waiting for them.
    StallHandover,
    /// All members stand still until retention has deleted the jobs.
    Expire,
}

impl Step {
    fn duration(self, plan: &Plan) -> Duration {
        match self {
            Self::Work(_, duration) => duration,
            Self::WorkLong | Self::Fault(Fault::Freeze | Fault::StallHandover | Fault::Expire) => plan.long_time(),
            Self::Fault(Fault::Isolate) => ISOLATION_TIME,
            _ => Duration::ZERO,
        }
    }
}

pub(super) struct PoolService<D> {
    // The nodes end first, so that the clients have nothing to wait for when they are dropped.
    deployment: D,
    members: Vec<Member>,
    started_members: u32,
    backend: Backend,
    plan: Plan,
    random: Rng,
    isolated_node: Option<NodeId>,
    /// The last time at which no handover was in progress.
    settled_at: MonotonicTime,
}

impl<D: Deployment> PoolService<D> {
    pub(super) fn new(seed: u64, size: Size) -> Self {
        let mut random = Rng::with_seed(!seed);
        let plan = Plan::generate(&mut random, size);
        let deployment = D::new(seed);
        let backend = Backend {
            model: Model::new(plan.partitions, plan.is_ordered, plan.limits.unwrap_or(Limits::DEFAULT)),
            dependency: Dependency::Normal,
            handlers: plan.handlers,
            clock: deployment.clock(),
            random: random.fork(),
        };
        let settled_at = deployment.clock().monotonic();
        Self {
            deployment,
            members: Vec::new(),
            started_members: 0,
            backend,
            plan,
            random,
            isolated_node: None,
            settled_at,
        }
    }

    pub(super) fn run(mut self) {
        if counts::repeats_one_seed() {
            println!("{:?}", self.plan);
        }
        for &node in D::NODES {
            self.deployment.start(node).unwrap();
        }
        self.random_log().ensure_topic(JOBS, TopicConfig::new().partitions(self.plan.partitions)).unwrap();
        self.perform(Step::Send { jobs: self.plan.backlog, partitions: self.plan.partitions });
        for _ in 0..STEPS {
            let step = self.random_step();
            self.perform(step);
        }
        self.finish_jobs();
    }

    fn random_step(&mut self) -> Step {
        if self.members.is_empty() {
            return Step::StartMember;
        }
        let Self { plan, random, .. } = self;
        let duration = Duration::from_millis(choose(random, &[20, 200, 1000, 5000]));
        let partitions = choose(random, &[1, plan.partitions, plan.partitions]);
        match random.u8(..100) {
            0..3 => Step::Send { jobs: plan.backlog, partitions },
            3..15 => Step::Send { jobs: random.u32(..=plan.backlog / 10), partitions },
            15..27 if self.members.len() < MAX_MEMBERS => Step::StartMember,
            27..35 => Step::StopMember,
            35..45 if plan.has_seeks => Step::Seek,
            45..55 if plan.has_faults => Step::Fault(self.random_fault()),
            55..60 if plan.handlers.failure_rate.is_some() => Step::Work(Dependency::Down, duration),
            60..66 => Step::Work(Dependency::Stalled, duration),
            66..69 => Step::Work(Dependency::Stalled, plan.long_time()),
            69..72 => Step::WorkLong,
            _ => Step::Work(Dependency::Normal, duration),
        }
    }

    fn random_fault(&mut self) -> Fault {
        match self.random.u8(..12) {
            0..2 => Fault::KillNode,
            2 => Fault::Freeze,
            3 => Fault::StallHandover,
            4 => Fault::Expire,
            5..7 if D::NODES.len() > 1 => Fault::Isolate,
            _ => Fault::Crash(choose(&mut self.random, &[Crash::Drop, Crash::Close, Crash::Timeout])),
        }
    }

    fn now(&self) -> MonotonicTime {
        self.deployment.clock().monotonic()
    }

    /// Returns a node that can reach a majority.
    fn random_node(&mut self) -> NodeId {
        let nodes: Vec<_> = D::NODES.iter().copied().filter(|&node| Some(node) != self.isolated_node).collect();
        choose(&mut self.random, &nodes)
    }

    fn random_log(&mut self) -> Log {
        let node = self.random_node();
        self.deployment.log(node).unwrap()
    }

    fn take_random_member(&mut self) -> Member {
        self.members.swap_remove(self.random.usize(..self.members.len()))
    }

    fn perform(&mut self, step: Step) {
        // Only a fault may keep a handover unfinished until the member gives up on it.
        if self.now().since(self.settled_at) + step.duration(&self.plan) > self.plan.max_poll_interval / 2 {
            self.finish_handovers();
        }
        if counts::repeats_one_seed() {
            println!("{} ms, {} members: {step:?}", self.now().0 / 1_000_000, self.members.len());
        }
        self.backend.dependency = Dependency::Normal;
        match step {
            Step::Send { jobs, partitions } => self.send(jobs, partitions),
            Step::WorkLong => self.work_and_check_fairness(),
            Step::Work(dependency, duration) => self.work(dependency, duration),
            Step::StartMember => self.start_member(),
            Step::StopMember => self.stop_member(),
            Step::Seek => self.seek(),
            Step::Fault(fault) => self.inject(fault),
        }
        self.check_commits();
    }

    fn send(&mut self, jobs: u32, partitions: u32) {
        let producer = self.random_log().producer().compression(self.plan.compression).open().unwrap();
        let mut deliveries = Vec::new();
        for _ in 0..jobs {
            let (partition, job) = self.plan.random_job(&mut self.random, partitions);
            let value = vec![b'x'; job.value_bytes];
            let mut record = Record::new(value).partition(partition);
            if let Some(key) = job.key {
                record = record.key(key.to_string());
            }
            deliveries.push((job, producer.send(JOBS, record).unwrap()));
        }
        for (job, delivery) in deliveries {
            let metadata = delivery.wait().unwrap();
            self.backend.model.partition(metadata.partition).add(metadata.offset.0, job);
        }
    }

    fn start_member(&mut self) {
        let node = self.random_node();
        self.started_members += 1;
        let log = self.deployment.log(node).unwrap();
        self.members.push(Member::start(MemberId(self.started_members), node, &log, &self.plan));
    }

    fn stop_member(&mut self) {
        let member = self.take_random_member();
        member.stop_gracefully(&mut self.backend, |duration| self.deployment.run_for(duration));
    }

    /// Seeks in either direction, usually to a job near those that are pending.
    fn seek(&mut self) {
        let index = self.random.usize(..self.members.len());
        let member = &mut self.members[index];
        let Some(number) = self.random.choice(member.assignment()) else { return };
        let partition = self.backend.model.partition(number);
        let center = partition.first_waiting().unwrap_or(partition.end());
        let distance = choose(&mut self.random, &[3, 30, 3000]);
        let target = self.random.u64(center.saturating_sub(distance)..=partition.end().min(center + distance));
        if counts::repeats_one_seed() {
            println!("    {:?} seeks to {number}/{target}", member.id);
        }
        member.seek(number, target, &mut self.backend);
    }

    fn inject(&mut self, fault: Fault) {
        let victim = &self.members[self.random.usize(..self.members.len())];
        let (id, node) = (victim.id, victim.node);
        match fault {
            Fault::Crash(crash) => self.take_random_member().crash(crash, &mut self.backend),
            Fault::KillNode => {
                let node = self.random_node();
                self.deployment.kill(node);
                for member in self.members.extract_if(.., |member| member.node == node) {
                    member.crash(Crash::Drop, &mut self.backend);
                }
                self.deployment.start(node).unwrap();
            }
            Fault::Freeze => {
                self.begin_fault(Health::Frozen, |member| member.id == id);
                self.work(Dependency::Normal, self.plan.long_time());
            }
            Fault::Isolate => {
                self.begin_fault(Health::Failing, |member| member.node == node);
                self.isolated_node = Some(node);
                self.deployment.isolate(node);
                self.work(Dependency::Normal, ISOLATION_TIME);
                self.deployment.heal();
                self.isolated_node = None;
            }
            Fault::StallHandover => {
                self.begin_fault(Health::Failing, |_| true);
                self.start_member();
                self.work(Dependency::Stalled, self.plan.long_time());
            }
            Fault::Expire => {
                self.begin_fault(Health::Frozen, |_| true);
                self.backend.model.partitions.iter_mut().for_each(Partition::allow_expiry);
                for _ in 0..2 {
                    self.deployment.clock().advance(4 * DAY);
                    self.deployment.run_for(2 * SECOND);
                }
            }
        }
        for member in self.members.iter_mut().filter(|member| member.health != Health::Healthy) {
            member.health = Health::Recovering;
        }
    }

    fn begin_fault(&mut self, health: Health, is_affected: impl Fn(&Member) -> bool) {
        for member in self.members.iter_mut().filter(|member| is_affected(member)) {
            member.health = health;
            self.backend.model.excuse(member.id);
        }
    }

    /// Lets `duration` pass, and runs each member once.
    fn take_turns(&mut self, duration: Duration) {
        self.deployment.run_for(duration);
        self.random.shuffle(&mut self.members);
        for member in &mut self.members {
            member.take_turn(duration, &mut self.backend);
        }
        self.check_commits();
    }

    fn work(&mut self, dependency: Dependency, duration: Duration) {
        self.backend.dependency = dependency;
        let turn = (duration / 10).min(5 * SECOND);
        let deadline = self.now().after(duration);
        while self.now() < deadline {
            self.take_turns(turn);
        }
    }

    /// Works for a long time, in which no partition may be left out while the others are served many times.
    fn work_and_check_fairness(&mut self) {
        let calls_before: Vec<u64> = self.backend.model.partitions.iter().map(Partition::calls).collect();
        self.work(Dependency::Normal, self.plan.long_time());
        let partitions = &self.backend.model.partitions;
        let calls = |index: u32| partitions[index as usize].calls() - calls_before[index as usize];
        let queue_length = self.plan.limits.unwrap_or(Limits::DEFAULT).records as u64;
        for member in &self.members {
            let assignment = member.assignment();
            let total: u64 = assignment.iter().copied().map(calls).sum();
            let enough_calls = 2 * queue_length + 10 * assignment.len() as u64;
            if total < enough_calls {
                continue;
            }
            for index in assignment {
                let is_starved = calls(index) == 0 && partitions[index as usize].first_waiting().is_some();
                assert!(!is_starved, "partition {index} has had none of the last {total} calls of {:?}", member.id);
            }
        }
    }

    fn check_commits(&mut self) {
        let observer = self.random_log().consumer(GROUP).subscribe([JOBS]).open().unwrap();
        let partitions = (0..self.plan.partitions).map(|partition| (JOBS, partition));
        for (name, committed) in observer.committed(partitions).unwrap() {
            self.backend.model.partition(name.partition).check_commit(committed.offset.0);
        }
    }

    /// Runs the members until `remaining` returns 0. Fails if that number stops falling.
    fn work_until(&mut self, goal: &str, dependency: Dependency, remaining: impl Fn(&mut Self) -> u64) {
        if counts::repeats_one_seed() {
            println!("{} ms: {goal}, {dependency:?}", self.now().0 / 1_000_000);
        }
        self.backend.dependency = dependency;
        let mut lowest = remaining(self);
        let mut advanced_at = self.now();
        let mut turn = Duration::ZERO;
        while lowest > 0 {
            let done_before = self.backend.model.done_jobs();
            self.take_turns(turn);
            let current = remaining(self);
            if current < lowest || self.backend.model.done_jobs() > done_before {
                advanced_at = self.now();
                turn = Duration::from_millis(10);
            } else {
                turn = (2 * turn).clamp(Duration::from_millis(10), 2 * SECOND);
            }
            lowest = lowest.min(current);
            assert!(self.now().since(advanced_at) < MAX_IDLE_TIME, "the group fails to {goal}: {current} are left");
        }
    }

    fn finish_handovers(&mut self) {
        self.work_until("finish its handovers", Dependency::Ideal, Self::unsettled_members);
        self.settled_at = self.now();
    }

    /// Counts the members that have yet to join, to leave or to get the partitions that are meant for them.
    fn unsettled_members(&mut self) -> u64 {
        if self.members.is_empty() {
            return 0;
        }
        let described = self.random_log().describe_group(GROUP).map_or_default(|group| group.members);
        let is_settled = |member: &&Member| {
            let entry = described.iter().find(|entry| Some(&entry.id) == member.group_member_id().as_ref());
            entry.is_some_and(|entry| {
                let target = entry.target.iter().map(|assigned| assigned.partition);
                member.assignment() == target.collect()
            })
        };
        let settled = self.members.iter().filter(is_settled).count();
        (self.members.len().max(described.len()) - settled) as u64
    }

    /// Lets the group finish all partitions but one, whose first job keeps failing. Then lets it finish that one.
    fn finish_jobs(&mut self) {
        if self.members.is_empty() {
            self.start_member();
        }
        self.finish_handovers();
        self.send(self.plan.backlog / 10, self.plan.partitions);
        let stuck = self.random.u32(..self.plan.partitions);
        // With room for only a few records, the stuck partition can use up all of it.
        let has_room_for_others = self.plan.limits.is_none();
        if has_room_for_others && let Some(offset) = self.backend.model.partition(stuck).first_waiting() {
            self.work_until(
                "commit the other partitions",
                Dependency::Rejects { partition: stuck, offset },
                |service| service.backend.model.lag() - service.backend.model.partition(stuck).lag(),
            );
        }
        self.work_until("commit all jobs", Dependency::Ideal, |service| service.backend.model.lag());
        while !self.members.is_empty() {
            self.perform(Step::StopMember);
        }
    }
}
