//! Randomized simulation of a consumer group.
//!
//! Members join, leave, crash, pause and disconnect. The network drops, duplicates, delays and reorders packets. Topics
//! change, and the coordinator restarts at arbitrary times. No partition may ever have two readers, and every
//! subscribed partition must have one within a bounded time after the faults stop.

mod changes;
mod checks;
mod clients;
mod network;

use super::*;
use crate::util::counts::GROUP_SEEDS;
use crate::util::random::Random;

const TOPIC_NAMES: [&str; 4] = ["orders", "bills", "parcels", "returns"];
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Allowance for poll, network, commit and clock-step latency in the absence of faults.
const LATENCY_ALLOWANCE: Duration = Duration::from_secs(2);

/// A message on the simulated network.
#[derive(Clone, Debug)]
enum Packet {
    /// A heartbeat from the client with this index.
    Heartbeat(usize, Box<HeartbeatRequest>),
    /// The response to a heartbeat that the client sent as `member_id`.
    Response { client: usize, member_id: String, sequence: u64, response: Result<HeartbeatResponse> },
    /// A member's request to commit the given offset.
    Commit(MemberIdentity, u64),
}

/// A simulated process with one consumer.
struct Client {
    member: Option<MemberStateMachine>,
    /// The partitions that the consumer owns, according to its polls.
    owned: PartitionSet,
    /// The member id as of the last poll.
    member_id: Option<String>,
    instance_id: Option<String>,
    next_poll: MonotonicTime,
    paused_until: MonotonicTime,
    disconnected_until: MonotonicTime,
    /// Whether the client is permanently paused, disconnected or not polling.
    has_failed: bool,
    /// The member id and epoch from the last response.
    last_epoch: Option<(String, Epoch)>,
    /// Identities from earlier memberships, used to send zombie commits.
    old_identities: Vec<MemberIdentity>,
}

struct Simulation {
    harness: Harness,
    random: Random,
    clients: Vec<Client>,
    /// The packets in flight, as `(arrival time, send order, packet)`.
    network: Vec<(MonotonicTime, u64, Packet)>,
    packets_sent: u64,
    /// Log entries below this index are committed.
    high_watermark: usize,
    /// The log index at which the records of each command end.
    batch_boundaries: SortedSet<usize>,
    /// Responses waiting for their records to commit, each with the log index at which those records end.
    deferred_responses: Vec<(usize, Packet)>,
    /// When the high watermark next advances to the end of the log.
    next_commit: MonotonicTime,
    topics: SortedMap<String, AssignableTopic>,
    topics_created: u8,
    config: GroupConfig,
    max_poll_interval: Duration,
    faults_stopped: bool,
    /// The latest committed group epoch.
    committed_epoch: Epoch,
    /// Whether this run includes transactional commits.
    has_transactions: bool,
    /// The producers whose transactions are open.
    open_transactions: SortedSet<i64>,
    /// If set, all members use this subscription.
    shared_subscription: Option<Subscription>,
    /// Whether the coordinator has restarted and not yet received topic metadata.
    needs_topics: bool,
    /// The number of times that each scenario occurred.
    coverage: Coverage,
}

type Coverage = SortedMap<&'static str, u64>;

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut random = Random::seeded(seed);
        let session_timeout = Duration::from_secs([10, 20, 45][below(&mut random, 3)]);
        let max_poll_interval = Duration::from_secs([15, 30, 60][below(&mut random, 3)]);
        let config = GroupConfig::new()
            .session_timeout(session_timeout)
            .heartbeat_interval(HEARTBEAT_INTERVAL)
            .offsets_retention(7 * 86_400 * SECOND);
        let mut harness = Harness::new(&[]);
        harness.run(Command::Configure(config)).unwrap();
        let shared_subscription = random.one_in(3).then(|| clients::random_subscription(&mut random));
        Self {
            harness,
            random,
            shared_subscription,
            needs_topics: false,
            coverage: Coverage::new(),
            clients: Vec::new(),
            network: Vec::new(),
            packets_sent: 0,
            high_watermark: 0,
            batch_boundaries: SortedSet::from([0]),
            deferred_responses: Vec::new(),
            next_commit: MonotonicTime(0),
            topics: SortedMap::new(),
            topics_created: 0,
            config,
            max_poll_interval,
            faults_stopped: false,
            committed_epoch: Epoch(0),
            has_transactions: seed.is_multiple_of(2),
            open_transactions: SortedSet::new(),
        }
    }

    fn random_below(&mut self, bound: usize) -> usize {
        below(&mut self.random, bound)
    }

    fn one_in(&mut self, chances: u64) -> bool {
        self.random.one_in(chances)
    }

    fn now(&self) -> MonotonicTime {
        self.harness.now.monotonic
    }

    /// Returns a random duration below `bound` milliseconds.
    fn random_delay(&mut self, bound: usize) -> Duration {
        Duration::from_millis(self.random_below(bound) as u64)
    }

    fn mark_covered(&mut self, scenario: &'static str) {
        *self.coverage.entry(scenario).or_default() += 1;
    }

    /// Runs a command and applies its events immediately, like `StateMachineRunner`. The caller defers the response
    /// until the events commit.
    fn submit(&mut self, command: Command) -> Result<Reply> {
        let before = checks::held_partitions(&self.harness.coordinator);
        let group_before = self.harness.coordinator.group(GROUP).map_or_default(|group| group.consumer_group.clone());
        let timers = match &command {
            Command::Tick => self.harness.coordinator.transient.timers.get(GROUP).cloned(),
            _ => None,
        };
        let reply = self.harness.run(command);
        self.record_timeout_coverage(&timers.unwrap_or_default());
        self.batch_boundaries.insert(self.harness.log.len());
        self.check_released(&before);
        self.check_releases_advance_epochs(&group_before);
        self.record_error_coverage(&reply);
        let consumer_group = self.harness.coordinator.group(GROUP).map(|group| &group.consumer_group);
        if consumer_group.is_some_and(|consumer_group| {
            consumer_group.members().any(|(member, _)| consumer_group.is_replaced(member))
        }) {
            self.mark_covered("static member replaced");
        }
        reply
    }

    /// Advances the clock by up to `max_millis`, but not past the next deadline, and runs the work that is due.
    fn step(&mut self, max_millis: usize) {
        let mut next = self.now().after(Duration::from_millis(1) + self.random_delay(max_millis));
        let members = self
            .clients
            .iter()
            .filter(|client| client.paused_until <= self.now())
            .filter_map(|client| client.member.as_ref());
        for deadline in members.filter_map(MemberStateMachine::deadline).chain(self.harness.coordinator.deadline()) {
            next = next.min(deadline.max(self.now().after(Duration::from_millis(1))));
        }
        let duration = next.since(self.now());
        self.harness.advance_clock(duration);
        self.run_due_work();
    }

    fn run_due_work(&mut self) {
        if self.needs_topics && self.one_in(3) {
            self.publish_topics();
        }
        self.deliver();
        self.run_clients();
        let is_committed = self.high_watermark == self.harness.log.len();
        if is_committed {
            for action in self.harness.coordinator.actions(self.harness.now) {
                let command = match action {
                    Action::Tick => Command::Tick,
                    Action::Expire => Command::Expire,
                };
                assert_eq!(self.submit(command).unwrap(), Reply::Done);
            }
        }
        if self.next_commit <= self.now() {
            self.commit_log();
            let pause = self.random_delay(if self.faults_stopped { 5 } else { 100 });
            self.next_commit = self.now().after(pause);
        }
        self.check_exclusive_readers();
    }

    /// Stops injecting faults and waits for the group to converge.
    fn stop_faults(&mut self) {
        self.faults_stopped = true;
        self.end_transactions();
        self.network.clear();
        if self.needs_topics {
            self.publish_topics();
        }
        let now = self.now();
        for client in self.clients.iter_mut().filter(|client| !client.has_failed) {
            client.paused_until = now;
            client.disconnected_until = now;
            client.next_poll = now;
        }
        self.wait_for_convergence();
    }

    /// Runs for the longest time that convergence is allowed to take.
    fn wait_for_convergence(&mut self) {
        let max_timeout = self.config.session_timeout.max(self.max_poll_interval);
        self.run_for(max_timeout + 2 * HEARTBEAT_INTERVAL + LATENCY_ALLOWANCE);
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.now().after(duration);
        while self.now() < end {
            self.step(200);
        }
    }
}

fn below(random: &mut Random, bound: usize) -> usize {
    usize::try_from(random.below(bound as u64)).unwrap()
}

fn run(seed: u64) -> Coverage {
    let mut simulation = Simulation::new(seed);
    for _ in 0..3 {
        simulation.change_topics();
    }
    for _ in 0..2 {
        simulation.start_random_client();
    }
    let changes = 10 + simulation.random_below(30);
    for _ in 0..changes {
        let steps = 1 + simulation.random_below(40);
        for _ in 0..steps {
            simulation.step(700);
        }
        simulation.inject_change();
    }
    simulation.fail_client_permanently();
    simulation.stop_faults();
    simulation.check_converged();
    simulation.check_quiescent();
    simulation.check_fixpoint();
    simulation.check_stickiness();
    assert!(replay(&simulation.harness.log).has_same_groups(&simulation.harness.coordinator));
    simulation.coverage
}

#[test]
fn ownership_stays_exclusive_and_group_converges() {
    let mut coverage = Coverage::new();
    for seed in GROUP_SEEDS.seeds() {
        let command = format!("TEST_SEED={seed} TEST_SEED_COUNT=1 cargo test --lib ownership_stays_exclusive");
        let Ok(seed_coverage) = std::panic::catch_unwind(|| run(seed)) else {
            panic!("seed {seed} failed; reproduce with: {command}");
        };
        for (scenario, count) in seed_coverage {
            *coverage.entry(scenario).or_default() += count;
        }
    }
    if GROUP_SEEDS.seed_count() >= 100 {
        for scenario in checks::REQUIRED_SCENARIOS {
            assert!(coverage.contains_key(scenario), "scenario never occurred: {scenario}; coverage: {coverage:?}");
        }
    }
}
