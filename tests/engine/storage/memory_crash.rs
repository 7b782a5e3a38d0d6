//! Tests that a simulated power loss in `MemoryStorage` behaves like a real disk: synced data survives, and unsynced
//! changes may be kept, lost or torn.
//!
//! Guaranteed data must survive with every seed, and each permitted outcome must occur with some seed. A simulation
//! that is more forgiving than a real disk would hide bugs.
//!
//! `storage.crash(seed)` simulates a power loss, and `storage.kill()` a process crash. Both return the storage as the
//! next process finds it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use proptest::prelude::*;
use taffrail::storage::{Fault, MemoryStorage, Storage, StorageFile};

use crate::support::seeds;

fn create(storage: &MemoryStorage, path: &str) -> Arc<dyn StorageFile> {
    storage.create(Path::new(path), 0).unwrap()
}

fn write(file: &Arc<dyn StorageFile>, position: u64, bytes: &[u8]) {
    file.write(position, &[IoSlice::new(bytes)]).unwrap();
}

fn sync_root(storage: &MemoryStorage) {
    storage.sync_directory(Path::new("/")).unwrap();
}

/// Creates `/log` and syncs its directory entry.
fn create_log_file(storage: &MemoryStorage) -> Arc<dyn StorageFile> {
    let file = create(storage, "/log");
    sync_root(storage);
    file
}

/// Returns the contents of every file, by path.
fn dump(storage: &MemoryStorage) -> BTreeMap<String, Vec<u8>> {
    let bytes = |path: &Path| storage.contents(path).unwrap().to_vec();
    storage.paths().iter().map(|path| (path.display().to_string(), bytes(path))).collect()
}

/// Simulates a power loss on a copy of `storage` with many seeds, and collects the distinct results of `observe`.
fn crash_outcomes<T: Ord>(storage: &MemoryStorage, observe: impl Fn(&MemoryStorage) -> T) -> BTreeSet<T> {
    let storage = storage.snapshot();
    (0..400).map(|seed| observe(&storage.crash(seed))).collect()
}

#[test]
fn synced_bytes_survive_and_unsynced_bytes_may_tear() {
    let storage = MemoryStorage::new(1);
    let file = create_log_file(&storage);
    write(&file, 0, &[1; 3_000]);
    file.sync().unwrap();
    write(&file, 3_000, &[2; 3_000]);
    let mut outcomes = BTreeSet::new();
    for seed in crash_seeds() {
        let recovered = storage.crash(seed).contents("/log").unwrap();
        assert!(recovered.len() >= 3_000 && recovered.len() <= 6_000, "seed {seed}");
        assert!(recovered[..3_000].iter().all(|byte| *byte == 1), "seed {seed}: synced bytes were lost");
        let tail = &recovered[3_000..];
        assert!(tail.iter().all(|byte| matches!(byte, 0 | 2)), "seed {seed}: found bytes that were never written");
        let written = tail.iter().map(|byte| usize::from(*byte / 2)).sum::<usize>();
        let prefix_len = tail.iter().take_while(|byte| **byte == 2).count();
        outcomes.insert(match tail.len() {
            0 => "lost",
            _ if written == 3_000 => "kept",
            3_000 if written == 0 => "all zeros",
            3_000 if prefix_len == 0 => "prefix lost",
            3_000 if prefix_len < written => "middle lost",
            3_000 => "suffix zeroed",
            _ if prefix_len == tail.len() => "truncated",
            _ => "truncated with holes",
        });
    }
    assert_eq!(outcomes.len(), 8, "{outcomes:?}");
}

#[test]
fn unsynced_writes_survive_independently() {
    let storage = MemoryStorage::new(1);
    let file = create_log_file(&storage);
    write(&file, 0, b"----");
    file.sync().unwrap();
    for position in 0..4 {
        write(&file, position, b"w");
    }
    let recovered = crash_outcomes(&storage, |recovered| recovered.contents("/log").unwrap().to_vec());
    assert_eq!(recovered.len(), 16, "each subset of the four writes should survive with some seed");
}

#[test]
fn overwritten_bytes_are_old_or_new() {
    let storage = MemoryStorage::new(1);
    let file = create_log_file(&storage);
    write(&file, 0, b"aaaa");
    file.sync().unwrap();
    write(&file, 0, b"bbbb");
    write(&file, 0, b"cccc");
    let recovered = crash_outcomes(&storage, |recovered| recovered.contents("/log").unwrap().to_vec());
    assert!(recovered.iter().all(|bytes| bytes.len() == 4 && bytes.iter().all(|byte| b"abc".contains(byte))));
    assert!(recovered.contains(&b"aaaa"[..]) && recovered.contains(&b"bbbb"[..]) && recovered.contains(&b"cccc"[..]));
    assert!(recovered.iter().any(|bytes| bytes.contains(&b'a') && bytes.contains(&b'b') && bytes.contains(&b'c')));
}

#[test]
fn unsynced_length_change_may_be_partial() {
    let storage = MemoryStorage::new(1);
    let file = create_log_file(&storage);
    write(&file, 0, &[7; 100]);
    file.sync().unwrap();
    file.truncate(40).unwrap();
    let truncated = crash_outcomes(&storage, |recovered| recovered.contents("/log").unwrap().to_vec());
    assert!(truncated.iter().all(|bytes| bytes.len() >= 40 && bytes.iter().all(|byte| *byte == 7)));
    assert!(truncated.contains(&vec![7; 40]) && truncated.contains(&vec![7; 100]) && truncated.len() > 2);

    let storage = MemoryStorage::new(1);
    let file = create_log_file(&storage);
    file.extend(9_000).unwrap();
    let grown = crash_outcomes(&storage, |recovered| recovered.contents("/log").unwrap().to_vec());
    assert!(grown.iter().all(|bytes| bytes.iter().all(|byte| *byte == 0)));
    assert!(grown.contains(&Vec::new()) && grown.contains(&vec![0; 9_000]) && grown.len() > 2);
}

#[test]
fn synced_truncation_is_permanent() {
    let storage = MemoryStorage::new(1);
    let file = create_log_file(&storage);
    write(&file, 0, &[7; 100]);
    file.sync().unwrap();
    file.truncate(40).unwrap();
    file.extend(80).unwrap();
    file.sync().unwrap();
    for seed in seeds() {
        let recovered = storage.crash(seed).contents("/log").unwrap();
        assert_eq!((&recovered[..40], &recovered[40..]), (&[7; 40][..], &[0; 40][..]), "seed {seed}");
    }
}

#[test]
fn synced_file_may_be_lost_without_directory_sync() {
    let storage = MemoryStorage::new(1);
    for path in ["/a", "/b"] {
        let file = create(&storage, path);
        write(&file, 0, path.as_bytes());
        file.sync().unwrap();
    }
    assert_eq!(storage.durable_contents("/a"), None);
    let recovered = crash_outcomes(&storage, dump);
    let names =
        recovered.iter().map(|files| files.keys().map(String::as_str).collect::<Vec<_>>()).collect::<BTreeSet<_>>();
    assert_eq!(names, BTreeSet::from([vec![], vec!["/a"], vec!["/b"], vec!["/a", "/b"]]));
    assert!(
        recovered.iter().flatten().all(|(path, bytes)| path.as_bytes() == bytes),
        "a surviving file must keep its synced bytes"
    );

    sync_root(&storage.snapshot());
    assert_eq!(crash_outcomes(&storage, dump), recovered, "syncing a snapshot must not affect the original");
    sync_root(&storage);
    assert_eq!(crash_outcomes(&storage, dump).len(), 1);
}

#[test]
fn rename_is_atomic() {
    let storage = MemoryStorage::new(1);
    storage.set_contents("/it", b"old").unwrap();
    let file = create(&storage, "/it.tmp");
    write(&file, 0, b"new");
    file.sync().unwrap();
    sync_root(&storage);
    file.rename(Path::new("/it")).unwrap();
    let files = |list: &[(&str, &str)]| -> BTreeMap<String, Vec<u8>> {
        list.iter().map(|(path, bytes)| ((*path).to_owned(), bytes.as_bytes().to_vec())).collect()
    };
    let expected = BTreeSet::from([files(&[("/it", "old"), ("/it.tmp", "new")]), files(&[("/it", "new")])]);
    assert_eq!(crash_outcomes(&storage, dump), expected);
    sync_root(&storage);
    assert_eq!(crash_outcomes(&storage, dump), BTreeSet::from([files(&[("/it", "new")])]));
}

#[test]
fn dependent_directory_operations_persist_in_order() {
    let storage = MemoryStorage::new(1);
    let file = create(&storage, "/a");
    write(&file, 0, b"1");
    file.sync().unwrap();
    file.rename(Path::new("/b")).unwrap();
    let other = create(&storage, "/a");
    write(&other, 0, b"2");
    other.sync().unwrap();
    let recovered = crash_outcomes(&storage, |recovered| {
        let files = dump(recovered).into_iter();
        files.map(|(path, bytes)| path + &String::from_utf8_lossy(&bytes)).collect::<Vec<_>>().concat()
    });
    assert_eq!(recovered, ["", "/a1", "/b1", "/a2/b1"].map(str::to_owned).into());
}

#[test]
fn cross_directory_rename_is_atomic_and_needs_both_syncs() {
    let storage = MemoryStorage::new(1);
    storage.set_contents("/one/it", b"it").unwrap();
    storage.set_contents("/two/other", b"").unwrap();
    storage.rename(Path::new("/one/it"), Path::new("/two/it")).unwrap();
    let locations = |recovered: &MemoryStorage| -> Vec<bool> {
        ["/one/it", "/two/it"].iter().map(|path| recovered.contents(path).is_some()).collect()
    };
    let expected = BTreeSet::from([vec![true, false], vec![false, true]]);
    assert_eq!(crash_outcomes(&storage, locations), expected);
    storage.sync_directory(Path::new("/one")).unwrap();
    assert_eq!(crash_outcomes(&storage, locations), expected);
    storage.set_contents("/one/x", b"").unwrap();
    let created = create(&storage, "/one/it");
    drop(created);
    storage.sync_directory(Path::new("/one")).unwrap();
    assert_eq!(
        crash_outcomes(&storage, locations),
        BTreeSet::from([vec![true, true]]),
        "persisting the new file must also persist the rename"
    );
}

#[test]
fn links_and_removals_survive_independently() {
    let storage = MemoryStorage::new(1);
    storage.set_contents("/a/it", b"it").unwrap();
    storage.create_directory(Path::new("/b")).unwrap();
    sync_root(&storage);
    storage.link(Path::new("/a/it"), Path::new("/b/it")).unwrap();
    storage.remove(Path::new("/a/it")).unwrap();
    let recovered = crash_outcomes(&storage, |recovered| (recovered.contents("/a/it"), recovered.contents("/b/it")));
    let contents = || Some(bytes::Bytes::from_static(b"it"));
    assert_eq!(
        recovered,
        BTreeSet::from([(None, None), (contents(), None), (None, contents()), (contents(), contents())])
    );
}

#[test]
fn lost_directory_loses_its_files() {
    let storage = MemoryStorage::new(1);
    storage.create_directory(Path::new("/d")).unwrap();
    let file = create(&storage, "/d/it");
    file.sync().unwrap();
    storage.sync_directory(Path::new("/d")).unwrap();
    assert_eq!(storage.durable_contents("/d/it"), None);
    let recovered =
        crash_outcomes(&storage, |recovered| (recovered.list(Path::new("/d")).is_ok(), recovered.paths().len()));
    assert_eq!(recovered, BTreeSet::from([(false, 0), (true, 1)]));
}

#[test]
fn later_sync_does_not_repair_failed_sync() {
    let mut lost = 0;
    let mut kept = 0;
    let mut torn = 0;
    for seed in crash_seeds() {
        let storage = MemoryStorage::new(seed);
        let file = create_log_file(&storage);
        write(&file, 0, b"synced");
        file.sync().unwrap();
        write(&file, 6, b"doubtful");
        storage.fail_at(storage.operation_count(), Fault::SyncFailure);
        assert!(file.sync().is_err());
        assert_eq!(file.read(0..99).unwrap(), "synceddoubtful", "data must stay readable after a failed sync");
        write(&file, 14, b"later");
        file.sync().unwrap();
        let recovered = storage.crash(seed).contents("/log").unwrap();
        assert_eq!((&recovered[..6], &recovered[14..]), (&b"synced"[..], &b"later"[..]), "seed {seed}");
        match &recovered[6..14] {
            b"doubtful" => kept += 1,
            [0, 0, 0, 0, 0, 0, 0, 0] => lost += 1,
            _ => torn += 1,
        }
    }
    assert!(lost > 0 && kept > 0 && torn > 0, "lost {lost}, kept {kept}, torn {torn}");
}

#[test]
fn rewrite_after_failed_sync_is_durable() {
    for seed in seeds() {
        let storage = MemoryStorage::new(seed);
        let file = create_log_file(&storage);
        write(&file, 0, b"doubtful");
        storage.fail_at(storage.operation_count(), Fault::SyncFailure);
        assert!(file.sync().is_err());
        let storage = storage.kill();
        let file = storage.open(Path::new("/log"), 0).unwrap();
        write(&file, 0, b"doubtful");
        file.sync().unwrap();
        assert_eq!(storage.durable_contents("/log").unwrap(), "doubtful");
        assert_eq!(storage.crash(0).contents("/log").unwrap(), "doubtful", "seed {seed}");
    }
}

#[test]
fn length_is_durable_after_next_successful_sync() {
    for seed in seeds() {
        let storage = MemoryStorage::new(seed);
        let file = create_log_file(&storage);
        write(&file, 0, &[1; 100]);
        file.sync().unwrap();
        file.truncate(40).unwrap();
        storage.fail_at(storage.operation_count(), Fault::SyncFailure);
        assert!(file.sync().is_err());
        file.sync().unwrap();
        assert_eq!(storage.durable_contents("/log").unwrap(), vec![1; 40], "seed {seed}");
        file.extend(60).unwrap();
        storage.fail_at(storage.operation_count(), Fault::SyncFailure);
        assert!(file.sync().is_err());
        file.sync().unwrap();
        assert_eq!(storage.durable_contents("/log").unwrap().len(), 60, "seed {seed}");
    }
}

#[test]
fn process_crash_keeps_data_and_invalidates_handles() {
    let storage = MemoryStorage::new(1);
    let file = create(&storage, "/log");
    write(&file, 0, b"written");
    let restarted = storage.kill();
    assert_eq!(restarted.boot_id(), storage.boot_id());
    assert!(file.len().is_err() && storage.list(Path::new("/")).is_err());
    assert_eq!(restarted.contents("/log").unwrap(), "written");
    assert_eq!(restarted.durable_contents("/log"), None);
    let lost = (0..400).any(|seed| restarted.crash(seed).contents("/log").is_none());
    assert!(lost, "a process crash must not make unsynced data durable");
}

#[test]
fn power_loss_changes_boot_id_and_invalidates_handles() {
    let storage = MemoryStorage::new(1);
    let file = create_log_file(&storage);
    let restarted = storage.crash(3);
    assert_ne!(restarted.boot_id(), storage.boot_id());
    assert_ne!(restarted.crash(3).boot_id(), restarted.boot_id());
    assert!(storage.has_lost_power() && storage.open(Path::new("/log"), 0).is_err());
    let errors = [file.write(0, &[]).err(), file.sync().err(), file.read(0..1).err(), file.len().err()];
    for error in errors {
        assert_eq!(error.unwrap().to_string(), "the machine has lost power");
    }
}

#[test]
fn storage_is_usable_after_repeated_crashes() {
    let mut storage = MemoryStorage::new(1);
    for round in 0..20_u8 {
        let file = create(&storage, &format!("/{round}"));
        write(&file, 0, &[round; 50]);
        file.sync().unwrap();
        sync_root(&storage);
        storage = storage.crash(u64::from(round));
        let recovered = dump(&storage);
        assert_eq!(recovered.len(), usize::from(round) + 1);
        assert!(recovered.iter().all(|(path, bytes)| *bytes == vec![path[1..].parse::<u8>().unwrap(); 50]));
    }
}

/// Atomically replaces a checkpoint `versions` times through a temporary file.
fn replace_checkpoints(storage: &MemoryStorage, versions: u8) -> std::io::Result<()> {
    for version in 1..=versions {
        let file = storage.create(Path::new("/it.tmp"), 0)?;
        file.write(0, &[IoSlice::new(&[version; 600])])?;
        file.sync()?;
        file.rename(Path::new("/it"))?;
        storage.sync_directory(Path::new("/"))?;
    }
    Ok(())
}

#[test]
fn power_loss_can_occur_at_every_operation() {
    let reference = MemoryStorage::new(0);
    reference.record_history();
    replace_checkpoints(&reference, 3).unwrap();
    assert_eq!(reference.operation_count(), 15);
    for crash_point in 0..15 {
        let mut temp_file_outcomes = BTreeSet::new();
        for seed in 0..40 {
            let storage = MemoryStorage::new(0);
            storage.crash_at(crash_point);
            assert!(replace_checkpoints(&storage, 3).is_err());
            assert_eq!(storage.operation_count(), crash_point + 1);
            let recovered = storage.crash(seed);
            // Each replacement takes five operations: create, write, sync, rename and directory sync.
            let completed = u8::try_from(crash_point / 5).unwrap();
            let current = recovered.contents("/it");
            let version = current.as_ref().map_or(0, |bytes| bytes[0]);
            assert!(
                version == completed || (crash_point % 5 == 4 && version == completed + 1),
                "operation {crash_point}, seed {seed}"
            );
            assert!(current.is_none_or(|bytes| bytes == vec![version; 600]), "operation {crash_point}, seed {seed}");
            temp_file_outcomes.insert(recovered.contents("/it.tmp"));
        }
        if crash_point % 5 == 1 {
            assert!(temp_file_outcomes.len() > 4, "the interrupted write should sometimes be torn");
        }
    }
}

#[test]
fn crashes_are_deterministic() {
    let run = |seed: u64| {
        let storage = MemoryStorage::new(seed);
        let file = create_log_file(&storage);
        storage.fail_at(3, Fault::Io);
        let _ = file.write(0, &[IoSlice::new(&[1; 5_000])]);
        let _ = file.write(0, &[IoSlice::new(&[2; 5_000])]);
        storage.fail_at(4, Fault::SyncFailure);
        let _ = file.sync();
        write(&file, 0, &[3; 2_000]);
        let other = create(&storage, "/other");
        drop(other);
        storage
    };
    let first = run(5);
    let second = run(5);
    let mut distinct = BTreeSet::new();
    for seed in 0..50 {
        let recovered = dump(&first.crash(seed));
        assert_eq!(recovered, dump(&second.crash(seed)), "seed {seed}");
        assert_eq!(recovered, dump(&first.crash(seed)), "seed {seed}: repeating a crash must give the same result");
        distinct.insert(recovered);
    }
    assert!(distinct.len() > 10);
    assert!(
        (6..20).any(|seed| dump(&run(seed)) != dump(&first)),
        "the effect of a fault should depend on the storage's seed"
    );
}

proptest! {
    #![proptest_config(crate::support::counts::proptest_config())]

    /// After a crash, each byte must be its synced value, a value written there since the last sync, or zero if the
    /// file grew. The length must be between the shortest and the longest length that the file has had since that sync.
    #[test]
    fn crash_never_invents_bytes(
        steps in prop::collection::vec((0_u8..5, 0_u64..9_000, 1_usize..5_000), 1..24),
        seed in any::<u64>(),
    ) {
        let storage = MemoryStorage::new(seed);
        let file = create_log_file(&storage);
        let mut durable = Vec::new();
        let mut shortest = 0;
        let mut longest = 0;
        // The position, length and fill byte of each change since the last sync.
        let mut unsynced: Vec<(usize, usize, u8)> = Vec::new();
        for (index, (kind, position, count)) in steps.into_iter().enumerate() {
            let len = file.len().unwrap();
            let byte = u8::try_from(index + 1).unwrap();
            match kind {
                0 | 1 => {
                    let position = position.min(len);
                    write(&file, position, &vec![byte; count]);
                    unsynced.push((usize::try_from(position).unwrap(), count, byte));
                }
                2 => {
                    file.truncate(position).unwrap();
                    shortest = shortest.min(position);
                }
                3 => {
                    file.extend(position).unwrap();
                    let count = usize::try_from(position.saturating_sub(len)).unwrap();
                    unsynced.push((usize::try_from(len).unwrap(), count, 0));
                }
                _ => {
                    file.sync().unwrap();
                    durable = file.read(0..u64::MAX).unwrap().to_vec();
                    shortest = len;
                    longest = len;
                    unsynced.clear();
                }
            }
            longest = longest.max(file.len().unwrap());
        }
        let recovered = storage.crash(seed).contents("/log").unwrap();
        prop_assert!(
            (shortest..=longest).contains(&(recovered.len() as u64)),
            "length {} is outside {shortest}..={longest}",
            recovered.len()
        );
        for (position, byte) in recovered.iter().enumerate() {
            let written =
                unsynced.iter().any(|(from, count, b)| b == byte && (*from..from + count).contains(&position));
            let grown = *byte == 0 && (position as u64) >= shortest;
            prop_assert!(written || grown || durable.get(position) == Some(byte), "byte {position} is {byte}");
        }
    }
}

/// Returns fixed seeds with which every outcome of a crash occurs, and then the configured seeds.
fn crash_seeds() -> impl Iterator<Item = u64> {
    (0..50).chain(seeds())
}
