//! Sends snapshots and large entries in chunks. The leader sends a member the next chunk only after the previous one is
//! acknowledged.

use bytes::Bytes;

use super::message::{Chunk, require};
use crate::metadata::quorum::ReplicaKey;
use crate::util::collections::SortedMap;

/// Enough for the largest snapshot that a node stores (256 MiB), and its voter set.
const MAX_TRANSFER_BYTES: usize = 257 << 20;
/// A transfer is abandoned after this many heartbeats without a response.
const MAX_SILENT_HEARTBEATS: u32 = 10;

/// The leader's transfers in progress.
pub(super) struct OutgoingTransfers {
    chunk_bytes: usize,
    last_id: u64,
    transfers: SortedMap<ReplicaKey, Transfer>,
}

struct Transfer {
    id: u64,
    bytes: Bytes,
    position: usize,
    silent_heartbeats: u32,
}

impl Transfer {
    fn next_chunk(&self, chunk_bytes: usize) -> Chunk {
        let end = (self.position + chunk_bytes).min(self.bytes.len());
        let data = self.bytes.slice(self.position..end);
        Chunk { transfer_id: self.id, total_bytes: self.bytes.len(), position: self.position, data }
    }
}

impl OutgoingTransfers {
    /// Transfer ids start at `seed`, so that they differ from those of earlier leaders.
    pub(super) const fn new(chunk_bytes: usize, seed: u64) -> Self {
        Self { chunk_bytes, last_id: seed, transfers: SortedMap::new() }
    }

    pub(super) fn is_sending_to(&self, member: ReplicaKey) -> bool {
        self.transfers.contains_key(&member)
    }

    /// Starts a transfer and returns its first chunk.
    pub(super) fn start(&mut self, to: ReplicaKey, bytes: Bytes) -> Chunk {
        self.last_id = self.last_id.wrapping_add(1);
        let transfer = Transfer { id: self.last_id, bytes, position: 0, silent_heartbeats: 0 };
        let chunk = transfer.next_chunk(self.chunk_bytes);
        self.transfers.insert(to, transfer);
        chunk
    }

    /// Records that the recipient has the bytes before `position`. Returns the next chunk if the position has advanced
    /// and bytes remain. A recipient that has restarted reports a lower position. The transfer then resumes from there
    /// after a heartbeat interval.
    pub(super) fn on_response(&mut self, from: ReplicaKey, id: u64, position: usize) -> Option<Chunk> {
        let transfer = self.transfers.get_mut(&from)?;
        if transfer.id != id {
            return None;
        }
        if position >= transfer.bytes.len() {
            self.transfers.remove(&from);
            return None;
        }
        transfer.silent_heartbeats = 0;
        let has_advanced = position > transfer.position;
        transfer.position = position;
        if has_advanced { Some(transfer.next_chunk(self.chunk_bytes)) } else { None }
    }

    /// Returns the chunks to send again because a whole heartbeat interval has passed without a response.
    pub(super) fn on_heartbeat(&mut self) -> Vec<(ReplicaKey, Chunk)> {
        for transfer in self.transfers.values_mut() {
            transfer.silent_heartbeats += 1;
        }
        self.transfers.retain(|_, transfer| transfer.silent_heartbeats <= MAX_SILENT_HEARTBEATS);
        let stalled = self.transfers.iter().filter(|(_, transfer)| transfer.silent_heartbeats > 1);
        stalled.map(|(to, transfer)| (*to, transfer.next_chunk(self.chunk_bytes))).collect()
    }

    pub(super) fn clear(&mut self) {
        self.transfers.clear();
    }
}

/// The latest transfer from the leader.
#[derive(Default)]
pub(super) struct IncomingTransfer {
    id: u64,
    total_bytes: usize,
    /// The number of bytes received. It is kept after a completed transfer has emptied `bytes`, so that a
    /// retransmission of the last chunk is still acknowledged.
    position: usize,
    bytes: Vec<u8>,
}

/// The result of receiving a chunk.
pub(super) struct Receipt {
    /// The position to acknowledge.
    pub(super) position: usize,
    /// All the bytes of the transfer, if the chunk completed it.
    pub(super) completed: Option<Vec<u8>>,
}

impl IncomingTransfer {
    /// Stores `chunk` if it continues this transfer or starts a new one.
    pub(super) fn receive(&mut self, chunk: &Chunk) -> Result<Receipt, String> {
        let end = chunk.position.saturating_add(chunk.data.len());
        require(chunk.total_bytes <= MAX_TRANSFER_BYTES, "the snapshot or entry is too large")?;
        require(!chunk.data.is_empty() && end <= chunk.total_bytes, "the chunk is empty or out of range")?;
        let is_new_transfer = chunk.transfer_id != self.id || chunk.total_bytes != self.total_bytes;
        if is_new_transfer {
            // This node lacks the start of the transfer, so ask the leader to begin again.
            if chunk.position > 0 {
                return Ok(Receipt { position: 0, completed: None });
            }
            *self = Self { id: chunk.transfer_id, total_bytes: chunk.total_bytes, ..Self::default() };
        }
        if chunk.position != self.position {
            return Ok(Receipt { position: self.position, completed: None });
        }
        self.bytes.extend_from_slice(&chunk.data);
        self.position = end;
        if end < self.total_bytes {
            return Ok(Receipt { position: end, completed: None });
        }
        let bytes = std::mem::take(&mut self.bytes);
        Ok(Receipt { position: end, completed: Some(bytes) })
    }
}
