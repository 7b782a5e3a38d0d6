//! The messages that the members of the Raft quorum exchange. Integers are big-endian, and byte strings have a 4-byte
//! length.
//!
//! *Discovery* is the exchange in which the initial voters' directory ids are collected, before the quorum exists. The
//! columns below are the byte position, the size and the field.
//!
//! ```text
//!  byte  0   1  version: 0
//!        1  20  sender: node id, directory id
//!       21  20  recipient: node id, directory id (zero in a discovery request)
//!       41  16  quorum id (zero during discovery)
//!       57   1  kind
//!       58  ..  the fields of the `Body` variant, in order
//! ```
//!
//! A Raft message has a type byte; 8 bytes each for the term, log term, commit term, index, commit index and rejection
//! hint; and a flag for a rejection or a leadership transfer. An append continues with the term, voter set and payload
//! of each entry. A snapshot continues with its voter set and content.
//!
//! The `raft` crate panics on many malformed messages. Decoding rejects the messages that are invalid regardless of the
//! recipient's state. `Engine::step` checks the others against the log.

use bytes::{BufMut, Bytes};
use raft::eraftpb::{Entry, Message, MessageType};

use super::storage::{ENTRY_OVERHEAD_BYTES, decode_voter_set};
use crate::log::metadata::quorum::ReplicaKey;
use crate::util::field_reader::FieldReader;

const VERSION: u8 = 0;
pub(super) const HEADER_BYTES: usize = 57;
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

const RAFT: u8 = 0;
const DISCOVERY_REQUEST: u8 = 1;
const DISCOVERY_RESPONSE: u8 = 2;
const REMOVED: u8 = 3;
const CHUNK: u8 = 4;
const CHUNK_RESPONSE: u8 = 5;
const ENTRIES_LOST: u8 = 6;
const STATE_REQUEST: u8 = 7;
const STATE_RESPONSE: u8 = 8;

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

#[derive(Clone, Copy)]
pub(super) struct Header {
    pub(super) from: ReplicaKey,
    pub(super) to: ReplicaKey,
    pub(super) quorum_id: [u8; 16],
}

impl Header {
    /// Returns a message with this header and an encoded [`Body`].
    pub(super) fn encode(self, body: &[u8]) -> Bytes {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
        bytes.push(VERSION);
        self.from.encode(&mut bytes);
        self.to.encode(&mut bytes);
        bytes.extend_from_slice(&self.quorum_id);
        bytes.extend_from_slice(body);
        bytes.into()
    }

    /// Splits a message into its header and its encoded [`Body`].
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, &[u8]), String> {
        let mut reader = FieldReader::new(bytes);
        let version = reader.u8("the version")?;
        if version != VERSION {
            return Err(format!("unsupported message version {version}: expected {VERSION}"));
        }
        let from = ReplicaKey::decode(&mut reader)?;
        let to = ReplicaKey::decode(&mut reader)?;
        let quorum_id = reader.array("the quorum id")?;
        Ok((Self { from, to, quorum_id }, reader.remaining()))
    }
}

pub(super) enum Body {
    /// A message of the `raft` crate. The `context` of a snapshot message is the snapshot's voter set.
    Raft(Box<Message>),
    DiscoveryRequest(DiscoveryRequest),
    /// Confirms that the sender's log is empty. The sender's directory id is in the header.
    DiscoveryResponse {
        round: u64,
    },
    /// The recipient is not a member of the quorum as of the committed entry with this term and index.
    Removed {
        term: u64,
        index: u64,
    },
    /// The sender lacks entries that it has acknowledged.
    EntriesLost,
    Chunk(Chunk),
    /// Acknowledges chunks: the sender has received the bytes of the transfer that precede `position`.
    ChunkResponse {
        transfer_id: u64,
        position: usize,
    },
    /// Asks a voter for its term and the end of its log.
    StateRequest {
        round: u64,
    },
    StateResponse(VoterState),
}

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
    /// The index of the entry with the latest voters, or the start of the log if they come from a snapshot.
    pub(super) voter_set_index: u64,
    /// The latest voters in the log. They are encoded as a count in one byte, followed by the keys.
    pub(super) voters: Vec<ReplicaKey>,
}

/// Asks an initial voter for its directory id.
#[derive(Clone, Copy)]
pub(super) struct DiscoveryRequest {
    /// Identifies one round of requests to all initial voters. The response echoes it.
    pub(super) round: u64,
    /// The CRC-32 of the initial voters' node ids.
    pub(super) voters_checksum: u32,
    /// Whether the sender's metadata log already has entries, from a time when it was a single-node quorum.
    pub(super) has_entries: bool,
}

/// Part of an encoded [`Body::Raft`] that is too large for one message.
pub(super) struct Chunk {
    pub(super) transfer_id: u64,
    pub(super) total_bytes: usize,
    pub(super) position: usize,
    pub(super) data: Bytes,
}

impl Body {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        match self {
            Self::Raft(message) => {
                bytes.push(RAFT);
                put_raft(message, &mut bytes);
            }
            Self::DiscoveryRequest(request) => {
                bytes.push(DISCOVERY_REQUEST);
                bytes.put_u64(request.round);
                bytes.put_u32(request.voters_checksum);
                bytes.push(request.has_entries.into());
            }
            Self::DiscoveryResponse { round } => {
                bytes.push(DISCOVERY_RESPONSE);
                bytes.put_u64(*round);
            }
            Self::Removed { term, index } => {
                bytes.push(REMOVED);
                bytes.put_u64(*term);
                bytes.put_u64(*index);
            }
            Self::EntriesLost => bytes.push(ENTRIES_LOST),
            Self::Chunk(chunk) => {
                bytes.push(CHUNK);
                bytes.put_u64(chunk.transfer_id);
                put_size(chunk.total_bytes, &mut bytes);
                put_size(chunk.position, &mut bytes);
                put_bytes(&chunk.data, &mut bytes);
            }
            Self::ChunkResponse { transfer_id, position } => {
                bytes.push(CHUNK_RESPONSE);
                bytes.put_u64(*transfer_id);
                put_size(*position, &mut bytes);
            }
            Self::StateRequest { round } => {
                bytes.push(STATE_REQUEST);
                bytes.put_u64(*round);
            }
            Self::StateResponse(state) => {
                bytes.push(STATE_RESPONSE);
                put_voter_state(state, &mut bytes);
            }
        }
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let mut reader = FieldReader::new(bytes);
        let body = match reader.u8("the kind")? {
            RAFT => Self::Raft(Box::new(read_raft(&mut reader)?)),
            DISCOVERY_REQUEST => Self::DiscoveryRequest(DiscoveryRequest {
                round: reader.u64("the round")?,
                voters_checksum: reader.u32("the checksum of the voters")?,
                has_entries: reader.flag("the entries flag")?,
            }),
            DISCOVERY_RESPONSE => Self::DiscoveryResponse { round: reader.u64("the round")? },
            REMOVED => Self::Removed { term: reader.u64("the term")?, index: reader.u64("the index")? },
            ENTRIES_LOST => Self::EntriesLost,
            CHUNK => Self::Chunk(Chunk {
                transfer_id: reader.u64("the transfer id")?,
                total_bytes: reader.u32("the total size")? as usize,
                position: reader.u32("the position")? as usize,
                data: read_bytes(&mut reader, "the chunk")?,
            }),
            CHUNK_RESPONSE => Self::ChunkResponse {
                transfer_id: reader.u64("the transfer id")?,
                position: reader.u32("the position")? as usize,
            },
            STATE_REQUEST => Self::StateRequest { round: reader.u64("the round")? },
            STATE_RESPONSE => Self::StateResponse(read_voter_state(&mut reader)?),
            other => return Err(format!("unknown message kind {other}")),
        };
        reader.finish()?;
        Ok(body)
    }
}

fn put_voter_state(state: &VoterState, into: &mut Vec<u8>) {
    into.put_u64(state.round);
    into.put_u64(state.term);
    into.put_u64(state.last_term);
    into.put_u64(state.last_index);
    into.put_u64(state.committed_term);
    into.put_u64(state.committed_index);
    into.put_u64(state.voter_set_index);
    into.push(u8::try_from(state.voters.len()).unwrap_or(u8::MAX));
    for voter in &state.voters {
        voter.encode(into);
    }
}

fn read_voter_state(reader: &mut FieldReader<'_>) -> Result<VoterState, String> {
    let mut state = VoterState {
        round: reader.u64("the round")?,
        term: reader.u64("the term")?,
        last_term: reader.u64("the term of the last entry")?,
        last_index: reader.u64("the index of the last entry")?,
        committed_term: reader.u64("the term of the committed entry")?,
        committed_index: reader.u64("the index of the committed entry")?,
        voter_set_index: reader.u64("the index of the voter set")?,
        voters: Vec::new(),
    };
    let voter_count = reader.u8("the voter count")?;
    for _ in 0..voter_count {
        state.voters.push(ReplicaKey::decode(reader)?);
    }
    require(state.term <= MAX_TERM, "the term is too high")?;
    Ok(state)
}

fn put_raft(message: &Message, into: &mut Vec<u8>) {
    let snapshot = message.snapshot.as_ref();
    let metadata = snapshot.and_then(|snapshot| snapshot.metadata.as_ref());
    // A snapshot message uses these two fields for the last entry that the snapshot includes.
    let (log_term, index) = match metadata {
        Some(last_included) => (last_included.term, last_included.index),
        None => (message.log_term, message.index),
    };
    let flag = message.reject || message.context == raft::CAMPAIGN_TRANSFER;

    into.push(type_code(message.msg_type));
    into.put_u64(message.term);
    into.put_u64(log_term);
    into.put_u64(message.commit_term);
    into.put_u64(index);
    into.put_u64(message.commit);
    into.put_u64(message.reject_hint);
    into.push(u8::from(flag));
    for entry in &message.entries {
        into.put_u64(entry.term);
        put_bytes(&entry.context, into);
        put_bytes(&entry.data, into);
    }
    if let Some(snapshot) = snapshot {
        put_bytes(&message.context, into);
        put_bytes(&snapshot.data, into);
    }
}

/// Returns the position of `kind` in [`RAFT_TYPES`], or a code that no recipient accepts if it is not listed.
fn type_code(kind: MessageType) -> u8 {
    match RAFT_TYPES.iter().position(|listed| *listed == kind) {
        Some(position) => u8::try_from(position).unwrap_or(u8::MAX),
        None => u8::MAX,
    }
}

fn read_raft(reader: &mut FieldReader<'_>) -> Result<Message, String> {
    let code = reader.u8("the message type")?;
    let term = read_number(reader, "the term", MAX_TERM)?;
    let Some(&msg_type) = RAFT_TYPES.get(usize::from(code)) else {
        return Err(format!("unknown Raft message type {code}"));
    };
    let mut message = Message {
        msg_type,
        term,
        log_term: read_number(reader, "the log term", term)?,
        commit_term: read_number(reader, "the commit term", term)?,
        index: read_number(reader, "the index", MAX_INDEX)?,
        commit: read_number(reader, "the commit index", MAX_INDEX)?,
        reject_hint: read_number(reader, "the rejection hint", MAX_INDEX)?,
        ..Default::default()
    };
    let flag = reader.flag("the flag")?;
    require(term > 0, "the term is 0")?;
    match message.msg_type {
        MessageType::MsgAppend => read_entries(reader, &mut message)?,
        MessageType::MsgSnapshot => {
            let index = message.index;
            let log_term = message.log_term;
            require(index > 0 && log_term > 0, "the snapshot includes no entries")?;
            message.context = read_voter_set(reader)?;
            let snapshot = message.mut_snapshot();
            snapshot.data = read_bytes(reader, "the snapshot")?;
            snapshot.mut_metadata().index = index;
            snapshot.mut_metadata().term = log_term;
        }
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
            require(message.commit == 0 || message.commit_term > 0, "the commit index has no term")?;
            if flag {
                message.context = raft::CAMPAIGN_TRANSFER.into();
            }
        }
        _ => message.reject = flag,
    }
    Ok(message)
}

fn read_entries(reader: &mut FieldReader<'_>, message: &mut Message) -> Result<(), String> {
    require((message.index == 0) == (message.log_term == 0), "only one of the index and the log term is 0")?;
    let mut index = message.index;
    let mut min_term = message.log_term.max(1);
    while !reader.remaining().is_empty() {
        require(message.entries.len() < MAX_ENTRIES_PER_MESSAGE, "the message has too many entries")?;
        let term = read_number(reader, "the term of an entry", message.term)?;
        require(term >= min_term, "the terms of the entries decrease")?;
        let context = read_voter_set(reader)?;
        let data = read_bytes(reader, "the payload")?;
        require(context.is_empty() || data.is_empty(), "an entry has both a payload and a voter set")?;
        index += 1;
        min_term = term;
        message.entries.push(Entry { term, index, data, context, ..Default::default() });
    }
    Ok(())
}

/// Reads a voter set and checks that it is valid, but returns it in its encoded form.
fn read_voter_set(reader: &mut FieldReader<'_>) -> Result<Bytes, String> {
    let bytes = read_bytes(reader, "the voter set")?;
    decode_voter_set(&bytes)?;
    Ok(bytes)
}

fn read_number(reader: &mut FieldReader<'_>, field: &str, max: u64) -> Result<u64, String> {
    let number = reader.u64(field)?;
    if number <= max { Ok(number) } else { Err(format!("{field} is {number}: expected at most {max}")) }
}

fn read_bytes(reader: &mut FieldReader<'_>, field: &str) -> Result<Bytes, String> {
    let length = reader.u32(field)? as usize;
    let (bytes, rest) = reader.remaining().split_at_checked(length).ok_or_else(|| format!("{field} is truncated"))?;
    *reader = FieldReader::new(rest);
    Ok(Bytes::copy_from_slice(bytes))
}

fn put_size(size: usize, into: &mut Vec<u8>) {
    into.put_u32(u32::try_from(size).unwrap_or(u32::MAX));
}

fn put_bytes(bytes: &[u8], into: &mut Vec<u8>) {
    put_size(bytes.len(), into);
    into.extend_from_slice(bytes);
}

/// Returns `problem` as an error unless `condition` holds.
pub(super) fn require(condition: bool, problem: &str) -> Result<(), String> {
    if condition { Ok(()) } else { Err(problem.to_owned()) }
}
