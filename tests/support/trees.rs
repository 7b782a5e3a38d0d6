//! Snapshots of directory trees, for byte-for-byte comparison.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use taffrail::storage::MemoryStorage;

/// Maps each path to the file's contents, or to `None` for a directory.
pub(crate) type Tree = BTreeMap<PathBuf, Option<Vec<u8>>>;

/// Returns a snapshot of a directory on the real file system.
pub(crate) fn snapshot_directory(directory: &Path) -> Tree {
    let mut tree = Tree::new();
    collect_entries(directory, &mut tree);
    tree
}

fn collect_entries(directory: &Path, tree: &mut Tree) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect_entries(&path, tree);
            tree.insert(path, None);
        } else {
            let bytes = fs::read(&path).unwrap();
            tree.insert(path, Some(bytes));
        }
    }
}

/// Returns a snapshot of every file in `storage`.
pub(crate) fn snapshot_storage(storage: &MemoryStorage) -> Tree {
    let bytes = |path: &PathBuf| storage.contents(path).map(Vec::from);
    storage.paths().into_iter().map(|path| (path.clone(), bytes(&path))).collect()
}

/// Copies a directory recursively.
pub(crate) fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_tree(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}

/// Overwrites the files below `directory` with those of `copy`, and keeps the files that `copy` lacks.
pub(crate) fn copy_over(copy: &MemoryStorage, storage: &MemoryStorage, directory: &str) {
    for path in copy.paths() {
        let is_selected = Path::new("/").join(&path).starts_with(directory);
        if is_selected && let Some(bytes) = copy.contents(&path) {
            storage.set_contents(&path, &bytes).unwrap();
        }
    }
}
