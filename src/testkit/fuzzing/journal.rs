//! Fuzzes the replay of the journal.
//!
//! The journal is a pair of files with copies of recent writes to many partitions, so that one fsync makes them all
//! durable. After a crash, its entries are replayed into the segments. An entry applies only to the partition whose
//! directory has the entry's stamp.

use std::path::Path;

use bytes::Bytes;

use crate::partition::journal::{Entry, FILE_NAMES, JournalStamp};
use crate::partition::{JournalContents, PendingReplays};
use crate::storage::{MemoryStorage, Storage};
use crate::types::Offset;

const SEGMENT_NAME: &str = "00000000000000000000.log";
const SAVED_ENTRIES_NAME: &str = "00000000000000000001.journal-0000000000000001.kept";

/// Replays `bytes` as a journal file, together with a second file of valid entries that are derived from `bytes`.
/// Checks that the replay removes the stamp unless an entry's segment is lost, saves the entries of a lost segment,
/// creates no other files, and leaves other partitions unchanged.
///
/// # Panics
///
/// Panics if a check fails.
pub fn journal(bytes: &[u8]) {
    let entries: Vec<_> = bytes.chunks(16).filter_map(derive_entry).collect();
    let mut valid = Vec::new();
    for entry in &entries {
        entry.encode(&mut valid);
    }
    assert_eq!(Entry::decode_all(&Bytes::copy_from_slice(&valid), |_| true), entries);

    let storage = MemoryStorage::new(0);
    let root = Path::new("/");
    let journaled_directory = root.join("journaled-0");
    let other_directory = root.join("other-0");
    let stamp = JournalStamp::new(&journaled_directory, 1);
    storage.create_directory(&journaled_directory).expect("failed to create the directory");
    storage.create_directory(&other_directory).expect("failed to create the directory");
    let other_segment = other_directory.join(SEGMENT_NAME);
    create_file(&storage, &journaled_directory.join(SEGMENT_NAME), b"data");
    create_file(&storage, &other_segment, b"data");
    create_file(&storage, &stamp.path(), b"");
    create_file(&storage, &root.join(FILE_NAMES[0]), bytes);
    create_file(&storage, &root.join(FILE_NAMES[1]), &valid);

    let mut expected_paths = storage.paths();
    let pending = PendingReplays::default();
    // Before the replay, the check may fail. It only must not panic.
    let _ = pending.check(&storage, root, &stamp.directory);
    // The only error is an unsupported version.
    let Ok(contents) = JournalContents::read(&storage, root, std::slice::from_ref(&stamp)) else { return };
    contents.replay(&storage, &stamp, &|_| None).expect("failed to replay");
    check_lost_entries_are_saved(&storage, &stamp, &entries);

    let mut all_entries = Entry::decode_all(&Bytes::copy_from_slice(bytes), |id| id == stamp.id);
    all_entries.extend(entries);
    let has_lost_segment = all_entries.iter().any(|entry| entry.stamp_id == stamp.id && entry.base_offset.0 != 0);
    let is_pending = pending.check(&storage, root, &stamp.directory).is_err();
    assert_eq!(is_pending, has_lost_segment);
    if !has_lost_segment {
        expected_paths.retain(|path| *path != stamp.path());
    }
    let mut paths = storage.paths();
    paths.retain(|path| path.extension().is_none_or(|extension| extension != "kept"));
    assert_eq!(paths, expected_paths);
    assert_eq!(storage.contents(other_segment).as_deref(), Some(&b"data"[..]));
}

/// Checks that the data of each of the stamp's entries for the missing segment is in that segment's `.kept` file.
fn check_lost_entries_are_saved(storage: &MemoryStorage, stamp: &JournalStamp, entries: &[Entry]) {
    let saved = storage.contents(stamp.directory.join(SAVED_ENTRIES_NAME));
    for Entry { stamp_id, base_offset, data, .. } in entries {
        if *stamp_id == stamp.id && *base_offset == Offset(1) {
            let saved = saved.as_deref().expect("the entries of the lost segment were not saved");
            assert!(data.is_empty() || saved.windows(data.len()).any(|window| window == data));
        }
    }
}

fn create_file(storage: &MemoryStorage, path: &Path, contents: &[u8]) {
    storage.set_contents(path, contents).expect("failed to create the file");
}

/// Builds a valid entry from fuzzer input. Half of the entries have an unknown stamp, and half an unknown segment.
fn derive_entry(bytes: &[u8]) -> Option<Entry> {
    let (&[stamp, segment, position], data) = bytes.split_first_chunk()?;
    Some(Entry {
        stamp_id: (stamp % 2).into(),
        base_offset: Offset((segment % 2).into()),
        position: position.into(),
        data: Bytes::copy_from_slice(data),
    })
}
