//! Checks that the decoders accept and reject the same compression framings as Kafka, including those that taffrail
//! never writes.
#![cfg(all(feature = "gzip", feature = "snappy", feature = "lz4", feature = "zstd"))]

use std::cell::Cell;
use std::io::Write;
use std::sync::mpsc;
use std::{panic, thread};

use bytes::Bytes;
use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};
use taffrail::error::Corruption;
use taffrail::record::{Batches, HEADER_BYTES};
use taffrail::types::Compression;
use taffrail::{BatchBuilder, Error, Record, Result, Timestamp};

// The codec ids in a batch's attributes.
const GZIP: u8 = 1;
const SNAPPY: u8 = 2;
const LZ4: u8 = 3;
const ZSTD: u8 = 4;

/// Returns the uncompressed payload of a batch with one record.
fn encode_payload(value: &[u8]) -> Vec<u8> {
    let mut builder = BatchBuilder::new();
    builder.push(&Record::new(value).timestamp(Timestamp(1_000))).unwrap();
    builder.encode().unwrap()[HEADER_BYTES..].to_vec()
}

/// Returns a moderately compressible value that spans several codec blocks.
fn large_value() -> Vec<u8> {
    (0..200_000_u32).map(|i| if i % 3 == 0 { i.wrapping_mul(2_654_435_761).to_le_bytes()[3] } else { b'a' }).collect()
}

/// Wraps `payload` in a valid single-record batch header that declares the codec `codec_id`.
fn batch_with_payload(codec_id: u8, payload: &[u8]) -> Vec<u8> {
    let mut builder = BatchBuilder::new();
    builder.push(&Record::new("").timestamp(Timestamp(1_000))).unwrap();
    let mut bytes = builder.encode().unwrap()[..HEADER_BYTES].to_vec();
    // Set the low byte of `attributes`, then correct the length (bytes 8..12) and the checksum (bytes 17..21).
    bytes[22] = codec_id;
    bytes.extend_from_slice(payload);
    let length = u32::try_from(bytes.len() - 12).unwrap();
    bytes[8..12].copy_from_slice(&length.to_be_bytes());
    let checksum = crc_fast::crc32_iscsi(&bytes[21..]);
    bytes[17..21].copy_from_slice(&checksum.to_be_bytes());
    bytes
}

fn parse(codec_id: u8, payload: &[u8]) -> Result<Batches> {
    Batches::parse(Bytes::from(batch_with_payload(codec_id, payload)), 1 << 20)
}

fn assert_decodes(codec_id: u8, payload: &[u8], value: &[u8]) {
    let batches = parse(codec_id, payload).unwrap();
    let values: Vec<_> = batches.iter().flat_map(|batch| batch.records()).map(|record| record.value()).collect();
    assert_eq!(values, [Some(value)]);
}

/// Asserts that decompression fails with a reason that contains `expected_reason`.
fn assert_rejected(codec_id: u8, payload: &[u8], expected_reason: &str) {
    match parse(codec_id, payload) {
        Err(Error::InvalidBatch { reason: Corruption::Compression { reason, .. }, .. }) => {
            assert!(reason.contains(expected_reason), "{reason}");
        }
        other => panic!("{other:?}"),
    }
}

/// Compresses `blocks` in the framing of xerial's snappy-java library, which Kafka uses.
fn xerial_frame(blocks: &[&[u8]]) -> Vec<u8> {
    let mut payload = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01".to_vec();
    for block in blocks {
        let block = snap::raw::Encoder::new().compress_vec(block).unwrap();
        payload.extend_from_slice(&u32::try_from(block.len()).unwrap().to_be_bytes());
        payload.extend_from_slice(&block);
    }
    payload
}

#[test]
fn snappy_accepts_xerial_framing_and_raw_block() {
    let value = large_value();
    let records = encode_payload(&value);
    let (first, second) = records.split_at(150_000);
    assert_decodes(SNAPPY, &xerial_frame(&[first, second]), &value);
    assert_decodes(SNAPPY, &xerial_frame(&[first, &[], second]), &value);
    assert_decodes(SNAPPY, &snap::raw::Encoder::new().compress_vec(&records).unwrap(), &value);
}

#[test]
fn snappy_rejects_google_framing() {
    let mut encoder = snap::write::FrameEncoder::new(Vec::new());
    encoder.write_all(&encode_payload(b"value")).unwrap();
    let payload = encoder.into_inner().unwrap();
    assert!(payload.windows(6).any(|window| window == b"sNaPpY"));
    assert_rejected(SNAPPY, &payload, "");
}

#[test]
fn snappy_rejects_invalid_declared_sizes() {
    let mut payload = vec![0xff, 0xff, 0xff, 0xff, 0x0f]; // Declares 4 GiB − 1 bytes.
    payload.extend_from_slice(&[0; 100]);
    assert_rejected(SNAPPY, &payload, "cannot decompress to");
    assert_rejected(SNAPPY, &xerial_frame(&[&encode_payload(b"value")])[..18], "truncated");
    let mut bad_length = xerial_frame(&[]);
    bad_length.extend_from_slice(&i32::MAX.to_be_bytes());
    assert_rejected(SNAPPY, &bad_length, "truncated");
    bad_length.truncate(16);
    bad_length.extend_from_slice(&(-1_i32).to_be_bytes());
    assert_rejected(SNAPPY, &bad_length, "negative block length");
}

fn lz4_frame(info: FrameInfo, data: &[u8]) -> Vec<u8> {
    let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn lz4_accepts_all_kafka_frame_options() {
    let value = large_value();
    let records = encode_payload(&value);
    for size in [BlockSize::Max64KB, BlockSize::Max256KB, BlockSize::Max1MB, BlockSize::Max4MB] {
        let info = FrameInfo::new().block_size(size).block_mode(BlockMode::Independent);
        assert_decodes(LZ4, &lz4_frame(info.clone(), &records), &value);
        assert_decodes(LZ4, &lz4_frame(info.clone().block_checksums(true), &records), &value);
        assert_decodes(LZ4, &lz4_frame(info.clone().content_checksum(true), &records), &value);
        let all_options = info.content_size(Some(records.len() as u64)).block_checksums(true).content_checksum(true);
        assert_decodes(LZ4, &lz4_frame(all_options, &records), &value);
    }
}

#[test]
fn lz4_rejects_dependent_blocks() {
    let records = encode_payload(&large_value());
    assert_rejected(LZ4, &lz4_frame(FrameInfo::new().block_mode(BlockMode::Linked), &records), "dependent blocks");
}

#[test]
fn lz4_rejects_trailing_bytes_and_truncated_frames() {
    let records = encode_payload(b"value");
    let frame = lz4_frame(FrameInfo::new(), &records);
    assert_rejected(LZ4, &[&frame[..], &frame[..]].concat(), "trailing bytes");
    assert_rejected(LZ4, &[&frame[..], &[0]].concat(), "trailing bytes");
    for len in 0..frame.len() {
        assert_rejected(LZ4, &frame[..len], "truncated");
    }
}

#[test]
fn lz4_checksums_are_verified() {
    let records = encode_payload(&large_value());
    let frame = lz4_frame(FrameInfo::new().block_checksums(true), &records);
    // Byte 6 is the checksum of the frame header, and byte 20 is in the first block.
    let mut header = frame.clone();
    header[6] ^= 1;
    assert_rejected(LZ4, &header, "header checksum mismatch");
    let mut block = frame;
    block[20] ^= 1;
    assert_rejected(LZ4, &block, "block checksum mismatch");
}

#[test]
fn lz4_stores_incompressible_blocks_uncompressed() {
    let mut state = 1_u64;
    let mut random = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.to_le_bytes()[7]
    };
    let value: Vec<u8> = (0..150_000).map(|_| random()).collect();
    let mut builder = BatchBuilder::new().compression(Compression::Lz4);
    builder.push(&Record::new(&value)).unwrap();
    let bytes = builder.encode().unwrap().to_vec();
    assert!(bytes.len() < value.len() + 200, "{}", bytes.len());
    // A 4-byte little-endian block size follows the 7-byte frame header. Its top bit marks an uncompressed block.
    assert_ne!(bytes[HEADER_BYTES + 7 + 3] & 0x80, 0, "the first block should be uncompressed");
    let batches = Batches::parse(Bytes::from(bytes.clone()), 1 << 20).unwrap();
    assert_eq!(batches.iter().next().unwrap().records().next().unwrap().value(), Some(&value[..]));
    let mut reference_output = Vec::new();
    let mut decoder = lz4_flex::frame::FrameDecoder::new(&bytes[HEADER_BYTES..]);
    std::io::Read::read_to_end(&mut decoder, &mut reference_output).unwrap();
    assert!(reference_output.windows(100).any(|window| window == &value[..100]));
}

#[test]
fn gzip_and_zstd_accept_concatenated_streams() {
    let value = large_value();
    let records = encode_payload(&value);
    let (first, second) = records.split_at(1_234);
    let member = |data: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(data).unwrap();
        encoder.finish().unwrap()
    };
    assert_decodes(GZIP, &[member(first), member(second)].concat(), &value);
    let frame = |data: &[u8]| zstd::bulk::compress(data, 1).unwrap();
    assert_decodes(ZSTD, &[frame(first), frame(second)].concat(), &value);
}

#[test]
fn zstd_accepts_streamed_frame_with_large_window() {
    let value = large_value();
    let mut encoder = zstd::stream::Encoder::new(Vec::new(), 19).unwrap();
    encoder.include_checksum(true).unwrap();
    encoder.window_log(27).unwrap();
    encoder.write_all(&encode_payload(&value)).unwrap();
    assert_decodes(ZSTD, &encoder.finish().unwrap(), &value);
}

#[test]
fn zstd_rejects_huge_declared_size() {
    // The frame declares 2^62 bytes of content but contains only an empty final block.
    let mut payload = vec![0x28, 0xb5, 0x2f, 0xfd, 0b1110_0000];
    payload.extend_from_slice(&(1_u64 << 62).to_le_bytes());
    payload.extend_from_slice(&[1, 0, 0]);
    assert!(matches!(
        parse(ZSTD, &payload),
        Err(Error::InvalidBatch { .. } | Error::DecompressedSizeExceeded { codec: "zstd", .. })
    ));
}

#[test]
fn codecs_round_trip_around_block_boundaries() {
    for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
        // The sizes include values around each codec's block size.
        for size in [0, 1, 20, 32 << 10, (32 << 10) + 1, 65_534, 65_535, 65_536, 65_537, 200_000] {
            let mut builder = BatchBuilder::new().compression(codec);
            for _ in 0..2 {
                let value = &large_value()[..size];
                builder.clear();
                builder.push(&Record::new(value)).unwrap();
                let bytes = Bytes::copy_from_slice(builder.encode().unwrap());
                let batches = Batches::parse(bytes, 1 << 20).unwrap();
                let record = batches.iter().next().unwrap().records().next().unwrap();
                assert_eq!(record.value(), Some(value), "{} of {size} bytes", codec.name());
            }
        }
    }
}

#[test]
fn every_codec_works_in_a_thread_local_destructor() {
    struct ReadOnExit(Compression, mpsc::Sender<bool>);

    impl Drop for ReadOnExit {
        fn drop(&mut self) {
            let compression = self.0;
            self.1.send(panic::catch_unwind(|| round_trip(compression)).is_ok()).unwrap();
        }
    }

    fn round_trip(compression: Compression) {
        let mut builder = BatchBuilder::new().compression(compression);
        builder.push(&Record::new(&large_value()).timestamp(Timestamp(1_000))).unwrap();
        Batches::parse(Bytes::copy_from_slice(builder.encode().unwrap()), 1 << 20).unwrap();
    }

    thread_local! {
        static ON_EXIT: Cell<Option<ReadOnExit>> = const { Cell::new(None) };
    }

    for compression in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || {
            // Destructors run in reverse order of first use, so those of the library run before this one.
            ON_EXIT.set(Some(ReadOnExit(compression, sender)));
            round_trip(compression);
        });
        assert!(receiver.recv().unwrap(), "{compression:?} panicked");
    }
}
