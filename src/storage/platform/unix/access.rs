//! Chooses the Unix permissions of new files, and ensures that a user who cannot read a file cannot read its copy
//! either. A *class* of users is the owner, the group or others. To *search* a directory requires its execute bit.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};

use super::location::{Location, Status};
use crate::storage::platform::FileId;

const SET_GROUP_ID: u32 = 0o2000;

/// The rule that chooses the permissions of new files and directories.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CreationMode {
    /// The umask applies. Inside a directory that this storage has locked, such as a log directory, a class of users
    /// that cannot search the parent gets no permissions. Any other new directory is private to its owner.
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

    /// Returns whether the application has named the permissions.
    pub(crate) const fn is_exact(self) -> bool {
        matches!(self, Self::Exact(_))
    }

    /// Creates a file. `denied` holds the classes that [`restrict_entries`] has denied access to the entries of the
    /// file's directory. Only [`Self::Inherited`] uses it.
    pub(crate) fn create_file(self, location: &Location, denied: Classes) -> io::Result<fs::File> {
        match self {
            Self::Inherited => location.create(denied.removed_from(inherited_mode(location)) & 0o666),
            Self::Private => location.create(private_mode(location)? & 0o666),
            Self::Exact(mode) => {
                let file = location.create(mode)?;
                location.set_mode(mode)?;
                Ok(file)
            }
        }
    }

    /// Like [`Self::create_file`], for a directory.
    pub(crate) fn create_directory(self, location: &Location, denied: Classes) -> io::Result<()> {
        match self {
            Self::Inherited if location.is_inside_locked_directory() => {
                location.create_directory(denied.removed_from(inherited_mode(location)))
            }
            Self::Inherited => location.create_directory(0o700),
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

/// An operation that permissions allow or deny. The values are the permission bits of the class *others*.
#[derive(Clone, Copy)]
enum Access {
    ReadFile = 0o4,
    SearchDirectory = 0o1,
    ListDirectory = 0o5,
}

/// A set of classes, stored as all of their permission bits. It never includes the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Classes(u32);

impl Classes {
    pub(crate) const NONE: Self = Self(0);
    const GROUP: Self = Self(0o070);
    const OTHERS: Self = Self(0o007);
    const GROUP_AND_OTHERS: Self = Self(0o077);

    /// Returns the classes to which `mode` does not grant `access`.
    fn lacking(access: Access, mode: u32) -> Self {
        let mut classes = Self::NONE;
        for (class, needed) in [(Self::GROUP, (access as u32) << 3), (Self::OTHERS, access as u32)] {
            if mode & needed != needed {
                classes.insert(class);
            }
        }
        classes
    }

    const fn insert(&mut self, other: Self) {
        self.0 |= other.0;
    }

    const fn except(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    const fn have_permissions_in(self, mode: u32) -> bool {
        mode & self.0 != 0
    }

    /// Returns `mode` without any permissions for these classes.
    const fn removed_from(self, mode: u32) -> u32 {
        mode & !self.0
    }
}

/// Returns the mode of a new entry under [`CreationMode::Inherited`], before the umask applies.
fn inherited_mode(location: &Location) -> u32 {
    const UNRESTRICTED: u32 = 0o777;
    if !location.is_inside_locked_directory() {
        return UNRESTRICTED;
    }
    // If the parent cannot be inspected, creating the entry fails too, and reports the error.
    let Ok(parent) = location.parent().status() else { return UNRESTRICTED };
    if parent.owner != rustix::process::geteuid().as_raw() {
        // Under `sudo`, for example, the new entry belongs to root. The parent's owner can then read it only through
        // the permissions of the group or others.
        return UNRESTRICTED;
    }
    Classes::lacking(Access::SearchDirectory, parent.mode).removed_from(UNRESTRICTED)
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
            // A user may now be in the copy's group but not in the source's, or the reverse. The group and others
            // therefore get only the permissions that both had: 0o664 becomes 0o644, and 0o640 becomes 0o600.
            let common = mode & (mode >> 3) & Classes::OTHERS.0;
            mode = Classes::GROUP_AND_OTHERS.removed_from(mode) | (common << 3) | common;
        }
    }
    copy.set_permissions(fs::Permissions::from_mode(mode))
}

/// Denies everyone but the owner access to a directory and its files. Returns whether the directory had allowed any.
pub(crate) fn make_private(directory: &Location) -> io::Result<bool> {
    let mode = directory.status()?.mode;
    if !Classes::GROUP_AND_OTHERS.have_permissions_in(mode) {
        return Ok(false);
    }
    directory.set_mode(Classes::GROUP_AND_OTHERS.removed_from(mode))?;
    deny_entries(directory, Classes::GROUP_AND_OTHERS)?;
    Ok(true)
}

/// Takes the permissions of `denied` from those entries of `directory` that belong to this user.
fn deny_entries(directory: &Location, denied: Classes) -> io::Result<()> {
    let user = rustix::process::geteuid();
    for name in directory.names()? {
        let entry = directory.join(name);
        // Skip hard and symbolic links. Changing their mode could also change a file outside this directory.
        if let Ok(status) = entry.status()
            && (status.is_directory || status.links == 1)
            && !entry.is_symlink()
            && (user.is_root() || status.owner == user.as_raw())
        {
            entry.set_mode(denied.removed_from(status.mode))?;
        }
    }
    Ok(())
}

/// Denies the users who cannot read `source` access to the entries of `directory`, which is to hold a copy of `source`.
/// The permissions of `directory` itself do not change. A source of `None` counts as readable only by its owner.
///
/// Returns the classes that must get no access to new entries either. They include `already_denied`, which is the
/// result of the previous call for this directory.
pub(crate) fn restrict_entries(
    directory: &Location,
    source: Option<&Location>,
    already_denied: Classes,
) -> io::Result<Classes> {
    let status = directory.status()?;
    let cannot_read_source = match source {
        Some(source) => classes_to_deny(directory, &status, source, &source.status()?)?,
        None => Classes::GROUP_AND_OTHERS,
    };
    let mut denied = cannot_read_source.except(exempt_classes(status.mode));
    denied.insert(already_denied);
    if denied != already_denied {
        deny_entries(directory, denied)?;
    }
    Ok(denied)
}

/// Returns the classes whose permissions [`restrict_entries`] leaves alone in a directory with `directory_mode`.
fn exempt_classes(directory_mode: u32) -> Classes {
    // A class that cannot search the directory cannot reach its entries anyway.
    let mut exempt = Classes::lacking(Access::SearchDirectory, directory_mode);
    if is_meant_for_group(directory_mode) {
        exempt.insert(Classes::GROUP);
    }
    exempt
}

/// Returns whether the user who supplied a directory has chosen to leave access to its group: the directory has the
/// set-group-id bit, or is closed to others, as with 0o750. The mode 0o755 shows no such choice, because it results
/// from the usual umask.
fn is_meant_for_group(directory_mode: u32) -> bool {
    let is_closed_to_others = !Classes::OTHERS.have_permissions_in(directory_mode);
    directory_mode & SET_GROUP_ID != 0 || is_closed_to_others
}

/// Fails if a hard link to `file`, which shares its permissions, would give access to a class in `denied`.
pub(crate) fn check_linkable(file: &Location, denied: Classes) -> io::Result<()> {
    if denied != Classes::NONE && denied.have_permissions_in(file.status()?.mode) {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, "a link would let more users read the file"));
    }
    Ok(())
}

/// Denies the users who cannot read `source` access to `copy`, by changing the permissions of `copy` itself. Implements
/// [`Storage::restrict_access`](crate::storage::Storage::restrict_access).
pub(crate) fn restrict(copy: &Location, source: &Location) -> io::Result<()> {
    let source_status = source.status()?;
    let copy_status = copy.status()?;
    let denied = classes_to_deny(copy, &copy_status, source, &source_status)?;
    if !denied.have_permissions_in(copy_status.mode) {
        return Ok(());
    }
    copy.set_mode(denied.removed_from(copy_status.mode))?;
    // A copy of a file in the same directory is taken to be its replacement. Under `sudo`, the copy belongs to root, so
    // the source's owner may just have lost access to it. Give the copy to that owner.
    let are_files = !source_status.is_directory && !copy_status.is_directory;
    let is_root_copying_for_user = copy_status.owner != source_status.owner && rustix::process::geteuid().is_root();
    if are_files && is_root_copying_for_user && copy.parent().id()? == source.parent().id()? {
        fchown(copy.open_read_only()?, Some(source_status.owner), None)?;
    }
    Ok(())
}

/// Returns the classes of `copy` in which some user may be unable to reach or read `source`.
fn classes_to_deny(
    copy: &Location,
    copy_status: &Status,
    source: &Location,
    source_status: &Status,
) -> io::Result<Classes> {
    let mut denied = denied_by_source(source, source_status, copy_status)?;

    // Also deny the users who cannot search a directory above the source. Skip the directories that are above the copy
    // too, because they already keep those users from reaching the copy.
    //
    // For example, `/home/a` has the mode 0o700, so only its owner can read `/home/a/log/x`, whatever mode that file
    // has. A copy at `/backup/x` must deny the group and others. A copy at `/home/a/backup/x` need not.
    //
    // The copy's directory and all higher ones would be skipped, so for files the walk ends there. This saves system
    // calls in the frequent case of a file that is copied within its directory.
    let are_files = !source_status.is_directory && !copy_status.is_directory;
    let copy_directory = if are_files { Some(copy.parent().id()?) } else { None };
    let is_above_copy = |id| ancestors(copy, copy_status, None).iter().any(|ancestor| ancestor.id == id);
    for ancestor in ancestors(source, source_status, copy_directory) {
        let classes = denied_classes(Access::SearchDirectory, &ancestor, copy_status);
        if classes.have_permissions_in(copy_status.mode) && !is_above_copy(ancestor.id) {
            denied.insert(classes);
        }
    }
    Ok(denied)
}

/// Returns the classes of `copy` in which some user may be unable to read `source`, or one of the files in it.
fn denied_by_source(source: &Location, source_status: &Status, copy: &Status) -> io::Result<Classes> {
    if !source_status.is_directory {
        return Ok(denied_classes(Access::ReadFile, source_status, copy));
    }
    let mut denied = denied_classes(Access::ListDirectory, source_status, copy);
    for name in source.names()? {
        // An entry that cannot be inspected cannot be copied either.
        if let Ok(file) = source.join(name).status()
            && !file.is_directory
        {
            denied.insert(denied_classes(Access::ReadFile, &file, copy));
        }
    }
    Ok(denied)
}

/// Returns the classes of `copy` in which some user may lack `access` to `source`.
///
/// For example, a source with the mode 0o640 denies reading to others. If the copy has the same group, only others are
/// returned. If it has another group, that group is returned too.
fn denied_classes(access: Access, source: &Status, copy: &Status) -> Classes {
    match Classes::lacking(access, source.mode) {
        Classes::NONE => Classes::NONE,
        // The copy's group keeps its access only if it is also the source's group. Members of a different group count
        // as *others* for the source.
        Classes::OTHERS if source.group == copy.group => Classes::OTHERS,
        _ => Classes::GROUP_AND_OTHERS,
    }
}

/// Returns the directories above `location`, nearest first, as far up as this process may search. If `limit` is one of
/// them, it and all higher ones are omitted.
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
