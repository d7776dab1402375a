//! Reads text files with or without a byte order mark, in UTF-8 or UTF-16, and with any line
//! endings.

use std::io;
use std::path::Path;

/// The character encoding of a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// UTF-8, or any other byte-oriented encoding.
    Utf8,
    /// Little-endian UTF-16, which Windows programs call "Unicode".
    Utf16Le,
    /// Big-endian UTF-16.
    Utf16Be,
}

impl Encoding {
    /// Detects a leading byte order mark, and returns its encoding and its length in bytes.
    #[must_use]
    pub fn marked(start: &[u8]) -> Option<(Self, usize)> {
        match start {
            [0xEF, 0xBB, 0xBF, ..] => Some((Self::Utf8, 3)),
            [0xFF, 0xFE, ..] => Some((Self::Utf16Le, 2)),
            [0xFE, 0xFF, ..] => Some((Self::Utf16Be, 2)),
            _ => None,
        }
    }

    /// Detects UTF-16 without a byte order mark by a heuristic: exactly every second byte of
    /// `start` is 0.
    #[must_use]
    pub fn unmarked(start: &[u8]) -> Option<Self> {
        let zeros = |at: usize| {
            let mut bytes = start.iter().enumerate();
            start.len() >= 4 && bytes.all(|(index, byte)| (*byte == 0) == (index % 2 == at))
        };
        if zeros(1) {
            Some(Self::Utf16Le)
        } else if zeros(0) {
            Some(Self::Utf16Be)
        } else {
            None
        }
    }

    /// Converts `bytes` from this encoding to UTF-8, or returns `None` if they are invalid UTF-16.
    /// UTF-8 input is returned without validation.
    #[must_use]
    pub fn to_utf8(self, bytes: Vec<u8>) -> Option<Vec<u8>> {
        let unit = match self {
            Self::Utf8 => return Some(bytes),
            Self::Utf16Le => u16::from_le_bytes,
            Self::Utf16Be => u16::from_be_bytes,
        };
        let (pairs, rest) = bytes.as_chunks::<2>();
        if !rest.is_empty() {
            return None;
        }
        let text: Result<String, _> =
            char::decode_utf16(pairs.iter().map(|pair| unit(*pair))).collect();
        text.ok().map(String::into_bytes)
    }
}

/// Decodes `bytes` as UTF-8 or UTF-16, with or without a byte order mark. All line endings (LF, CR
/// LF, CR) become LF.
///
/// # Errors
/// A user-facing message with the cause, if the bytes are not valid text.
pub fn text(bytes: Vec<u8>) -> Result<String, String> {
    if bytes.starts_with(&[0xFF, 0xFE, 0, 0]) || bytes.starts_with(&[0, 0, 0xFE, 0xFF]) {
        return Err("it is UTF-32: save it as UTF-8".to_owned());
    }
    let start = bytes.get(..bytes.len().min(4)).unwrap_or_default();
    let (encoding, mark) = Encoding::marked(&bytes)
        .or_else(|| Encoding::unmarked(start).map(|encoding| (encoding, 0)))
        .unwrap_or((Encoding::Utf8, 0));
    let bytes = bytes.get(mark..).unwrap_or_default().to_vec();
    let bytes = encoding
        .to_utf8(bytes)
        .ok_or("it is damaged UTF-16: save it as UTF-8")?;
    match String::from_utf8(bytes) {
        Ok(text) if text.contains('\r') => Ok(text.replace("\r\n", "\n").replace('\r', "\n")),
        Ok(text) => Ok(text),
        Err(error) => {
            let good = error.utf8_error().valid_up_to();
            let bytes = error.as_bytes();
            let line = bytes
                .iter()
                .take(good)
                .filter(|byte| **byte == b'\n')
                .count()
                + 1;
            let byte = bytes.get(good).copied().unwrap_or_default();
            Err(format!(
                "line {line} has the byte {byte:#04x}, which is not UTF-8: save the file as UTF-8"
            ))
        }
    }
}

/// Reads a text file and decodes it with [`text`].
///
/// # Errors
/// If the file cannot be read or is not valid text. The error gives the cause but not the file
/// name.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    text(std::fs::read(path)?).map_err(|cause| io::Error::new(io::ErrorKind::InvalidData, cause))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use proptest::prelude::*;

    const CLEAN: &str = "name = \"Zoë\"\n\n# 𝄞\nsize = 5\n";

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn however_a_text_is_saved_it_reads_the_same() {
        for ends in ["\n", "\r\n", "\r"] {
            let saved = CLEAN.replace('\n', ends);
            let marked = format!("\u{feff}{saved}");
            for bytes in [
                saved.clone().into_bytes(),
                marked.clone().into_bytes(),
                utf16(&marked, u16::to_le_bytes),
                utf16(&marked, u16::to_be_bytes),
                utf16(&saved, u16::to_le_bytes),
                utf16(&saved, u16::to_be_bytes),
            ] {
                assert_eq!(text(bytes.clone()).as_deref(), Ok(CLEAN), "{bytes:?}");
            }
        }
        assert_eq!(text(Vec::new()), Ok(String::new()));
    }

    #[test]
    fn what_is_no_text_is_told_with_its_cause() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (bytes, cause) in [
            (
                b"a = 1\nb = 'Zo\xeb'\n".as_slice(),
                "line 2 has the byte 0xeb",
            ),
            (b"\xff\xfea\0b", "damaged UTF-16"),
            (b"\xff\xfe\x00\xd8a\0", "damaged UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-32"),
        ] {
            std::fs::write(file.path(), bytes).unwrap();
            let error = read_text(file.path()).unwrap_err().to_string();
            assert!(error.contains(cause) && error.contains("save"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn any_text_without_carriage_returns_comes_back(clean in "[^\r\0\u{feff}]{0,40}") {
            for bytes in [
                clean.clone().into_bytes(),
                utf16(&format!("\u{feff}{clean}"), u16::to_le_bytes),
                utf16(&format!("\u{feff}{clean}"), u16::to_be_bytes),
            ] {
                prop_assert_eq!(text(bytes), Ok(clean.clone()));
            }
        }

        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = text(bytes);
        }
    }
}
