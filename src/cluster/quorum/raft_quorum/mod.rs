//! A quorum with several voters, built on the `raft` crate.
//!
//! ```text
//!  step ─► message ─► member ─► engine (the `raft` crate, over storage) ─► outbox ─► poll
//!                       ├─ discovery   creates the first voter set
//!                       ├─ leader      decides on voter changes
//!                       ├─ transfers   splits large messages into chunks
//!                       └─ vote_guard  limits the votes of a voter that may have been rolled back
//! ```

mod discovery;
mod election_timer;
mod engine;
mod leader;
mod member;
mod message;
mod outbox;
mod storage;
#[cfg(all(test, not(loom)))]
mod tests;
mod transfers;
mod vote_guard;

use std::any::Any;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

use bytes::Bytes;

use self::member::Member;
use self::message::{Body, Header};
use crate::clock::MonotonicTime;
use crate::error::{Error, LogDirProblem, OtherError};
use crate::metadata::quorum::{
    EntryId, InvalidMessage, MetadataQuorum, NotLeader, Output, PersistSeq, QuorumContext, QuorumStatus, Role,
    VoterChange, VoterChangeError,
};
use crate::types::{LeaderEpoch, NodeId, Offset};

/// The [`MetadataQuorum`] for a cluster with several voters. Requires the `raft` feature.
///
/// The quorum is available while a majority of its voters can reach each other. Equal seeds and inputs produce equal
/// outputs.
///
/// - **Creation.** The quorum forms only when all initial voters are running, so that their directory ids can be
///   recorded. At most one of them is allowed to have a log from a `SingleNodeQuorum`. The
///   others then copy that log.
/// - **Elections.** A leader sends five heartbeats per election timeout. A voter that misses them for 1 to 1.5 timeouts
///   starts an election, but only if a majority would vote for it (pre-vote, KIP-996). A leader that cannot reach a
///   majority steps down within two timeouts. A leader that resigns hands over without waiting for a timeout.
///   After an election fails, the next one gets three times as long, up to nine timeouts.
/// - **Voter changes** happen one at a time, and a new voter first catches up as a learner (KIP-853). A removal is
///   rejected unless a majority of the remaining voters has responded within the election timeout.
/// - **Rollbacks.** A voter that starts asks the others where their logs end, and elects no leader that lacks their
///   entries. Restoring a voter's directory from an old copy therefore does no harm, provided that the other voters are
///   reachable. If the copy dates from when the node was the only voter, the node stops with
///   [`LogDirProblem::OutdatedVoter`] once the real leader contacts it.
/// - **Trust.** Malformed messages and messages from other quorums are rejected. Like any Raft implementation, this one
///   does not tolerate a member that sends well-formed but false messages.
///
/// # Dependencies
///
/// Elections and log replication are implemented by version 0.7 of the [`raft`](https://docs.rs/raft) crate. That
/// crate's types appear neither in this API, nor on disk, nor in messages. The dependency has these costs:
///
/// - It adds about 34 crates to the build, and its last release was in March 2023.
/// - Its build script runs `protoc`. A copy is bundled for Linux. On Apple silicon, version 3.x must be installed.
/// - Audits flag `protobuf` 2.28 (RUSTSEC-2024-0437, a stack overflow when parsing) and `fxhash` (RUSTSEC-2025-0057,
///   unmaintained). This quorum never parses protobuf.
/// - It panics if one of its invariants is violated. The quorum catches the panic, stops, and reports the error in its
///   status.
pub struct RaftQuorum {
    member: Member,
    error: Option<Error>,
}

impl RaftQuorum {
    /// Creates the quorum from a node's log. A node that is not a member waits for a leader to add it.
    ///
    /// # Errors
    ///
    /// Returns an error message if the election timeout is below 1 ms, the maximum message size is below 256 bytes, or
    /// the `raft` crate rejects the stored log or its voter set.
    pub fn restore(context: &QuorumContext<'_>) -> Result<Self, String> {
        catch_panic(|| {
            let mut member = Member::new(context)?;
            member.flush()?;
            Ok(Self { member, error: None })
        })
    }

    /// Runs `operation` and queues its outputs. Returns `None` if the quorum has stopped.
    fn run<T>(&mut self, operation: impl FnOnce(&mut Member) -> T) -> Option<T> {
        if self.error.is_some() {
            return None;
        }
        let result = catch_panic(|| {
            let value = operation(&mut self.member);
            self.member.flush()?;
            Ok(value)
        });
        match result {
            Ok(value) => Some(value),
            Err(reason) => {
                self.error = Some(Error::Other(OtherError::QuorumStopped { reason }));
                None
            }
        }
    }

    const fn no_leader(&self) -> NotLeader {
        NotLeader { epoch: self.member.outbox.announced().epoch, leader: None }
    }
}

impl MetadataQuorum for RaftQuorum {
    fn tick(&mut self, now: MonotonicTime) {
        self.run(|member| member.tick(now));
    }

    fn step(&mut self, from: NodeId, message: &[u8]) -> Result<(), InvalidMessage> {
        let result = self.run(|member| member.step(from, message));
        if self.member.is_outdated() {
            self.error = Some(Error::InvalidLogDir { path: PathBuf::new(), reason: LogDirProblem::OutdatedVoter });
        }
        match result {
            Some(Err(reason)) => Err(InvalidMessage { from, reason }),
            Some(Ok(())) | None => Ok(()),
        }
    }

    fn propose(&mut self, epoch: LeaderEpoch, batch: Bytes) -> Result<Offset, NotLeader> {
        self.run(|member| member.propose(epoch, batch)).ok_or_else(|| self.no_leader())?
    }

    fn resign(&mut self, epoch: LeaderEpoch, successor: Option<NodeId>) {
        self.run(|member| member.resign(epoch, successor));
    }

    fn change_voters(&mut self, epoch: LeaderEpoch, change: VoterChange) -> Result<(), VoterChangeError> {
        self.run(|member| member.change_voters(epoch, change)).ok_or_else(|| self.no_leader())?
    }

    fn on_snapshot_created(&mut self, last_included: EntryId, snapshot: Bytes) {
        let result = self.run(|member| member.compact(last_included, snapshot));
        if let Some(Err(reason)) = result {
            self.error = Some(Error::Other(OtherError::QuorumStopped { reason }));
        }
    }

    fn on_synced(&mut self, seq: PersistSeq) {
        self.member.outbox.on_synced(seq);
    }

    fn on_storage_error(&mut self, cause: Error) {
        self.error.get_or_insert(cause);
    }

    fn poll(&mut self) -> Option<Output> {
        if self.error.is_some() { None } else { self.member.outbox.poll() }
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        if self.error.is_some() { None } else { self.member.deadline() }
    }

    fn status(&self) -> QuorumStatus {
        let status = self.member.status();
        match &self.error {
            Some(error) => QuorumStatus { leader: None, role: Role::Stopped, error: Some(error.clone()), ..status },
            None => status,
        }
    }
}

impl fmt::Debug for RaftQuorum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RaftQuorum").field("status", &self.status()).finish_non_exhaustive()
    }
}

/// Returns `true` if `message` only asks a member to describe its log, which changes nothing on that member.
pub(crate) fn is_state_request(message: &[u8]) -> bool {
    Header::decode(message).is_ok_and(|(_, body)| matches!(Body::decode(body), Ok(Body::StateRequest { .. })))
}

fn catch_panic<T>(operation: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    match catch_unwind(AssertUnwindSafe(operation)) {
        Ok(result) => result,
        Err(payload) => Err(format!("the Raft implementation panicked: {}", panic_message(payload.as_ref()))),
    }
}

fn panic_message(payload: &(dyn Any + Send)) -> &str {
    if let Some(message) = payload.downcast_ref::<String>() {
        message
    } else if let Some(message) = payload.downcast_ref::<&str>() {
        message
    } else {
        "no message"
    }
}
