//! Spells out the bytes that a test expects, without the code that the library writes them with.

/// Decodes hexadecimal digits, and ignores whitespace.
pub(crate) fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect();
    digits.chunks(2).map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap()).collect()
}

/// Returns a `TAFF` frame around the hexadecimal `content`.
pub(crate) fn frame(version: u16, content: &str) -> Vec<u8> {
    let checksummed = [&version.to_be_bytes()[..], &hex(content)].concat();
    [&b"TAFF"[..], &crc32fast::hash(&checksummed).to_be_bytes(), &checksummed].concat()
}
