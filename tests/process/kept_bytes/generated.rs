//! Two processes make random safe calls on the same files. Each keeps some results of its reads, together with copies,
//! and compares them after every call of either process. Any call may fail.

use std::io::{self, BufRead as _, BufReader, IoSlice, Write as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use bytes::Bytes;
use fastrand::Rng;
use taffrail::config::Durability;
use taffrail::partition::TruncateMode;
use taffrail::record::OwnedRecord;
use taffrail::storage::{FileStorage, LockMode, ReadMode, Storage, StorageFile};
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::{Offset, Partition, PartitionConfig, Segment};

use super::{CAPACITY, FIRST_SEGMENT, is_mapped};
use crate::support::{child, counts, wal};

const STEPS: usize = 300;
const MAX_KEPT: usize = 6;

type Call = fn(&mut Actor) -> Option<()>;

struct RecordValue(OwnedRecord);

impl AsRef<[u8]> for RecordValue {
    fn as_ref(&self) -> &[u8] {
        self.0.value().unwrap()
    }
}

/// The state of one process.
#[derive(Default)]
struct Actor {
    directory: PathBuf,
    random: Rng,
    files: [Option<Arc<dyn StorageFile>>; 2],
    segments: [Option<Segment>; 2],
    partition: Option<Partition>,
    kept: Vec<(Bytes, Vec<u8>)>,
    has_mapped: bool,
}

impl Actor {
    fn storage(&mut self) -> Arc<dyn Storage> {
        let storage = FileStorage::new().read_mode(ReadMode::Mapped).mapped_writes(self.random.bool());
        Arc::new(match self.random.u8(..5) {
            0 => storage.read_mode(ReadMode::Buffered),
            1 => storage.max_open_files(1),
            _ => storage,
        })
    }

    fn keep(&mut self, bytes: Bytes) {
        self.has_mapped = self.has_mapped || is_mapped(&bytes);
        if self.kept.len() == MAX_KEPT {
            self.kept.swap_remove(self.random.usize(..MAX_KEPT));
        }
        let copy = bytes.to_vec();
        self.kept.push((bytes, copy));
    }

    fn value(&mut self) -> String {
        self.random.alphanumeric().to_string().repeat(self.random.usize(..12_000))
    }

    fn call_storage(&mut self) -> Option<()> {
        let storage = self.storage();
        let path = self.directory.join("file");
        let link = self.directory.join("link");
        let slot = self.random.usize(..2);
        let Some(file) = self.files[slot].clone() else {
            let opened = match self.random.u8(..12) {
                0 => storage.open_uncached(&path),
                1 => storage.open(&link, CAPACITY),
                2 => storage.open(&path, 0),
                _ => storage.open(&path, CAPACITY),
            };
            self.files[slot] = opened.or_else(|_| storage.create(&path, CAPACITY)).ok();
            return None;
        };
        let len = file.len().ok()?;
        let position = self.random.u64(..=len);
        let value = self.value().into_bytes();
        let end = len + value.len() as u64;
        match self.random.u8(..28) {
            0..8 => self.keep(file.read(position..len).ok()?),
            8..12 => self.files[slot] = None,
            12..15 => file.write(len, &[IoSlice::new(&value)]).ok()?,
            15 => file.write(position, &[IoSlice::new(&value)]).ok()?,
            16 => file.write(position, &[IoSlice::new(&file.read(position..len).ok()?), IoSlice::new(&value)]).ok()?,
            17 => file.write_hint(position, value.get(..8)?).ok()?,
            18 => file.truncate(position).ok()?,
            19 => file.extend(end).ok()?,
            20 => {
                file.prepare_append(len..end);
                file.write(len, &[IoSlice::new(&value)]).ok()?;
            }
            21 | 22 => file.release(),
            23 => file.release_range(position..len),
            24 => file.unshare().ok()?,
            25 => storage.link(&path, &link).or_else(|_| storage.remove(&link)).ok()?,
            26 => drop(storage.lock(&path, LockMode::Exclusive)),
            _ => self.kept.clear(),
        }
        Some(())
    }

    fn call_engine(&mut self) -> Option<()> {
        let storage = self.storage();
        let path = self.directory.join("wal-0");
        let link = self.directory.join("link");
        match self.random.u8(..24) {
            0 => storage.link(&path.join(FIRST_SEGMENT), &link).or_else(|_| storage.remove(&link)).ok()?,
            1 => drop(Verifier::new(&path).storage(storage).repair(RepairMode::Write)),
            2 => self.keep(storage.open(&path.join(FIRST_SEGMENT), CAPACITY).ok()?.read(0..CAPACITY).ok()?),
            3..6 => self.segments = [None, None],
            6..12 => self.call_segment(storage, &path)?,
            _ => self.call_partition(storage, &path)?,
        }
        Some(())
    }

    fn call_segment(&mut self, storage: Arc<dyn Storage>, path: &Path) -> Option<()> {
        let value = self.value();
        let slot = &mut self.segments[self.random.usize(..2)];
        if slot.is_none() {
            *slot = Segment::builder(path, Offset(0)).storage(storage).open().ok();
        }
        let segment = slot.as_mut()?;
        if self.random.bool() {
            segment.append(&mut wal::batch(1, &value)).ok()?;
        }
        let record = segment.read(Offset(0)).map_while(Result::ok).last()?;
        self.keep(Bytes::from_owner(RecordValue(record)));
        Some(())
    }

    fn call_partition(&mut self, storage: Arc<dyn Storage>, path: &Path) -> Option<()> {
        let Some(partition) = self.partition.clone() else {
            let durability = if self.random.bool() { Durability::Os } else { Durability::Sync };
            let config = PartitionConfig::new().durability(durability);
            self.partition = Partition::builder(path).config(config).storage(storage).open().ok();
            return None;
        };
        let offset = Offset(self.random.u64(..=partition.log_end_offset().0));
        match self.random.u8(..10) {
            0..3 => partition.append(&mut wal::batch(2, &self.value())).ok()?.wait().ok()?,
            3..6 => self.keep(Bytes::from_owner(RecordValue(partition.get(offset).ok()??))),
            6 | 7 => drop(partition.truncate_to(offset, TruncateMode::Force)),
            _ => self.partition.take()?.close().ok()?,
        }
        Some(())
    }
}

/// For each line of the input, makes that number of calls, and then answers whether any read was mapped so far.
fn serve(input: &str, call: Call) {
    let (seed, directory) = input.split_once(' ').unwrap();
    let random = Rng::with_seed(seed.parse().unwrap());
    let mut actor = Actor { directory: directory.into(), random, ..Actor::default() };
    let check = |actor: &Actor| assert!(actor.kept.iter().all(|(bytes, copy)| bytes == copy), "kept bytes changed");
    for line in io::stdin().lines() {
        check(&actor);
        for _ in 0..line.unwrap().parse::<u32>().unwrap() {
            call(&mut actor);
            check(&actor);
        }
        println!("{}", actor.has_mapped);
    }
}

/// Returns whether any read was mapped. The processes take turns, so that a seed repeats, and race only at the end.
fn run_seed(seed: u64) -> bool {
    let directory = tempfile::tempdir().unwrap();
    let mut random = Rng::with_seed(seed);
    let mut actors = [(); 2].map(|()| {
        let input = format!("{} {}", random.u64(..), directory.path().display());
        let mut process = child::spawn(child::command(&child::current_test(), input).stdin(Stdio::piped()));
        let answers = BufReader::new(process.stdout.take().unwrap()).lines();
        (process, answers)
    });
    let mut has_mapped = false;
    let turns = (0..STEPS).map(|_| if random.bool() { [1, 0] } else { [0, 1] });
    for (step, calls) in turns.chain([[STEPS / 2; 2], [0; 2]]).enumerate() {
        for ((process, _), count) in actors.iter_mut().zip(calls) {
            writeln!(process.stdin.as_mut().unwrap(), "{count}").unwrap();
        }
        for (process, answers) in &mut actors {
            let answer = answers.next().and_then(|line| line.unwrap().parse::<bool>().ok());
            has_mapped |= answer.unwrap_or_else(|| panic!("seed {seed}, step {step}: {}", process.wait().unwrap()));
        }
    }
    for (process, _) in &mut actors {
        assert!(process.wait().unwrap().success(), "seed {seed}");
    }
    has_mapped
}

fn run(call: Call) {
    if let Some(input) = child::enter() {
        return serve(&input, call);
    }
    let mut has_mapped = false;
    for seed in counts::KEPT_BYTES_SEEDS.seeds() {
        has_mapped |= run_seed(seed);
    }
    assert!(has_mapped, "no read used a memory map");
}

#[test]
fn storage_calls_never_change_kept_bytes() {
    run(Actor::call_storage);
}

#[test]
fn partitions_segments_and_repairs_never_change_kept_bytes() {
    run(Actor::call_engine);
}
