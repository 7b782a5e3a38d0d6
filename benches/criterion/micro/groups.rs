//! Benchmarks of the group coordinator without its log, with 1,000 members and 1,000 partitions: target assignment,
//! steady-state heartbeats, reconciliation and joining.

use std::hint::black_box;
use std::time::{Duration, Instant};

use criterion::{BatchSize, Criterion};
use taffrail::testkit::group_bench::SimulatedGroup;

const MEMBERS: usize = 1000;
const PARTITIONS: u32 = 1000;

pub(super) fn single_operations(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("groups/1000 members");
    group.sample_size(20);
    let mut members = SimulatedGroup::stable(MEMBERS, 0);
    members.set_partition_count(PARTITIONS);
    group.bench_function("assign 1000 partitions", |bencher| {
        bencher.iter(|| black_box(members.compute_target_assignment()));
    });
    let mut members = SimulatedGroup::stable(MEMBERS, PARTITIONS);
    let mut member = 0;
    group.bench_function("heartbeat", |bencher| {
        bencher.iter(|| {
            member = (member + 1) % MEMBERS;
            assert_eq!(members.heartbeat(member), 0, "a steady-state heartbeat should write no records");
        });
    });
    group.finish();
}

/// Each iteration sends one heartbeat per member.
pub(super) fn whole_group(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("groups/all 1000 members");
    group.bench_function("reconcile", |bencher| {
        bencher.iter_custom(|iterations| (0..iterations).map(|_| time_reconciliation()).sum());
    });
    group.bench_function("join sequentially", |bencher| {
        bencher.iter_batched(
            || SimulatedGroup::unjoined(MEMBERS, PARTITIONS),
            |mut members| (0..MEMBERS).map(|member| members.heartbeat(member)).sum::<usize>(),
            BatchSize::PerIteration,
        );
    });
    group.finish();
}

/// Times one heartbeat per member after a topic change. The first heartbeat computes the target assignment, and each
/// member receives its partition.
fn time_reconciliation() -> Duration {
    let mut members = SimulatedGroup::stable(MEMBERS, 0);
    members.set_partition_count(PARTITIONS);
    let started = Instant::now();
    let records = (0..MEMBERS).map(|member| members.heartbeat(member)).sum::<usize>();
    let elapsed = started.elapsed();
    // A target assignment and a current assignment per member, and one record for the group.
    assert_eq!(records, 2 * MEMBERS + 1);
    elapsed
}
