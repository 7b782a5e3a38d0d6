//! Lists and unpacks the archives.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use flate2::read::GzDecoder;
use serde_json::Value;
use taffrail::Timestamp;
use taffrail::bytes::Bytes;
use taffrail::storage::MemoryStorage;

use crate::rows::{array, object};

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/releases");
const EXPECTED_FILE: &str = "expected.json.gz";
const TAR_BLOCK_BYTES: usize = 512;

/// Returns the archives of all releases, and a message for each file or expected entry that lacks its counterpart.
pub(crate) fn list() -> &'static (Vec<PackedArchive>, Vec<String>) {
    static LISTING: LazyLock<(Vec<PackedArchive>, Vec<String>)> = LazyLock::new(read_listing);
    &LISTING
}

/// Returns the archive with a name such as `89bd558e/grown`.
pub(crate) fn unpack(name: &str) -> Archive {
    let (archives, _) = list();
    archives.iter().find(|archive| archive.name == name).unwrap().unpack()
}

fn read_listing() -> (Vec<PackedArchive>, Vec<String>) {
    let mut archives = Vec::new();
    let mut problems = Vec::new();
    for release in file_names(Path::new(RELEASES)) {
        let folder = Path::new(RELEASES).join(&release);
        if !folder.is_dir() {
            continue;
        }
        let mut entries = serde_json::Map::new();
        if folder.join(EXPECTED_FILE).exists() {
            let expected = serde_json::from_slice(&decompress(&folder.join(EXPECTED_FILE))).expect(&release);
            let Value::Object(expected) = expected else { panic!("{release}/{EXPECTED_FILE} has no object") };
            entries = expected;
        }
        for file in file_names(&folder) {
            let Some(stem) = file.strip_suffix(".tar.gz") else { continue };
            let name = format!("{release}/{stem}");
            match entries.remove(stem) {
                Some(expected) => archives.push(PackedArchive { name, path: folder.join(&file), expected }),
                None => problems.push(format!("{name}: the archive has no entry in {EXPECTED_FILE}")),
            }
        }
        for stem in entries.keys() {
            problems.push(format!("{release}/{stem}: the entry in {EXPECTED_FILE} has no archive"));
        }
    }
    (archives, problems)
}

pub(crate) struct PackedArchive {
    /// The release and the file's stem, such as `89bd558e/grown`.
    pub(crate) name: String,
    path: PathBuf,
    expected: Value,
}

impl PackedArchive {
    pub(crate) fn unpack(&self) -> Archive {
        Archive { name: self.name.clone(), files: read_files(&self.path), expected: self.expected.clone() }
    }
}

pub(crate) struct Archive {
    pub(crate) name: String,
    /// The path and the content of each file.
    pub(crate) files: Vec<(String, Bytes)>,
    /// The archive's entry in `expected.json.gz`.
    pub(crate) expected: Value,
}

impl Archive {
    /// Returns the names of the top-level directories, sorted.
    pub(crate) fn directories(&self) -> Vec<&str> {
        let mut names = Vec::new();
        for (path, _) in &self.files {
            let (name, _) = path.split_once('/').expect("every file should be in a directory");
            if !names.contains(&name) {
                names.push(name);
            }
        }
        names.sort_unstable();
        names
    }

    /// Returns a disk with each top-level directory in `mounts` at the path that follows its name.
    pub(crate) fn disk(&self, mounts: &[(&str, &str)]) -> MemoryStorage {
        let disk = MemoryStorage::new(0);
        disk.set_time(self.opening_time());
        for (path, content) in &self.files {
            let (directory, rest) = path.split_once('/').unwrap();
            if let Some((_, target)) = mounts.iter().find(|(name, _)| *name == directory) {
                disk.set_contents(format!("{target}/{rest}"), content).unwrap();
            }
        }
        disk
    }

    /// Returns the time at which to open the archive. Unless the entry has one, it is just after the latest record or
    /// commit, so that neither retention nor a transaction's timeout changes the contents.
    pub(crate) fn opening_time(&self) -> Timestamp {
        if let Some(time) = self.expected["open_at"].as_i64() {
            return Timestamp(time);
        }
        let mut partitions = vec![&self.expected["partition"]];
        for (_, topic) in object(&self.expected["topics"]) {
            partitions.extend(array(&topic["partitions"]));
        }
        let mut latest = None;
        for partition in partitions {
            for record in array(&partition["records"]) {
                latest = latest.max(record[1].as_i64());
            }
        }
        for (_, group) in object(&self.expected["groups"]) {
            for (_, commit) in object(group) {
                latest = latest.max(commit[3].as_i64());
            }
        }
        Timestamp(latest.expect("the archive should have a record or a commit") + 1000)
    }
}

/// Returns the path and the content of each file in a `.tar.gz`.
pub(crate) fn read_files(path: &Path) -> Vec<(String, Bytes)> {
    read_tar(&decompress(path).into())
}

fn file_names(folder: &Path) -> Vec<String> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        names.push(entry.unwrap().file_name().into_string().unwrap());
    }
    names
}

fn decompress(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Err(error) = GzDecoder::new(File::open(path).unwrap()).read_to_end(&mut bytes) {
        panic!("cannot read {}: {error}", path.display());
    }
    bytes
}

/// Returns the files of a tar archive. Unpacking to a real disk would take longer than opening most archives.
fn read_tar(tar: &Bytes) -> Vec<(String, Bytes)> {
    let text = |field: &[u8]| str::from_utf8(field).unwrap().trim_end_matches(['\0', ' ']).to_owned();
    let mut files = Vec::new();
    let mut position = 0;
    let mut long_path = None;
    while tar[position] != 0 {
        let header = &tar[position..position + TAR_BLOCK_BYTES];
        let size = usize::from_str_radix(&text(&header[124..136]), 8).unwrap();
        position += TAR_BLOCK_BYTES;
        let content = tar.slice(position..position + size);
        position += size.next_multiple_of(TAR_BLOCK_BYTES);

        let (prefix, name) = (text(&header[345..500]), text(&header[..100]));
        let path = long_path.take().unwrap_or(format!("{prefix}/{name}"));
        let path = path.trim_start_matches(['.', '/']).to_owned();
        match header[156] {
            b'0' => files.push((path, content)),
            b'5' => {}                                // a directory
            b'L' => long_path = Some(text(&content)), // the path of the next entry
            other => panic!("{path} has the unsupported type {:?}", char::from(other)),
        }
    }
    files
}
