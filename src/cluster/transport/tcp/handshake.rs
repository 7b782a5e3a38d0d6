//! The handshake: the first message in each direction of a connection. With TLS, both are encrypted.
//!
//! ```text
//! request                                  response
//! "TFRL"                                   "TFRL"
//! u8   version, currently 1                u32  connection timeout in milliseconds
//! u8   flags and priority (see below)      u8   length of the reason for a rejection; 0 if accepted
//! u32  id of the connecting node           the reason, in UTF-8
//! u32  id of the accepting node            u8   only in a rejection: its kind
//! u32  connection timeout in milliseconds
//! u64  random id of the connecting transport
//! u8   length of its advertised address, or 0
//! the address, in UTF-8
//! u8   length of the cluster id
//! the cluster id
//! 16   id of the metadata log, or zeros
//! ```
//!
//! The priority is 0 for a control connection, and 1 for a bulk connection. Two flags share its byte. With
//! [`HAS_ORIGIN`], the request has the transport's id and address. With [`HAS_CLUSTER`], it has the ids of the cluster
//! and the metadata log.
//!
//! A node that is rejected as *foreign*, because it belongs to another cluster, sends its waiting control frames before
//! it disconnects. The other node acts on none of those requests, but answers them with rejections. That is how a node
//! learns that its cluster id is wrong, or that its cluster has been superseded.
//!
//! Integers are big-endian. A bulk connection carries the frames that transfer records, and a control connection all
//! others. The nodes exchange their timeouts so that both send keep-alive messages often enough for the shorter
//! timeout.

use std::io::{self, ErrorKind, IoSlice, Read};
use std::time::Duration;

use super::connection::Connection;
use super::priority::Priority;
use super::settings::Settings;
use crate::cluster::transport::ClusterIdentity;
use crate::ids::MetadataLogId;
use crate::types::NodeId;

const MAGIC: [u8; 4] = *b"TFRL";
const VERSION: u8 = 1;
const HAS_ORIGIN: u8 = 0x80;
const HAS_CLUSTER: u8 = 0x40;

/// A valid request from an authenticated node.
pub(super) struct Request {
    pub(super) from: NodeId,
    pub(super) priority: Priority,
    pub(super) timeout: Duration,
    pub(super) origin: Origin,
    /// `None` until a log is opened with the sender's transport.
    pub(super) cluster: Option<ClusterIdentity>,
}

/// The transport that has sent a request.
#[derive(Clone, Default)]
pub(super) struct Origin {
    /// A random id that distinguishes the transport from others with the same node id, such as the one before a
    /// restart.
    pub(super) incarnation: u64,
    pub(super) address: Option<String>,
}

pub(super) struct Response {
    pub(super) peer_timeout: Duration,
    pub(super) rejection: Option<Rejection>,
}

/// The reason why a connection was not established, or has ended.
pub(super) struct Rejection {
    pub(super) kind: RejectionKind,
    pub(super) reason: String,
}

/// The discriminants are sent in the response.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RejectionKind {
    Other = 0,
    /// Another process of the same cluster is connected with the sender's node id.
    Duplicate = 1,
    /// The two nodes belong to different clusters.
    Foreign = 2,
    /// A clean restart of either node explains the failure, so it is no reason for a warning. If a node has crashed
    /// instead, the cluster warns when it fences that node.
    Transient = 3,
}

impl Rejection {
    pub(super) const fn other(reason: String) -> Self {
        Self { kind: RejectionKind::Other, reason }
    }

    pub(super) const fn transient(reason: String) -> Self {
        Self { kind: RejectionKind::Transient, reason }
    }
}

impl From<io::Error> for Rejection {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::UnexpectedEof
            | ErrorKind::BrokenPipe
            | ErrorKind::NotConnected
            | ErrorKind::ConnectionAborted
            | ErrorKind::ConnectionRefused
            | ErrorKind::ConnectionReset
            | ErrorKind::HostUnreachable => Self::transient(error.to_string()),
            _ => Self::other(error.to_string()),
        }
    }
}

/// Sends the request and waits for the response.
pub(super) fn initiate(
    connection: &mut Connection,
    settings: &Settings,
    cluster: Option<&ClusterIdentity>,
    to: NodeId,
    priority: Priority,
) -> io::Result<Response> {
    let from = settings.node.0.to_be_bytes();
    let to = to.0.to_be_bytes();
    let timeout = encode_timeout(settings);
    let incarnation = settings.incarnation.to_be_bytes();
    let address = settings.advertised_address.as_deref().unwrap_or_default();
    let address_len = u8::try_from(address.len()).map_err(io::Error::other)?;
    let mut flags = priority as u8 | HAS_ORIGIN;
    let mut cluster_fields = Vec::new();
    if let Some(ClusterIdentity { cluster_id, log_id }) = cluster {
        flags |= HAS_CLUSTER;
        cluster_fields.push(u8::try_from(cluster_id.len()).map_err(io::Error::other)?);
        cluster_fields.extend_from_slice(cluster_id.as_bytes());
        cluster_fields.extend_from_slice(&log_id.unwrap_or_default().0);
    }
    connection.write_slices(&mut [
        IoSlice::new(&MAGIC),
        IoSlice::new(&[VERSION, flags]),
        IoSlice::new(&from),
        IoSlice::new(&to),
        IoSlice::new(&timeout),
        IoSlice::new(&incarnation),
        IoSlice::new(&[address_len]),
        IoSlice::new(address.as_bytes()),
        IoSlice::new(&cluster_fields),
    ])?;

    read_magic(connection)?;
    let peer_timeout = read_timeout(connection)?;
    let rejection = read_rejection(connection)?;
    Ok(Response { peer_timeout, rejection })
}

fn read_rejection(connection: &mut Connection) -> io::Result<Option<Rejection>> {
    let Some(reason) = read_text(connection)? else { return Ok(None) };
    let kind = match connection.read_bytes()? {
        [1] => RejectionKind::Duplicate,
        [2] => RejectionKind::Foreign,
        [3] => RejectionKind::Transient,
        _ => RejectionKind::Other,
    };
    Ok(Some(Rejection { kind, reason }))
}

pub(super) fn read_request(connection: &mut Connection, settings: &Settings) -> io::Result<Request> {
    read_magic(connection)?;
    let [version, flags] = connection.read_bytes()?;
    let priority = flags & !(HAS_ORIGIN | HAS_CLUSTER);
    if version != VERSION {
        return Err(io::Error::other(format!("unsupported transport version {version}: expected {VERSION}")));
    }
    let Some(&priority) = Priority::ALL.get(usize::from(priority)) else {
        return Err(io::Error::other(format!("unknown priority {priority}")));
    };
    let from = NodeId(u32::from_be_bytes(connection.read_bytes()?));
    let to = NodeId(u32::from_be_bytes(connection.read_bytes()?));
    let timeout = read_timeout(connection)?;
    let origin = if flags & HAS_ORIGIN == 0 { Origin::default() } else { read_origin(connection)? };
    let cluster = if flags & HAS_CLUSTER == 0 { None } else { Some(read_cluster(connection)?) };
    #[cfg(feature = "tls")]
    connection.authenticate(from)?;
    if to != settings.node {
        let actual = settings.node;
        return Err(io::Error::other(format!("node {from} reached node {actual} at its address for node {to}")));
    }
    Ok(Request { from, priority, timeout, origin, cluster })
}

fn read_origin(connection: &mut Connection) -> io::Result<Origin> {
    let incarnation = u64::from_be_bytes(connection.read_bytes()?);
    let address = read_text(connection)?;
    Ok(Origin { incarnation, address })
}

fn read_cluster(connection: &mut Connection) -> io::Result<ClusterIdentity> {
    let cluster_id = read_text(connection)?.unwrap_or_default();
    let log_id = Some(connection.read_bytes()?).filter(|id| *id != [0; 16]).map(MetadataLogId);
    Ok(ClusterIdentity { cluster_id, log_id })
}

/// Reads a length and that much text, which is made safe for logging. Returns `None` if the text is empty.
fn read_text(connection: &mut Connection) -> io::Result<Option<String>> {
    let [len] = connection.read_bytes()?;
    if len == 0 {
        return Ok(None);
    }
    let mut bytes = vec![0; len.into()];
    connection.read_exact(&mut bytes)?;
    Ok(Some(String::from_utf8_lossy(&bytes).replace(char::is_control, " ")))
}

/// Sends the response, which accepts the connection unless there is a `rejection`.
pub(super) fn respond(
    connection: &mut Connection,
    settings: &Settings,
    rejection: Option<&Rejection>,
) -> io::Result<()> {
    let reason = rejection.map_or("", |rejection| &rejection.reason);
    let kind = rejection.map(|rejection| rejection.kind as u8);
    let len = u8::try_from(reason.len()).unwrap_or(u8::MAX);
    let reason = &reason.as_bytes()[..len.into()];
    let timeout = encode_timeout(settings);
    connection.write_slices(&mut [
        IoSlice::new(&MAGIC),
        IoSlice::new(&timeout),
        IoSlice::new(&[len]),
        IoSlice::new(reason),
        IoSlice::new(kind.as_slice()),
    ])
}

fn read_magic(connection: &mut Connection) -> io::Result<()> {
    match connection.read_bytes()? {
        MAGIC => Ok(()),
        // The header of a TLS alert or handshake record.
        [21 | 22, 3, ..] => Err(io::Error::other("the peer uses TLS, but this node does not")),
        _ => Err(io::Error::other("the peer is not a taffrail node")),
    }
}

fn encode_timeout(settings: &Settings) -> [u8; 4] {
    let millis = u32::try_from(settings.connection_timeout.as_millis()).unwrap_or(u32::MAX);
    millis.to_be_bytes()
}

fn read_timeout(connection: &mut Connection) -> io::Result<Duration> {
    let millis = u32::from_be_bytes(connection.read_bytes()?);
    Ok(Duration::from_millis(millis.into()))
}
