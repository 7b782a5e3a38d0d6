//! The result of handling a request.

use bytes::Bytes;

use super::disconnect::Disconnect;
use super::pool::Reservation;
use crate::protocol::Message;
use crate::runtime::executor::BoxFuture;

/// The action that the connection takes once a handler has finished.
pub(super) enum Outcome {
    /// Send this response body.
    Respond(Vec<Bytes>),
    /// Send this response body, and then release the memory that is reserved for its records.
    Records {
        body: Vec<Bytes>,
        record_bytes: usize,
        reservation: Reservation,
    },
    /// Send nothing.
    NoResponse,
    /// The request's records or offsets are appended, and this future waits for their acknowledgement. The connection
    /// may start later produce requests and offset commits in the meantime.
    Appended(BoxFuture<'static, Outcome>),
    Close(Disconnect),
}

impl Outcome {
    pub(super) fn respond<M: Message>(response: &M, version: i16) -> Self {
        Self::Respond(M::FORMAT.encode_for_client(response, version))
    }
}
