//! A store and a log do not know each other's permissions, so copies between them are private.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use taffrail::Log;
use taffrail::tiering::{DirectoryStore, ObjectStore as _, PutCondition, RestoreMode};

use crate::support::platform::unpack;
use crate::support::repository;

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o777
}

#[test]
fn objects_are_private_unless_the_directory_is_shared_with_a_group() {
    for (root_mode, mask) in [(0o755, 0o700), (0o2775, 0o770)] {
        let root = tempfile::tempdir().unwrap();
        fs::set_permissions(&root, fs::Permissions::from_mode(root_mode)).unwrap();
        fs::write(root.path().join("ordinary"), "").unwrap();
        DirectoryStore::open(&root).unwrap().put("a/b", &["secret".into()], &PutCondition::Always).unwrap();
        assert_eq!(mode(&root.path().join("a/b")), mode(&root.path().join("ordinary")) & mask);
    }
}

#[test]
fn log_that_is_restored_from_a_store_is_private() {
    let bucket = tempfile::tempdir().unwrap();
    unpack(repository().join("tests/data/bucket-0.1.tar.gz"), &bucket);
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("data");
    let store = Arc::new(DirectoryStore::open(&bucket).unwrap());
    Log::builder(&path).object_store(store).restore_from_store(RestoreMode::Rehearsal).unwrap();
    assert_eq!(mode(&path), 0o700);
}
