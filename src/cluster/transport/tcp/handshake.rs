//! The handshake: the first message in each direction of a connection. With TLS, both are encrypted.
//!
//! ```text
//! request                                  response
//! "TFRL"                                   "TFRL"
//! u8   version, currently 1                u32  connection timeout in milliseconds
//! u8   priority: 0 control, 1 bulk         u8   length of the reason for a rejection; 0 if accepted
//! u32  id of the connecting node           the reason, in UTF-8
//! u32  id of the accepting node
//! u32  connection timeout in milliseconds
//! u64  random id of the connecting transport
//! u8   length of its advertised address, or 0
//! the address, in UTF-8
//! ```
//!
//! The last three fields of the request are present if the highest bit of the priority is set.
//!
//! Integers are big-endian. A bulk connection carries the frames that transfer records, and a control connection all
//! others. The nodes exchange their timeouts so that both send keep-alive messages often enough for the shorter
//! timeout.

use std::io::{self, IoSlice, Read};
use std::time::Duration;

use super::connection::{Connection, FrameWriter};
use super::queue::Priority;
use super::settings::Settings;
use crate::types::NodeId;

const MAGIC: [u8; 4] = *b"TFRL";
const VERSION: u8 = 1;
const HAS_ORIGIN: u8 = 0x80;
/// The start of the reason with which a second process with the same node id is rejected.
pub(super) const DUPLICATE_REASON: &str = "another process is connected as";

/// A valid request from an authenticated node.
pub(super) struct Request {
    pub(super) from: NodeId,
    pub(super) priority: Priority,
    pub(super) timeout: Duration,
    pub(super) origin: Origin,
}

/// The transport that has sent a request.
#[derive(Default)]
pub(super) struct Origin {
    pub(super) incarnation: u64,
    pub(super) address: Option<String>,
}

pub(super) enum Response {
    Accepted(Box<FrameWriter>),
    Rejected { reason: String, peer_timeout: Duration },
}

/// Sends the request and waits for the response.
pub(super) fn initiate(
    mut connection: Connection,
    settings: &Settings,
    to: NodeId,
    priority: Priority,
) -> io::Result<Response> {
    let from = settings.node.0.to_be_bytes();
    let to = to.0.to_be_bytes();
    let timeout = encode_timeout(settings);
    let incarnation = settings.incarnation.to_be_bytes();
    let address = settings.advertised_address.as_deref().unwrap_or_default();
    let address_len = u8::try_from(address.len()).map_err(io::Error::other)?;
    connection.write_slices(&mut [
        IoSlice::new(&MAGIC),
        IoSlice::new(&[VERSION, priority as u8 | HAS_ORIGIN]),
        IoSlice::new(&from),
        IoSlice::new(&to),
        IoSlice::new(&timeout),
        IoSlice::new(&incarnation),
        IoSlice::new(&[address_len]),
        IoSlice::new(address.as_bytes()),
    ])?;

    read_magic(&mut connection)?;
    let peer_timeout = read_timeout(&mut connection)?;
    match read_text(&mut connection)? {
        Some(reason) => Ok(Response::Rejected { reason, peer_timeout }),
        None => Ok(Response::Accepted(Box::new(connection.into_writer(peer_timeout)?))),
    }
}

pub(super) fn read_request(connection: &mut Connection, settings: &Settings) -> io::Result<Request> {
    read_magic(connection)?;
    let [version, flags] = connection.read_bytes()?;
    let priority = flags & !HAS_ORIGIN;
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
    #[cfg(feature = "tls")]
    connection.authenticate(from)?;
    if to != settings.node {
        let actual = settings.node;
        return Err(io::Error::other(format!("node {from} reached node {actual} at its address for node {to}")));
    }
    Ok(Request { from, priority, timeout, origin })
}

fn read_origin(connection: &mut Connection) -> io::Result<Origin> {
    let incarnation = u64::from_be_bytes(connection.read_bytes()?);
    let address = read_text(connection)?;
    Ok(Origin { incarnation, address })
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

/// Sends the response, which accepts the connection if `error` is `None`, and otherwise rejects it.
pub(super) fn respond(connection: &mut Connection, settings: &Settings, error: Option<&io::Error>) -> io::Result<()> {
    let reason = error.map(ToString::to_string).unwrap_or_default();
    let len = u8::try_from(reason.len()).unwrap_or(u8::MAX);
    let reason = &reason.as_bytes()[..len.into()];
    let timeout = encode_timeout(settings);
    connection.write_slices(&mut [
        IoSlice::new(&MAGIC),
        IoSlice::new(&timeout),
        IoSlice::new(&[len]),
        IoSlice::new(reason),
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
