//! Safe wrappers for the Windows calls that the standard library lacks.
#![allow(unsafe_code)] // required for calling Windows

use std::os::windows::io::{AsRawHandle, FromRawHandle, OwnedHandle};
use std::ptr::{null, null_mut};
use std::{fs, io};

use windows_sys::Win32::Foundation::{
    ERROR_ALREADY_EXISTS, ERROR_SUCCESS, FILETIME, GENERIC_WRITE, INVALID_HANDLE_VALUE, NTSTATUS, STATUS_DELETE_PENDING,
};
use windows_sys::Win32::Storage::FileSystem::{
    BY_HANDLE_FILE_INFORMATION, FILE_DISPOSITION_FLAG_DELETE, FILE_DISPOSITION_FLAG_IGNORE_READONLY_ATTRIBUTE,
    FILE_DISPOSITION_FLAG_POSIX_SEMANTICS, FILE_DISPOSITION_INFO_EX, FILE_SHARE_DELETE, FILE_SHARE_READ,
    FILE_SHARE_WRITE, FileDispositionInfoEx, GetFileInformationByHandle, LOCKFILE_EXCLUSIVE_LOCK,
    LOCKFILE_FAIL_IMMEDIATELY, LockFileEx, ReOpenFile, SYNCHRONIZE, SetFileInformationByHandle, UnlockFile,
};
use windows_sys::Win32::System::IO::OVERLAPPED;
use windows_sys::Win32::System::Registry::{
    HKEY_LOCAL_MACHINE, KEY_QUERY_VALUE, RRF_RT_REG_DWORD, RegCloseKey, RegGetValueW, RegOpenKeyExW, RegQueryInfoKeyW,
};
use windows_sys::Win32::System::Threading::{CreateEventW, OpenEventW};

use crate::storage::LockMode;

/// The size of a `DWORD`.
const DWORD_BYTES: u32 = 4;

#[link(name = "ntdll")]
unsafe extern "system" {
    safe fn RtlGetLastNtStatus() -> NTSTATUS;
}

pub(super) fn has_code(error: &io::Error, code: u32) -> bool {
    error.raw_os_error() == Some(code.cast_signed())
}

/// Returns whether the thread's last failed call met a file that is deleted, but still open. The error code for that is
/// the same as for missing permissions.
pub(super) fn was_delete_pending() -> bool {
    RtlGetLastNtStatus() == STATUS_DELETE_PENDING
}

pub(super) fn file_information(file: &fs::File) -> io::Result<BY_HANDLE_FILE_INFORMATION> {
    let mut information = BY_HANDLE_FILE_INFORMATION::default();
    // SAFETY: `file` keeps the handle open, and `information` is valid for writes.
    check(unsafe { GetFileInformationByHandle(file.as_raw_handle(), &raw mut information) })?;
    Ok(information)
}

pub(super) fn reopen_for_writing(file: &fs::File) -> io::Result<fs::File> {
    let sharing = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    // SAFETY: `file` keeps the handle open.
    let handle = unsafe { ReOpenFile(file.as_raw_handle(), GENERIC_WRITE, sharing, 0) };
    if handle == INVALID_HANDLE_VALUE {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the handle is open, and has no other owner.
    Ok(unsafe { fs::File::from_raw_handle(handle) })
}

/// Frees the file's name when `file` is closed, even if other handles stay open. Needs NTFS and Windows 10 1809.
pub(super) fn unlink(file: &fs::File) -> io::Result<()> {
    let information = FILE_DISPOSITION_INFO_EX {
        Flags: FILE_DISPOSITION_FLAG_DELETE
            | FILE_DISPOSITION_FLAG_POSIX_SEMANTICS
            | FILE_DISPOSITION_FLAG_IGNORE_READONLY_ATTRIBUTE,
    };
    let pointer = (&raw const information).cast();
    // SAFETY: `file` keeps the handle open. The structure is the one for this class, and consists of one `DWORD`.
    check(unsafe { SetFileInformationByHandle(file.as_raw_handle(), FileDispositionInfoEx, pointer, DWORD_BYTES) })
}

/// Locks one byte without waiting.
pub(super) fn lock_byte(file: &fs::File, position: u32, mode: LockMode) -> io::Result<()> {
    let flags = match mode {
        LockMode::Exclusive => LOCKFILE_FAIL_IMMEDIATELY | LOCKFILE_EXCLUSIVE_LOCK,
        LockMode::Shared => LOCKFILE_FAIL_IMMEDIATELY,
    };
    let mut start = OVERLAPPED::default();
    start.Anonymous.Anonymous.Offset = position;
    // SAFETY: `file` keeps the handle open. All handles here are synchronous, so `start` is not used after the call.
    check(unsafe { LockFileEx(file.as_raw_handle(), flags, 0, 1, 0, &raw mut start) })
}

pub(super) fn unlock_byte(file: &fs::File, position: u32) -> io::Result<()> {
    // SAFETY: `file` keeps the handle open.
    check(unsafe { UnlockFile(file.as_raw_handle(), position, 0, 1, 0) })
}

/// Creates or opens a named event, and returns whether it existed. It exists until its last handle is closed.
pub(super) fn create_event(name: &str) -> io::Result<(OwnedHandle, bool)> {
    let name = to_wide(name);
    // SAFETY: `name` ends with a zero, and the attributes are optional.
    let handle = unsafe { CreateEventW(null(), 0, 0, name.as_ptr()) };
    let error = io::Error::last_os_error();
    if handle.is_null() {
        return Err(error);
    }
    // SAFETY: the handle is open, and has no other owner.
    let event = unsafe { OwnedHandle::from_raw_handle(handle) };
    Ok((event, has_code(&error, ERROR_ALREADY_EXISTS)))
}

pub(super) fn open_event(name: &str) -> io::Result<OwnedHandle> {
    let name = to_wide(name);
    // SAFETY: `name` ends with a zero.
    let handle = unsafe { OpenEventW(SYNCHRONIZE, 0, name.as_ptr()) };
    if handle.is_null() {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the handle is open, and has no other owner.
    Ok(unsafe { OwnedHandle::from_raw_handle(handle) })
}

/// Returns the time of the last change to a key in `HKEY_LOCAL_MACHINE`.
pub(super) fn registry_write_time(path: &str) -> Option<FILETIME> {
    let path = to_wide(path);
    let mut key = null_mut();
    // SAFETY: `path` ends with a zero, and `key` is valid for writes.
    let status = unsafe { RegOpenKeyExW(HKEY_LOCAL_MACHINE, path.as_ptr(), 0, KEY_QUERY_VALUE, &raw mut key) };
    if status != ERROR_SUCCESS {
        return None;
    }
    let mut time = FILETIME::default();
    let skip = null_mut();
    // SAFETY: the key is open, `time` is valid for writes, and the other results are optional.
    let status = unsafe {
        RegQueryInfoKeyW(key, null_mut(), skip, null(), skip, skip, skip, skip, skip, skip, skip, &raw mut time)
    };
    // SAFETY: the key is open, and is not used again.
    unsafe { RegCloseKey(key) };
    if status == ERROR_SUCCESS { Some(time) } else { None }
}

/// Reads a `DWORD` from a key in `HKEY_LOCAL_MACHINE`.
pub(super) fn registry_number(path: &str, name: &str) -> Option<u32> {
    let path = to_wide(path);
    let name = to_wide(name);
    let mut value = 0_u32;
    let data = (&raw mut value).cast();
    let mut len = DWORD_BYTES;
    // SAFETY: both strings end with a zero, and `data` is valid for `len` bytes.
    let status = unsafe {
        RegGetValueW(HKEY_LOCAL_MACHINE, path.as_ptr(), name.as_ptr(), RRF_RT_REG_DWORD, null_mut(), data, &raw mut len)
    };
    if status == ERROR_SUCCESS { Some(value) } else { None }
}

fn check(result: i32) -> io::Result<()> {
    if result == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn to_wide(text: &str) -> Vec<u16> {
    text.encode_utf16().chain([0]).collect()
}
