//! Queries the operating system for file system types and the open file limit.
//!
//! Most properties of file systems are known only on Linux. If a query fails, the value is treated as unknown and no
//! error is returned.

use std::fs;

use crate::storage::platform::{FileId, open_file_limit};

const BTRFS: i128 = 0x9123_683e;
const EXT4: i128 = 0x0000_ef53; // also ext2 and ext3
const OVERLAY: i128 = 0x794c_7630;
const TMPFS: i128 = 0x0102_1994;
const XFS: i128 = 0x5846_5342;

/// Linux's `statfs` magic numbers for file systems that store data locally and keep memory maps coherent with writes.
/// Network file systems, FUSE and file systems that have not been checked for this are excluded.
const LOCAL_FILE_SYSTEMS: &[i128] = &[
    BTRFS,
    EXT4,
    OVERLAY,
    TMPFS,
    XFS,
    0xca45_1a4e, // bcachefs
    0x2011_bab0, // exfat
    0xf2f5_2010, // f2fs
    0x0000_482b, // hfsplus
    0x3153_464a, // jfs
    0x0000_4d44, // msdos, vfat
    0x0000_3434, // nilfs2
    0x7366_746e, // ntfs3
    0x8584_58f6, // ramfs
    0x5265_4973, // reiserfs
    0x2fc1_2fc1, // zfs
];

/// Caps the default limit on open files. Each open file may be mapped, and Linux allows 65,530 maps per process by
/// default.
const MAX_DEFAULT_OPEN_FILES: usize = 16_384;

/// Returns half of the process's soft limit on open files, but at least 8 and at most [`MAX_DEFAULT_OPEN_FILES`].
pub(super) fn default_max_open_files() -> usize {
    max_open_files_for(open_file_limit())
}

/// A `soft_limit` of `None` means unlimited.
fn max_open_files_for(soft_limit: Option<u64>) -> usize {
    let limit = match soft_limit {
        Some(limit) => usize::try_from(limit).unwrap_or(usize::MAX),
        None => usize::MAX,
    };
    (limit / 2).clamp(8, MAX_DEFAULT_OPEN_FILES)
}

/// The known properties of a file system. A property that is unknown is `false`.
#[derive(Clone, Copy, Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the properties are independent")]
pub(super) struct FileSystem {
    pub(super) is_local: bool,
    /// Whether overwriting bytes needs no free space.
    pub(super) overwrites_in_place: bool,
    /// Whether the page cache stores a large, aligned write as one unit, which Linux calls a large folio.
    pub(super) has_large_folios: bool,
    /// Whether space that was allocated in one piece is only freed once the file uses none of it.
    pub(super) frees_whole_extents: bool,
}

impl FileSystem {
    /// Describes the file system that contains `file`.
    pub(super) fn of(file: &fs::File) -> Self {
        let Some(f_type) = type_of(file) else { return Self::default() };
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        Self {
            is_local: is_local_type(f_type),
            overwrites_in_place: matches!(f_type, EXT4 | TMPFS | XFS),
            has_large_folios: f_type == EXT4 && ext4_has_large_folios(&release),
            frees_whole_extents: magic_number(f_type) == BTRFS,
        }
    }
}

/// Returns whether `file` is on a local file system, or `None` if its file system is unknown.
pub(super) fn is_local(file: &fs::File) -> Option<bool> {
    type_of(file).map(is_local_type)
}

/// Returns whether a map of a local `file` keeps the descriptor's locks after the descriptor is closed. On an overlay,
/// the map refers to the underlying file instead.
pub(super) fn map_keeps_locks(file: &fs::File) -> bool {
    type_of(file).is_some_and(|f_type| f_type != OVERLAY)
}

/// Returns whether the file system may have changed the id of `file` from `earlier` to `current` while it was closed.
pub(super) fn may_have_renumbered(file: &fs::File, earlier: FileId, current: FileId) -> bool {
    current.device == earlier.device && current.inode != earlier.inode && invents_inode_numbers(file)
}

/// Returns whether the file system of `file` may store no inode numbers. The kernel then makes one up, and forgets it
/// some time after the file has been closed.
#[cfg(not(any(target_os = "macos", target_os = "freebsd")))]
fn invents_inode_numbers(file: &fs::File) -> bool {
    const TYPES: &[i128] = &[
        0xff53_4d42, // cifs
        0x2011_bab0, // exfat
        0x6573_5546, // fuse, virtiofs
        0x0000_4d44, // msdos, vfat
        0xfe53_4d42, // smb2
        0x786f_4256, // vboxsf
    ];
    type_of(file).is_some_and(|f_type| TYPES.contains(&magic_number(f_type)))
}

#[cfg(any(target_os = "macos", target_os = "freebsd"))]
fn invents_inode_numbers(file: &fs::File) -> bool {
    let Ok(stats) = rustix::fs::fstatfs(file) else { return false };
    let name = stats.f_fstypename.map(|character| character.to_ne_bytes()[0]);
    let name = String::from_utf8_lossy(&name);
    ["exfat", "fuse", "msdos", "smbfs"].iter().any(|part| name.contains(part))
}

/// Returns the `statfs` magic number of the file system that contains `file`.
#[cfg(target_os = "linux")]
fn type_of(file: &fs::File) -> Option<i128> {
    let stats = rustix::fs::fstatfs(file).ok()?;
    Some(i128::from(stats.f_type))
}

#[cfg(not(target_os = "linux"))]
const fn type_of(_file: &fs::File) -> Option<i128> {
    None
}

/// Returns whether a Linux release, such as `6.8.0-31-generic`, is at least 6.16.
fn ext4_has_large_folios(release: &str) -> bool {
    let Some((major, rest)) = release.split_once('.') else { return false };
    let Some((minor, _)) = rest.split_once('.') else { return false };
    let major: u32 = major.parse().unwrap_or(0);
    let minor: u32 = minor.parse().unwrap_or(0);
    major > 6 || (major == 6 && minor >= 16)
}

/// The width and sign of `f_type` depend on the target, but a magic number always has 32 bits.
const fn magic_number(f_type: i128) -> i128 {
    f_type & 0xffff_ffff
}

fn is_local_type(f_type: i128) -> bool {
    LOCAL_FILE_SYSTEMS.contains(&magic_number(f_type))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_file_systems_are_local() {
        assert!(is_local_type(0xef53), "ext4");
        assert!(is_local_type(0x5846_5342), "xfs");
        assert!(!is_local_type(0x6969), "nfs");
        assert!(!is_local_type(0x6573_5546), "fuse");
        assert!(!is_local_type(1), "unknown");
        assert!(is_local_type(0x9123_683e_u32.cast_signed().into()), "btrfs is negative on 32-bit targets");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn detects_the_file_system_of_a_file() {
        if let Ok(tmpfs) = fs::File::open("/dev/shm") {
            assert!(FileSystem::of(&tmpfs).is_local);
        }
        assert!(!FileSystem::of(&fs::File::open("/proc").unwrap()).is_local);
    }

    #[test]
    fn large_folios_depend_on_the_release() {
        let releases = ["", "5.19.0", "6.8.0-31-generic", "6.16.0", "7.0.1"];
        assert_eq!(releases.map(ext4_has_large_folios), [false, false, false, true, true]);
    }

    #[test]
    fn default_limit_is_half_the_soft_limit_within_bounds() {
        assert_eq!([Some(3), Some(1024), Some(1 << 20), None].map(max_open_files_for), [8, 512, 16_384, 16_384]);
    }
}
