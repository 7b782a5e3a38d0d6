//! Runs the seeds of the fuzz target `wire` and mutations of them, and the seeds of other targets.

use std::collections::BTreeSet;

use fastrand::Rng;
use taffrail::testkit::fuzzing;

use super::Broker;
use super::client::Request;

/// The size of a request in the seeds: its key, version, size, seed, position and flipped bits.
const REQUEST_BYTES: usize = 6;

/// Returns the inputs for a cluster, each of which has the requests of ten API keys.
fn seeds() -> impl Iterator<Item = Vec<u8>> {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/fuzz/seeds/wire");
    let first_keys = (0..90).chain(200..220).step_by(10);
    first_keys.map(move |key| std::fs::read(format!("{directory}/cluster_keys_{key:03}")).unwrap())
}

#[test]
fn seeds_reach_every_request_on_a_cluster_node() {
    let answered: BTreeSet<_> = seeds().flat_map(|seed| fuzzing::wire(&seed).answered_keys).collect();
    let broker = Broker::new();
    let mut keys = broker.connect().call(&Request::new(18, 0)).skip(2).array(|api| (api.i16(), api.i32()).0);
    keys.extend(10_500..=10_516);
    keys.retain(|key| !answered.contains(key));
    // The controller refuses to unregister a node, because all of them are running. There is no store to attach.
    assert_eq!(keys, [10_510, 10_516]);
}

#[test]
fn mutated_requests_get_valid_responses_from_a_cluster_node() {
    let requests: Vec<_> = seeds().flat_map(|seed| seed[1..].as_chunks::<REQUEST_BYTES>().0.to_vec()).collect();
    for seed in 0..8 {
        let mut rng = Rng::with_seed(seed);
        let mut input = vec![199];
        for _ in 0..200 {
            let [key, version, size, ..] = requests[rng.usize(..requests.len())];
            let bits = rng.choice([0, 0, 1, 4, 0x7f, 0xff]).unwrap();
            input.extend([key, version, size, rng.u8(..), rng.u8(..), bits]);
        }
        assert!(fuzzing::wire(&input).answered_keys.len() >= 20, "seed {seed}");
    }
}

/// Only a soak run fuzzes, so a target would otherwise fall behind the library without failing a test.
#[test]
fn other_targets_accept_their_seeds() {
    run_seeds("cluster_metadata", fuzzing::cluster_metadata);
    run_seeds("control", fuzzing::control);
    run_seeds("frames", fuzzing::frames);
    run_seeds("group_state", fuzzing::group_state);
    run_seeds("journal", fuzzing::journal);
    run_seeds("messages", fuzzing::messages);
    run_seeds("producer_snapshot", fuzzing::producer_snapshot);
    run_seeds("sasl", fuzzing::sasl);
    run_seeds("segment_recovery", fuzzing::segment_recovery);
    run_seeds("small_files", fuzzing::small_files);
    run_seeds("transaction_state", fuzzing::transaction_state);
}

fn run_seeds<T>(name: &str, target: fn(&[u8]) -> T) {
    let directory = format!("{}/fuzz/seeds/{name}", env!("CARGO_MANIFEST_DIR"));
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        println!("{}", path.display());
        target(&std::fs::read(path).unwrap());
    }
}
