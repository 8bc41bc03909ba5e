//! Turns bytes into text. They are UTF-8, unless a byte order mark says that they are UTF-16, as
//! in the files that PowerShell writes. The mark is not part of the text.

use std::borrow::Cow;
use std::path::Path;
use std::{fs, io};

use encoding_rs::UTF_8;

/// A reason why bytes are not text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    /// There are zero bytes. They are valid UTF-8, but no editor writes them.
    #[error(
        "this is not a text file, or it is in UTF-16 without a byte order mark: give text in UTF-8"
    )]
    Binary,
    /// Some bytes do not belong to the encoding.
    #[error("line {line} is not valid {encoding}: save the text as UTF-8")]
    Malformed {
        /// The first line with such bytes, from 1.
        line: usize,
        /// The name of the encoding.
        encoding: &'static str,
    },
}

impl From<TextError> for io::Error {
    fn from(error: TextError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Decodes a text.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if text.contains('\0') {
        return Err(TextError::Binary);
    }
    if is_malformed {
        let before = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        return Err(TextError::Malformed { line, encoding: encoding.name() });
    }
    Ok(text)
}

/// Decodes certificates or a key in PEM format. Malformed characters are no error, because bundles
/// of CAs have comments in any encoding, and a PEM parser skips them.
pub fn decode_pem(bytes: &[u8]) -> Result<String, TextError> {
    let (text, ..) = UTF_8.decode(bytes);
    if text.contains('\0') { Err(TextError::Binary) } else { Ok(text.into_owned()) }
}

/// Reads a file in PEM format, and returns the bytes that a PEM parser takes.
pub fn read_pem(path: &Path) -> io::Result<Vec<u8>> {
    Ok(decode_pem(&fs::read(path)?)?.into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn a_text_reads_the_same_however_an_editor_saved_it() {
        let text = "name: caf\u{e9} \u{1f980}\n";
        let marked = format!("\u{feff}{text}");
        for bytes in [
            text.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).unwrap(), text);
            assert_eq!(decode_pem(&bytes).unwrap(), text);
        }
    }

    #[test]
    fn other_bytes_get_a_message_with_the_cause() {
        for (bytes, expected) in [
            (&b"a: b\nname: caf\xe9\n"[..], "line 2 is not valid UTF-8"),
            (b"\xff\xfea", "line 1 is not valid UTF-16LE"),
            (b"\x1f\x8b\x08\x00\x00\x00", "this is not a text file"),
            (&utf16("a: b\n", u16::to_le_bytes), "UTF-16 without a byte order mark"),
            (&utf16("a: b\n", u16::to_be_bytes), "UTF-16 without a byte order mark"),
        ] {
            let error = decode(bytes).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn pem_may_have_comments_in_another_encoding() {
        let pem = decode_pem(b"# Autorit\xe9\n-----BEGIN CERTIFICATE-----\n").unwrap();
        assert!(pem.ends_with("\n-----BEGIN CERTIFICATE-----\n"), "{pem}");
        assert_eq!(decode_pem(&utf16("-----BEGIN", u16::to_le_bytes)), Err(TextError::Binary));
    }
}
