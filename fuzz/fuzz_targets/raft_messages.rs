//! Fuzzes a running Raft quorum by altering its messages and snapshots. No node may panic, stop, or write an invalid
//! log.
#![no_main]

#[path = "../../tests/conformance/quorum/multi_voter/mod.rs"]
#[expect(dead_code, reason = "the suite without forged messages is only for the tests")]
mod multi_voter;

use multi_voter::forged_quorum_messages;
use taffrail::testkit::quorum::RaftQuorum;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    forged_quorum_messages(bytes, &|context| Ok(Box::new(RaftQuorum::restore(context)?)));
});
