//! A checksum for Kafka's checkpoint files, which have no field for one.
//!
//! Kafka ignores whitespace at the end of an entry. The last entry is therefore followed by the CRC-32 (IEEE) of all
//! preceding bytes as 32 characters, most significant bit first: a space for 0 and a tab for 1. Unlike a checksum in a
//! second file, this one is replaced atomically with the entries, and disappears if another program rewrites them.

const CHECKSUM_CHARS: usize = 32;

/// Adds the checksum to the text of a checkpoint. A checkpoint without entries has no line to attach the checksum to,
/// so it becomes an empty file, which also parses as having no entries.
pub(crate) fn add(text: &str) -> Vec<u8> {
    // The first two lines are the version and the entry count.
    if text.lines().nth(2).is_none() {
        return Vec::new();
    }
    let content = text.trim_end().as_bytes();
    [content, &encode(content), b"\n"].concat()
}

/// Returns `false` if the file has a checksum that does not match.
pub(super) fn is_valid(bytes: &[u8]) -> bool {
    split(bytes).is_none_or(|(content, stored)| *stored == encode(content))
}

pub(crate) fn is_present(bytes: &[u8]) -> bool {
    split(bytes).is_some()
}

/// Returns the content of a file and its checksum, if it has one.
fn split(bytes: &[u8]) -> Option<(&[u8], &[u8; CHECKSUM_CHARS])> {
    let (content, stored) = bytes.strip_suffix(b"\n")?.split_last_chunk::<CHECKSUM_CHARS>()?;
    // Decide whether there is a checksum without looking at its first character. A flipped bit can turn a space there
    // into the digit 0, which multiplies the preceding offset by ten. If that character counted, such a file would
    // appear to have no checksum and would be accepted.
    let has_checksum = stored[1..].iter().all(|byte| matches!(byte, b' ' | b'\t'));
    has_checksum.then_some((content, stored))
}

fn encode(content: &[u8]) -> [u8; CHECKSUM_CHARS] {
    let checksum = crc32fast::hash(content);
    std::array::from_fn(|index| {
        let shift = CHECKSUM_CHARS - 1 - index;
        let bit = (checksum >> shift) & 1;
        if bit == 0 { b' ' } else { b'\t' }
    })
}
