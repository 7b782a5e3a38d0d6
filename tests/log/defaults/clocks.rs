//! One reading of one clock deletes nothing.

use std::path::Path;
use std::time::Duration;

use taffrail::testkit::LogTestExt as _;
use taffrail::{CleanupPolicy, Record, Timestamp, TopicConfig};

use super::{DAY, HOUR, MINUTE, Machine, SECOND, START, WEEK, is_in_segments, with_age};
use crate::support::cluster::TestCluster;

/// The errors of a clock, in days.
const ERRORS: [i64; 4] = [8, 3650, -8, -19_000];

fn shifted(time: Timestamp, days: i64) -> Timestamp {
    Timestamp(time.0 + days * 86_400_000)
}

#[derive(Clone, Copy, Debug)]
enum Correction {
    WhileRunning,
    AtRestart,
    AfterPowerLoss,
}

#[test]
fn wrong_clock_at_a_start_neither_shortens_nor_prolongs_a_life() {
    for error in ERRORS {
        for correction in [Correction::WhileRunning, Correction::AtRestart, Correction::AfterPowerLoss] {
            let machine = Machine::new(with_age(WEEK));
            machine.send(Record::new("before"));
            let machine = machine.restart_at(shifted(START, error));
            machine.send(Record::new("during"));
            machine.run_for(5 * SECOND);
            let true_time = START + 5 * SECOND;
            let machine = match correction {
                Correction::WhileRunning => {
                    machine.clock.set_wall(true_time);
                    machine
                }
                Correction::AtRestart => machine.restart_at(true_time),
                Correction::AfterPowerLoss => Machine::open(machine.storage.crash(1), true_time),
            };
            machine.run_for(3 * DAY);
            let machine = machine.restart_after(SECOND);
            machine.run_for(3 * DAY + 23 * HOUR);
            assert!(machine.has("before") && machine.has("during"), "{error} days, {correction:?}");
            machine.run_for(WEEK);
            assert_eq!(machine.values(), [], "{error} days, {correction:?}");
        }
    }
}

#[test]
fn first_records_follow_a_clock_that_is_set_soon_after_the_start() {
    for error in ERRORS {
        let machine = Machine::starting_at(shifted(START, error), with_age(WEEK));
        machine.send(Record::new("order"));
        machine.run_for(5 * SECOND);
        machine.clock.set_wall(START);
        machine.run_for(2 * HOUR);
        let machine = machine.restart_after(SECOND);
        machine.run_for(6 * DAY);
        assert!(machine.has("order"), "{error} days");
        machine.run_for(2 * DAY);
        assert!(!machine.has("order"), "{error} days");
    }
}

#[test]
fn clock_that_is_behind_for_a_day_shortens_no_life() {
    let machine = Machine::new(with_age(WEEK));
    machine.send(Record::new("before"));
    let machine = machine.restart_at(Timestamp(0));
    machine.send(Record::new("during"));
    machine.run_for(DAY);
    let machine = machine.restart_at(START + DAY);
    machine.run_for(5 * DAY);
    assert!(machine.has("before") && machine.has("during"));
}

#[test]
fn clock_that_is_behind_after_a_downtime_shortens_no_life() {
    let machine = Machine::new(with_age(3 * DAY));
    machine.send(Record::new("before"));
    let machine = machine.restart_at(shifted(START, -365));
    machine.send(Record::new("during"));
    machine.run_for(3 * HOUR);
    machine.clock.set_wall(START + 4 * DAY);
    machine.run_for(2 * DAY);
    assert!(machine.has("during"));
}

#[test]
fn clock_that_is_behind_at_the_first_start_after_an_upgrade_shortens_no_life() {
    let machine = Machine::new(with_age(3 * DAY));
    machine.storage.set_time(START);
    machine.send(Record::new("order"));
    machine.log.close().unwrap();
    for file in ["data/clock.taffrail", "data/t-0/append-times.taffrail"] {
        machine.storage.shared().remove(Path::new(file)).unwrap();
    }
    let machine = Machine::open(machine.storage, shifted(START, -8));
    machine.run_for(5 * SECOND);
    let machine = machine.restart_at(START + MINUTE);
    machine.run_for(2 * DAY);
    assert!(machine.has("order"));
    machine.run_for(2 * DAY);
    assert!(!machine.has("order"));
}

#[test]
fn short_run_with_a_clock_ahead_prolongs_no_life() {
    let mut machine = Machine::new(with_age(HOUR)).restart_at(shifted(START, 365));
    machine.send(Record::new("order"));
    for day in 1..=5 {
        machine = machine.restart_at(shifted(START, day));
        machine.run_for(MINUTE);
    }
    assert!(!machine.has("order"));
}

#[test]
fn program_that_only_appends_once_a_day_keeps_no_record_for_four() {
    let mut machine = Machine::new(with_age(DAY));
    for day in 0..10 {
        machine.send(Record::new(&day.to_string()));
        machine = machine.restart_after(DAY + MINUTE);
        assert!(!machine.has(&(day - 3).to_string()), "on day {day}");
    }
}

#[test]
fn downtime_counts_once_the_clock_has_lasted_for_an_hour() {
    for run in [2 * HOUR, 25 * MINUTE] {
        let machine = Machine::new(with_age(WEEK));
        machine.send(Record::new("order"));
        let mut machine = machine.restart_after(8 * DAY);
        for minutes in (5..=75).step_by(5) {
            machine.run_for(5 * MINUTE);
            assert!(machine.has("order") || minutes >= 60, "deleted after {minutes} minutes");
            if (minutes * 60) % run.as_secs() == 0 {
                machine = machine.restart_after(SECOND);
            }
        }
        assert!(!machine.has("order"), "runs of {run:?}");
    }
}

#[test]
fn program_that_runs_for_a_minute_a_day_expires_its_records() {
    let mut machine = Machine::new(with_age(WEEK));
    machine.send(Record::new("order"));
    for day in 0..10 {
        machine.run_for(MINUTE);
        assert!(machine.has("order") || day >= 7, "deleted on day {day}");
        machine = machine.restart_after(DAY.saturating_sub(MINUTE));
    }
    assert!(!machine.has("order"));
}

/// Advances the clocks of all nodes in steps, and lets the cluster recover from each.
fn run_cluster_for(cluster: &TestCluster, duration: Duration) {
    for _ in 0..3 {
        cluster.clock().advance(duration / 3);
        cluster.run_for(2 * SECOND);
    }
}

#[cfg_attr(not(feature = "slow-tests"), ignore = "takes more than half a second")]
#[test]
fn one_wrong_clock_in_a_cluster_deletes_nothing_and_is_reported() {
    for (error, direction) in [(8, "11520 min ahead of"), (-8, "11520 min behind")] {
        let cluster = TestCluster::new(3);
        cluster.create_topic("t", with_age(WEEK).partitions(3));
        let producer = cluster.log(0).producer().open().unwrap();
        for partition in 0..3 {
            producer.send("t", Record::new("order").partition(partition)).unwrap().wait().unwrap();
        }
        cluster.stop(2);
        cluster.restart(2);
        cluster.clock_skew(2).set_wall(shifted(Timestamp(0), error));
        cluster.run_until("node 2 leads", || {
            // The election fails until the node is in sync.
            let _ = cluster.log(0).cluster().unwrap().elect_preferred_leaders();
            (0..3).any(|partition| cluster.leader("t", partition) == 2)
        });
        run_cluster_for(&cluster, 6 * HOUR);
        for partition in 0..3 {
            assert_eq!(cluster.values(1, "t", partition), ["order"]);
        }
        let errors = [1, 3, 2].map(|node| cluster.log(node).background_errors());
        let reports = errors.map(|errors| errors.iter().any(|error| error.to_string().contains(direction)));
        assert_eq!(reports, [false, false, true]);

        run_cluster_for(&cluster, WEEK);
        run_cluster_for(&cluster, HOUR);
        assert!((1..=3).all(|node| !is_in_segments(&cluster.storage(node), "order")));
    }
}

#[test]
fn clock_that_was_ahead_does_not_prolong_the_life_of_a_tombstone() {
    let machine = Machine::new(TopicConfig::new().cleanup_policy(CleanupPolicy::Compact).delete_retention(DAY));
    let compact = || {
        machine.log.raw_partition("t", 0).unwrap().roll().unwrap();
        machine.log.compact(("t", 0)).unwrap();
    };
    machine.send(Record::tombstone("key"));
    machine.clock.set_wall(shifted(START, 3650));
    compact();
    machine.clock.set_wall(START);
    compact();
    machine.run_for(23 * HOUR);
    compact();
    assert_eq!(machine.values(), [None]);
    machine.run_for(2 * HOUR);
    compact();
    assert_eq!(machine.values(), []);
}
