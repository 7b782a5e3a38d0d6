//! The format of the frames that nodes exchange.
//!
//! Integers are big-endian. Every protocol version starts with these fields, so that a node can reject a frame of any
//! version in a way that the sender understands:
//!
//! ```text
//! u32  CRC-32C of the rest of the frame
//! u16  protocol version
//! u8   kind; 0 is a rejection; the high bit marks a call that transfers records
//! u64  incarnation of the caller: a random id that changes each time it starts
//! u64  correlation id
//! u32  length of the cluster id, then the cluster id
//! 16   id of the sender's metadata log, if the second highest bit of the kind is set
//! ```
//!
//! A caller starts with its highest version, and a reply has the version of its call. A rejection instead has the
//! closest version that the rejecting node supports. If the caller supports versions 5 and 6, and the callee 4 and 5,
//! the callee rejects the first call with version 5, and the caller continues with that.
//!
//! A rejection ends with the 16-byte ids of any metadata logs whose clusters were recovered into new ones.
//!
//! If a node rejects a call from another cluster with the same cluster id, it then sends a [`Membership`] frame, from
//! which the caller can tell whether its own cluster must stop. That frame continues with the stored forms of the
//! roster (the cluster's nodes) and the voters, each after its `u32` length.
//!
//! A [`Fragment`] continues with its `u32` index, the `u32` number of fragments, and a part of another frame.
//!
//! A *bundle* continues with other frames, each after its `u32` length. They are either the status queries of several
//! calls, or the replies to those.
//!
//! Any other frame continues with a `u64` session id and the fields of the [`Body`]. The callee gives each caller a
//! *session*, in which it remembers that caller's outstanding calls. The checksum also covers record batches, because
//! their own CRC excludes the base offset and the leader epoch.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use crc_fast::{CrcAlgorithm, Digest};

use super::rivals::Membership;
use crate::cluster::transport::{ClusterIdentity, Frame, MAX_FRAME_BYTES};
use crate::ids::MetadataLogId;
use crate::protocol::{Encoded, Request, request_name, stored};

/// The protocol versions that this build supports. `.ci/run upgrade` also makes builds with other ranges.
pub(super) const VERSIONS: RangeInclusive<u16> = 5..=5;
/// A bundle ends once it has this size, so that it never needs fragments.
const BUNDLE_BYTES: usize = 1 << 20;
/// The limit on one node's outstanding calls to another, over all API keys.
pub(super) const MAX_WINDOW_LEN: usize = 16_384;
/// The size of the largest request or response. The rest of a frame is reserved for the envelope.
pub(super) const MAX_PAYLOAD_BYTES: usize = MAX_FRAME_BYTES - (1 << 20);
/// The session id of a caller that has not been given one yet.
pub(super) const NO_SESSION: u64 = 0;
const MAX_CLUSTER_ID_BYTES: usize = 1 << 16;
const MAX_FORMER_LOG_IDS: usize = 1024;
const MAX_ROSTER_BYTES: usize = 1 << 20;

// The values of a frame's `kind` field.
const REJECTION: u8 = 0;
const REQUEST: u8 = 1;
const STATUS_QUERY: u8 = 2;
const RESEND_RESPONSE: u8 = 3;
const RESPONSE: u8 = 4;
const ERROR_RESPONSE: u8 = 5;
const MISSING: u8 = 6;
const COMPLETED: u8 = 7;
const EXPIRED: u8 = 8;
const NEW_SESSION: u8 = 9;
const FRAGMENT: u8 = 10;
const BUNDLE: u8 = 11;
const ROSTER: u8 = 12;
/// The bit of `kind` that marks a call that transfers records.
const BULK_FLAG: u8 = 0x80;
/// The bit of `kind` that marks a sender that has joined its cluster.
const LOG_ID_FLAG: u8 = 0x40;

/// The contents of a frame.
#[derive(Clone, Debug)]
pub(super) struct Envelope {
    pub(super) call: CallId,
    pub(super) body: Body,
}

/// Identifies a call. The callee copies it into its replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CallId {
    /// The protocol version of the frame.
    pub(super) version: u16,
    /// A random id that changes each time the calling node starts.
    pub(super) incarnation: u64,
    pub(super) session: u64,
    pub(super) correlation_id: u64,
    /// Whether the call transfers records, so that the transport may send other frames first. All frames of a call
    /// share this flag, because a status query that overtook its request would cause a needless retransmission.
    pub(super) is_bulk: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Body {
    Query(Query),
    Reply(Reply),
}

/// A message from the caller to the callee.
#[derive(Clone, Debug)]
pub(super) enum Query {
    Request {
        window: Window,
        timeout: Duration,
        request: RawRequest,
    },
    /// Requests the state of the call. There is no reply while its handler runs. `attempt` counts the call's
    /// retransmissions, and lets the caller recognize replies to outdated status queries.
    Status {
        attempt: u32,
    },
    /// Requests the cached response again, after [`Reply::Completed`] has shown that it was lost.
    ResendResponse,
}

/// A message from the callee to the caller.
#[derive(Clone, Debug)]
pub(super) enum Reply {
    Response(RawResponse),
    /// The request had not arrived before the status query.
    Missing {
        attempt: u32,
    },
    /// The response was sent before the status query arrived. It is too large to repeat for every query, so the
    /// caller must send [`Query::ResendResponse`] if it has not received it.
    Completed {
        attempt: u32,
    },
    /// The request has run, but its response is no longer cached.
    Expired,
    /// The callee does not know the call's session. Later calls must use the session id in this reply.
    NewSession(u64),
}

/// The calls that a caller still waits for. Any other call with a correlation id below `next_id` is finished or
/// abandoned.
#[derive(Clone, Debug)]
pub(super) struct Window {
    pub(super) next_id: u64,
    /// The correlation ids of the outstanding calls, in ascending order. All are below `next_id`.
    pub(super) outstanding: Vec<u64>,
}

#[derive(Clone, Debug)]
pub(crate) struct RawRequest {
    pub(super) api_key: i16,
    pub(super) api_version: i16,
    pub(super) payload: Encoded,
}

impl RawRequest {
    pub(crate) fn new<R: Request>(request: &R) -> Self {
        Self { api_key: R::API_KEY, api_version: R::VERSION, payload: request.encode() }
    }

    /// Returns the name of the request's type, for events.
    pub(crate) fn name(&self) -> &'static str {
        request_name(self.api_key).unwrap_or("a request")
    }
}

/// An encoded response, or an encoded error.
pub(super) type RawResponse = Result<Encoded, Bytes>;

pub(super) fn payload_len(payload: &Encoded) -> usize {
    payload.error_details.len() + payload.body.iter().map(Bytes::len).sum::<usize>()
}

pub(super) fn response_len(response: &RawResponse) -> usize {
    match response {
        Ok(payload) => payload_len(payload),
        Err(error) => error.len(),
    }
}

/// A part of a frame that is too large for some transports.
#[derive(Debug)]
pub(super) struct Fragment {
    pub(super) index: usize,
    pub(super) count: usize,
    pub(super) chunks: Vec<Bytes>,
}

impl Fragment {
    pub(super) fn encode(self, call: CallId, cluster: &ClusterIdentity) -> Frame {
        let mut header = start_header(FRAGMENT, call, cluster);
        put_len(&mut header, self.index);
        put_len(&mut header, self.count);
        let frame = seal(header, self.chunks);
        if call.is_bulk { frame.bulk() } else { frame }
    }
}

/// A well-formed frame.
#[derive(Debug)]
pub(super) enum Decoded {
    /// An envelope, and the id of its sender's metadata log if the sender has joined the cluster.
    Envelope(Envelope, Option<MetadataLogId>),
    Fragment(CallId, Fragment),
    /// The frames in a bundle, which have not been decoded.
    Bundle(Vec<Frame>),
    /// The sender has another protocol version, or belongs to another cluster.
    Incompatible(CallId, ClusterIdentity),
    /// The nodes and voters of another cluster with the same cluster id, which has rejected this node's call.
    Membership(CallId, Membership),
    /// The sender found this node's call incompatible with its own version or cluster.
    Rejection {
        call: CallId,
        cluster: ClusterIdentity,
        former_log_ids: Vec<MetadataLogId>,
    },
}

impl Envelope {
    pub(super) fn encode(self, cluster: &ClusterIdentity) -> Frame {
        let flags = if self.call.is_bulk { BULK_FLAG } else { 0 };
        let mut header = start_header(self.kind() | flags, self.call, cluster);
        header.put_u64(self.call.session);
        let mut chunks = Vec::new();
        match self.body {
            Body::Query(Query::Request { window, timeout, request }) => {
                header.put_i16(request.api_key);
                header.put_i16(request.api_version);
                let timeout_millis = timeout.as_nanos().div_ceil(1_000_000);
                header.put_u32(u32::try_from(timeout_millis).unwrap_or(u32::MAX));
                header.put_u64(window.next_id);
                put_len(&mut header, window.outstanding.len());
                for id in window.outstanding {
                    header.put_u64(id);
                }
                put_bytes(&mut header, &request.payload.error_details);
                chunks = request.payload.body;
            }
            Body::Reply(Reply::Response(Ok(payload))) => {
                put_bytes(&mut header, &payload.error_details);
                chunks = payload.body;
            }
            Body::Reply(Reply::Response(Err(error))) => put_bytes(&mut header, &error),
            Body::Query(Query::Status { attempt })
            | Body::Reply(Reply::Missing { attempt } | Reply::Completed { attempt }) => header.put_u32(attempt),
            Body::Reply(Reply::NewSession(session)) => header.put_u64(session),
            Body::Query(Query::ResendResponse) | Body::Reply(Reply::Expired) => {}
        }
        let frame = seal(header, chunks);
        if self.call.is_bulk { frame.bulk() } else { frame }
    }

    const fn kind(&self) -> u8 {
        match &self.body {
            Body::Query(Query::Request { .. }) => REQUEST,
            Body::Query(Query::Status { .. }) => STATUS_QUERY,
            Body::Query(Query::ResendResponse) => RESEND_RESPONSE,
            Body::Reply(Reply::Response(Ok(_))) => RESPONSE,
            Body::Reply(Reply::Response(Err(_))) => ERROR_RESPONSE,
            Body::Reply(Reply::Missing { .. }) => MISSING,
            Body::Reply(Reply::Completed { .. }) => COMPLETED,
            Body::Reply(Reply::Expired) => EXPIRED,
            Body::Reply(Reply::NewSession(_)) => NEW_SESSION,
        }
    }
}

/// Encodes small envelopes with the same version and bulk flag into as few frames as possible.
pub(super) fn encode_bundles(envelopes: Vec<Envelope>, cluster: &ClusterIdentity) -> Vec<Frame> {
    let Some(call) = envelopes.first().map(|envelope| envelope.call) else { return Vec::new() };
    let mut frames = envelopes.into_iter().map(|envelope| envelope.encode(cluster));
    let mut bundles = Vec::new();
    while frames.len() > 0 {
        let mut contents = start_header(BUNDLE, call, cluster);
        for frame in frames.by_ref() {
            put_bytes(&mut contents, &frame.to_bytes());
            if contents.len() >= BUNDLE_BYTES {
                break;
            }
        }
        let bundle = seal(contents, Vec::new());
        bundles.push(if call.is_bulk { bundle.bulk() } else { bundle });
    }
    bundles
}

/// Encodes the reply to an [incompatible](Decoded::Incompatible) frame.
pub(super) fn encode_rejection(call: CallId, cluster: &ClusterIdentity, former_log_ids: &[MetadataLogId]) -> Frame {
    let version = call.version.clamp(*VERSIONS.start(), *VERSIONS.end());
    let mut header = start_header(REJECTION, CallId { version, ..call }, cluster);
    for log_id in former_log_ids {
        header.put_slice(&log_id.0);
    }
    seal(header, Vec::new())
}

pub(super) fn encode_membership(call: CallId, cluster: &ClusterIdentity, membership: &Membership) -> Frame {
    let mut header = start_header(ROSTER, call, cluster);
    put_bytes(&mut header, &stored::encode(&membership.roster));
    put_bytes(&mut header, &stored::encode(&membership.voters));
    seal(header, Vec::new())
}

fn start_header(kind: u8, call: CallId, cluster: &ClusterIdentity) -> Vec<u8> {
    let mut header = Vec::with_capacity(160);
    // A placeholder for the checksum, which `seal` fills in.
    header.put_u32(0);
    header.put_u16(call.version);
    header.put_u8(if cluster.log_id.is_some() { kind | LOG_ID_FLAG } else { kind });
    header.put_u64(call.incarnation);
    header.put_u64(call.correlation_id);
    put_bytes(&mut header, cluster.cluster_id.as_bytes());
    if let Some(log_id) = &cluster.log_id {
        header.put_slice(&log_id.0);
    }
    header
}

fn put_len(header: &mut Vec<u8>, len: usize) {
    header.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
}

fn put_bytes(header: &mut Vec<u8>, bytes: &[u8]) {
    put_len(header, bytes.len());
    header.extend_from_slice(bytes);
}

/// Joins `header` and `chunks`, and writes the checksum to the first four bytes of `header`.
pub(super) fn seal(mut header: Vec<u8>, mut chunks: Vec<Bytes>) -> Frame {
    let (field, rest) = header.split_at_mut(4);
    field.copy_from_slice(&checksum(rest, &chunks).to_be_bytes());
    chunks.insert(0, header.into());
    Frame::new(chunks)
}

#[expect(clippy::cast_possible_truncation, reason = "a CRC-32C has 32 bits")]
fn checksum(first: &[u8], rest: &[Bytes]) -> u32 {
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    digest.update(first);
    for chunk in rest {
        digest.update(chunk);
    }
    digest.finalize() as u32
}

/// Decodes a frame that a node of `own_cluster` received. Returns `None` if it is malformed.
pub(super) fn decode(frame: Frame, own_cluster: &ClusterIdentity) -> Option<Decoded> {
    let mut reader = FrameReader { remaining: frame.len(), chunks: frame.into_chunks().into() };
    if reader.remaining > MAX_FRAME_BYTES {
        return None;
    }
    let stored_checksum = reader.u32()?;
    if stored_checksum != checksum(&[], reader.chunks.make_contiguous()) {
        return None;
    }
    let version = u16::from_be_bytes(reader.array()?);
    let [kind] = reader.array()?;
    let is_bulk = kind & BULK_FLAG != 0;
    let incarnation = reader.u64()?;
    let correlation_id = reader.u64()?;
    let mut call = CallId { version, incarnation, correlation_id, session: NO_SESSION, is_bulk };
    let cluster_id = String::from_utf8(reader.bytes(MAX_CLUSTER_ID_BYTES)?).ok()?;
    let log_id = if kind & LOG_ID_FLAG == 0 { None } else { Some(MetadataLogId(reader.array()?)) };
    let cluster = ClusterIdentity { cluster_id, log_id };
    let kind = kind & !LOG_ID_FLAG;
    if kind == REJECTION {
        let mut former_log_ids = Vec::new();
        while former_log_ids.len() < MAX_FORMER_LOG_IDS
            && let Some(log_id) = reader.array()
        {
            former_log_ids.push(MetadataLogId(log_id));
        }
        return Some(Decoded::Rejection { call, cluster, former_log_ids });
    }
    // A *rival* is another cluster with the same cluster id.
    if kind == ROSTER && own_cluster.is_rival(&cluster) {
        let roster = stored::decode(&reader.bytes(MAX_ROSTER_BYTES)?).ok()?;
        let voters = stored::decode(&reader.bytes(MAX_ROSTER_BYTES)?).ok()?;
        return Some(Decoded::Membership(call, Membership { roster, voters }));
    }
    if !VERSIONS.contains(&version) || own_cluster.is_foreign(&cluster) {
        return Some(Decoded::Incompatible(call, cluster));
    }
    if kind == FRAGMENT {
        let index = reader.u32()? as usize;
        let count = reader.u32()? as usize;
        return Some(Decoded::Fragment(call, Fragment { index, count, chunks: reader.chunks.into() }));
    }
    if kind == BUNDLE {
        return reader.bundled_frames().map(Decoded::Bundle);
    }
    call.session = reader.u64()?;
    let body = match kind & !BULK_FLAG {
        REQUEST => Body::Query(reader.request()?),
        STATUS_QUERY => Body::Query(Query::Status { attempt: reader.u32()? }),
        RESEND_RESPONSE => Body::Query(Query::ResendResponse),
        RESPONSE => Body::Reply(Reply::Response(Ok(reader.payload()?))),
        ERROR_RESPONSE => Body::Reply(Reply::Response(Err(reader.bytes(MAX_PAYLOAD_BYTES)?.into()))),
        MISSING => Body::Reply(Reply::Missing { attempt: reader.u32()? }),
        COMPLETED => Body::Reply(Reply::Completed { attempt: reader.u32()? }),
        EXPIRED => Body::Reply(Reply::Expired),
        NEW_SESSION => match reader.u64()? {
            NO_SESSION => return None,
            session => Body::Reply(Reply::NewSession(session)),
        },
        _ => return None,
    };
    if reader.remaining > 0 {
        return None;
    }
    Some(Decoded::Envelope(Envelope { call, body }, log_id))
}

/// Reads fields that may span the chunks of a frame.
struct FrameReader {
    chunks: VecDeque<Bytes>,
    remaining: usize,
}

impl FrameReader {
    fn fill(&mut self, mut buffer: &mut [u8]) -> Option<()> {
        self.remaining = self.remaining.checked_sub(buffer.len())?;
        while !buffer.is_empty() {
            let chunk = self.chunks.front_mut()?;
            let (filled, rest) = buffer.split_at_mut(chunk.len().min(buffer.len()));
            chunk.copy_to_slice(filled);
            buffer = rest;
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
        Some(())
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let mut array = [0; N];
        self.fill(&mut array)?;
        Some(array)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    fn len_prefix(&mut self, max: usize) -> Option<usize> {
        let len = usize::try_from(self.u32()?).ok()?;
        if len > max || len > self.remaining {
            return None;
        }
        Some(len)
    }

    fn bytes(&mut self, max_len: usize) -> Option<Vec<u8>> {
        let len = self.len_prefix(max_len)?;
        let mut bytes = vec![0; len];
        self.fill(&mut bytes)?;
        Some(bytes)
    }

    fn bundled_frames(&mut self) -> Option<Vec<Frame>> {
        let mut frames = Vec::new();
        while self.remaining > 0 && frames.len() < MAX_WINDOW_LEN {
            frames.push(self.bytes(BUNDLE_BYTES)?.into());
        }
        (self.remaining == 0).then_some(frames)
    }

    fn request(&mut self) -> Option<Query> {
        let api_key = i16::from_be_bytes(self.array()?);
        let api_version = i16::from_be_bytes(self.array()?);
        let timeout = Duration::from_millis(self.u32()?.into());
        let next_id = self.u64()?;
        let count = self.len_prefix(MAX_WINDOW_LEN)?;
        let mut outstanding = Vec::new();
        for _ in 0..count {
            outstanding.push(self.u64()?);
        }
        // The ids must be strictly ascending, and below `next_id`.
        if !outstanding.iter().chain([&next_id]).is_sorted_by(|a, b| a < b) {
            return None;
        }
        let request = RawRequest { api_key, api_version, payload: self.payload()? };
        Some(Query::Request { window: Window { next_id, outstanding }, timeout, request })
    }

    /// Reads the rest of the frame, without copying the message.
    fn payload(&mut self) -> Option<Encoded> {
        let error_details = self.bytes(MAX_PAYLOAD_BYTES)?;
        self.remaining = 0;
        Some(Encoded { body: std::mem::take(&mut self.chunks).into(), error_details })
    }
}
