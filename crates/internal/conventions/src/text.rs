//! Text as people save and type it.
//!
//! Text is UTF-8, unless it begins with the byte order mark of UTF-16. A mark is never part of the text.

use std::borrow::Cow;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, UTF_8};

/// The bytes are in an encoding that can't be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the text is neither UTF-8 nor UTF-16 with a byte order mark: save it as UTF-8")]
pub struct NotText;

impl From<NotText> for io::Error {
    fn from(error: NotText) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

/// Converts bytes to text.
///
/// # Errors
/// Fails if any of the bytes are malformed.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, _, is_malformed) = UTF_8.decode(bytes);
    if is_malformed { Err(NotText) } else { Ok(text) }
}

/// Like [`decode`], but replaces malformed bytes. Use it only if the parts of the text that matter are verified later.
pub fn decode_lossy(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode(bytes).0
}

/// Reads a text file.
///
/// # Errors
/// Fails if the file can't be read, or isn't text.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let text = decode(&bytes)?;
    refuse_nul(&text)?;
    Ok(text.into_owned())
}

/// Fails for text with a NUL character, which nobody types. UTF-16 without a mark, and UTF-32, decode to such text.
pub(crate) fn refuse_nul(text: &str) -> Result<(), NotText> {
    if text.contains('\0') {
        return Err(NotText);
    }
    Ok(())
}

/// Returns the items of a comma-separated list, without the white space around them, and without empty ones.
pub fn list(text: &str) -> impl Iterator<Item = &str> {
    text.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

/// Reads lines of text from a stream. It never reads beyond a line, so other data may follow.
pub struct LineReader<R> {
    input: R,
    decoder: Decoder,
}

/// Room for all that one more byte can add to the decoded text, in bytes.
const DECODED_BYTES: usize = 16;

impl<R: Read> LineReader<R> {
    /// Creates a reader. It reads single bytes, so `input` should have a buffer.
    pub fn new(input: R) -> LineReader<R> {
        LineReader {
            input,
            decoder: UTF_8.new_decoder(),
        }
    }

    /// Returns the next line with its line end. The line lacks that if the input has ended.
    ///
    /// # Errors
    /// Fails if the input can't be read, or isn't text.
    pub fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        while !line.ends_with('\n') {
            let mut byte = [0];
            let count = match self.input.read(&mut byte) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read?,
            };

            let is_end = count == 0;
            let bytes: &[u8] = if is_end { &[] } else { &byte };
            let mut decoded = String::with_capacity(DECODED_BYTES);
            let (result, _) =
                self.decoder
                    .decode_to_string_without_replacement(bytes, &mut decoded, is_end);
            line.push_str(&decoded);

            if is_end {
                // A decoder can't be used after the end, but a terminal can.
                self.decoder = UTF_8.new_decoder();
            }
            if result != DecoderResult::InputEmpty {
                return Err(NotText.into());
            }
            if is_end {
                break;
            }
        }
        Ok(line)
    }

    /// Returns the input, to read what follows the last line.
    pub fn rest(&mut self) -> &mut R {
        &mut self.input
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the text in each encoding that editors offer for Unicode.
    fn saved(text: &str) -> [Vec<u8>; 4] {
        let marked = format!("\u{feff}{text}");
        [
            text.into(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            marked.into(),
        ]
    }

    #[test]
    fn all_encodings_give_the_same_text() {
        // In UTF-16, the letter Ċ contains the byte of a line feed.
        let text = "é Ċ 🔑\r\n\nlast";
        for bytes in saved(text) {
            assert_eq!(decode(&bytes).unwrap(), text);

            let mut reader = LineReader::new(&bytes[..]);
            let lines = [(); 4].map(|()| reader.line().unwrap());
            assert_eq!(lines, ["é Ċ 🔑\r\n", "\n", "last", ""]);
        }
    }

    #[test]
    fn other_encodings_are_refused() {
        for bytes in [&b"caf\xe9\n"[..], b"caf\xe9", b"\xff\xfea"] {
            assert_eq!(decode(bytes), Err(NotText));
            assert!(LineReader::new(bytes).line().is_err());
        }
    }

    #[test]
    fn any_bytes_may_follow_a_line() {
        for line in saved("secret\n") {
            let bytes = [&line[..], b"\xff\x00"].concat();
            let mut reader = LineReader::new(&bytes[..]);
            assert_eq!(reader.line().unwrap(), "secret\n");
            assert_eq!(*reader.rest(), b"\xff\x00");
        }
    }

    #[test]
    fn lists_may_have_spaces_and_line_ends() {
        assert!(list(" a:1, b:2,\r\n c:3,,\n").eq(["a:1", "b:2", "c:3"]));
    }
}
