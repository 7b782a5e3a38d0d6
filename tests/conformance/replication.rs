//! Runs the replication suite against `IsrReplication`, and checks that it rejects broken variants.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::cluster::replication::{
    Fetch, FetchDecision, FetchPosition, FetchResponse, FollowerAction, IsrChange, IsrOutcome, IsrReplication,
    LeaderOutput, LogView, PartitionMetadata, Replication,
};
use taffrail::testkit::replication_suite;
use taffrail::types::{NodeId, Offset};

#[test]
fn isr_replication_conforms() {
    replication_suite(0..500, &|context| Box::new(IsrReplication::new(context)));
}

/// The rule numbers refer to the documentation of [`Replication`].
#[test]
fn suite_names_the_rule_that_a_bug_violates() {
    for (bug, rule) in [
        (Bug::CommitsWithoutFollowers, 1),
        (Bug::CountsWrittenAsDurable, 1),
        (Bug::CountsDivergingFollower, 1),
        (Bug::IgnoresMinIsr, 1),
        (Bug::RevertsUnknownOutcome, 1),
        (Bug::IgnoresNodeEpochs, 2),
        (Bug::IgnoresEpochStart, 2),
        (Bug::ServesEveryFetch, 3),
        (Bug::FollowerCommitsEverything, 3),
        (Bug::TruncatesToHighWatermark, 4),
        (Bug::NeverProposes, 5),
        (Bug::IgnoresLogStart, 5),
        (Bug::PollsForever, 6),
    ] {
        let result = std::panic::catch_unwind(|| {
            replication_suite(0..20, &|context| {
                let inner = IsrReplication::new(context);
                Box::new(Broken { bug, inner, active_nodes: BTreeMap::new(), has_fetched: false })
            });
        });
        let Err(panic) = result else { panic!("{bug:?} was not detected") };
        let message = panic.downcast::<String>().unwrap();
        assert!(message.starts_with(&format!("rule {rule} ")), "{bug:?}: {message}");
    }
}

/// A violation of the `Replication` contract, which `Broken` injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    CommitsWithoutFollowers,
    CountsWrittenAsDurable,
    CountsDivergingFollower,
    IgnoresMinIsr,
    RevertsUnknownOutcome,
    IgnoresNodeEpochs,
    IgnoresEpochStart,
    ServesEveryFetch,
    FollowerCommitsEverything,
    TruncatesToHighWatermark,
    NeverProposes,
    IgnoresLogStart,
    PollsForever,
}

/// Introduces a bug by changing the inputs or outputs of a correct implementation.
#[derive(Debug)]
struct Broken {
    bug: Bug,
    inner: IsrReplication,
    active_nodes: BTreeMap<NodeId, u64>,
    has_fetched: bool,
}

impl Replication for Broken {
    fn on_metadata(&mut self, metadata: &PartitionMetadata<'_>, log: &LogView<'_>, now: MonotonicTime) {
        self.active_nodes = metadata.active_nodes.iter().collect();
        let without_epochs = self.active_nodes.keys().map(|id| (*id, 0)).collect();
        let mut metadata = *metadata;
        let mut log = *log;
        match self.bug {
            Bug::IgnoresMinIsr => metadata.min_insync_replicas = 1,
            Bug::IgnoresNodeEpochs => metadata.active_nodes = &without_epochs,
            Bug::IgnoresEpochStart => log.log_end_offset = log.high_watermark,
            _ => {}
        }
        self.inner.on_metadata(&metadata, &log, now);
    }

    fn on_fetch(&mut self, fetch: &Fetch, log: &LogView<'_>, now: MonotonicTime) -> FetchDecision {
        let mut changed = *fetch;
        match self.bug {
            Bug::CountsWrittenAsDurable => changed.position.durable_offset = fetch.position.offset,
            Bug::CountsDivergingFollower => changed.position.last_fetched_epoch = None,
            Bug::IgnoresNodeEpochs => changed.node_epoch = 0,
            _ => {}
        }
        self.inner.on_fetch(&changed, log, now);
        if self.bug == Bug::ServesEveryFetch { FetchDecision::Serve } else { log.check_fetch(&fetch.position) }
    }

    fn on_isr_outcome(&mut self, change: &IsrChange, outcome: IsrOutcome, now: MonotonicTime) {
        let reverts = self.bug == Bug::RevertsUnknownOutcome && outcome == IsrOutcome::Unknown;
        self.inner.on_isr_outcome(change, if reverts { IsrOutcome::Rejected } else { outcome }, now);
    }

    fn poll(&mut self, log: &LogView<'_>, now: MonotonicTime) -> LeaderOutput {
        let mut output = self.inner.poll(log, now);
        match self.bug {
            Bug::CommitsWithoutFollowers => output.high_watermark = log.durable_offset,
            Bug::NeverProposes => output.isr_change = None,
            Bug::PollsForever => output.deadline = Some(now.after(Duration::from_secs(1))),
            Bug::IgnoresNodeEpochs => {
                for (id, node_epoch) in output.isr_change.iter_mut().flat_map(|change| &mut change.isr) {
                    *node_epoch = self.active_nodes[id];
                }
            }
            _ => {}
        }
        output
    }

    fn fetch_position(&mut self, log: &LogView<'_>) -> FetchPosition {
        let mut position = self.inner.fetch_position(log);
        if self.bug == Bug::TruncatesToHighWatermark && !self.has_fetched {
            position.offset = log.high_watermark;
        }
        self.has_fetched = true;
        position
    }

    fn on_fetch_response(&mut self, response: &FetchResponse, log: &LogView<'_>) -> FollowerAction {
        let mut response = *response;
        match self.bug {
            Bug::FollowerCommitsEverything => response.high_watermark = response.log_end_offset,
            Bug::IgnoresLogStart => response.log_start_offset = Offset::ZERO,
            _ => {}
        }
        self.inner.on_fetch_response(&response, log)
    }
}
