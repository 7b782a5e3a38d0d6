//! Runs the conformance suites on `RaftQuorum`, and sends it forged messages.

use std::ops::Range;

use taffrail::testkit::quorum::{DirectoryId, MetadataQuorum, QuorumContext, RaftQuorum, ReplicaKey};
use taffrail::types::NodeId;

use super::multi_voter::{forged_quorum_messages, multi_voter_quorum_suite};
use super::single_voter::quorum_suite;
use crate::support::counts;

/// Returns a quarter of the usual seeds, for the slower tests that simulate five nodes per seed.
fn fewer_seeds() -> Range<u64> {
    let Range { start, end } = counts::FEATURE_SEEDS.seeds();
    start..start + (end - start).div_ceil(4)
}

fn create(context: &QuorumContext<'_>) -> Result<Box<dyn MetadataQuorum>, String> {
    Ok(Box::new(RaftQuorum::restore(context)?))
}

#[test]
fn single_voter_conforms() {
    quorum_suite(counts::FEATURE_SEEDS.seeds(), &|log, seed| {
        let local = ReplicaKey { node_id: NodeId(7), directory_id: DirectoryId([7; 16]) };
        let mut context = QuorumContext::new(local, &[NodeId(7)], log, seed);
        context.max_message_bytes = 1024;
        create(&context).unwrap()
    });
}

#[test]
fn several_voters_conform() {
    multi_voter_quorum_suite(fewer_seeds(), &create);
}

#[test]
fn forged_messages_never_stop_a_node() {
    // Byte positions in an encoded Raft message: its type, the low byte of each integer field, its boolean flag, and
    // the first entry's term.
    const FIELD_POSITIONS: [u8; 9] = [58, 66, 74, 82, 90, 98, 106, 107, 115];
    for seed in fewer_seeds() {
        let mut random = fastrand::Rng::with_seed(seed);
        // The script is a seed, followed by six bytes per forged message. These select a real message to copy, an
        // operation that alters the copy, and two pairs of a byte position and a value for that operation.
        let mut script = vec![random.u8(..)];
        for _ in 0..300 {
            script.extend([random.u8(..), random.u8(..)]);
            for _ in 0..2 {
                let is_targeted = seed % 2 == 0 || random.bool();
                script.extend(if is_targeted {
                    [random.choice(FIELD_POSITIONS).unwrap(), random.u8(..10)]
                } else {
                    [random.u8(..), random.u8(..)]
                });
            }
        }
        forged_quorum_messages(&script, &create);
    }
}
