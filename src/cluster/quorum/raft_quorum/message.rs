//! The messages that the members of the Raft quorum exchange. Each is a version byte, a [`Header`] and a [`Body`].
//!
//! *Discovery* is the exchange in which the initial voters' directory ids are collected, before the quorum exists.
//!
//! The `raft` crate panics on many malformed messages. [`RaftMessage::into_message`] rejects those that are invalid
//! regardless of the recipient's state. `Engine::step` checks the others against the log.

use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};

use super::storage::{ENTRY_OVERHEAD_BYTES, decode_voter_set};
use crate::ids::QuorumId;
use crate::metadata::quorum::{MAX_VOTERS, ReplicaKey};
use crate::protocol::{stored, stored_enum, stored_struct};

const VERSION: u8 = 1;
/// The size of the version and the [`Header`].
pub(super) const HEADER_BYTES: usize = 60;
/// An upper bound for the size of a message without its entries or chunk data.
pub(super) const MESSAGE_OVERHEAD_BYTES: usize = 128;
/// The maximum total size of the entries in an append. An append with a single entry can exceed it.
pub(super) const MAX_APPEND_BYTES: usize = 1 << 20;
/// The most entries that a valid append can have. This is the number of empty entries that fit in `MAX_APPEND_BYTES`,
/// plus one, because the `raft` crate can add an entry that it has not passed to storage yet.
const MAX_ENTRIES_PER_MESSAGE: usize = MAX_APPEND_BYTES / ENTRY_OVERHEAD_BYTES + 1;
/// The limits on received indexes and terms are low enough that incrementing them cannot overflow.
const MAX_INDEX: u64 = 1 << 62;
const MAX_TERM: u64 = 1 << 30;

/// The Raft messages that a peer may send. A type is encoded as its position in this list.
///
/// `MsgPropose` must never be listed. It is the only message whose content the `raft` crate passes to the parser of
/// `protobuf` 2, which can overflow the stack (RUSTSEC-2024-0437).
const RAFT_TYPES: [MessageType; 10] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgTimeoutNow,
    MessageType::MsgSnapshot,
];

stored_struct! {
    #[derive(Clone, Copy)]
    pub(super) struct Header {
        pub(super) from: ReplicaKey,
        /// The directory id is zero in a discovery request, and in the periodic notice to a removed voter.
        pub(super) to: ReplicaKey,
        /// Zero during discovery.
        pub(super) quorum_id: QuorumId,
    }
}

impl Header {
    /// Returns a message with this header and an encoded [`Body`].
    pub(super) fn encode(self, body: &[u8]) -> Bytes {
        [&[VERSION][..], &stored::encode(&self), body].concat().into()
    }

    /// Splits a message into its header and its encoded [`Body`].
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, &[u8]), String> {
        let ([version, header @ ..], body) =
            bytes.split_first_chunk::<HEADER_BYTES>().ok_or("the header is truncated")?;
        if *version != VERSION {
            return Err(format!("unsupported message version {version}: expected {VERSION}"));
        }
        Ok((stored::decode(header)?, body))
    }
}

stored_enum! {
    pub(super) enum Body {
        Raft(message: RaftMessage) = 0,
        DiscoveryRequest(request: DiscoveryRequest) = 1,
        /// Confirms that the sender's log is empty. The sender's directory id is in the header.
        DiscoveryResponse { round: u64 } = 2,
        /// The recipient is not a member of the quorum as of the committed entry with this term and index.
        Removed { term: u64, index: u64 } = 3,
        /// The sender lacks entries that it has acknowledged.
        EntriesLost = 4,
        Chunk(chunk: Chunk) = 5,
        /// Acknowledges chunks: the sender has received the bytes of the transfer that precede `position`.
        ChunkResponse { transfer_id: u64, position: usize } = 6,
        /// Asks a voter for its term and the end of its log.
        StateRequest { round: u64 } = 7,
        StateResponse(state: VoterState) = 8,
    }
}

stored_struct! {
    /// A voter's response to [`Body::StateRequest`].
    pub(super) struct VoterState {
        pub(super) round: u64,
        pub(super) term: u64,
        /// The term and the Raft index of the last entry.
        pub(super) last_term: u64,
        pub(super) last_index: u64,
        /// The term and the Raft index of the last entry that is known to be committed.
        pub(super) committed_term: u64,
        pub(super) committed_index: u64,
        /// The Raft index of the entry with the latest voters, or of the snapshot's last entry if they come from there.
        pub(super) voter_set_index: u64,
        /// The latest voters in the log.
        pub(super) voters: Vec<ReplicaKey>,
    }
}

stored_struct! {
    /// Asks an initial voter for its directory id.
    #[derive(Clone, Copy)]
    pub(super) struct DiscoveryRequest {
        /// Identifies one round of requests to all initial voters. The response echoes it.
        pub(super) round: u64,
        /// The CRC-32 of the initial voters' node ids.
        pub(super) voters_checksum: u64,
        /// Whether the sender's metadata log already has entries, from a time when it was a single-node quorum.
        pub(super) has_entries: bool,
    }
}

stored_struct! {
    /// Part of an encoded [`Body::Raft`] that is too large for one message.
    pub(super) struct Chunk {
        pub(super) transfer_id: u64,
        pub(super) total_bytes: usize,
        pub(super) position: usize,
        pub(super) data: Bytes,
    }
}

stored_struct! {
    /// A [`Message`] of the `raft` crate, which is not validated yet.
    pub(super) struct RaftMessage {
        /// The position of the type in [`RAFT_TYPES`].
        type_code: i8,
        term: u64,
        /// In a snapshot message, `log_term` and `index` identify the last included entry.
        log_term: u64,
        commit_term: u64,
        index: u64,
        commit: u64,
        reject_hint: u64,
        is_rejection: bool,
        /// Whether a vote is requested because the leader is transferring its leadership.
        is_transfer: bool,
        entries: Vec<RaftEntry>,
        snapshot_voter_set: Bytes,
        snapshot: Bytes,
    }
}

stored_struct! {
    struct RaftEntry {
        term: u64,
        voter_set: Bytes,
        payload: Bytes,
    }
}

impl Body {
    pub(super) fn encode(&self) -> Vec<u8> {
        stored::encode(self)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let body = stored::decode(bytes)?;
        if let Self::StateResponse(state) = &body {
            require(state.term <= MAX_TERM, "the term is too high")?;
            require(state.voters.len() <= MAX_VOTERS, "the message lists too many voters")?;
        }
        Ok(body)
    }
}

impl From<Message> for RaftMessage {
    /// The `context` of a snapshot message must be the snapshot's voter set.
    fn from(message: Message) -> Self {
        let position = RAFT_TYPES.iter().position(|listed| *listed == message.msg_type);
        let mut converted = Self {
            // No recipient accepts -1.
            type_code: position.and_then(|position| position.try_into().ok()).unwrap_or(-1),
            term: message.term,
            log_term: message.log_term,
            commit_term: message.commit_term,
            index: message.index,
            commit: message.commit,
            reject_hint: message.reject_hint,
            is_rejection: message.reject,
            is_transfer: message.context == raft::CAMPAIGN_TRANSFER,
            entries: Vec::new(),
            snapshot_voter_set: Bytes::new(),
            snapshot: Bytes::new(),
        };
        for entry in message.entries.into_vec() {
            converted.entries.push(RaftEntry { term: entry.term, voter_set: entry.context, payload: entry.data });
        }
        if let Some(snapshot) = message.snapshot.into_option() {
            if let Some(last_included) = snapshot.metadata.as_ref() {
                converted.log_term = last_included.term;
                converted.index = last_included.index;
            }
            converted.snapshot_voter_set = message.context;
            converted.snapshot = snapshot.data;
        }
        converted
    }
}

impl RaftMessage {
    /// Validates the message, and keeps the fields that its type uses.
    pub(super) fn into_message(self) -> Result<Message, String> {
        let Some(&msg_type) = RAFT_TYPES.get(usize::from(self.type_code.cast_unsigned())) else {
            return Err(format!("unknown Raft message type {}", self.type_code));
        };
        require(self.term > 0, "the term is 0")?;
        let mut message = Message {
            msg_type,
            term: at_most(self.term, MAX_TERM, "the term")?,
            log_term: at_most(self.log_term, self.term, "the log term")?,
            commit_term: at_most(self.commit_term, self.term, "the commit term")?,
            index: at_most(self.index, MAX_INDEX, "the index")?,
            commit: at_most(self.commit, MAX_INDEX, "the commit index")?,
            reject_hint: at_most(self.reject_hint, MAX_INDEX, "the rejection hint")?,
            ..Default::default()
        };
        match msg_type {
            MessageType::MsgAppend => message.entries = self.into_entries()?.into(),
            MessageType::MsgSnapshot => {
                require(self.index > 0 && self.log_term > 0, "the snapshot includes no entries")?;
                decode_voter_set(&self.snapshot_voter_set)?;
                message.context = self.snapshot_voter_set;
                let snapshot = message.mut_snapshot();
                snapshot.data = self.snapshot;
                snapshot.mut_metadata().index = self.index;
                snapshot.mut_metadata().term = self.log_term;
            }
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                require(self.commit == 0 || self.commit_term > 0, "the commit index has no term")?;
                if self.is_transfer {
                    message.context = raft::CAMPAIGN_TRANSFER.into();
                }
            }
            _ => message.reject = self.is_rejection,
        }
        Ok(message)
    }

    fn into_entries(self) -> Result<Vec<Entry>, String> {
        require((self.index == 0) == (self.log_term == 0), "only one of the index and the log term is 0")?;
        require(self.entries.len() <= MAX_ENTRIES_PER_MESSAGE, "the message has too many entries")?;
        let mut entries = Vec::new();
        let mut min_term = self.log_term.max(1);
        for (index, RaftEntry { term, voter_set, payload }) in (self.index + 1..).zip(self.entries) {
            at_most(term, self.term, "the term of an entry")?;
            require(term >= min_term, "the terms of the entries decrease")?;
            decode_voter_set(&voter_set)?;
            require(voter_set.is_empty() || payload.is_empty(), "an entry has both a payload and a voter set")?;
            min_term = term;
            entries.push(Entry { term, index, data: payload, context: voter_set, ..Default::default() });
        }
        Ok(entries)
    }
}

fn at_most(number: u64, max: u64, field: &str) -> Result<u64, String> {
    if number <= max { Ok(number) } else { Err(format!("{field} is {number}: expected at most {max}")) }
}

/// Returns `problem` as an error unless `condition` holds.
pub(super) fn require(condition: bool, problem: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(problem.to_owned()) }
}
