//! Checks that a stuck record keeps no other partition from its reader, whoever joins or leaves the group.

use std::collections::BTreeSet;
use std::time::Duration;

use taffrail::Consumer;
use taffrail::consumer::PendingRecord;

use super::concurrent_handlers::{finish_all_but_x, member, poll_for, send};
use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::scaled;

local_and_remote!(healthy_partitions_keep_their_readers, stuck_partition_does_not_delay_the_others_of_a_graceful_stop);

const PARTITIONS: u32 = 6;

/// Creates a topic whose `stuck` partition has a record that always fails, before one that succeeds.
fn setup(mode: Mode, stuck: u32) -> ClientFixture {
    let fixture = ClientFixture::with_topic(mode, "t", PARTITIONS);
    send(&fixture, stuck, "xa");
    fixture
}

/// Runs `consumers` for six seconds, and returns the partitions from which they have finished a record.
fn serve(fixture: &ClientFixture, consumers: &mut [Consumer]) -> BTreeSet<u32> {
    let mut served = BTreeSet::new();
    for _ in 0..12 {
        fixture.advance(Duration::from_millis(500));
        for consumer in &mut *consumers {
            for record in consumer.poll_pending(Duration::ZERO).unwrap() {
                if record.key_str() != Some("x") {
                    served.insert(record.partition());
                    record.done();
                }
            }
        }
    }
    served
}

fn healthy_partitions_keep_their_readers(mode: Mode) {
    for seed in 0..scaled::<u64>(10) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let stuck = rng.u32(..PARTITIONS);
        let fixture = setup(mode, stuck);
        let mut consumers = vec![member(&fixture)];
        for step in 0..6 {
            serve(&fixture, &mut consumers);
            (0..PARTITIONS).for_each(|partition| send(&fixture, partition, "b"));
            let mut served = serve(&fixture, &mut consumers);
            served.insert(stuck);
            assert_eq!(served, (0..PARTITIONS).collect(), "seed {seed}, step {step}");
            // The first member has the stuck record, and stays.
            if consumers.len() == 1 || rng.bool() {
                consumers.push(member(&fixture));
            } else {
                consumers.remove(rng.usize(1..consumers.len())).close().unwrap();
            }
        }
    }
}

fn stuck_partition_does_not_delay_the_others_of_a_graceful_stop(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", PARTITIONS);
    let mut stopping = member(&fixture);
    let mut staying = member(&fixture);
    poll_for(&fixture, [&mut stopping, &mut staying], 10);
    send(&fixture, stopping.assignment()[0].partition, "xa");
    finish_all_but_x(&fixture, &mut stopping, 1);

    // The record succeeds once the other member has all other partitions.
    let dispatch = |record: PendingRecord| {
        poll_for(&fixture, [&mut staying], 1);
        if staying.assignment().len() == PARTITIONS as usize - 1 {
            record.done();
        }
    };
    stopping.close_gracefully(Duration::from_secs(20), dispatch).unwrap();
}
