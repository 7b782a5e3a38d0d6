//! Helpers for `kafka_server`: a way to block on a `poll` method, and a minimal Kafka client.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use taffrail::bytes::{BufMut, Bytes};
use taffrail::record::Batches;

pub(crate) type AppResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Calls `poll` until it is ready: after each wake-up, and once a second so that the connection can time out.
pub(crate) fn block_on<T>(mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    let waker = Waker::from(Arc::new(ThreadWaker(thread::current())));
    loop {
        match poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(value) => return value,
            Poll::Pending => thread::park_timeout(Duration::from_secs(1)),
        }
    }
}

/// Sends version 4 of Kafka's `Fetch` request for the start of the topic's first partition, and returns the values.
pub(crate) fn fetch(address: SocketAddr, topic: &str) -> AppResult<Vec<String>> {
    let mut request = vec![0, 1, 0, 4, 0, 0, 0, 0, 0, 0]; // API key, version, correlation id, client id
    for number in [-1, 0, 1, 1 << 20] {
        request.put_i32(number); // replica id, maximum wait, minimum size, maximum size
    }
    request.put_slice(&[1, 0, 0, 0, 1]); // read_committed, one topic
    request.put_i16(topic.len().try_into()?);
    request.put_slice(topic.as_bytes());
    for number in [1, 0, 0, 0, 1 << 20] {
        request.put_i32(number); // one partition, its index, an offset of eight bytes, maximum size
    }
    let (mut socket, mut response) = (TcpStream::connect(address)?, Vec::new());
    socket.write_all(&[&i32::try_from(request.len())?.to_be_bytes(), &request[..]].concat())?;
    socket.shutdown(Shutdown::Write)?;
    socket.read_to_end(&mut response)?;

    // Apart from the topic's name, 52 bytes precede the batches.
    let records = response.get(52 + topic.len()..).ok_or("the response is too short")?;
    let batches = Batches::parse(Bytes::copy_from_slice(records), 1 << 20)?;
    let records = batches.iter().flat_map(|batch| batch.records());
    Ok(records.map(|record| record.value_str().unwrap_or_default().to_owned()).collect())
}
