//! Lists a partition directory and parses its metadata files.
//!
//! - `<base>.log`, `.index`, `.timeindex` and `.txnindex` make up a segment.
//! - `<offset>.snapshot` holds producer state.
//! - `leader-epoch-checkpoint` holds the start offset of each leader epoch.
//! - `partition.metadata` holds the topic id.
//! - `history.taffrail` holds state that cannot be derived from the records.
//!
//! The offset checkpoints and `.kafka_cleanshutdown` are in the partition directory if the partition is standalone, and
//! in its parent otherwise.

use std::fs;
use std::path::{Path, PathBuf};

use taffrail::partition::LeaderEpochCache;
use taffrail::types::{LeaderEpoch, TopicId};
use taffrail::{Offset, Result, TopicPartition};

use super::{io_error, unless_deleted};

/// A segment's `.log` file.
#[derive(Clone, Debug)]
pub(super) struct SegmentFile {
    pub(super) name: String,
    pub(super) path: PathBuf,
    pub(super) base: Offset,
    /// File size in bytes, including any preallocation.
    pub(super) len: u64,
}

/// A producer's entry in a snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProducerEntry {
    pub(super) id: i64,
    pub(super) epoch: i16,
    pub(super) last_sequence: i32,
    pub(super) last_offset: i64,
    pub(super) txn_first_offset: Option<Offset>,
}

/// A valid producer snapshot file.
#[derive(Debug)]
pub(super) struct Snapshot {
    pub(super) name: String,
    pub(super) producers: Vec<ProducerEntry>,
}

/// The partition's entry in an offset checkpoint file.
#[derive(Debug)]
pub(super) struct Checkpoint {
    pub(super) label: &'static str,
    pub(super) offset: Offset,
    /// `false` if the file is in the parent directory.
    pub(super) in_partition_dir: bool,
}

/// Everything in a partition directory except the contents of its segments.
#[derive(Debug)]
pub(super) struct PartitionFiles {
    pub(super) path: PathBuf,
    pub(super) name: TopicPartition,
    /// Sorted by base offset.
    pub(super) segments: Vec<SegmentFile>,
    pub(super) snapshots: Vec<Snapshot>,
    pub(super) checkpoints: Vec<Checkpoint>,
    pub(super) epochs: LeaderEpochCache,
    pub(super) topic_id: Option<TopicId>,
    /// Whether the partition was shut down cleanly.
    pub(super) is_clean: bool,
    pub(super) unknown_files: Vec<String>,
}

/// The file name and display label of each offset checkpoint.
const CHECKPOINTS: [(&str, &str); 4] = [
    ("recovery-point-offset-checkpoint", "recovery point"),
    ("replication-offset-checkpoint", "high watermark"),
    ("log-start-offset-checkpoint", "log start"),
    ("cleaner-offset-checkpoint", "cleaned up to"),
];
const LEADER_EPOCH_FILE: &str = "leader-epoch-checkpoint";
const METADATA_FILE: &str = "partition.metadata";
const CLEAN_SHUTDOWN_FILE: &str = ".kafka_cleanshutdown";
const IGNORED_FILES: [&str; 2] = [CLEAN_SHUTDOWN_FILE, ".lock"];

impl PartitionFiles {
    /// Reads the directory. A corrupt metadata file is treated as missing.
    pub(super) fn read(directory: &Path) -> Result<Self> {
        let path = fs::canonicalize(directory).map_err(|error| io_error("open", directory, error))?;
        let directory_name = path.file_name().unwrap_or_default().to_string_lossy();
        let file_names = list_files(&path)?;
        let name = match TopicPartition::from_directory_name(&directory_name) {
            // A standalone partition's directory can have any name.
            Err(_) if file_names.iter().any(|name| name.strip_suffix(".log").and_then(parse_offset).is_some()) => {
                (&*directory_name, 0).into()
            }
            name => name?,
        };
        let mut files = Self {
            path,
            name,
            segments: Vec::new(),
            snapshots: Vec::new(),
            checkpoints: Vec::new(),
            epochs: LeaderEpochCache::new(),
            topic_id: None,
            is_clean: false,
            unknown_files: Vec::new(),
        };
        for name in file_names {
            unless_deleted(files.add_file(&name), &files.path.join(&name))?;
        }
        files.read_checkpoints()?;
        files.is_clean = files.is_clean();
        Ok(files)
    }

    fn add_file(&mut self, name: &str) -> Result<()> {
        let path = self.path.join(name);
        match name.split_once('.').and_then(|(stem, extension)| Some((parse_offset(stem)?, extension))) {
            Some((base, "log")) => {
                let len = fs::metadata(&path).map_err(|error| io_error("stat", &path, error))?.len();
                self.segments.push(SegmentFile { name: name.to_owned(), path, base, len });
            }
            Some((_, "snapshot")) => {
                let producers = parse_snapshot(&read_file(&path)?);
                self.snapshots.extend(producers.map(|producers| Snapshot { name: name.to_owned(), producers }));
            }
            Some((_, "index" | "timeindex" | "txnindex")) => {}
            _ if name == LEADER_EPOCH_FILE => self.read_leader_epochs(&path)?,
            _ if name == METADATA_FILE => self.topic_id = parse_topic_id(&read_file(&path)?).ok(),
            _ if name.ends_with(".taffrail") => {}
            _ if IGNORED_FILES.contains(&name) || CHECKPOINTS.iter().any(|(file, _)| *file == name) => {}
            _ => self.unknown_files.push(name.to_owned()),
        }
        Ok(())
    }

    fn read_leader_epochs(&mut self, path: &Path) -> Result<()> {
        let parse = |fields: &[&str]| match fields {
            [epoch, start] => Some((LeaderEpoch(epoch.parse().ok()?), Offset(start.parse().ok()?))),
            _ => None,
        };
        let entries = parse_checkpoint(&read_file(path)?, parse)
            .and_then(|e| LeaderEpochCache::from_entries(e).map_err(|e| e.to_string()));
        self.epochs = entries.unwrap_or_default();
        Ok(())
    }

    /// Reads each offset checkpoint from the partition directory, falling back to its parent.
    fn read_checkpoints(&mut self) -> Result<()> {
        for (file, label) in CHECKPOINTS {
            let local_path = self.path.join(file);
            let (path, in_partition_dir) =
                if local_path.exists() { (local_path, true) } else { (self.path_in_parent(file), false) };
            if !path.exists() {
                continue;
            }
            let parse = |fields: &[&str]| match fields {
                [topic, partition, offset] => Some((format!("{topic}-{partition}"), Offset(offset.parse().ok()?))),
                _ => None,
            };
            let entries = parse_checkpoint(&read_file(&path)?, parse).unwrap_or_default();
            let entry = entries.into_iter().find(|(name, _)| *name == self.name.to_string());
            self.checkpoints.extend(entry.map(|(_, offset)| Checkpoint { label, offset, in_partition_dir }));
        }
        Ok(())
    }

    /// Returns whether the clean-shutdown file exists. A standalone partition, which has its own lock file, ignores a
    /// clean-shutdown file in the parent directory.
    fn is_clean(&self) -> bool {
        let is_standalone = self.path.join(".lock").exists();
        self.path.join(CLEAN_SHUTDOWN_FILE).exists()
            || (!is_standalone && self.path_in_parent(CLEAN_SHUTDOWN_FILE).exists())
    }

    fn path_in_parent(&self, file: &str) -> PathBuf {
        self.path.parent().unwrap_or(&self.path).join(file)
    }
}

/// Returns the sorted file names in `directory`.
fn list_files(directory: &Path) -> Result<Vec<String>> {
    let wrap = |error| io_error("list", directory, error);
    let mut names = Vec::new();
    for entry in fs::read_dir(directory).map_err(wrap)? {
        names.push(entry.map_err(wrap)?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).map_err(|error| io_error("read", path, error))
}

/// Parses the 20-digit offset in a segment or snapshot file name.
fn parse_offset(digits: &str) -> Option<Offset> {
    let well_formed = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
    digits.parse().ok().filter(|_| well_formed).and_then(Offset::from_i64)
}

/// Parses `partition.metadata` by the same rules as opening a partition: a line with a non-negative version, then a
/// line with the topic id. Further lines are ignored.
fn parse_topic_id(bytes: &[u8]) -> std::result::Result<TopicId, String> {
    let text = std::str::from_utf8(bytes).map_err(|error| error.to_string())?;
    let mut lines = text.lines();
    let mut field = |name: &str| {
        let value = lines.next().and_then(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let value = value.filter(|value| value.starts_with(|first: char| first.is_ascii_whitespace()));
        value.map(str::trim).ok_or_else(|| format!("expected a line `{name}: ...`"))
    };
    let version = field("version")?;
    if !version.parse::<i32>().is_ok_and(|version| version >= 0) {
        return Err(format!("invalid version {version:?}"));
    }
    let id = field("topic_id")?;
    let parsed = id.parse().ok().filter(|id| *id != TopicId([0; 16]));
    parsed.ok_or_else(|| format!("invalid topic id {id:?}: expected 16 bytes in base64url, not all zero"))
}

/// Parses a checkpoint file: the version (0), the entry count, then one line per entry.
fn parse_checkpoint<T>(bytes: &[u8], parse: impl Fn(&[&str]) -> Option<T>) -> std::result::Result<Vec<T>, String> {
    let text = std::str::from_utf8(bytes).map_err(|error| error.to_string())?;
    let mut lines = text.lines();
    let (Some(version), Some(count)) = (lines.next(), lines.next()) else { return Ok(Vec::new()) };
    if version != "0" {
        return Err(format!("unsupported version {version:?}, expected 0"));
    }
    let entry = |line: &str| {
        parse(&line.split_whitespace().collect::<Vec<_>>()).ok_or_else(|| format!("invalid entry {line:?}"))
    };
    let entries = lines.map(entry).collect::<std::result::Result<Vec<T>, _>>()?;
    let count_matches = count.parse() == Ok(entries.len());
    if count_matches { Ok(entries) } else { Err(format!("expected {count} entries, found {}", entries.len())) }
}

/// Parses a producer snapshot: version, CRC-32C, entry count, then 46 bytes per producer.
fn parse_snapshot(bytes: &[u8]) -> std::result::Result<Vec<ProducerEntry>, String> {
    let header = bytes.first_chunk::<10>().ok_or("the header is truncated")?;
    let [v0, v1, c0, c1, c2, c3, n0, n1, n2, n3] = *header;
    let version = i16::from_be_bytes([v0, v1]);
    if version != 1 {
        return Err(format!("unsupported version {version}, expected 1"));
    }
    let (stored, computed) = (u32::from_be_bytes([c0, c1, c2, c3]), crc_fast::crc32_iscsi(&bytes[6..]));
    if stored != computed {
        return Err(format!("CRC-32C mismatch: computed {computed:08x}, stored {stored:08x}"));
    }
    let (entries, rest) = bytes[10..].as_chunks::<46>();
    if !rest.is_empty() || usize::try_from(i32::from_be_bytes([n0, n1, n2, n3])) != Ok(entries.len()) {
        return Err("the producer count does not match the file size".to_owned());
    }
    Ok(entries.iter().map(parse_producer_entry).collect())
}

/// Parses a producer's entry in a snapshot. Skips bytes 22 to 37, which hold the offset delta, the timestamp and the
/// coordinator epoch.
fn parse_producer_entry(entry: &[u8; 46]) -> ProducerEntry {
    fn field<const N: usize>(entry: &[u8; 46], position: usize) -> [u8; N] {
        std::array::from_fn(|byte| entry[position + byte])
    }
    ProducerEntry {
        id: i64::from_be_bytes(field(entry, 0)),
        epoch: i16::from_be_bytes(field(entry, 8)),
        last_sequence: i32::from_be_bytes(field(entry, 10)),
        last_offset: i64::from_be_bytes(field(entry, 14)),
        txn_first_offset: Offset::from_i64(i64::from_be_bytes(field(entry, 38))),
    }
}
