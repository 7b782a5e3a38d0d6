//! Queries the operating system for file system types, the open file limit and the boot id.
//!
//! These are read from `/proc` on Linux and are unknown elsewhere. Input that cannot be parsed is treated as unknown,
//! never as an error.

use std::fs;
use std::path::{Path, PathBuf};

/// File systems that store data locally and keep memory maps coherent with writes. Network file systems, FUSE and
/// anything unreviewed are excluded.
const LOCAL_FILE_SYSTEMS: &[&str] = &[
    "bcachefs", "btrfs", "exfat", "ext2", "ext3", "ext4", "f2fs", "hfsplus", "jfs", "msdos", "nilfs2", "ntfs3",
    "overlay", "ramfs", "reiserfs", "tmpfs", "vfat", "xfs", "zfs",
];

/// The default limit on open files if the process's limit is unknown.
const FALLBACK_OPEN_FILES: usize = 512;

/// Caps the default limit. Each open file may be mapped, and Linux allows 65,530 maps per process by default.
const MAX_DEFAULT_OPEN_FILES: usize = 16_384;

/// Returns half of the process's soft limit on open files, within fixed bounds.
pub(super) fn default_max_open_files() -> usize {
    let limit = fs::read_to_string("/proc/self/limits").ok().and_then(|text| parse_soft_limit(&text));
    limit.map_or(FALLBACK_OPEN_FILES, |limit| (limit / 2).clamp(8, MAX_DEFAULT_OPEN_FILES))
}

/// Returns whether `path` is on a known local file system.
pub(super) fn is_local(path: &Path) -> bool {
    let Ok(path) = fs::canonicalize(path) else { return false };
    let Ok(mounts) = fs::read_to_string("/proc/self/mountinfo") else { return false };
    file_system_type(&mounts, &path).is_some_and(|kind| LOCAL_FILE_SYSTEMS.contains(&kind))
}

pub(super) fn boot_id() -> Option<String> {
    let id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim().to_owned()).filter(|id| !id.is_empty())
}

/// Extracts the soft limit on open files from the contents of `/proc/self/limits`.
fn parse_soft_limit(limits: &str) -> Option<usize> {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    match line.split_ascii_whitespace().next()? {
        "unlimited" => Some(usize::MAX),
        number => number.parse().ok(),
    }
}

/// Returns the type of the file system containing `path`, given the contents of `/proc/self/mountinfo`. The longest
/// matching mount point wins, and among stacked mounts the last.
fn file_system_type<'a>(mountinfo: &'a str, path: &Path) -> Option<&'a str> {
    let mounts = mountinfo.lines().filter_map(parse_mount).filter(|(mount_point, _)| path.starts_with(mount_point));
    mounts.max_by_key(|(mount_point, _)| mount_point.components().count()).map(|(_, kind)| kind)
}

/// Extracts the mount point and file system type from a line such as
/// `36 35 98:0 /mnt1 /mnt2 rw,noatime master:1 - ext3 /dev/root rw,errors=continue`.
fn parse_mount(line: &str) -> Option<(PathBuf, &str)> {
    let (mount, system) = line.split_once(" - ")?;
    let mount_point = mount.split(' ').nth(4)?;
    Some((PathBuf::from(unescape(mount_point)), system.split(' ').next()?))
}

/// Decodes the kernel's octal escapes for whitespace and backslashes.
fn unescape(text: &str) -> String {
    [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")]
        .iter()
        .fold(text.to_owned(), |text, (escape, plain)| text.replace(escape, plain))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
27 1 254:0 / / rw,relatime - ext4 /dev/vda rw,discard
31 27 0:30 / /srv rw - nfs4 server:/export rw
32 31 0:31 / /srv/fast\\040disk rw shared:7 master:2 - xfs /dev/sdb rw
33 31 0:32 / /srv/over rw - xfs /dev/sdc rw
34 33 0:33 / /srv/over rw - fuse.sshfs me@there: rw
35 27 0:34 / /odd rw - somethingfs none rw
a line of nonsense
";

    #[test]
    fn longest_mount_point_determines_file_system() {
        let kind = |path: &str| file_system_type(MOUNTS, Path::new(path));
        assert_eq!(kind("/var/log"), Some("ext4"));
        assert_eq!(kind("/srv/a/b"), Some("nfs4"));
        assert_eq!(kind("/srvx"), Some("ext4"));
        assert_eq!(kind("/srv/fast disk/a"), Some("xfs"));
        assert_eq!(kind("/srv/over/a"), Some("fuse.sshfs"));
        assert_eq!(file_system_type("", Path::new("/a")), None);
    }

    #[test]
    fn only_known_file_systems_are_local() {
        for (path, local) in [("/var", true), ("/srv", false), ("/srv/over", false), ("/odd", false)] {
            let kind = file_system_type(MOUNTS, Path::new(path));
            assert_eq!(kind.is_some_and(|kind| LOCAL_FILE_SYSTEMS.contains(&kind)), local, "{path}");
        }
    }

    #[test]
    fn parses_soft_limit() {
        let limits = "Limit                     Soft Limit           Hard Limit           Units     \n\
                      Max processes             95948                95948                processes \n\
                      Max open files            1024                 524288               files     \n";
        assert_eq!(parse_soft_limit(limits), Some(1024));
        assert_eq!(parse_soft_limit("Max open files            unlimited  unlimited files"), Some(usize::MAX));
        assert_eq!(parse_soft_limit("Max processes 3 3 processes"), None);
    }
}
