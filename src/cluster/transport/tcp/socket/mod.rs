//! A socket that stays usable after a read or write has timed out.

#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(super) use std::net::TcpStream as Socket;

#[cfg(windows)]
pub(super) use self::windows::Socket;
