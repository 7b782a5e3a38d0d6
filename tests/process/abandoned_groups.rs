//! Counts the work that a lag monitor does for groups that do not change, while their partitions are being written.
//!
//! Pass `--nocapture` to see the counts. No log has background threads, so the test thread makes all allocations.

use std::sync::Arc;
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::clock::ManualClock;
use taffrail::storage::MemoryStorage;
use taffrail::{Log, Record, Timestamp, TopicConfig};

use crate::heap;
use crate::support::child::isolated;
use crate::support::cluster::TestCluster;

const SECOND: Duration = Duration::from_secs(1);
const PARTITIONS: u32 = 20;
const FEW_GROUPS: usize = 30;
const MANY_GROUPS: usize = 300;
const CHECKS: usize = 10;

#[derive(Debug)]
struct Cost {
    /// In each second.
    allocations: usize,
    frames: usize,
    network_bytes: usize,
    /// The heap that is freed when the monitor is dropped.
    memory: usize,
}

fn topic() -> TopicConfig {
    TopicConfig::new().partitions(PARTITIONS)
}

/// `traffic` returns the number of frames and bytes that have been sent.
fn measure(log: &Log, groups: usize, run_a_second: impl Fn(), traffic: impl Fn() -> (usize, usize)) -> Cost {
    let mut producer = log.producer().open().unwrap();
    let mut write = || {
        for partition in 0..PARTITIONS {
            let _delivery = producer.send("t", Record::new("value").partition(partition)).unwrap();
        }
        producer.flush().unwrap();
    };
    for group in 0..groups {
        if group % 10 == 0 {
            write();
        }
        log.reset_group_offsets(&format!("deploy-{group}"), "t", OffsetResetTarget::Latest).unwrap();
    }
    let monitor = log.lag_monitor().start().unwrap();
    let mut run = |seconds| {
        for _ in 0..seconds {
            write();
            run_a_second();
        }
    };
    run(3);
    let (frames, network_bytes) = traffic();
    heap::reset_thread();
    run(CHECKS);
    let allocations = heap::thread_allocations() / CHECKS;
    let (total_frames, total_bytes) = traffic();
    let with_monitor = heap::process_bytes();
    drop(monitor);
    let memory = with_monitor.saturating_sub(heap::process_bytes());
    let frames = (total_frames - frames) / CHECKS;
    let cost = Cost { allocations, frames, network_bytes: (total_bytes - network_bytes) / CHECKS, memory };
    println!("{groups} groups: {cost:?}");
    cost
}

fn assert_further_groups_cost_almost_nothing(measure: impl Fn(usize) -> Cost) {
    let few = measure(FEW_GROUPS);
    let many = measure(MANY_GROUPS);
    let further_groups = MANY_GROUPS - FEW_GROUPS;
    assert!(many.allocations <= few.allocations * 11 / 10);
    assert!(many.frames <= few.frames * 11 / 10);
    assert!(many.network_bytes <= few.network_bytes * 11 / 10);
    assert!(many.memory <= few.memory + 200 * further_groups * PARTITIONS as usize);
}

#[test]
fn standalone_monitor_does_almost_no_work_for_abandoned_groups() {
    isolated(|| {
        assert_further_groups_cost_almost_nothing(|groups| {
            let clock = Arc::new(ManualClock::at(Timestamp(1_700_000_000_000)));
            let builder = Log::builder("data").storage(MemoryStorage::new(1).shared()).clock(clock.clone());
            let log = builder.background_threads(false).open().unwrap();
            log.create_topic("t", topic()).unwrap();
            let run_a_second = || {
                clock.advance(SECOND);
                log.tick();
            };
            measure(&log, groups, run_a_second, || (0, 0))
        });
    });
}

#[test]
fn monitor_in_a_cluster_does_almost_no_work_for_abandoned_groups() {
    isolated(|| {
        assert_further_groups_cost_almost_nothing(|groups| {
            let cluster = TestCluster::new(3);
            cluster.create_topic("t", topic());
            let traffic = || (cluster.frames_sent(), cluster.bytes_sent());
            measure(&cluster.log(0), groups, || cluster.run_for(SECOND), traffic)
        });
    });
}
