//! Splits a file or stream into one message per line, for any line ending and for UTF-8 or UTF-16.
//!
//! A line ends with LF or CR LF, or with CR in an input without any LF (classic Mac OS). Bytes are
//! not changed, except that a leading byte order mark is removed, and input that it marks as UTF-16
//! is converted to UTF-8.

use std::io::{self, ErrorKind};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};
use vela_input::Encoding;

/// Maximum length of an input line in bytes. Longer lines are rejected.
const LONGEST: usize = 64 << 20;

/// An asynchronous line reader.
pub(super) struct InputLineReader<R> {
    input: R,
    encoding: Encoding,
    /// Number of lines read so far. `empty` counts those that were empty.
    pub(super) number: u64,
    pub(super) empty: u64,
    longest: usize,
    /// The remaining lines of an input with CR line endings, which is read at once. They are stored
    /// in reverse order.
    rest: Vec<Vec<u8>>,
}

impl<R: AsyncBufRead + Unpin> InputLineReader<R> {
    pub(super) fn new(input: R) -> Self {
        Self {
            input,
            encoding: Encoding::Utf8,
            number: 0,
            empty: 0,
            longest: LONGEST,
            rest: Vec::new(),
        }
    }

    /// Returns the next line without its line ending, or `None` at the end of the input.
    ///
    /// # Errors
    /// If the input cannot be read or split into lines. The error names the line and the cause.
    pub(super) async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        let line = match self.rest.pop() {
            Some(line) => Some(line),
            None => self.read().await?,
        };
        if let Some(line) = &line {
            self.number += 1;
            self.empty += u64::from(line.is_empty());
        }
        Ok(line)
    }

    async fn read(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        let mut ended = self.read_until_end(&mut line).await?;
        if line.is_empty() && !ended {
            return Ok(None);
        }
        if self.number == 0 {
            if let Some((encoding, mark)) = Encoding::marked(&line) {
                self.encoding = encoding;
                line.drain(..mark);
                // The encoding also determines the bytes of a line ending, so continue reading.
                ended = self.read_until_end(&mut line).await?;
                if line.is_empty() {
                    return Ok(None);
                }
            } else if Encoding::unmarked(&line).is_some() {
                return Err(self.fault(
                    "looks like UTF-16 without a byte order mark: save the file as UTF-8 \
                     (`iconv -f UTF-16LE -t UTF-8`), or send it as one message, without --lines",
                ));
            }
        }
        let Some(mut line) = self.encoding.to_utf8(line) else {
            return Err(self.fault("is damaged UTF-16: save the file as UTF-8"));
        };
        if ended {
            line.pop();
            if line.last() == Some(&b'\r') {
                line.pop();
            }
        } else if self.number == 0 && line.contains(&b'\r') {
            // The input has no LF, so CR ends its lines.
            if line.last() == Some(&b'\r') {
                line.pop();
            }
            self.rest = line
                .split(|byte| *byte == b'\r')
                .map(<[u8]>::to_vec)
                .collect();
            self.rest.reverse();
            return Ok(self.rest.pop());
        }
        Ok(Some(line))
    }

    /// Appends input to `line` up to and including the next LF. Returns whether an LF was found.
    async fn read_until_end(&mut self, line: &mut Vec<u8>) -> io::Result<bool> {
        loop {
            // Complete the current UTF-16 code unit, because the byte just found may be the first
            // half of an LF.
            if self.encoding == Encoding::Utf16Le && !line.len().is_multiple_of(2) {
                (&mut self.input).take(1).read_to_end(line).await?;
            }
            if self.is_ended(line) {
                return Ok(true);
            }
            let room = (self.longest + 1).saturating_sub(line.len()) as u64;
            let read = (&mut self.input).take(room).read_until(b'\n', line).await?;
            if line.len() > self.longest {
                let longest = self.longest;
                return Err(self.fault(&format!("is longer than {longest} bytes")));
            }
            if read == 0 {
                return Ok(false);
            }
        }
    }

    fn is_ended(&self, line: &[u8]) -> bool {
        match self.encoding {
            Encoding::Utf8 => line.ends_with(b"\n"),
            Encoding::Utf16Le => line.len().is_multiple_of(2) && line.ends_with(b"\n\0"),
            Encoding::Utf16Be => line.len().is_multiple_of(2) && line.ends_with(b"\0\n"),
        }
    }

    fn fault(&self, what: &str) -> io::Error {
        io::Error::new(
            ErrorKind::InvalidData,
            format!("line {} {what}", self.number + 1),
        )
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use proptest::prelude::*;
    use tokio::io::BufReader;

    /// Reads all lines through a buffer of `buffer` bytes. Small buffers split byte order marks and
    /// line endings.
    fn lines(bytes: &[u8], buffer: usize) -> Result<Vec<Vec<u8>>, String> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        runtime.block_on(async {
            let mut lines = InputLineReader::new(BufReader::with_capacity(buffer, bytes));
            lines.longest = 1000;
            let mut found = Vec::new();
            while let Some(line) = lines.next().await.map_err(|error| error.to_string())? {
                found.push(line);
            }
            assert_eq!(lines.number, found.len() as u64);
            Ok(found)
        })
    }

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn however_lines_are_saved_the_messages_are_the_same() {
        // In UTF-16, U+0A0A and U+0D0D contain the bytes of LF and CR.
        let clean = ["Zoë", "", "two words", "\u{a0a}\u{d0d}", "𝄞"];
        for ends in ["\n", "\r\n", "\r"] {
            for last in ["", ends] {
                let saved = clean.join(ends) + last;
                let marked = format!("\u{feff}{saved}");
                for bytes in [
                    saved.clone().into_bytes(),
                    marked.clone().into_bytes(),
                    utf16(&marked, u16::to_le_bytes),
                    utf16(&marked, u16::to_be_bytes),
                ] {
                    for buffer in [1, 2, 3, 4096] {
                        let found = lines(&bytes, buffer).unwrap();
                        assert_eq!(found, clean.map(str::as_bytes), "{bytes:?}");
                    }
                }
            }
        }
        for nothing in ["", "\u{feff}"] {
            assert!(lines(nothing.as_bytes(), 4096).unwrap().is_empty());
            assert!(
                lines(&utf16(nothing, u16::to_le_bytes), 4096)
                    .unwrap()
                    .is_empty()
            );
        }
    }

    #[test]
    fn what_a_payload_may_be_stays() {
        // The input has invalid UTF-8, a CR within a line, a zero byte, and a byte order mark that
        // is not at the start.
        let saved = b"\xff\xfd\x80\n10%\r20%\na\0b\n\xef\xbb\xbfx\n\n";
        let found = lines(saved, 4096).unwrap();
        let right: [&[u8]; 5] = [b"\xff\xfd\x80", b"10%\r20%", b"a\0b", b"\xef\xbb\xbfx", b""];
        assert_eq!(found, right);
    }

    #[test]
    fn what_cannot_be_told_apart_is_refused_with_its_cause() {
        let long = [b'x'; 1001];
        for (bytes, cause) in [
            (utf16("abc\nd\n", u16::to_le_bytes), "UTF-16 without"),
            (utf16("abc\nd\n", u16::to_be_bytes), "UTF-16 without"),
            (
                b"\xff\xfea\0\n\0\0\xd8\n\0".to_vec(),
                "line 2 is damaged UTF-16",
            ),
            (
                [b"a\n".as_slice(), &long].concat(),
                "line 2 is longer than 1000",
            ),
        ] {
            let error = lines(&bytes, 4096).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }

    proptest! {
        #[test]
        fn lines_of_any_bytes_come_back(
            // The first line is ASCII, so that it cannot be mistaken for a byte order mark or
            // UTF-16.
            first in "[a-z]{1,5}",
            others in prop::collection::vec(prop::collection::vec(any::<u8>().prop_filter("no ends", |b| *b != b'\n' && *b != b'\r'), 0..8), 0..5),
            buffer in 1usize..9,
        ) {
            let all: Vec<Vec<u8>> = [first.into_bytes()].into_iter().chain(others).collect();
            for end in [b"\n".as_slice(), b"\r\n"] {
                let mut saved = all.join(end);
                saved.extend(end);
                prop_assert_eq!(lines(&saved, buffer), Ok(all.clone()));
            }
        }

        #[test]
        fn no_bytes_panic(bytes in prop::collection::vec(any::<u8>(), 0..64), buffer in 1usize..9) {
            let _ = lines(&bytes, buffer);
        }
    }
}
