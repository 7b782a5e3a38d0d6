//! Record values, some of which look like the structures around them.

use std::path::Path;

use fastrand::Rng;
use taffrail::partition::PartitionHandle;
use taffrail::storage::Storage;
use taffrail::{BatchBuilder, Offset, Record};

use crate::machine::START;
use crate::plan::weighted;

#[derive(Clone, Copy)]
enum Kind {
    Zeros,
    Random,
    Batches,
    JournalEntries,
}

/// The partition to which a value will be sent.
pub(crate) struct Destination<'a> {
    pub(crate) partition: &'a PartitionHandle,
    pub(crate) storage: &'a dyn Storage,
    pub(crate) directory: &'a Path,
}

impl Destination<'_> {
    pub(crate) fn value(&self, max_len: usize, rng: &mut Rng) -> Vec<u8> {
        let limit = weighted(rng, &[(4, 40), (8, 600), (1, max_len)]);
        let mut value = vec![0; rng.usize(..limit)];
        match weighted(rng, &[(2, Kind::Zeros), (2, Kind::Random), (3, Kind::Batches), (1, Kind::JournalEntries)]) {
            Kind::Zeros => {}
            Kind::Random => rng.fill(&mut value),
            Kind::Batches => {
                let mut offset = self.partition.log_end_offset().0 + rng.choice([0, 1, 2, 1000]).unwrap();
                fill_with(&mut value, || {
                    offset += 1;
                    self.batch(offset - 1)
                });
            }
            Kind::JournalEntries => {
                let entry = self.journal_entry();
                fill_with(&mut value, || entry.clone());
            }
        }
        value
    }

    fn batch(&self, offset: u64) -> Vec<u8> {
        let mut batch = BatchBuilder::new();
        batch.set_base_offset(Offset(offset));
        batch.set_leader_epoch(self.partition.leader_epoch());
        batch.push(&Record::new("forged").key("forged").timestamp(START)).unwrap();
        batch.encode().unwrap().to_vec()
    }

    /// Returns an entry that would replace the first batch of the active segment.
    fn journal_entry(&self) -> Vec<u8> {
        let mut stamp = 0;
        let mut base_offset = 0;
        for entry in self.storage.list(self.directory).unwrap_or_default() {
            if let Some(digits) = entry.name.strip_suffix(".log") {
                base_offset = base_offset.max(digits.parse::<u64>().unwrap());
            } else if entry.name.starts_with("journaled-") {
                let (_, id) = entry.name.trim_end_matches(".taffrail").rsplit_once('-').unwrap();
                stamp = u64::from_str_radix(id, 16).unwrap();
            }
        }
        let data = self.batch(base_offset);
        let position = [0; 4];
        let len = (data.len() as u32).to_be_bytes();
        let fields = [&stamp.to_be_bytes()[..], &base_offset.to_be_bytes(), &position, &len, &data].concat();
        [&b"TAFJ"[..], &crc32fast::hash(&fields).to_be_bytes(), &fields].concat()
    }
}

fn fill_with(mut rest: &mut [u8], mut next_piece: impl FnMut() -> Vec<u8>) {
    while !rest.is_empty() {
        let piece = next_piece();
        let len = piece.len().min(rest.len());
        rest[..len].copy_from_slice(&piece[..len]);
        rest = &mut rest[len..];
    }
}
