//! Checks that corrupt and malicious batches are rejected without panics or unbounded allocations.

use bytes::Bytes;
use taffrail::error::Corruption;
use taffrail::record::{BatchHeader, Batches, HEADER_BYTES};
use taffrail::types::{Compression, ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Error, Offset, Record, Timestamp};

const MAX_DECOMPRESSED_BYTES: usize = 1 << 20;

fn parse(bytes: &[u8]) -> taffrail::Result<Batches> {
    Batches::parse(Bytes::copy_from_slice(bytes), MAX_DECOMPRESSED_BYTES)
}

/// Parses `bytes`, which must be invalid, and returns the reason.
fn parse_error(bytes: &[u8]) -> Corruption {
    match parse(bytes) {
        Err(Error::InvalidBatch { reason, .. }) => reason,
        other => panic!("{other:?}"),
    }
}

fn builder(codec: Compression) -> BatchBuilder {
    let mut builder = BatchBuilder::new().compression(codec);
    builder.set_base_offset(Offset(100));
    builder.set_producer(ProducerId(7), ProducerEpoch(1), Sequence(0));
    for value in ["some value", "some other value"] {
        builder.push(&Record::new(value).key("key").header("name", "x").timestamp(Timestamp(1_000))).unwrap();
    }
    builder
}

/// Wraps `payload` in a header that declares `codec_id` and `count` records, with a valid length and checksum.
fn batch_with_payload(codec_id: u8, count: u32, payload: &[u8]) -> Vec<u8> {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("").timestamp(Timestamp(1_000))).unwrap();
    let mut bytes = batch.encode().unwrap()[..HEADER_BYTES].to_vec();
    // Overwrite the low byte of `attributes`, then `lastOffsetDelta` and `recordCount`.
    bytes[22] = codec_id;
    bytes[23..27].copy_from_slice(&(count.max(1) - 1).to_be_bytes());
    bytes[57..61].copy_from_slice(&count.to_be_bytes());
    bytes.extend_from_slice(payload);
    fix_length_and_checksum(&mut bytes);
    bytes
}

/// Rewrites the length (bytes 8..12) and the checksum (bytes 17..21) to match the rest of the batch.
fn fix_length_and_checksum(bytes: &mut [u8]) {
    let length = u32::try_from(bytes.len() - 12).unwrap();
    bytes[8..12].copy_from_slice(&length.to_be_bytes());
    let checksum = crc_fast::crc32_iscsi(&bytes[21..]);
    bytes[17..21].copy_from_slice(&checksum.to_be_bytes());
}

fn enabled_codecs() -> Vec<Compression> {
    let codecs = [Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];
    let is_enabled = |codec: &Compression| match codec {
        Compression::Gzip => cfg!(feature = "gzip"),
        Compression::Snappy => cfg!(feature = "snappy"),
        Compression::Lz4 => cfg!(feature = "lz4"),
        Compression::Zstd => cfg!(feature = "zstd"),
        _ => true,
    };
    codecs.into_iter().filter(is_enabled).collect()
}

#[test]
fn detects_any_bit_flip_in_checksummed_bytes() {
    for codec in enabled_codecs() {
        let bytes = builder(codec).encode().unwrap().to_vec();
        assert!(parse(&bytes).is_ok());
        // The checksum starts at byte 17 and covers everything after it.
        for position in 17..bytes.len() {
            for bit in 0..8 {
                let mut corrupted = bytes.clone();
                corrupted[position] ^= 1 << bit;
                assert!(parse(&corrupted).is_err(), "{}: bit {bit} of byte {position}", codec.name());
            }
        }
    }
}

#[test]
fn rejects_truncated_batch() {
    for codec in enabled_codecs() {
        let bytes = builder(codec).encode().unwrap().to_vec();
        for len in 1..bytes.len() {
            assert!(matches!(parse_error(&bytes[..len]), Corruption::Truncated { .. }), "{len}");
        }
        let mut two_batches = bytes.clone();
        two_batches.extend_from_slice(&bytes[..70]);
        match parse(&two_batches) {
            Err(Error::InvalidBatch { position, .. }) => assert_eq!(position, bytes.len() as u64),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn rejects_truncated_payload_with_valid_checksum() {
    for codec in enabled_codecs() {
        let bytes = builder(codec).encode().unwrap().to_vec();
        for len in HEADER_BYTES..bytes.len() {
            let mut truncated = bytes[..len].to_vec();
            fix_length_and_checksum(&mut truncated);
            assert!(parse(&truncated).is_err(), "{} truncated to {len}", codec.name());
        }
    }
}

#[test]
fn rejects_zeroed_header() {
    assert!(matches!(BatchHeader::parse(&[0; 100]), Err(Corruption::Length { length: 0, .. })));
    assert!(matches!(BatchHeader::parse(&[0; 16]), Err(Corruption::Truncated { needed: 61, available: 16, .. })));
}

#[test]
fn validates_each_header_field() {
    let valid = builder(Compression::None).encode().unwrap().to_vec();
    // Parses the header after overwriting the field at byte `position`.
    let parse_patched = |position: usize, bytes: &[u8]| {
        let mut changed = valid.clone();
        changed[position..position + bytes.len()].copy_from_slice(bytes);
        BatchHeader::parse(&changed)
    };
    let invalid_field = |position: usize, bytes: &[u8]| match parse_patched(position, bytes) {
        Err(Corruption::Header { field, value, .. }) => (field, value),
        other => panic!("expected an invalid header field, got {other:?}"),
    };
    assert_eq!(invalid_field(0, &(-1_i64).to_be_bytes()), ("baseOffset", -1));
    assert_eq!(invalid_field(0, &i64::MAX.to_be_bytes()), ("lastOffsetDelta", 1));
    assert!(parse_patched(0, &(i64::MAX - 1).to_be_bytes()).is_ok());
    assert!(matches!(parse_patched(8, &48_i32.to_be_bytes()), Err(Corruption::Length { length: 48, .. })));
    assert!(matches!(parse_patched(8, &(-1_i32).to_be_bytes()), Err(Corruption::Length { length: -1, .. })));
    assert!(parse_patched(8, &i32::MAX.to_be_bytes()).is_ok());
    for magic in [0, 1, 3, -1_i8] {
        let result = parse_patched(16, &magic.to_be_bytes());
        assert!(matches!(result, Err(Corruption::Magic { magic: found, .. }) if found == magic), "{result:?}");
    }
    for codec in 5..8_i16 {
        assert_eq!(invalid_field(21, &codec.to_be_bytes()), ("attributes", i64::from(codec)));
    }
    assert_eq!(invalid_field(23, &(-5_i32).to_be_bytes()), ("lastOffsetDelta", -5));
    assert_eq!(invalid_field(43, &(-2_i64).to_be_bytes()), ("producerId", -2));
    assert_eq!(invalid_field(51, &(-1_i16).to_be_bytes()), ("producerEpoch", -1));
    assert_eq!(invalid_field(53, &(-2_i32).to_be_bytes()), ("baseSequence", -2));
    assert_eq!(invalid_field(57, &(-1_i32).to_be_bytes()), ("recordCount", -1));
    assert_eq!(invalid_field(57, &3_i32.to_be_bytes()), ("recordCount", 3));
    assert_eq!(invalid_field(57, &i32::MAX.to_be_bytes()), ("recordCount", i64::from(i32::MAX)));
}

#[test]
fn rejects_malformed_records() {
    // A record consists of its length, attributes, timestamp delta, offset delta, key length, key, value length, value,
    // header count and headers. The numbers are zigzag varints: the byte 1 means -1, and 0x0c means 6. The "fast path"
    // cases target the decoder's optimized code for common records.
    let cases: [(&str, &[u8]); 18] = [
        ("no record", &[]),
        ("length beyond the batch", &[0x20, 0, 0, 0, 1, 1, 0]),
        ("maximum length", &[0xfe, 0xff, 0xff, 0xff, 0x0f, 0, 0, 0, 1, 1, 0]),
        ("negative length", &[0x01, 0, 0, 0, 1, 1, 0]),
        ("empty", &[0x00]),
        ("unterminated varint", &[0x0c, 0, 0x80, 0x80, 0x80, 0x80, 0x80]),
        ("negative offset", &[0x0c, 0, 0, 1, 1, 1, 0]),
        ("offset beyond the batch", &[0x0c, 0, 0, 2, 1, 1, 0]),
        ("key beyond the record", &[0x0c, 0, 0, 0, 0x40, 1, 0]),
        ("value beyond the record", &[0x0c, 0, 0, 0, 1, 0x40, 0]),
        ("trailing bytes in the record", &[0x0e, 0, 0, 0, 1, 1, 0, 0]),
        ("negative number of headers", &[0x0c, 0, 0, 0, 1, 1, 1]),
        ("a header's name is null", &[0x10, 0, 0, 0, 1, 1, 2, 1, 1]),
        ("trailing bytes in the record (fast path)", &[0x16, 0, 0, 0, 1, 6, b'a', b'b', b'c', 0, 0, 0]),
        ("negative header count (fast path)", &[0x16, 0, 0, 0, 1, 6, b'a', b'b', b'c', 1, 0, 0]),
        ("negative offset (fast path)", &[0x12, 0, 0, 1, 1, 6, b'a', b'b', b'c', 0]),
        ("missing header count", &[0x10, 0, 0, 0, 1, 6, b'a', b'b', b'c']),
        ("trailing bytes after the last record", &[0x0c, 0, 0, 0, 1, 1, 0, 0]),
    ];
    assert!(parse(&batch_with_payload(0, 1, &[0x0c, 0, 0, 0, 1, 1, 0])).is_ok());
    for (case, payload) in cases {
        assert!(matches!(parse_error(&batch_with_payload(0, 1, payload)), Corruption::Record { .. }), "{case}");
    }
    let many_headers = [0x16, 0, 0, 0, 1, 1, 0xfe, 0xff, 0xff, 0xff, 0x0f, 0];
    assert!(matches!(parse_error(&batch_with_payload(0, 1, &many_headers)), Corruption::Record { .. }), "headers");
    let duplicate_offset = [0x0c, 0, 0, 0, 1, 1, 0, 0x0c, 0, 0, 0, 1, 1, 0];
    assert!(matches!(parse_error(&batch_with_payload(0, 2, &duplicate_offset)), Corruption::Record { index: 1, .. }));
    let too_few = batch_with_payload(0, i32::MAX.unsigned_abs(), &[0x0c, 0, 0, 0, 1, 1, 0]);
    assert!(matches!(parse_error(&too_few), Corruption::Record { index: 1, .. }));
}

#[test]
fn accepts_overlong_varints() {
    // The fields use overlong varints. The key length is −2, which means null just as −1 does.
    let payload = [
        0x38, 0, 0x8a, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0, 0x80, 0x80, 0x80, 0x80, 0, 0x83, 0x80, 0x80,
        0x80, 0, 0x82, 0x80, 0x00, b'v', 0x80, 0x80, 0,
    ];
    let batches = parse(&batch_with_payload(0, 1, &payload)).unwrap();
    let record = batches.iter().next().unwrap().records().next().unwrap();
    assert_eq!((record.key(), record.value_str()), (None, Some("v")));
    assert_eq!(record.timestamp(), Some(Timestamp(1_005)));
}

#[test]
fn rejects_control_record_without_key() {
    let mut bytes = batch_with_payload(0, 1, &[0x0c, 0, 0, 0, 1, 1, 0]);
    // Set the control flag in `attributes`.
    bytes[22] = 0x20;
    fix_length_and_checksum(&mut bytes);
    assert!(matches!(parse_error(&bytes), Corruption::Record { index: 0, .. }));
}

#[test]
fn ignores_payload_of_empty_batch() {
    let batches = parse(&batch_with_payload(4, 0, b"no zstd at all")).unwrap();
    assert_eq!(batches.iter().next().unwrap().records().len(), 0);
}

#[test]
fn rejects_decompression_bomb() {
    for codec in enabled_codecs().into_iter().filter(|codec| *codec != Compression::None) {
        for size in [MAX_DECOMPRESSED_BYTES, 8 << 20] {
            let mut builder = BatchBuilder::new().compression(codec);
            builder.push(&Record::new(&vec![0; size])).unwrap();
            let bytes = builder.encode().unwrap();
            assert!(bytes.len() < size / 10, "expected a high compression ratio, got {} bytes", bytes.len());
            match parse(bytes) {
                Err(Error::DecompressedSizeExceeded { codec: reported, limit, .. }) => {
                    assert_eq!((reported, limit), (codec.name(), MAX_DECOMPRESSED_BYTES));
                }
                other => panic!("{}: {other:?}", codec.name()),
            }
            assert!(Batches::parse(Bytes::copy_from_slice(bytes), size + 100).is_ok(), "{}", codec.name());
        }
    }
}

#[test]
fn rejects_invalid_compressed_data() {
    for (attribute, codec) in [(1, "gzip"), (2, "snappy"), (3, "lz4"), (4, "zstd")] {
        for payload in [&b""[..], b"\0", b"garbage that is no codec's", &[0xff; 64]] {
            match parse(&batch_with_payload(attribute, 1, payload)) {
                Err(Error::InvalidBatch { reason: Corruption::Compression { codec: reported, .. }, .. }) => {
                    assert_eq!(reported, codec);
                }
                Err(Error::InvalidBatch { reason: Corruption::Record { .. }, .. }) => {} // The output was empty.
                Err(Error::CodecDisabled { codec: reported, .. }) => assert_eq!(reported, codec),
                other => panic!("{codec}: {other:?}"),
            }
        }
    }
}
