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
//! ```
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

/// A valid request from an authenticated node.
pub(super) struct Request {
    pub(super) from: NodeId,
    pub(super) priority: Priority,
    pub(super) timeout: Duration,
}

/// Sends the request and waits for the response.
pub(super) fn initiate(
    mut connection: Connection,
    settings: &Settings,
    to: NodeId,
    priority: Priority,
) -> io::Result<FrameWriter> {
    let from = settings.node.0.to_be_bytes();
    let to = to.0.to_be_bytes();
    let timeout = encode_timeout(settings);
    connection.write_slices(&mut [
        IoSlice::new(&MAGIC),
        IoSlice::new(&[VERSION, priority as u8]),
        IoSlice::new(&from),
        IoSlice::new(&to),
        IoSlice::new(&timeout),
    ])?;

    read_magic(&mut connection)?;
    let peer_timeout = read_timeout(&mut connection)?;
    let [reason_len] = connection.read_bytes()?;
    if reason_len == 0 {
        return connection.into_writer(peer_timeout);
    }
    let mut reason = vec![0; reason_len.into()];
    connection.read_exact(&mut reason)?;
    let reason = String::from_utf8_lossy(&reason).replace(char::is_control, " ");
    Err(io::Error::other(format!("the peer rejected the connection: {reason}")))
}

pub(super) fn read_request(connection: &mut Connection, settings: &Settings) -> io::Result<Request> {
    read_magic(connection)?;
    let [version, priority] = connection.read_bytes()?;
    if version != VERSION {
        return Err(io::Error::other(format!("unsupported transport version {version}: expected {VERSION}")));
    }
    let Some(&priority) = Priority::ALL.get(usize::from(priority)) else {
        return Err(io::Error::other(format!("unknown priority {priority}")));
    };
    let from = NodeId(u32::from_be_bytes(connection.read_bytes()?));
    let to = NodeId(u32::from_be_bytes(connection.read_bytes()?));
    let timeout = read_timeout(connection)?;
    #[cfg(feature = "tls")]
    connection.authenticate(from)?;
    if to != settings.node {
        let actual = settings.node;
        return Err(io::Error::other(format!("node {from} reached node {actual} at its address for node {to}")));
    }
    Ok(Request { from, priority, timeout })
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
