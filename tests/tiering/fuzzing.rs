//! Runs the fuzz target of tiered storage without a fuzzer.

use fastrand::Rng;
use taffrail::testkit::fuzzing::tiered_objects;

use crate::support::counts;

/// The catalog and the partition `events-0` of `tests/data/bucket-0.1.tar.gz`.
const GOLDEN: &[u8] = include_bytes!("../data/paged-manifest.bin");
const INPUTS_PER_SEED: usize = 500;

#[test]
fn encoders_reproduce_release_0_1() {
    let report = tiered_objects(GOLDEN);
    // The catalog, the manifest, a page, and six objects with a record and a marker each.
    assert_eq!((report.reproduced, report.batches), (9, 12));
}

#[test]
fn mutated_objects_are_read_or_reported_as_corrupt() {
    let all_batches = tiered_objects(GOLDEN).batches;
    for seed in counts::FEATURE_SEEDS.seeds() {
        println!("seed {seed}");
        let mut rng = Rng::with_seed(seed);
        let mut complete_reads = 0;
        for _ in 0..INPUTS_PER_SEED {
            let mut input = GOLDEN.to_vec();
            for _ in 0..rng.usize(1..=4) {
                mutate(&mut input, &mut rng);
            }
            complete_reads += usize::from(tiered_objects(&input).batches == all_batches);
        }
        assert!((1..INPUTS_PER_SEED).contains(&complete_reads), "{complete_reads} inputs were read to their end");
    }
}

fn mutate(input: &mut Vec<u8>, rng: &mut Rng) {
    // Favour the start, where the catalog and the manifest are.
    let limit = rng.usize(..=input.len() - 8);
    let position = rng.usize(..=limit);
    match rng.u8(..8) {
        0..=2 => input[position] ^= 1 << rng.u8(..8),
        3 => input[position] = rng.u8(..),
        4 | 5 => {
            let extreme = rng.choice([0, 1 << 48, i64::MAX - 1, i64::MAX, i64::MIN, -1]).unwrap();
            input[position..position + 8].copy_from_slice(&extreme.to_be_bytes());
        }
        6 => input.copy_within(limit..limit + 8, position),
        _ => input.truncate(limit + 8),
    }
}
