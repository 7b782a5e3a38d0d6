//! Reads text from files and the standard input. Accepts UTF-8 and UTF-16, byte order marks, and LF or CRLF.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, UTF_8};

use crate::Result;

/// This can start any line, and not only the first, if the input was concatenated from several files.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Returns the text of a file, without the spaces around its lines.
pub(crate) fn read_text(path: &Path) -> Result<String> {
    read_with_advice(path, "")
}

/// Like [`read_text`], for certificates and keys, which also have binary formats.
pub(crate) fn read_pem(path: &Path) -> Result<String> {
    read_with_advice(path, ", or convert it to PEM with openssl if it is DER or PKCS #12")
}

/// Adds `advice` to the error for a file that is not text.
fn read_with_advice(path: &Path, advice: &str) -> Result<String> {
    let name = path.display();
    let cannot_read = |error| format!("cannot read {name}: {error}; check the path");
    let file = File::open(path).map_err(cannot_read)?;
    let mut text = String::new();
    for (number, line) in (1_u64..).zip(trimmed_lines(BufReader::new(file))) {
        match line {
            Ok(line) => text.extend([line.as_str(), "\n"]),
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                return Err(format!("line {number} of {name}: {error}{advice}").into());
            }
            Err(error) => return Err(cannot_read(error).into()),
        }
    }
    Ok(text)
}

/// Parses an argument that can be any text, and removes trailing carriage returns. An argument gets one if a shell
/// script reads it from a file with CRLF line endings.
#[expect(clippy::unnecessary_wraps, reason = "clap needs this signature")]
pub(crate) fn parse_name(text: &str) -> Result<String> {
    Ok(text.trim_end_matches('\r').to_owned())
}

/// Returns the lines of [`read_text`] that are neither blank nor comments, with their numbers.
pub(crate) fn entries(text: &str) -> impl Iterator<Item = (u64, &str)> {
    (1..).zip(text.lines()).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// Returns each line without the spaces around it. If `input` is not text, the error has the kind `InvalidData`.
pub(crate) fn trimmed_lines(input: impl BufRead) -> impl Iterator<Item = io::Result<String>> {
    BufReader::new(Decoded::new(input)).lines().map(|line| Ok(line_content(&line?)?.trim().to_owned()))
}

/// Removes byte order marks and trailing carriage returns from a decoded line, which must have no `\n`. Fails with
/// `InvalidData` if the line contains a NUL or another carriage return.
pub(crate) fn line_content(line: &str) -> io::Result<&str> {
    let content = line.trim_start_matches(BYTE_ORDER_MARK).trim_end_matches('\r');
    if content.contains('\0') {
        return Err(not_text(
            "the text has a NUL character, as UTF-16 without a byte order mark does; save it as UTF-8",
        ));
    }
    if content.contains('\r') {
        return Err(not_text("the text has a carriage return inside a line; save it with LF or CRLF line endings"));
    }
    Ok(content)
}

fn not_text(reason: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

/// Reads UTF-8, or UTF-16 after a byte order mark, and returns UTF-8 without that mark.
///
/// This only connects the decoder to a stream. The crates that do so do not suit a pipe: `encoding_rs_io` waits for
/// three bytes and replaces invalid ones, and `encoding_rs_rw` takes a read without a whole character for the end.
pub(crate) struct Decoded<R> {
    input: R,
    decoder: Decoder,
    text: Cursor<String>,
    after_text: Remainder,
}

/// What follows the text that has been decoded so far.
enum Remainder {
    Unread,
    Invalid,
    Nothing,
}

impl<R: BufRead> Decoded<R> {
    pub(crate) fn new(input: R) -> Self {
        Self { input, decoder: UTF_8.new_decoder(), text: Cursor::default(), after_text: Remainder::Unread }
    }

    /// Waits for input, and replaces the text with the characters that it completes.
    fn decode_more(&mut self) -> io::Result<()> {
        let bytes = self.input.fill_buf()?;
        let is_end = bytes.is_empty();
        let capacity = self.decoder.max_utf8_buffer_length_without_replacement(bytes.len());
        let mut text = String::with_capacity(capacity.ok_or(ErrorKind::OutOfMemory)?);
        let (result, consumed) = self.decoder.decode_to_string_without_replacement(bytes, &mut text, is_end);
        self.input.consume(consumed);
        self.text = Cursor::new(text);
        self.after_text = match result {
            DecoderResult::Malformed(..) => Remainder::Invalid,
            DecoderResult::InputEmpty if is_end => Remainder::Nothing,
            DecoderResult::InputEmpty | DecoderResult::OutputFull => Remainder::Unread,
        };
        Ok(())
    }
}

impl<R: BufRead> Read for Decoded<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.text.fill_buf()?.is_empty() {
            match self.after_text {
                Remainder::Unread => self.decode_more()?,
                Remainder::Invalid => return Err(not_text("the text is not valid UTF-8 or UTF-16; save it as UTF-8")),
                Remainder::Nothing => break,
            }
        }
        self.text.read(buffer)
    }
}
