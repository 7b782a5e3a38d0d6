//! Fuzzes the objects of a tiered log, and the readers that follow the references between them.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;

use super::take_up_to;
use crate::error::{Error, Result, TierProblem};
use crate::tiering::bucket::Bucket;
use crate::tiering::format::{
    CATALOG_KEY, Catalog, Encoded, Manifest, ObjectIndex, Page, PartitionPrefix, ProducerSnapshot,
};
use crate::tiering::manifest_reader::ManifestReader;
use crate::tiering::{MemoryObjectStore, PutCondition};
use crate::types::TierId;

const PREFIX: PartitionPrefix = PartitionPrefix { tier: TierId([1; 16]), partition: 0 };

/// How far [`tiered_objects`] has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TieringReport {
    /// The number of catalogs, manifests, pages and indexes that were accepted, and were encoded to the same bytes.
    pub reproduced: usize,
    /// The number of batches that were read.
    pub batches: usize,
}

/// Builds a bucket with valid checksums from `bytes`, and reads it.
///
/// The input consists of pieces with a 16-bit length: the fields of the catalog, of a manifest and of each of its
/// pages, followed by the batches, the index and the producer snapshot of each data object.
///
/// # Panics
///
/// Panics if an accepted object does not round-trip, a reader skips offsets, or an error reports neither corruption nor
/// another format.
#[must_use]
pub fn tiered_objects(bytes: &[u8]) -> TieringReport {
    let bucket = Bucket::new(Arc::new(MemoryObjectStore::new()));
    let mut run = Run { input: bytes, bucket, report: TieringReport::default() };
    // These only must not panic.
    let _ = Catalog::decode(CATALOG_KEY, &Bytes::copy_from_slice(bytes));
    let _ = PREFIX.parse_key(&format!("{PREFIX}{}", String::from_utf8_lossy(&bytes[..bytes.len().min(80)])));

    for result in [run.read_catalog(), run.read_partition()] {
        // If the checksum is valid, an unknown setting or flag is taken to come from a newer release.
        let is_rejected =
            matches!(result, Err(Error::Tier { problem: TierProblem::Corrupt | TierProblem::OtherFormat, .. }));
        assert!(result.is_ok() || is_rejected, "{result:?}");
    }
    run.report
}

struct Run<'a> {
    input: &'a [u8],
    bucket: Bucket,
    report: TieringReport,
}

impl Run<'_> {
    fn read_catalog(&mut self) -> Result<()> {
        self.put_next::<Catalog>(CATALOG_KEY)?;
        self.bucket.catalog()?;
        Ok(())
    }

    fn read_partition(&mut self) -> Result<()> {
        self.put_next::<Manifest>(&PREFIX.manifest_key())?;
        let manifest = Arc::new(self.bucket.manifest(PREFIX)?.expect("the manifest was written").value);
        for page in &manifest.pages {
            self.put_next::<Page>(&PREFIX.page_key(page.id))?;
        }
        for object in self.bucket.listed_objects(PREFIX, &manifest)? {
            self.put_next_data_object(&PREFIX.data_key(object.id))?;
        }

        let mut reader = ManifestReader::new(self.bucket.clone(), PREFIX, Arc::clone(&manifest));
        let mut offset = manifest.log_start;
        while offset < manifest.end {
            let chunk = reader.chunk_at(offset)?;
            assert!(chunk.offsets.contains(&offset));
            self.report.batches += chunk.batches_from(offset).len();
            offset = chunk.offsets.end;
        }
        assert_eq!(offset, manifest.end);
        if let Some(snapshot) = self.bucket.restart_point(PREFIX, manifest)?.producers {
            super::producer_snapshot(&snapshot.0);
        }
        Ok(())
    }

    /// Takes the next length-prefixed piece of the input. It is returned as a `ProducerSnapshot`, whatever object it is
    /// meant for, because encoding that type adds a valid header and checksum to any bytes.
    fn next_piece(&mut self) -> ProducerSnapshot {
        let len = take_up_to(&mut self.input, 2).try_into().map_or(0, u16::from_be_bytes);
        ProducerSnapshot(take_up_to(&mut self.input, len.into()).to_vec())
    }

    fn put_next<T: Encoded + Debug + PartialEq>(&mut self, key: &str) -> Result<()> {
        let bytes = self.next_piece().encode(key);
        self.check_round_trip::<T>(key, &bytes);
        self.bucket.put(key, &[bytes], &PutCondition::Always)?;
        Ok(())
    }

    fn put_next_data_object(&mut self, key: &str) -> Result<()> {
        let batches = self.next_piece().0;
        let mut index_bytes = self.next_piece().encode(key);
        if let Some(mut index) = self.check_round_trip::<ObjectIndex>(key, &index_bytes) {
            let mut rest = &batches[..];
            for chunk in &mut index.chunks {
                let len = usize::try_from(chunk.bytes.end - chunk.bytes.start).unwrap_or(usize::MAX);
                chunk.checksum = crc_fast::crc32_iscsi(take_up_to(&mut rest, len));
            }
            index_bytes = index.encode(key);
        }
        let snapshot = self.next_piece().encode(key);
        self.bucket.put(key, &[batches.into(), index_bytes, snapshot], &PutCondition::Always)?;
        Ok(())
    }

    fn check_round_trip<T: Encoded + Debug + PartialEq>(&mut self, key: &str, bytes: &Bytes) -> Option<T> {
        let value = T::decode(key, bytes).ok()?;
        let encoded = value.encode(key);
        if encoded == bytes {
            self.report.reproduced += 1;
        } else {
            assert_eq!(T::decode(key, &encoded).as_ref(), Ok(&value));
        }
        Some(value)
    }
}
