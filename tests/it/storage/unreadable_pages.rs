//! Reads of pages that would raise `SIGBUS` if they were accessed through a memory map.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use taffrail::storage::{FileStorage, Storage};

const BLOCK_BYTES: usize = 4096;

#[test]
fn read_is_short_after_another_program_truncates_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    fs::write(&path, vec![1; 3 << 20]).unwrap();
    let file = FileStorage::new().open(&path, 0).unwrap();
    fs::File::options().write(true).open(&path).unwrap().set_len(2 << 20).unwrap();
    assert_eq!(file.read(0..3 << 20).unwrap().to_vec().len(), 2 << 20);
}

/// Changes each block of a disk image that has the given contents.
fn corrupt_block(image: &Path, contents: &[u8]) {
    let image = fs::File::options().read(true).write(true).open(image).unwrap();
    let mut block = [0; BLOCK_BYTES];
    for position in (0..image.metadata().unwrap().len()).step_by(BLOCK_BYTES) {
        image.read_exact_at(&mut block, position).unwrap();
        if block == contents {
            image.write_all_at(b"corrupt", position).unwrap();
        }
    }
}

fn evict(path: &Path) {
    let file = fs::File::open(path).unwrap();
    let status = Command::new("dd").args(["iflag=nocache", "count=0", "status=none"]).stdin(file).status();
    assert!(status.unwrap().success());
}

#[test]
#[ignore = "needs the btrfs mount of `.ci/run disk_full`"]
fn block_that_goes_bad_after_a_read_returns_an_error() {
    let mounts = std::env::var("TAFFRAIL_MOUNTS").unwrap();
    let directory = tempfile::tempdir_in(format!("{mounts}/32")).unwrap();
    let path = directory.path().join("file");
    let block = b"bad!".repeat(BLOCK_BYTES / 4);
    let contents = [vec![1; 40_960], block.clone(), vec![2; 40_960]].concat();
    fs::write(&path, &contents).unwrap();
    let file = FileStorage::new().open(&path, 0).unwrap();
    file.sync().unwrap();
    assert_eq!(file.read(0..u64::MAX).unwrap(), contents);

    corrupt_block(&Path::new(&mounts).join("32.img"), &block);
    file.release_range(0..u64::MAX);
    evict(&path);
    // Outlast the documented time for which a page is assumed to stay in memory.
    std::thread::sleep(Duration::from_millis(20));

    for file in [file, FileStorage::new().open(&path, 0).unwrap()] {
        assert_eq!(file.read(0..40_960).unwrap(), vec![1; 40_960]);
        assert_eq!(file.read(45_056..u64::MAX).unwrap(), vec![2; 40_960]);
        for range in [0..u64::MAX, 40_959..40_961, 45_055..45_057] {
            let error = file.read(range).map(|bytes| bytes.to_vec()).unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::EIO));
        }
    }
}
