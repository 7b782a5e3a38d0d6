//! Chooses the Unix permissions of new files, and ensures that a user who cannot read a file cannot read its copy
//! either. A *class* of users is the owner, the group or others. To *search* a directory requires its execute bit.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};

use super::location::{Location, Status};
use crate::storage::platform::FileId;

const GROUP: u32 = 0o070;
const OTHERS: u32 = 0o007;
const SET_GROUP_ID: u32 = 0o2000;
/// Permission bits of the class *others*. Those of the group are three bits higher.
const READ: u32 = 0o4;
const SEARCH: u32 = 0o1;

/// The rule that chooses the permissions of new files and directories.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CreationMode {
    /// The umask applies. Inside a directory that this storage has locked, such as a log directory, a class of users
    /// that cannot search the parent gets no permissions.
    Inherited,
    /// Files get exactly these permissions. Directories can also be searched by those who can read them.
    Exact(u32),
    /// The umask applies. Others get no permissions, and the group only if the parent has the set-group-id bit.
    Private,
}

impl CreationMode {
    pub(crate) const fn exact(mode: u32) -> Self {
        Self::Exact(mode)
    }

    pub(crate) const fn private() -> Self {
        Self::Private
    }

    pub(crate) fn create_file(self, location: &Location) -> io::Result<fs::File> {
        match self {
            Self::Inherited => location.create(inherited_mode(location) & 0o666),
            Self::Private => location.create(private_mode(location)? & 0o666),
            Self::Exact(mode) => {
                let file = location.create(mode)?;
                location.set_mode(mode)?;
                Ok(file)
            }
        }
    }

    pub(crate) fn create_directory(self, location: &Location) -> io::Result<()> {
        match self {
            Self::Inherited => location.create_directory(inherited_mode(location)),
            Self::Private => location.create_directory(private_mode(location)?),
            Self::Exact(file_mode) => {
                // Each class's search bit is two bits below its read bit.
                let search_bits = (file_mode & 0o444) >> 2;
                let mode = file_mode | search_bits;
                location.create_directory(mode)?;
                // Keep the set-group-id bit, which comes from the parent.
                let special_bits = location.status()?.mode & !0o777;
                location.set_mode(special_bits | mode)
            }
        }
    }
}

fn inherited_mode(location: &Location) -> u32 {
    let mut mode = 0o777;
    // If the parent cannot be inspected, creating an entry in it fails too. If it belongs to another user, as under
    // `sudo`, that user must still be able to read the new file.
    if location.is_inside_open_directory()
        && let Ok(parent) = location.parent().status()
        && parent.owner == rustix::process::geteuid().as_raw()
    {
        if parent.mode & (SEARCH << 3) == 0 {
            mode &= !GROUP;
        }
        if parent.mode & SEARCH == 0 {
            mode &= !OTHERS;
        }
    }
    mode
}

fn private_mode(location: &Location) -> io::Result<u32> {
    let is_shared = location.parent().status()?.mode & SET_GROUP_ID != 0;
    Ok(if is_shared { 0o770 } else { 0o700 })
}

/// Gives `copy` the permissions of the file that it will replace, as far as they grant nothing new. The copy may have
/// another owner, so it never gets bits such as set-user-id.
pub(crate) fn copy_permissions(copy: &fs::File, source: &fs::File) -> io::Result<()> {
    let source = source.metadata()?;
    let mut mode = source.mode() & 0o777;
    if copy.metadata()?.gid() != source.gid() {
        let changed = fchown(copy, None, Some(source.gid()));
        if changed.is_err() {
            // With another group, both classes keep only what both had.
            let common = mode & (mode >> 3) & OTHERS;
            mode = (mode & !(GROUP | OTHERS)) | (common << 3) | common;
        }
    }
    copy.set_permissions(fs::Permissions::from_mode(mode))
}

/// Denies everyone but the owner access to a directory and its files. Returns whether the directory had allowed any.
pub(crate) fn make_private(directory: &Location) -> io::Result<bool> {
    let mode = directory.status()?.mode;
    if mode & (GROUP | OTHERS) == 0 {
        return Ok(false);
    }
    directory.set_mode(mode & !(GROUP | OTHERS))?;
    for name in directory.names()? {
        let file = directory.join(name);
        // A link shares its permissions with a file that may belong to someone else.
        if let Ok(status) = file.status()
            && status.links == 1
            && !file.is_symlink()
        {
            file.set_mode(status.mode & !(GROUP | OTHERS))?;
        }
    }
    Ok(true)
}

/// Implements [`Storage::restrict_access`](crate::storage::Storage::restrict_access).
pub(crate) fn restrict(copy: &Location, source: &Location) -> io::Result<()> {
    let source_status = source.status()?;
    let copy_status = copy.status()?;
    let mut denied = denied_by_source(source, &source_status, copy_status.group)?;

    // Also deny the users who cannot search a directory above the source. Skip the directories that are above the copy
    // too, because they already keep those users from reaching the copy.
    let mut copy_directory = None;
    if !source_status.is_directory && !copy_status.is_directory {
        copy_directory = Some(copy.parent().id()?);
    }
    let are_siblings = copy_directory.is_some() && copy_directory == Some(source.parent().id()?);
    for ancestor in ancestors(source, &source_status, copy_directory) {
        let denied_by_ancestor = denied_classes(&ancestor, SEARCH, copy_status.group);
        if copy_status.mode & denied_by_ancestor == 0 {
            continue;
        }
        let is_shared = ancestors(copy, &copy_status, None).iter().any(|other| other.id == ancestor.id);
        if !is_shared {
            denied |= denied_by_ancestor;
        }
    }

    if copy_status.mode & denied == 0 {
        return Ok(());
    }
    copy.set_mode(copy_status.mode & !denied)?;
    // Under `sudo`, the owner of a file must still be able to read its replacement.
    if are_siblings && copy_status.owner != source_status.owner && rustix::process::geteuid().is_root() {
        fchown(copy.open_read_only()?, Some(source_status.owner), None)?;
    }
    Ok(())
}

/// Returns all permission bits of the classes of users that cannot read `source` or, if it is a directory, one of its
/// files.
fn denied_by_source(source: &Location, source_status: &Status, copy_group: u32) -> io::Result<u32> {
    if !source_status.is_directory {
        return Ok(denied_classes(source_status, READ, copy_group));
    }
    let mut denied = denied_classes(source_status, READ | SEARCH, copy_group);
    for name in source.names()? {
        // An entry that cannot be inspected cannot be copied either.
        if let Ok(file) = source.join(name).status()
            && !file.is_directory
        {
            denied |= denied_classes(&file, READ, copy_group);
        }
    }
    Ok(denied)
}

/// Returns all permission bits of the classes of users that lack the `needed` permissions for a source.
fn denied_classes(source: &Status, needed: u32, copy_group: u32) -> u32 {
    let allows_others = source.mode & needed == needed;
    let allows_group = (source.mode >> 3) & needed == needed;
    match (allows_group, allows_others) {
        (true, true) => 0,
        // The copy's group keeps its access only if it is also the source's group. Members of a different group count
        // as *others* for the source.
        (true, false) if source.group == copy_group => OTHERS,
        _ => GROUP | OTHERS,
    }
}

/// Returns the directories above `location`, as far up as this process may search. Stops below `limit`.
fn ancestors(location: &Location, status: &Status, limit: Option<FileId>) -> Vec<Status> {
    let mut ancestors: Vec<Status> = Vec::new();
    let mut next = if status.is_directory { location.join("..") } else { location.parent() };
    while let Ok(ancestor) = next.status() {
        // The root directory is its own parent.
        let is_past_root = ancestors.last().is_some_and(|last| last.id == ancestor.id);
        if is_past_root || limit == Some(ancestor.id) {
            break;
        }
        ancestors.push(ancestor);
        next = next.join("..");
    }
    ancestors
}
