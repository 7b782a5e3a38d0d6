//! A Kafka client that talks to a `Connection` without a socket. It encodes requests by hand, and therefore does not
//! share mistakes with the crate's codec.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use bytes::{Buf as _, Bytes};
use taffrail::wire::{Connection, Disconnect, Server};

use crate::support::wait_until;

/// A request under construction.
#[derive(Clone)]
pub(crate) struct Request(Vec<u8>);

impl Request {
    /// Starts a request with the correlation id 7.
    pub(crate) fn new(api_key: i16, version: i16) -> Self {
        Self::from_client("test", api_key, version)
    }

    pub(crate) fn from_client(client_id: &str, api_key: i16, version: i16) -> Self {
        Self(Vec::new()).i16(api_key).i16(version).i32(7).string(client_id)
    }

    /// Like [`Self::new`], for a flexible version.
    pub(crate) fn flexible(api_key: i16, version: i16) -> Self {
        Self::new(api_key, version).end(1)
    }

    /// Starts the bytes to pass to [`Response::assert_rest`].
    pub(crate) const fn expected() -> Self {
        Self(Vec::new())
    }

    /// Starts a short array in a flexible version.
    pub(crate) fn count(self, count: usize) -> Self {
        self.i8((count + 1).try_into().unwrap())
    }

    /// Appends a short array in a flexible version.
    pub(crate) fn numbers(self, numbers: &[i32]) -> Self {
        numbers.iter().copied().fold(self.count(numbers.len()), Self::i32)
    }

    /// Ends `count` nested structs in a flexible version.
    pub(crate) fn end(self, count: usize) -> Self {
        self.raw(&vec![0; count])
    }

    pub(crate) fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub(crate) fn i8(self, value: i8) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(crate) fn i16(self, value: i16) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(crate) fn i32(self, value: i32) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(crate) fn i64(self, value: i64) -> Self {
        self.raw(&value.to_be_bytes())
    }

    pub(crate) fn string(self, text: &str) -> Self {
        self.i16(text.len().try_into().unwrap()).raw(text.as_bytes())
    }

    pub(crate) fn nullable(self, text: Option<&str>) -> Self {
        match text {
            Some(text) => self.string(text),
            None => self.i16(-1),
        }
    }

    pub(crate) fn bytes(self, bytes: &[u8]) -> Self {
        self.i32(bytes.len().try_into().unwrap()).raw(bytes)
    }

    /// Appends a short string or byte string in the encoding of flexible versions.
    pub(crate) fn compact(self, bytes: impl AsRef<[u8]>) -> Self {
        self.i8((bytes.as_ref().len() + 1).try_into().unwrap()).raw(bytes.as_ref())
    }

    /// Starts an array of one topic with one partition.
    pub(crate) fn partition(self, topic: &str, index: i32) -> Self {
        self.i32(1).string(topic).i32(1).i32(index)
    }

    /// Returns the request with its size in front.
    pub(crate) fn frame(&self) -> Vec<u8> {
        Self(Vec::new()).bytes(&self.0).0
    }
}

/// The unread part of a response.
#[derive(Debug)]
pub(crate) struct Response(pub(crate) Bytes);

impl Response {
    #[track_caller]
    pub(crate) fn assert_rest(&self, expected: &Request) {
        assert_eq!(self.0[..], expected.0);
    }

    pub(crate) fn skip(&mut self, count: usize) -> &mut Self {
        self.0.advance(count);
        self
    }

    pub(crate) fn i16(&mut self) -> i16 {
        self.0.get_i16()
    }

    pub(crate) fn i32(&mut self) -> i32 {
        self.0.get_i32()
    }

    pub(crate) fn i64(&mut self) -> i64 {
        self.0.get_i64()
    }

    /// Reads a string, which is empty if it is null.
    pub(crate) fn string(&mut self) -> String {
        let length = self.i16().try_into().unwrap_or(0);
        String::from_utf8(self.0.split_to(length).into()).unwrap()
    }

    pub(crate) fn bytes(&mut self) -> Bytes {
        let length = self.i32().try_into().unwrap();
        self.0.split_to(length)
    }

    /// Reads an array with `element`. A null array is empty.
    pub(crate) fn array<T>(&mut self, mut element: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.i32()).map(|_| element(self)).collect()
    }

    /// Skips the start of an array with one topic, up to and including the index of its only partition.
    pub(crate) fn partition(&mut self) -> &mut Self {
        assert_eq!(self.i32(), 1);
        self.string();
        assert_eq!(self.i32(), 1);
        self.skip(4)
    }
}

pub(crate) fn produce_request(id: Option<&str>, acks: i16, topic: &str, batch: &[u8]) -> Request {
    Request::new(0, 3).nullable(id).i16(acks).i32(30_000).partition(topic, 0).bytes(batch)
}

/// Returns the base offset, or the error code.
pub(crate) fn produce_result(mut response: Response) -> Result<i64, i16> {
    match response.partition().i16() {
        0 => Ok(response.i64()),
        code => Err(code),
    }
}

/// Returns a fetch with `read_committed` that waits for one byte.
pub(crate) fn fetch_request(topic: &str, offset: i64, max_wait_ms: i32) -> Request {
    Request::new(1, 4).i32(-1).i32(max_wait_ms).i32(1).i32(1 << 20).i8(1).partition(topic, 0).i64(offset).i32(1 << 20)
}

/// Returns a `CreateTopics` request for one topic with the default replication factor.
pub(crate) fn create_topic_request(name: &str, partitions: i32, setting: (&str, &str), validate_only: bool) -> Request {
    let topic = Request::new(19, 2).i32(1).string(name).i32(partitions).i16(-1).i32(0);
    topic.i32(1).string(setting.0).string(setting.1).i32(30_000).i8(validate_only.into())
}

/// Returns the error code from a response that has a throttle time, and one name with its error code.
pub(crate) fn topic_error(mut response: Response) -> i16 {
    response.skip(8).string();
    response.i16()
}

#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Release);
    }
}

pub(crate) struct Client {
    pub(crate) connection: Connection,
    flag: Arc<WakeFlag>,
    waker: Waker,
    received: Response,
}

impl Client {
    pub(crate) fn connect(server: &Server) -> Self {
        let connection = server.accept("192.0.2.1").unwrap();
        let flag = Arc::new(WakeFlag::default());
        Self { connection, waker: Arc::clone(&flag).into(), flag, received: Response(Bytes::new()) }
    }

    /// Returns whether the connection has woken its task since the last call.
    pub(crate) fn was_woken(&self) -> bool {
        self.flag.0.swap(false, Ordering::AcqRel)
    }

    /// Passes bytes to the connection until it stops accepting them. Returns the number that it accepted.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> Result<usize, Disconnect> {
        let mut rest = bytes;
        while let Poll::Ready(buffer) = self.connection.poll_input(&mut Context::from_waker(&self.waker))?
            && !rest.is_empty()
        {
            let count = buffer.len().min(rest.len());
            rest.copy_to_slice(&mut buffer[..count]);
            self.connection.advance_input(count);
        }
        Ok(bytes.len() - rest.len())
    }

    pub(crate) fn send(&mut self, request: &Request) {
        let frame = request.frame();
        assert_eq!(self.write(&frame).unwrap(), frame.len());
    }

    /// Returns the next frame, or `None` if there is none yet.
    pub(crate) fn try_read_frame(&mut self) -> Result<Option<Bytes>, Disconnect> {
        while self.received.0.is_empty() {
            let polled = self.connection.poll_output(&mut Context::from_waker(&self.waker))?;
            let Poll::Ready(Some(mut output)) = polled else { return Ok(None) };
            self.received.0 = output.copy_to_bytes(output.remaining());
        }
        Ok(Some(self.received.bytes()))
    }

    /// Returns the next response after its correlation id. If it is delayed, waits for the connection's wake-up.
    pub(crate) fn receive(&mut self) -> Result<Response, Disconnect> {
        loop {
            if let Some(mut response) = self.try_read_frame()?.map(Response) {
                assert_eq!(response.i32(), 7);
                return Ok(response);
            }
            wait_until("the connection wakes its task", || self.was_woken());
        }
    }

    #[track_caller]
    pub(crate) fn call(&mut self, request: &Request) -> Response {
        self.send(request);
        self.receive().unwrap()
    }
}
