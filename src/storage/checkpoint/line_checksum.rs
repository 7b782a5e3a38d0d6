//! A checksum for Kafka's checkpoint files, which have no field for one.
//!
//! Kafka ignores whitespace at the end of an entry. The last entry is therefore followed by the CRC-32 (IEEE) of all
//! preceding bytes as 32 characters, most significant bit first: a space for 0 and a tab for 1. Unlike a checksum in a
//! second file, it is replaced atomically with the entries, and disappears if another program rewrites them.

const LENGTH: usize = 32;

/// Adds the checksum to a rendered checkpoint. One without entries becomes an empty file, which means the same.
pub(crate) fn add(text: &str) -> Vec<u8> {
    if text.lines().nth(2).is_none() {
        return Vec::new();
    }
    let content = text.trim_end().as_bytes();
    [content, &encode(content), b"\n"].concat()
}

/// Returns `false` if the file has a checksum that does not match.
pub(super) fn is_valid(bytes: &[u8]) -> bool {
    let Some((content, stored)) = bytes.strip_suffix(b"\n").and_then(<[u8]>::split_last_chunk::<LENGTH>) else {
        return true;
    };
    // A flipped bit can turn the first space into the digit 0, so that character does not decide whether there is one.
    let has_checksum = stored[1..].iter().all(|byte| matches!(byte, b' ' | b'\t'));
    !has_checksum || *stored == encode(content)
}

fn encode(content: &[u8]) -> [u8; LENGTH] {
    let checksum = crc32fast::hash(content);
    std::array::from_fn(|index| if (checksum >> (LENGTH - 1 - index)) & 1 == 0 { b' ' } else { b'\t' })
}
