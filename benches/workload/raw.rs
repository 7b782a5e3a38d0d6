//! The raw loop: one thread that buffers events per file, and checksums and writes each full buffer.

use std::fs::File;
use std::hint::black_box;
use std::io::Write as _;
use std::time::Instant;

use crate::memory::touch_free_memory;
use crate::{BenchResult, EVENT_BYTES};

const EVENTS: usize = 1 << 20;
/// Kafka's default batch size.
const BUFFER_BYTES: usize = 16 << 10;

pub(crate) fn events_per_second(file_count: u32) -> BenchResult<f64> {
    let directory = tempfile::tempdir()?;
    let mut files = Vec::new();
    for index in 0..file_count {
        let file = File::create_new(directory.path().join(index.to_string()))?;
        files.push((file, Vec::with_capacity(BUFFER_BYTES)));
    }
    let mut random = fastrand::Rng::with_seed(1);
    let mut event = [0; EVENT_BYTES];
    random.fill(&mut event);

    touch_free_memory((2 * EVENTS * EVENT_BYTES) as u64)?;
    let started = Instant::now();
    for _ in 0..EVENTS {
        let index = random.usize(..files.len());
        let (file, buffer) = &mut files[index];
        buffer.extend_from_slice(&event);
        if buffer.len() >= BUFFER_BYTES {
            write_buffer(file, buffer)?;
        }
    }
    for (file, buffer) in &mut files {
        write_buffer(file, buffer)?;
    }
    Ok(EVENTS as f64 / started.elapsed().as_secs_f64())
}

fn write_buffer(file: &mut File, buffer: &mut Vec<u8>) -> BenchResult<()> {
    black_box(crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, buffer));
    file.write_all(buffer)?;
    buffer.clear();
    Ok(())
}
