//! Responses that are ready to be sent.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, IoSlice, Write};

use bytes::{Buf, Bytes};

/// The number of chunks that one system call writes.
const MAX_CHUNKS_PER_WRITE: usize = 64;

/// Bytes to send to the client, returned by [`Connection::poll_output`](super::Connection::poll_output).
///
/// Fetched records are slices of the log's files, so the bytes are not contiguous. Use [`write_to`](Self::write_to), or
/// the [`Buf`] implementation, for example with Tokio's `write_all_buf`.
#[derive(Default)]
pub struct Output {
    /// No chunk is empty.
    chunks: VecDeque<Bytes>,
    remaining: usize,
}

impl fmt::Debug for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Output").field("remaining", &self.remaining).finish_non_exhaustive()
    }
}

impl Output {
    /// Appends a frame: its size, `header` and `body`.
    pub(super) fn push_frame(&mut self, header: &[u8], body: Vec<Bytes>) {
        let size = header.len() + body.iter().map(Bytes::len).sum::<usize>();
        let prefix = i32::try_from(size).unwrap_or(-1).to_be_bytes();
        self.chunks.push_back([&prefix, header].concat().into());
        self.chunks.extend(body.into_iter().filter(|chunk| !chunk.is_empty()));
        self.remaining += prefix.len() + size;
    }

    /// Writes the remaining bytes with vectored writes.
    ///
    /// # Errors
    ///
    /// Returns the writer's error. The bytes that were not written remain, so the call can be repeated after
    /// [`io::ErrorKind::WouldBlock`].
    pub fn write_to(&mut self, mut writer: impl Write) -> io::Result<()> {
        while self.has_remaining() {
            let mut slices = [IoSlice::new(&[]); MAX_CHUNKS_PER_WRITE];
            let count = self.chunks_vectored(&mut slices);
            match writer.write_vectored(&slices[..count]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => self.advance(written),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

impl Buf for Output {
    fn remaining(&self) -> usize {
        self.remaining
    }

    fn chunk(&self) -> &[u8] {
        match self.chunks.front() {
            Some(chunk) => chunk,
            None => &[],
        }
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        for (slice, chunk) in slices.iter_mut().zip(&self.chunks) {
            *slice = IoSlice::new(chunk);
        }
        slices.len().min(self.chunks.len())
    }

    fn advance(&mut self, mut count: usize) {
        assert!(count <= self.remaining, "cannot advance past the end of the output");
        self.remaining -= count;
        while let Some(chunk) = self.chunks.front_mut() {
            if count < chunk.len() {
                chunk.advance(count);
                return;
            }
            count -= chunk.len();
            self.chunks.pop_front();
        }
    }
}
