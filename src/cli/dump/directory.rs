//! Lists a partition directory and parses its metadata files.
//!
//! - `<base>.log`, `.index`, `.timeindex` and `.txnindex` make up a segment.
//! - `<offset>.snapshot` holds producer state.
//! - `leader-epoch-checkpoint` holds the start offset of each leader epoch.
//! - `partition.metadata` holds the topic id.
//! - `flags.taffrail` holds state that cannot be derived from the records.
//! - `tier-<id>-<log start offset>-<tiered offset>-*.taffrail` is empty, and exists if the partition is tiered.
//!
//! The offset checkpoints and `.kafka_cleanshutdown` are usually in the parent directory. An *unmanaged* partition,
//! which an application opens by itself instead of through a `Log`, has them in its own directory.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use taffrail::segment::SegmentFileName;
use taffrail::types::{LeaderEpoch, TopicId};
use taffrail::{Error, Offset, Result, TopicPartition};

use super::unless_deleted;

/// A segment's `.log` file.
#[derive(Clone, Debug)]
pub(super) struct SegmentFile {
    pub(super) name: String,
    pub(super) path: PathBuf,
    pub(super) base: Offset,
    /// File size in bytes, including any preallocation.
    pub(super) len: u64,
}

impl SegmentFile {
    /// Describes a single file. If its name has no base offset, the offset of its first batch is used.
    pub(super) fn read(path: &Path) -> Result<Self> {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let len = fs::metadata(path).map_err(|error| Error::io("stat", path, error))?.len();
        let base = match SegmentFileName::parse(&name) {
            Some(name) => name.offset,
            None => read_first_offset(path)?.unwrap_or(Offset::ZERO),
        };
        Ok(Self { name, path: path.to_owned(), base, len })
    }
}

/// Returns the base offset of the first batch, or `None` if the file does not start with an offset.
fn read_first_offset(path: &Path) -> Result<Option<Offset>> {
    let mut file = fs::File::open(path).map_err(|error| Error::io("open", path, error))?;
    let mut bytes = [0; 8];
    match file.read_exact(&mut bytes) {
        Ok(()) => Ok(Offset::from_i64(i64::from_be_bytes(bytes))),
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Ok(None),
        Err(error) => Err(Error::io("read", path, error)),
    }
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

/// The fields in the name of a tier file.
#[derive(Debug)]
pub(super) struct Tier {
    pub(super) id: String,
    pub(super) log_start: Offset,
    pub(super) tiered_offset: Offset,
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
    pub(super) epochs: Vec<(LeaderEpoch, Offset)>,
    pub(super) topic_id: Option<TopicId>,
    pub(super) tier: Option<Tier>,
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
        let path = fs::canonicalize(directory).map_err(|error| Error::io("open", directory, error))?;
        let directory_name = path.file_name().unwrap_or_default().to_string_lossy();
        let file_names = list_files(&path)?;
        // An unmanaged partition's directory can have any name.
        let name = TopicPartition::from_directory_name(&directory_name)
            .unwrap_or_else(|_| TopicPartition::from((&*directory_name, 0)));
        let mut files = Self {
            path,
            name,
            segments: Vec::new(),
            snapshots: Vec::new(),
            checkpoints: Vec::new(),
            epochs: Vec::new(),
            topic_id: None,
            tier: file_names.iter().find_map(|name| parse_tier(name)),
            is_clean: false,
            unknown_files: Vec::new(),
        };
        for name in file_names {
            // A running log may have deleted the file since it was listed. That is not an error.
            let added = files.add_file(&name);
            unless_deleted(added, &files.path.join(&name))?;
        }
        files.read_checkpoints()?;
        files.is_clean = files.has_clean_shutdown_file();
        Ok(files)
    }

    fn add_file(&mut self, name: &str) -> Result<()> {
        let path = self.path.join(name);
        match SegmentFileName::parse(name) {
            Some(SegmentFileName { suffix: ".log", .. }) => self.segments.push(SegmentFile::read(&path)?),
            Some(SegmentFileName { suffix: ".snapshot", .. }) => {
                if let Some(producers) = parse_snapshot(&read_file(&path)?) {
                    self.snapshots.push(Snapshot { name: name.to_owned(), producers });
                }
            }
            Some(SegmentFileName { suffix: ".index" | ".timeindex" | ".txnindex", .. }) => {}
            _ => match name {
                LEADER_EPOCH_FILE => {
                    self.epochs = parse_checkpoint(&read_file(&path)?, parse_epoch_entry).unwrap_or_default();
                }
                METADATA_FILE => self.topic_id = parse_topic_id(&read_file(&path)?),
                _ if is_other_known_file(name) => {}
                _ => self.unknown_files.push(name.to_owned()),
            },
        }
        Ok(())
    }

    /// Reads each offset checkpoint from the partition directory, falling back to its parent.
    fn read_checkpoints(&mut self) -> Result<()> {
        for (file, label) in CHECKPOINTS {
            let local_path = self.path.join(file);
            let in_partition_dir = local_path.exists();
            let path = if in_partition_dir { local_path } else { self.path_in_parent(file) };
            if !path.exists() {
                continue;
            }
            let entries = parse_checkpoint(&read_file(&path)?, parse_offset_entry).unwrap_or_default();
            let own_name = self.name.to_string();
            if let Some((_, offset)) = entries.into_iter().find(|(name, _)| *name == own_name) {
                self.checkpoints.push(Checkpoint { label, offset, in_partition_dir });
            }
        }
        Ok(())
    }

    /// Returns whether the clean-shutdown file exists. An unmanaged partition, which has its own lock file, ignores a
    /// clean-shutdown file in the parent directory.
    fn has_clean_shutdown_file(&self) -> bool {
        let is_unmanaged = self.path.join(".lock").exists();
        self.path.join(CLEAN_SHUTDOWN_FILE).exists()
            || (!is_unmanaged && self.path_in_parent(CLEAN_SHUTDOWN_FILE).exists())
    }

    fn path_in_parent(&self, file: &str) -> PathBuf {
        self.path.parent().unwrap_or(&self.path).join(file)
    }
}

/// Returns the sorted file names in `directory`.
fn list_files(directory: &Path) -> Result<Vec<String>> {
    let wrap = |error| Error::io("list", directory, error);
    let mut names = Vec::new();
    for entry in fs::read_dir(directory).map_err(wrap)? {
        let entry = entry.map_err(wrap)?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

fn read_file(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).map_err(|error| Error::io("read", path, error))
}

/// Returns `true` for the expected files that are either read separately or not shown.
fn is_other_known_file(name: &str) -> bool {
    name.ends_with(".taffrail") || IGNORED_FILES.contains(&name) || CHECKPOINTS.iter().any(|(file, _)| *file == name)
}

fn parse_tier(file_name: &str) -> Option<Tier> {
    let mut fields = file_name.strip_prefix("tier-")?.strip_suffix(".taffrail")?.split('-');
    Some(Tier {
        id: fields.next()?.to_owned(),
        log_start: Offset(fields.next()?.parse().ok()?),
        tiered_offset: Offset(fields.next()?.parse().ok()?),
    })
}

/// Parses `partition.metadata` by the same rules as opening a partition: a line with a non-negative version, then a
/// line with the topic id. Further lines are ignored.
fn parse_topic_id(bytes: &[u8]) -> Option<TopicId> {
    let mut lines = str::from_utf8(bytes).ok()?.lines();
    let version: i32 = parse_field(lines.next()?, "version")?.parse().ok()?;
    let id: TopicId = parse_field(lines.next()?, "topic_id")?.parse().ok()?;
    if version >= 0 && id != TopicId([0; 16]) { Some(id) } else { None }
}

/// Returns the value in a line of the form `name: value`.
fn parse_field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    let value = line.strip_prefix(name)?.strip_prefix(':')?;
    value.strip_prefix(|first: char| first.is_ascii_whitespace()).map(str::trim)
}

/// Parses a checkpoint file: the version (0), the entry count, then one line per entry.
fn parse_checkpoint<T>(bytes: &[u8], parse: impl Fn(&[&str]) -> Option<T>) -> Option<Vec<T>> {
    let mut lines = str::from_utf8(bytes).ok()?.lines();
    let version = lines.next()?;
    let count: usize = lines.next()?.parse().ok()?;
    let mut entries = Vec::new();
    for line in lines {
        let fields: Vec<&str> = line.split_whitespace().collect();
        entries.push(parse(&fields)?);
    }
    if version == "0" && count == entries.len() { Some(entries) } else { None }
}

/// Parses a line of the leader epoch checkpoint into an epoch and its start offset.
fn parse_epoch_entry(fields: &[&str]) -> Option<(LeaderEpoch, Offset)> {
    let [epoch, start] = fields else { return None };
    let epoch = LeaderEpoch(epoch.parse().ok()?);
    let start = Offset(start.parse().ok()?);
    Some((epoch, start))
}

/// Parses a line of an offset checkpoint into a partition's name and its offset.
fn parse_offset_entry(fields: &[&str]) -> Option<(String, Offset)> {
    let [topic, partition, offset] = fields else { return None };
    let offset = Offset(offset.parse().ok()?);
    Some((format!("{topic}-{partition}"), offset))
}

/// Parses a producer snapshot. It has a version (2 bytes), the CRC-32C of everything that follows the CRC (4 bytes),
/// the number of producers (4 bytes), and then 46 bytes per producer.
fn parse_snapshot(bytes: &[u8]) -> Option<Vec<ProducerEntry>> {
    let header = bytes.first_chunk::<10>()?;
    let version = i16::from_be_bytes(field(header, 0));
    let checksum = u32::from_be_bytes(field(header, 2));
    if version != 1 || checksum != crc_fast::crc32_iscsi(&bytes[6..]) {
        return None;
    }
    let count = i32::from_be_bytes(field(header, 6));
    let (entries, rest) = bytes[10..].as_chunks::<46>();
    if !rest.is_empty() || usize::try_from(count) != Ok(entries.len()) {
        return None;
    }
    Some(entries.iter().map(parse_producer_entry).collect())
}

/// Parses a producer's entry in a snapshot. Skips bytes 22 to 37, which hold the offset delta, the timestamp and the
/// coordinator epoch.
fn parse_producer_entry(entry: &[u8; 46]) -> ProducerEntry {
    ProducerEntry {
        id: i64::from_be_bytes(field(entry, 0)),
        epoch: i16::from_be_bytes(field(entry, 8)),
        last_sequence: i32::from_be_bytes(field(entry, 10)),
        last_offset: i64::from_be_bytes(field(entry, 14)),
        txn_first_offset: Offset::from_i64(i64::from_be_bytes(field(entry, 38))),
    }
}

/// Returns the `N` bytes at `position`, which must be within `bytes`.
fn field<const N: usize>(bytes: &[u8], position: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[position + index])
}
