//! Reads the text files that users write. A byte order mark selects UTF-16, and is removed.

use std::borrow::Cow;
use std::io;
use std::path::Path;

/// UTF-16 without a byte order mark is valid UTF-8, with this beside each letter.
const NUL: char = '\0';

/// Decodes text in which every character counts, such as a password or JSON.
///
/// # Errors
/// Names the first line that has invalid bytes.
pub fn decode(bytes: &[u8]) -> io::Result<Cow<'_, str>> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    refuse(&text, if has_errors { char::REPLACEMENT_CHARACTER } else { NUL })?;
    Ok(text)
}

fn refuse(text: &str, invalid: char) -> io::Result<()> {
    let Some((before, _)) = text.split_once(invalid) else { return Ok(()) };
    let line = 1 + before.matches('\n').count();
    let problem = format!("line {line} is not UTF-8 text; save the file in that form");
    Err(io::Error::new(io::ErrorKind::InvalidData, problem))
}

/// Reads a file and [`decode`]s it. Blocks.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&std::fs::read(path)?).map(Cow::into_owned)
}

/// Reads a file whose comments may have any encoding. Invalid bytes become U+FFFD, which the caller
/// must refuse in values, and every line ends with `\n`. Blocks.
pub fn read_commented(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let text = encoding_rs::UTF_8.decode(&bytes).0.replace("\r\n", "\n").replace('\r', "\n");
    refuse(&text, NUL).map(|()| text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        let units = || "\u{feff}pä\u{fffd}".encode_utf16();
        let little: Vec<u8> = units().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = units().flat_map(u16::to_be_bytes).collect();
        for bytes in [&little, &big, "\u{feff}pä\u{fffd}".as_bytes(), "pä\u{fffd}".as_bytes()] {
            assert_eq!(decode(bytes).unwrap(), "pä\u{fffd}");
        }
    }

    #[test]
    fn other_encodings_are_refused_with_their_line() {
        assert!(
            decode(b"a\nM\xfcller").unwrap_err().to_string().starts_with("line 2 is not UTF-8")
        );
        assert!(decode(b"a\0b\0").unwrap_err().to_string().starts_with("line 1 is not UTF-8"));
    }

    #[test]
    fn commented_file_has_one_kind_of_line_end() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, b"# M\xfcller\ra\r\nb\n").unwrap();
        assert_eq!(read_commented(&file).unwrap(), "# M\u{fffd}ller\na\nb\n");
    }
}
