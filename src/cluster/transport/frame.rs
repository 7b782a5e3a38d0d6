//! [`Frame`], the unit of data that a transport moves.

use std::fmt;

use bytes::Bytes;

/// A message between two nodes: a sequence of bytes, held in chunks so that record batches need not be copied.
///
/// The chunk boundaries have no meaning. A transport may write the chunks to a socket one after another, and create
/// the received frame from a single buffer. Cloning a frame does not copy its bytes.
///
/// ```
/// use taffrail::cluster::transport::Frame;
///
/// let sent = Frame::new(vec!["header".into(), "batch".into()]);
/// let received = Frame::from(sent.chunks().concat());
/// assert_eq!(received.to_bytes(), "headerbatch");
/// ```
#[derive(Clone, Default)]
pub struct Frame {
    chunks: Vec<Bytes>,
    is_bulk: bool,
}

impl Frame {
    /// Creates a frame that consists of `chunks`, in order.
    #[must_use]
    pub const fn new(chunks: Vec<Bytes>) -> Self {
        Self { chunks, is_bulk: false }
    }

    /// Marks the frame as [bulk data](Self::is_bulk).
    #[must_use]
    pub const fn bulk(mut self) -> Self {
        self.is_bulk = true;
        self
    }

    /// Returns `true` if the frame belongs to a request that transfers records, such as a produce or fetch request.
    ///
    /// A transport should let other frames overtake bulk frames, so that heartbeats arrive in time under load. Apart
    /// from that, it should keep frames in order, because reordering causes needless retransmissions. The flag need not
    /// be set on received frames.
    #[must_use]
    pub const fn is_bulk(&self) -> bool {
        self.is_bulk
    }

    /// Returns the size in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum()
    }

    /// Returns `true` if the frame has no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.chunks.iter().all(Bytes::is_empty)
    }

    /// Returns the chunks, in order.
    #[must_use]
    pub fn chunks(&self) -> &[Bytes] {
        &self.chunks
    }

    /// Converts the frame into its chunks.
    pub(crate) fn into_chunks(self) -> Vec<Bytes> {
        self.chunks
    }

    /// Returns the contents as one buffer. Copies them if there is more than one chunk.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        match self.chunks.as_slice() {
            [chunk] => chunk.clone(),
            chunks => chunks.concat().into(),
        }
    }
}

impl From<Bytes> for Frame {
    fn from(bytes: Bytes) -> Self {
        Self::new(vec![bytes])
    }
}

impl From<Vec<u8>> for Frame {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl fmt::Debug for Frame {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Frame")
            .field("len", &self.len())
            .field("chunks", &self.chunks.len())
            .field("is_bulk", &self.is_bulk)
            .finish()
    }
}
