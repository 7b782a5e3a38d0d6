//! Reads and writes at a position, which have different names on Unix and Windows.

#[cfg(unix)]
pub(crate) use std::os::unix::fs::FileExt;

#[cfg(windows)]
pub(crate) trait FileExt: std::os::windows::fs::FileExt {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> std::io::Result<usize> {
        self.seek_read(buffer, position)
    }

    fn read_exact_at(&self, buffer: &mut [u8], position: u64) -> std::io::Result<()> {
        let count = self.seek_read(buffer, position)?;
        if count == buffer.len() { Ok(()) } else { Err(std::io::ErrorKind::UnexpectedEof.into()) }
    }

    fn write_all_at(&self, bytes: &[u8], position: u64) -> std::io::Result<()> {
        let count = self.seek_write(bytes, position)?;
        if count == bytes.len() { Ok(()) } else { Err(std::io::ErrorKind::WriteZero.into()) }
    }
}

#[cfg(windows)]
impl FileExt for std::fs::File {}
