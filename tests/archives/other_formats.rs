//! What a newer release has written is named as such, and stays unchanged. So does the data of builds from before the
//! first release.
//!
//! The newer files are made from the archives, by changing one version, kind, tag or setting and then its checksums.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use taffrail::bytes::Bytes;
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::error::TierProblem;
use taffrail::record::Batches;
use taffrail::storage::MemoryStorage;
use taffrail::tiering::RestoreMode;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::{ClusterConfig, Error, ErrorKind, Log, LogBuilder, NodeId, Partition, Result};

use crate::archive::{self, Archive, PackedArchive, unpack};
use crate::catch_failure;
use crate::tools::Bucket;

const ROOT: &str = "/data";
const METADATA_DIR: &str = "__taffrail_metadata-0";
const FRAME_HEADER_BYTES: usize = 10;
const UNKNOWN_KIND: u8 = 99;
/// A count of one tagged field, the tag 99, and a size of zero.
const UNKNOWN_TAG: [u8; 3] = [1, 99, 0];

/// What a directory holds, which decides how it is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Partition,
    Log,
    Backup,
    Node(NodeId),
}

impl Role {
    fn of(directory: &str) -> Option<Self> {
        match directory {
            "wal" => Some(Self::Partition),
            "log" => Some(Self::Log),
            "backup" => Some(Self::Backup),
            "node-1" => Some(Self::Node(NodeId(1))),
            _ => None,
        }
    }
}

#[test]
fn files_of_a_newer_release_are_refused_unchanged() {
    let mut tried = BTreeSet::new();
    let mut failures = Vec::new();
    for archive in latest_archives() {
        for (path, content) in &archive.files {
            let (directory, file) = path.split_once('/').unwrap();
            let Some(role) = Role::of(directory) else { continue };
            for (change, newer) in newer_contents(file, content) {
                let name = file.rsplit('/').next().unwrap().trim_start_matches(char::is_numeric);
                let is_new = tried.insert((role, name.to_owned(), change));
                if !is_new {
                    continue;
                }
                let disk = archive.disk(&[(directory, ROOT)]);
                disk.set_contents(format!("{ROOT}/{file}"), &newer).unwrap();
                let failure = catch_failure(&mut || assert_refused(&disk, role, "was written by a newer release"));
                failures.extend(failure.map(|message| format!("{}, {change} in {path}: {message}", archive.name)));
            }
        }
    }
    assert!(failures.is_empty(), "{} of {} failed:\n{}", failures.len(), tried.len(), failures.join("\n"));
    let changes: BTreeSet<_> = tried.iter().map(|(_, _, change)| *change).collect();
    assert_eq!(changes.len(), 8, "some changes apply to no archive: {changes:?}");
}

#[test]
fn committed_offset_of_a_newer_release_is_not_skipped() {
    let archive = unpack("d1b7c0bc/log-closed");
    let is_offsets_segment = |path: &str| path.starts_with("log/__consumer_offsets-") && path.ends_with(".log");
    let mut segments = archive.files.iter().filter(|(path, _)| is_offsets_segment(path));
    let raise_version = |value: &mut [u8]| {
        value[1] = UNKNOWN_KIND;
        true
    };
    let (path, newer) = segments.find_map(|(path, log)| Some((path, edit_last_record(log, &raise_version)?))).unwrap();
    let disk = archive.disk(&[("log", "/log")]);
    disk.set_contents(format!("/{path}"), &newer).unwrap();

    let builder = Log::builder("/log").storage(disk.shared()).background_threads(false);
    let error = builder.open().and_then(|log| log.describe_group("billing")).unwrap_err();
    assert!(error.to_string().contains("was written by a newer release"), "{error}");
    assert_eq!(disk.contents(format!("/{path}")).unwrap(), newer);
}

#[test]
fn bucket_of_a_newer_release_is_refused() {
    let rename = |object: &[u8]| {
        let mut object = object.to_vec();
        rename_setting(&mut object);
        Some(with_checksum(object))
    };
    let changes = [("/metadata", raise_version as fn(&[u8]) -> _), ("/manifest", raise_version), ("/metadata", rename)];
    for (key, change) in changes {
        let mut archive = unpack("d1b7c0bc/tiered-restore");
        let (_, object) = archive.files.iter_mut().find(|(path, _)| path.ends_with(key)).unwrap();
        *object = change(object).unwrap().into();
        let bucket = Bucket::load(&archive).unwrap();

        let builder = Log::builder(ROOT).storage(MemoryStorage::new(0).shared()).background_threads(false);
        let error = builder.object_store(bucket.store.clone()).restore_from_store(RestoreMode::TakeOver).unwrap_err();
        assert!(matches!(error, Error::Tier { problem: TierProblem::OtherFormat, .. }), "{key}: {error}");
        assert!(error.to_string().contains("was written by a newer release"), "{key}: {error}");
        assert!(bucket.is_unchanged(&archive), "{key}: the bucket has changed");
    }
}

#[test]
fn directories_from_before_the_first_release_are_refused_unchanged() {
    let roles = [
        ("partition", Role::Partition),
        ("log", Role::Log),
        ("tiered-log", Role::Log),
        ("backup", Role::Backup),
        ("node", Role::Node(NodeId(1))),
    ];
    for (name, role) in roles {
        let path = format!("{}/tests/data/older-format/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        let disk = MemoryStorage::new(0);
        for (path, content) in archive::read_files(Path::new(&path)) {
            disk.set_contents(format!("{ROOT}/{}", path.trim_start_matches("wal/")), &content).unwrap();
        }
        assert_refused(&disk, role, "read the records with that build");
    }
}

fn latest_archives() -> impl Iterator<Item = Archive> {
    let (archives, _) = archive::list();
    archives.iter().filter(|archive| archive.name.starts_with("d1b7c0bc/")).map(PackedArchive::unpack)
}

/// Checks that everything that can be done with the directory fails with `explanation`, and changes no file.
fn assert_refused(disk: &MemoryStorage, role: Role, explanation: &str) {
    let before = files(disk);
    let check = |action: &str, result: Result<()>| {
        let Err(error) = result else { panic!("{action} has succeeded") };
        assert!(matches!(error, Error::UnsupportedVersion { .. }), "{action}: {error}");
        assert!(error.to_string().contains(explanation), "{action}: {error}");
        assert_eq!(error.kind(), ErrorKind::NonRetriable);
        assert!(files(disk) == before, "{action} has changed the files");
    };
    let builder = |path| Log::builder(path).storage(disk.shared()).background_threads(false);
    match role {
        Role::Partition => check("opening", Partition::builder(ROOT).storage(disk.shared()).open().map(drop)),
        Role::Log => {
            check("opening", builder(ROOT).open().map(drop));
            let cluster = ClusterConfig::new("shop", [NodeId(1)]);
            check("converting", builder(ROOT).convert_to_cluster(NodeId(1), &cluster).map(drop));
        }
        Role::Backup => {
            check("restoring", builder(ROOT).restore_backup_in_place().map(drop));
            check("updating", builder("/other").open().and_then(|log| log.backup(ROOT)).map(drop));
        }
        Role::Node(id) => check("starting", as_node(builder(ROOT), id).open().map(drop)),
    }
    // The tools do not decode the identity of a node or voter, but a version is enough to stop them.
    let has_unknown_identity =
        before.iter().any(|(path, content)| is_identity(path) && content.ends_with(&UNKNOWN_TAG));
    if has_unknown_identity {
        return;
    }
    let verifier = || Verifier::new(ROOT).storage(disk.shared());
    check("verifying", verifier().verify().map(drop));
    check("repairing", verifier().repair(RepairMode::Write).map(drop));
    if role != Role::Partition {
        check("reading", builder(ROOT).open_read_only().map(drop));
    }
}

fn as_node(builder: LogBuilder, id: NodeId) -> LogBuilder {
    builder.cluster(id, ClusterConfig::new("shop", [id]), InProcessNetwork::new().join(id))
}

fn is_identity(path: &Path) -> bool {
    path.ends_with("node.taffrail") || path.ends_with("voter.taffrail")
}

/// Returns the files in [`ROOT`]. The lock file is left out, because it names the last process that held it.
fn files(disk: &MemoryStorage) -> BTreeMap<PathBuf, Bytes> {
    let mut files = BTreeMap::new();
    for path in disk.paths().into_iter().filter(|path| path.starts_with(ROOT) && !path.ends_with(".lock")) {
        let content = disk.contents(&path).unwrap();
        files.insert(path, content);
    }
    files
}

/// Returns each way in which a newer release could have written `file`.
fn newer_contents(file: &str, content: &Bytes) -> Vec<(&'static str, Vec<u8>)> {
    let mut changes = Vec::new();
    let mut add = |change, newer: Option<Vec<u8>>| changes.extend(newer.map(|newer| (change, newer)));
    if content.starts_with(b"TAFF") {
        add("a higher version", raise_version(content));
    }
    if is_identity(Path::new(file)) {
        add("a new field", add_tag(content));
    }
    if file.ends_with("/snapshot.taffrail") {
        // The image has a frame of its own, after the id of its last entry.
        let (outer, image) = content.split_at(FRAME_HEADER_BYTES + 12);
        let with_image = |image: Vec<u8>| with_checksum([outer, &image].concat());
        add("a higher version of the image", raise_version(image).map(with_image));
        add("a new field of the image", Some(with_image(renumber_last_tag(image))));
    }
    if file.starts_with(METADATA_DIR) && file.ends_with(".log") {
        add("a higher version of a record", edit_raft_record(content, &|body| body[0] += 1));
        add("a new kind of record", edit_raft_record(content, &|body| body[1] = UNKNOWN_KIND));
        add("a new event", edit_raft_record(content, &replace_event));
        add("a new setting", edit_raft_record(content, &rename_setting));
    }
    changes
}

/// Raises the version of the first frame, which ends where its checksum matches. A torn frame has no version.
fn raise_version(file: &[u8]) -> Option<Vec<u8>> {
    let is_complete = |end: &usize| (FRAME_HEADER_BYTES..=file.len()).contains(end);
    let matches = |end: &usize| is_complete(end) && with_checksum(file[..*end].to_vec()) == file[..*end];
    let end = [file.len(), FRAME_HEADER_BYTES, FRAME_HEADER_BYTES + 8].into_iter().find(matches)?;
    let mut frame = file[..end].to_vec();
    frame[FRAME_HEADER_BYTES - 1] += 1;
    Some([&with_checksum(frame), &file[end..]].concat())
}

/// Adds a tagged field to the struct at the end of a frame, if it has none.
fn add_tag(frame: &[u8]) -> Option<Vec<u8>> {
    let untagged = frame.strip_suffix(&[0])?;
    Some(with_checksum([untagged, &UNKNOWN_TAG].concat()))
}

/// An image ends in the tag 2, a size, and a value of 17 bytes.
fn renumber_last_tag(image: &[u8]) -> Vec<u8> {
    let mut image = image.to_vec();
    let position = image.len() - 19;
    assert_eq!(image[position..position + 2], [2, 17]);
    image[position] = UNKNOWN_KIND;
    with_checksum(image)
}

fn with_checksum(mut frame: Vec<u8>) -> Vec<u8> {
    let checksum = crc32fast::hash(&frame[8..]);
    frame[4..8].copy_from_slice(&checksum.to_be_bytes());
    frame
}

/// Changes the kind of the first event, if `body` is a Raft entry with a payload of up to 126 bytes.
fn replace_event(body: &mut [u8]) {
    // The version, the kind, the index and the epoch precede the length of the payload. The length of an event follows.
    if let [_, 0, _, _, _, _, _, _, _, _, _, _, _, _, 2..0x80, _, _, _, _, kind, ..] = body {
        *kind = UNKNOWN_KIND;
    }
}

fn rename_setting(body: &mut [u8]) {
    const KEY: &[u8] = b"cleanup.policy";
    if let Some(start) = body.windows(KEY.len()).position(|window| window == KEY) {
        body[start] = b'x';
    }
}

/// Applies `edit` to the last Raft record that it changes. It gets the bytes after the record's checksum.
fn edit_raft_record(segment: &Bytes, edit: &dyn Fn(&mut [u8])) -> Option<Vec<u8>> {
    edit_last_record(segment, &|value| {
        let (stored, body) = value.split_at_mut(4);
        edit(body);
        let checksum = crc32fast::hash(body).to_be_bytes();
        let has_changed = *stored != checksum;
        stored.copy_from_slice(&checksum);
        has_changed
    })
}

/// Applies `edit` to the last record value for which it returns `true`, and corrects the checksum of that batch.
fn edit_last_record(segment: &Bytes, edit: &dyn Fn(&mut [u8]) -> bool) -> Option<Vec<u8>> {
    let mut edited = None;
    let mut start = 0;
    // Zeros may follow the last batch.
    while let Some(length) = segment.get(start + 8..start + 12).filter(|length| **length != [0; 4]) {
        let end = start + 12 + u32::from_be_bytes(length.try_into().unwrap()) as usize;
        let batches = Batches::parse(segment.slice(start..end), 1 << 20).unwrap();
        let data_batches = batches.iter().filter(|batch| !batch.header().is_control());
        for record in data_batches.flat_map(|batch| batch.records()) {
            let Some(original) = record.value() else { continue };
            let mut value = original.to_vec();
            let is_edited = edit(&mut value);
            if is_edited {
                let position = original.as_ptr().addr() - segment.as_ptr().addr();
                edited = Some((start..end, position, value));
            }
        }
        start = end;
    }
    let (batch, position, value) = edited?;
    let mut segment = segment.to_vec();
    segment[position..position + value.len()].copy_from_slice(&value);
    let batch = &mut segment[batch];
    let checksum = crc_fast::crc32_iscsi(&batch[21..]);
    batch[17..21].copy_from_slice(&checksum.to_be_bytes());
    Some(segment)
}
