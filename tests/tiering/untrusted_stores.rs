//! A directory store that an attacker has prepared.

use std::fs;

use taffrail::tiering::{DirectoryStore, ObjectStore as _, PutCondition};

use crate::support::platform::symlink;
use crate::support::trees::snapshot_directory;

#[test]
fn directory_store_follows_no_links() {
    let root = tempfile::tempdir().unwrap();
    let outside = tempfile::tempdir().unwrap();
    fs::create_dir(outside.path().join("empty")).unwrap();
    fs::write(outside.path().join("lock"), "precious").unwrap();
    let before = snapshot_directory(outside.path());
    symlink(&outside, root.path().join("tier")).unwrap();
    symlink(outside.path().join("lock"), root.path().join("file")).unwrap();
    let store = DirectoryStore::open(&root).unwrap();
    let put = |key| store.put(key, &["new".into()], &PutCondition::Always);
    put("other/object").unwrap();
    for key in ["tier/lock", "file"] {
        store.get(key, None).unwrap_err();
        put(key).unwrap_err();
        store.delete(&[key.to_owned()]).unwrap_err();
    }
    store.list("tier/", None).unwrap_err();
    fs::remove_dir_all(root.path().join(".staging")).unwrap();
    symlink(&outside, root.path().join(".staging")).unwrap();
    put("other/object").unwrap_err();
    assert_eq!(snapshot_directory(outside.path()), before);
}

#[test]
fn huge_sparse_object_is_not_read_into_memory() {
    let root = tempfile::tempdir().unwrap();
    fs::File::create(root.path().join("metadata")).unwrap().set_len(1 << 40).unwrap();
    let error = DirectoryStore::open(&root).unwrap().get("metadata", None).unwrap_err();
    assert!(error.to_string().contains("larger than any"), "{error}");
}
