//! Replays arbitrary journal files.

use std::path::Path;

use bytes::Bytes;

use crate::journal::{Entry, FILE_NAMES, JournalContents, Marker, PendingReplays};
use crate::storage::{MemoryStorage, Storage};
use crate::types::Offset;

/// Replays `bytes` as a journal file, together with a second file of valid entries that are derived from `bytes`.
/// Checks that the replay removes the marker, creates no file, and leaves other partitions unchanged.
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

    let (storage, root) = (MemoryStorage::new(0), Path::new("/"));
    let marker = Marker::new(&root.join("journaled-0"), 1);
    let [segment, other] = ["journaled-0", "other-0"].map(|name| root.join(name).join("00000000000000000000.log"));
    for directory in [&segment, &other].into_iter().filter_map(|path| path.parent()) {
        storage.create_directory(directory).expect("failed to create the directory");
    }
    let files = [(segment, &b"data"[..]), (other.clone(), b"data"), (marker.path(), b"")];
    for (path, contents) in
        files.into_iter().chain(FILE_NAMES.map(|name| root.join(name)).into_iter().zip([bytes, &valid]))
    {
        storage.set_contents(path, contents).expect("failed to create the file");
    }
    let file_count = storage.paths().len();
    let pending = PendingReplays::default();
    drop(pending.check(&storage, root, &marker.directory));
    // The only error is an unsupported version.
    let Ok(contents) = JournalContents::read(&storage, root, std::slice::from_ref(&marker)) else { return };
    contents.replay(&storage, &marker, &|_| None).expect("failed to replay");
    pending.check(&storage, root, &marker.directory).expect("the replay is still pending");
    assert_eq!(storage.paths().len(), file_count - 1);
    assert_eq!(storage.contents(other).as_deref(), Some(&b"data"[..]));
}

fn derive_entry(bytes: &[u8]) -> Option<Entry> {
    let (&[marker, segment, position], data) = bytes.split_first_chunk()?;
    Some(Entry {
        marker_id: (marker % 2).into(),
        base_offset: Offset((segment % 2).into()),
        position: position.into(),
        data: Bytes::copy_from_slice(data),
    })
}
