//! Kafka's producer snapshot format. `<offset>.snapshot` holds the producer state for all batches below that offset.
//!
//! ```text
//! header, 10 bytes
//!    0  i16  version (1)
//!    2  u32  CRC-32C of the rest of the file
//!    6  i32  number of entries
//! entry, 46 bytes
//!    0  i64  producer id
//!    8  i16  producer epoch
//!   10  i32  last sequence, or -1
//!   14  i64  last offset, or -1
//!   22  i32  offset delta, or 0
//!   26  i64  timestamp
//!   34  i32  coordinator epoch
//!   38  i64  first offset of the open transaction, or -1
//! ```
//!
//! Only each producer's last batch is stored. Entries are written in id order but accepted in any order. Snapshots can
//! be rebuilt, so a corrupt or inconsistent one is treated as missing.

use super::state::{BatchMetadata, ProducerState, ProducerStateEntry, RecentBatches};
use crate::error::Corruption;
use crate::record::header;
use crate::types::{Offset, ProducerEpoch, ProducerId, Sequence, Timestamp};

const VERSION: i16 = 1;
const HEADER_BYTES: usize = 10;
/// The checksum covers everything from this byte position onwards.
const CHECKSUM_DATA_START: usize = 6;
const ENTRY_BYTES: usize = 46;

type ParseResult<T> = std::result::Result<T, Corruption>;

pub(crate) fn encode(producers: &ProducerState) -> Vec<u8> {
    let entries = producers.iter();
    let mut bytes = Vec::with_capacity(HEADER_BYTES + entries.len() * ENTRY_BYTES);
    bytes.extend_from_slice(&VERSION.to_be_bytes());
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&i32::try_from(entries.len()).unwrap_or(i32::MAX).to_be_bytes());
    for (id, producer) in entries {
        encode_entry(&mut bytes, id, producer);
    }
    let checksum = header::crc32c(&bytes[CHECKSUM_DATA_START..]).to_be_bytes();
    bytes[2..CHECKSUM_DATA_START].copy_from_slice(&checksum);
    bytes
}

fn encode_entry(bytes: &mut Vec<u8>, id: ProducerId, producer: &ProducerStateEntry) {
    let last = producer.recent_batches.last();
    let last_sequence = last.and_then(|metadata| metadata.last_sequence).map_or(-1, |sequence| sequence.0);
    let last_offset = last.map_or(-1, |metadata| metadata.last_offset.to_i64());
    let delta = last.map_or(0, |metadata| metadata.offset_delta);
    bytes.extend_from_slice(&id.0.to_be_bytes());
    bytes.extend_from_slice(&producer.epoch.0.to_be_bytes());
    bytes.extend_from_slice(&last_sequence.to_be_bytes());
    bytes.extend_from_slice(&last_offset.to_be_bytes());
    bytes.extend_from_slice(&delta.to_be_bytes());
    bytes.extend_from_slice(&Timestamp::to_i64(producer.last_timestamp).to_be_bytes());
    bytes.extend_from_slice(&producer.coordinator_epoch.unwrap_or(-1).to_be_bytes());
    bytes.extend_from_slice(&producer.txn_first_offset.map_or(-1, Offset::to_i64).to_be_bytes());
}

/// Parses a snapshot taken at offset `end`.
pub(crate) fn parse(bytes: &[u8], end: Offset) -> ParseResult<ProducerState> {
    let header = bytes.first_chunk::<HEADER_BYTES>().ok_or_else(|| malformed("is shorter than its header"))?;
    let version = i16::from_be_bytes(field(header, 0));
    if version != VERSION {
        return Err(Corruption::Malformed {
            reason: format!("producer snapshot has unsupported version {version}, expected 1"),
        });
    }
    let stored = u32::from_be_bytes(field(header, 2));
    let computed = header::crc32c(bytes.get(CHECKSUM_DATA_START..).unwrap_or_default());
    if stored != computed {
        return Err(Corruption::Checksum { stored, computed });
    }
    let (entries, rest) = bytes.get(HEADER_BYTES..).unwrap_or_default().as_chunks::<ENTRY_BYTES>();
    let entry_count = i32::from_be_bytes(field(header, 6));
    if usize::try_from(entry_count) != Ok(entries.len()) || !rest.is_empty() {
        return Err(malformed("has an entry count that does not match its size"));
    }
    let mut producers = ProducerState::default();
    for entry in entries {
        let (id, producer) = parse_entry(entry, end)?;
        let is_new = producers.restore(id, producer);
        if !is_new {
            return Err(malformed("contains a duplicate producer id"));
        }
    }
    Ok(producers)
}

fn parse_entry(entry: &[u8; ENTRY_BYTES], end: Offset) -> ParseResult<(ProducerId, ProducerStateEntry)> {
    let id = i64::from_be_bytes(field(entry, 0));
    let epoch = i16::from_be_bytes(field(entry, 8));
    let sequence = i32::from_be_bytes(field(entry, 10));
    let delta = i32::from_be_bytes(field(entry, 22));
    let coordinator = i32::from_be_bytes(field(entry, 34));
    let last_offset = parse_offset(i64::from_be_bytes(field(entry, 14)), end)?;
    let txn_first_offset = parse_offset(i64::from_be_bytes(field(entry, 38)), end)?;
    let invalid = || malformed("contains an invalid producer id, epoch, sequence or offset delta");
    if id < 0 || epoch < 0 || sequence < -1 || coordinator < -1 {
        return Err(invalid());
    }
    let Ok(offset_delta) = u32::try_from(delta) else { return Err(invalid()) };
    // The batch's base offset must not be negative.
    if last_offset.is_some_and(|last| u64::from(offset_delta) > last.0) {
        return Err(invalid());
    }
    let last_timestamp = Timestamp::from_i64(i64::from_be_bytes(field(entry, 26)));
    let last_sequence = if sequence >= 0 { Some(Sequence(sequence)) } else { None };
    let last_batch = last_offset.map(|last_offset| BatchMetadata {
        last_sequence,
        last_offset,
        offset_delta,
        timestamp: last_timestamp,
    });
    let producer = ProducerStateEntry {
        epoch: ProducerEpoch(epoch),
        coordinator_epoch: if coordinator >= 0 { Some(coordinator) } else { None },
        last_timestamp,
        last_seen: Timestamp::default(),
        txn_first_offset,
        recent_batches: RecentBatches::from_last(last_batch),
    };
    Ok((ProducerId(id), producer))
}

/// Parses an offset that must be below `end`, or −1 for none.
fn parse_offset(value: i64, end: Offset) -> ParseResult<Option<Offset>> {
    match Offset::from_i64(value) {
        Some(offset) if offset < end => Ok(Some(offset)),
        None if value == -1 => Ok(None),
        _ => Err(malformed("contains an offset outside the range it covers")),
    }
}

/// Returns the `N` bytes at `position` in a header or an entry.
fn field<const N: usize>(bytes: &[u8], position: usize) -> [u8; N] {
    std::array::from_fn(|byte| bytes.get(position + byte).copied().unwrap_or_default())
}

fn malformed(problem: &str) -> Corruption {
    Corruption::Malformed { reason: format!("producer snapshot {problem}") }
}

/// Fuzzes the parser with `bytes`, both unmodified and with a corrected checksum. Accepted input must survive a round
/// trip.
pub(crate) fn fuzz(bytes: &[u8]) {
    let mut checksummed = bytes.to_vec();
    let checksum = header::crc32c(bytes.get(CHECKSUM_DATA_START..).unwrap_or_default()).to_be_bytes();
    if let Some(field) = checksummed.get_mut(2..CHECKSUM_DATA_START) {
        field.copy_from_slice(&checksum);
    }
    for (bytes, end) in [(bytes, Offset::MAX), (&checksummed, Offset::MAX), (&checksummed, Offset(1 << 10))] {
        if let Ok(producers) = parse(bytes, end) {
            assert_eq!(parse(&encode(&producers), end), Ok(producers));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: Offset = Offset(1020);

    fn unhex(hex: &str) -> Vec<u8> {
        (0..hex.len()).step_by(2).map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap()).collect()
    }

    fn golden() -> Vec<u8> {
        unhex(concat!(
            "0001b3adce7900000002",
            "00000000000003e800050000000700000000000003f0000000030000018bcfe568330000000900000000000003e9",
            "00000000000003e90000ffffffffffffffffffffffff000000000000018bcfe5683cffffffffffffffffffffffff"
        ))
    }

    fn expected() -> ProducerState {
        let time = |delta_ms: i64| Some(Timestamp(1_700_000_000_000 + delta_ms));
        let metadata = BatchMetadata {
            last_sequence: Some(Sequence(7)),
            last_offset: Offset(1008),
            offset_delta: 3,
            timestamp: time(51),
        };
        let first = ProducerStateEntry {
            epoch: ProducerEpoch(5),
            coordinator_epoch: Some(9),
            last_timestamp: time(51),
            last_seen: Timestamp(0),
            txn_first_offset: Some(Offset(1001)),
            recent_batches: RecentBatches::from_last(Some(metadata)),
        };
        let second = ProducerStateEntry {
            epoch: ProducerEpoch(0),
            coordinator_epoch: None,
            last_timestamp: time(60),
            last_seen: Timestamp(0),
            txn_first_offset: None,
            recent_batches: RecentBatches::default(),
        };
        let mut producers = ProducerState::default();
        producers.restore(ProducerId(1000), first);
        producers.restore(ProducerId(1001), second);
        producers
    }

    #[test]
    fn encoding_matches_kafka() {
        assert_eq!(parse(&golden(), END).unwrap(), expected());
        assert_eq!(encode(&expected()), golden());
        assert_eq!(encode(&ProducerState::default()), unhex("000148674bc700000000"));
    }

    #[test]
    fn detects_every_bit_flip() {
        for bit in 0..golden().len() * 8 {
            let mut bytes = golden();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(parse(&bytes, END).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn rejects_invalid_fields_despite_valid_checksum() {
        let parse_patched = |position: usize, bytes: &[u8]| {
            let mut file = golden();
            file[HEADER_BYTES + position..][..bytes.len()].copy_from_slice(bytes);
            let checksum = header::crc32c(&file[CHECKSUM_DATA_START..]).to_be_bytes();
            file[2..CHECKSUM_DATA_START].copy_from_slice(&checksum);
            parse(&file, END)
        };
        assert!(parse_patched(0, &1000_i64.to_be_bytes()).is_ok());
        assert!(parse_patched(0, &1001_i64.to_be_bytes()).is_err(), "duplicate producer id");
        assert!(parse_patched(0, &(-1_i64).to_be_bytes()).is_err(), "negative producer id");
        assert!(parse_patched(8, &(-1_i16).to_be_bytes()).is_err(), "negative epoch");
        assert!(parse_patched(10, &(-2_i32).to_be_bytes()).is_err(), "sequence below -1");
        assert!(parse_patched(14, &1019_i64.to_be_bytes()).is_ok());
        assert!(parse_patched(14, &1020_i64.to_be_bytes()).is_err(), "last offset is not below the snapshot offset");
        assert!(parse_patched(22, &1009_i32.to_be_bytes()).is_err(), "negative base offset");
        assert!(
            parse_patched(38, &1020_i64.to_be_bytes()).is_err(),
            "transaction does not start below the snapshot offset"
        );
        assert!(parse(&golden(), Offset(1008)).is_err(), "entries must be below the offset in the file name");
    }
}
