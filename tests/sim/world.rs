//! The simulation state and main loop.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use taffrail::admin::TopicDescription;
use taffrail::clock::{Clock, ManualClock};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::types::TopicId;
use taffrail::{Error, Log, Partition, Timestamp};

use super::RunReport;
use super::appenders::Appenders;
use super::faults::ScheduledCrash;
use super::group_model::GroupModel;
use super::groups::GroupActor;
use super::model::{Model, PartitionId};
use super::plan::Plan;
use super::producers::ProducerActor;
use super::readers::ReaderActor;
use super::retention::ActivePin;
use super::rng::{Rng, has_appenders};
use super::time_faults::TimeFaults;
use super::trace::Trace;
use super::transactions::TxnProducerActor;

pub(super) const DIRECTORY: &str = "data";
const TOPIC_NAMES: [&str; 4] = ["t0", "t1", "t2", "t3"];

/// The state of one run: the log under test, its environment, the actors and the model.
pub(super) struct World {
    pub(super) rng: Rng,
    pub(super) trace: Trace,
    pub(super) plan: Plan,
    pub(super) model: Model,
    pub(super) storage: MemoryStorage,
    pub(super) clock: Arc<ManualClock>,
    /// `None` only before the first open and during a restart.
    pub(super) log: Option<Log>,
    pub(super) producers: Vec<ProducerActor>,
    pub(super) txn_producers: Vec<TxnProducerActor>,
    pub(super) appenders: Option<Appenders>,
    /// `None` unless the seed has idle periods.
    pub(super) idle_rng: Option<Rng>,
    pub(super) time_faults: Option<TimeFaults>,
    /// Chooses the consumers' settings for concurrent handlers.
    pub(super) handler_rng: Rng,
    pub(super) readers: Vec<ReaderActor>,
    pub(super) groups: Vec<GroupActor>,
    /// The number of group consumers opened so far.
    pub(super) consumer_count: u64,
    /// The total number of polls by group consumers.
    pub(super) poll_count: u64,
    /// The highest true wall-clock time so far. Even a correct clock can go backwards by a few seconds.
    pub(super) max_wall_time: Timestamp,
    pub(super) pins: Vec<ActivePin>,
    pub(super) scheduled_crash: Option<ScheduledCrash>,
    /// Whether a fault has been injected since the log was opened, so that operations may fail.
    pub(super) errors_allowed: bool,
    /// Whether any injected fault has yet to be cleared.
    pub(super) faults_active: bool,
    /// Whether a partition has been reopened since the log was opened.
    pub(super) partition_reopened: bool,
    /// `None` unless the seed uses tiered storage.
    #[cfg(feature = "slow-tests")]
    pub(super) tier: Option<super::tiering::Tier>,
}

/// The kinds of simulation steps.
#[derive(Clone, Copy)]
enum Action {
    Produce,
    Transaction,
    Compact,
    Read,
    Group,
    Tick,
    Admin,
    Retention,
    Fault,
    Restart,
    Scan,
}

impl World {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::seeded(seed);
        let plan = Plan::new(seed, &mut rng);
        let producers = (0..plan.producers).map(|index| ProducerActor::new(index, &mut rng)).collect();
        let txn_producers = (0..plan.txn_producers).map(|index| TxnProducerActor::new(index, &mut rng)).collect();
        let readers = (0..plan.readers).map(|_| ReaderActor::new(&mut rng)).collect();
        let new_group = |index| GroupActor::new(index, &plan, &TOPIC_NAMES[..plan.topics], &mut rng);
        let groups: Vec<_> = (0..plan.groups).map(new_group).collect();
        let mut model = Model::default();
        model.groups.extend(groups.iter().map(|_| GroupModel::default()));
        let storage = MemoryStorage::new(rng.next_seed());
        if seed % 5 == 3 {
            storage.enforce_windows_rules();
        }
        let mut trace = Trace::new();
        trace.log(format_args!("{plan:?}"));
        Self {
            rng,
            trace,
            plan,
            model,
            storage,
            clock: Arc::new(ManualClock::at(Timestamp(1_700_000_000_000))),
            log: None,
            producers,
            txn_producers,
            appenders: has_appenders(seed).then(|| Appenders::new(seed, &plan)),
            idle_rng: super::idle::rng_for_seed(seed),
            time_faults: plan.has_time_faults.then(|| TimeFaults::new(seed)),
            handler_rng: Rng::seeded(!seed),
            readers,
            groups,
            consumer_count: 0,
            poll_count: 0,
            max_wall_time: Timestamp(0),
            pins: Vec::new(),
            scheduled_crash: None,
            errors_allowed: false,
            faults_active: false,
            partition_reopened: false,
            #[cfg(feature = "slow-tests")]
            tier: super::tiering::Tier::for_seed(seed),
        }
    }

    /// Runs all planned steps, then the final phase.
    pub(super) fn run(&mut self) {
        self.advance_clock(Duration::from_secs(1));
        self.open_log();
        for step in 1..=self.plan.steps {
            self.trace.step = step;
            let has_stepped = self.try_step_tier();
            if !has_stepped {
                self.step();
            }
            self.restart_if_crashed();
            self.step_idle_periods();
            self.restart_if_crashed();
            self.step_appenders();
            self.restart_if_crashed();
            self.check_invariants();
            // The checks perform storage operations too, so they can trigger a scheduled crash.
            self.restart_if_crashed();
        }
        self.trace.step += 1;
        self.run_final_phase();
        self.run_idle_clients();
    }

    fn step(&mut self) {
        let has_transactions = self.plan.txn_producers > 0;
        let has_groups = self.plan.groups > 0;
        // Each action with its relative frequency.
        let actions = [
            (if has_transactions { 22 } else { 45 }, Action::Produce),
            (if has_transactions { 33 } else { 0 }, Action::Transaction),
            (if self.plan.compaction { 4 } else { 0 }, Action::Compact),
            (if has_groups { 12 } else { 25 }, Action::Read),
            (if has_groups { 35 } else { 0 }, Action::Group),
            (18, Action::Tick),
            (3, Action::Admin),
            (4, Action::Retention),
            (1, Action::Scan),
        ];
        let action = if self.plan.one_fault_in > 0 && self.rng.one_in(self.plan.one_fault_in) {
            Action::Fault
        } else if self.rng.one_in(self.plan.one_restart_in) {
            Action::Restart
        } else {
            self.rng.weighted(&actions)
        };
        match action {
            Action::Produce => self.step_producer(),
            Action::Transaction => self.step_txn_producer(),
            Action::Compact => self.step_compaction(),
            Action::Read => self.step_reader(),
            Action::Group => self.step_group(),
            Action::Tick => self.tick(),
            Action::Admin => self.step_admin(),
            Action::Retention => self.step_retention(),
            Action::Fault => self.step_faults(),
            Action::Restart => self.restart(),
            Action::Scan => self.scan_all(),
        }
    }

    fn tick(&mut self) {
        let millis = self.rng.pick(&[0, 0, 1, 5, 5, 20, 100, 1_000, 1_000, 6_000, 11_000, 120_000, 5_400_000]);
        self.advance_clock(Duration::from_millis(millis));
        if self.rng.one_in(40) {
            let rewind_ms = i64::try_from(self.rng.below(5_000)).unwrap_or(0);
            self.clock.set_wall(Timestamp(self.clock.wall().0 - rewind_ms));
            self.model.wall_time = self.true_wall_time();
        }
        self.trace.log(format_args!("clock advances {millis} ms, tick"));
        self.log().tick();
    }

    pub(super) fn advance_clock(&mut self, duration: Duration) {
        self.track_group_activity();
        self.correct_clock_before(duration);
        self.clock.advance(duration);
        self.model.wall_time = self.true_wall_time();
        self.max_wall_time = self.max_wall_time.max(self.model.wall_time);
        self.storage.set_time(self.clock.wall());
    }

    /// Returns `true` once the planned steps have run, and the clients only have to catch up.
    pub(super) const fn is_final_phase(&self) -> bool {
        self.trace.step > self.plan.steps
    }

    pub(super) fn log(&self) -> &Log {
        self.log.as_ref().expect("the log is open except during a restart")
    }

    pub(super) fn topic_names(&self) -> &'static [&'static str] {
        &TOPIC_NAMES[..self.plan.topics]
    }

    pub(super) fn random_topic_name(&mut self) -> &'static str {
        self.rng.pick(&TOPIC_NAMES[..self.plan.topics])
    }

    /// Describes a topic and checks the description against the model.
    pub(super) fn observe_topic(&mut self, name: &str) -> Option<TopicDescription> {
        let description = self.describe_topic(name);
        self.model.topic(name).observe(name, description.as_ref());
        description
    }

    pub(super) fn describe_topic(&self, name: &str) -> Option<TopicDescription> {
        match self.log().describe_topic(name) {
            Ok(mut description) => {
                if let Some((_, error)) = description.unavailable.first() {
                    assert!(error.is_disk_full(), "{name} is unavailable: {error}");
                    // The callers count the open partitions.
                    description.partitions.clear();
                }
                Some(description)
            }
            Err(Error::UnknownTopic { .. }) => None,
            Err(error) => panic!("failed to describe {name}: {error}"),
        }
    }

    /// Returns the topic name, id and handle of a random partition, or `None` if the one picked is not open.
    pub(super) fn random_partition(&mut self) -> Option<(&'static str, PartitionId, Partition)> {
        let name = self.random_topic_name();
        let topic = self.observe_topic(name)?;
        let index = u32::try_from(self.rng.index(topic.partitions.len())).ok()?;
        self.partition(name, topic.id, index).map(|partition| (name, (topic.id, index), partition))
    }

    /// Returns a partition if it is open and its topic still has the given `id`.
    pub(super) fn partition(&self, name: &str, id: TopicId, index: u32) -> Option<Partition> {
        let topic = self.describe_topic(name).filter(|topic| topic.id == id && topic.partitions.len() > index as usize);
        topic.and_then(|_| self.log().raw_partition(name, index).ok())
    }

    /// Asserts that an injected fault can explain `error`.
    pub(super) fn assert_error_allowed(&self, error: &Error, context: &str) {
        assert!(self.errors_allowed, "{context}: {error} (no fault was injected)");
        assert!(!matches!(error, Error::Closed { .. }), "{context}: {error} (the log is open)");
    }

    pub(super) fn take_report(&mut self) -> RunReport {
        for path in self.storage.paths() {
            let mut digest = DefaultHasher::new();
            self.storage.contents(&path).hash(&mut digest);
            self.trace.log(format_args!("{} {:x}", path.display(), digest.finish()));
        }
        RunReport { lines: std::mem::take(&mut self.trace.lines), counters: self.trace.counters.clone() }
    }
}
