//! `Segment` and `OffsetIndex`: lists the records in a segment that Kafka wrote, and finds the last one by its offset.
//!
//! ```text
//! cargo run --example kafka_segment            # the segment in examples/data
//! cargo run --example kafka_segment -- PATH    # another .log file, with its .index beside it
//! ```
//!
//! Reading writes nothing, so the files may belong to a running broker.

use std::path::Path;
use std::process::ExitCode;

use taffrail::{OffsetIndex, Segment};

/// Test records, written by Apache Kafka's own log classes.
pub(crate) const SEGMENT_PATH: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/orders-0/00000000000000000346.log");

pub(crate) fn main() -> ExitCode {
    let path = std::env::args().nth(1);
    if let Err(error) = run(Path::new(path.as_deref().unwrap_or(SEGMENT_PATH))) {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(path: &Path) -> taffrail::Result<()> {
    let segment = Segment::open_file(path)?;
    let index = OffsetIndex::open(path.with_extension("index"))?;

    let mut last_offset = segment.base_offset();
    for record in segment.read(segment.base_offset()) {
        let record = record?; // Fails if the checksum of the record's batch is wrong.
        last_offset = record.offset();
        match record.value() {
            Some(value) => println!("offset {last_offset}: a value of {} bytes", value.len()),
            None => println!("offset {last_offset}: a tombstone"),
        }
    }

    // The index is sparse: by default, Kafka adds an entry after every 4 KiB of batches.
    for entry in index.entries() {
        println!("index entry: offset {} is at or after byte {}", entry.offset, entry.position);
    }
    // `Segment::read` makes the same lookup, and scans from there.
    let position = index.lookup(last_offset).position;
    println!("a read of offset {last_offset} starts at byte {position} of {}", segment.size());
    Ok(())
}
