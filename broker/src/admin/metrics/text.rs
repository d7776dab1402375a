//! Series as Prometheus text, written piece by piece as the client takes it.

use super::families::{FAMILIES, Family, Number};
use super::rows::Rows;
use axum::body::HttpBody;
use bytes::Bytes;
use hyper::body::Frame;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::sync::OwnedSemaphorePermit;

/// Bytes of text that are written at a time, about.
const PIECE: usize = 64 << 10;
/// Things that are looked at for a piece: many have no series of a family.
const LOOKS: usize = 4096;

/// The body of an answer.
pub(super) struct Text {
    /// What stands in front.
    head: Option<String>,
    rows: Rows,
    /// Wall clock of the scrape, milliseconds.
    now_ms: u64,
    /// The next line: its family, which of the family's levels, and which row of that.
    next: (usize, usize, usize),
    /// The family's head is written.
    begun: bool,
    _place: OwnedSemaphorePermit,
}

impl Text {
    pub(super) fn new(head: String, rows: Rows, now_ms: u64, place: OwnedSemaphorePermit) -> Self {
        Self {
            head: Some(head),
            rows,
            now_ms,
            next: (0, 0, 0),
            begun: false,
            _place: place,
        }
    }

    /// The next piece; `None`: that was all. An empty one: it took long enough to find that there is nothing to write here.
    fn piece(&mut self) -> Option<Vec<u8>> {
        if let Some(head) = self.head.take() {
            return Some(head.into_bytes());
        }
        let mut out = Vec::with_capacity(PIECE + 1024);
        let mut left = LOOKS;
        while let Some(family) = FAMILIES.get(self.next.0) {
            while let Some((level, more)) = family.series.get(self.next.1) {
                let rows = self.rows.of(*level).get(self.next.2..).unwrap_or_default();
                for row in rows {
                    if out.len() >= PIECE || left == 0 {
                        return Some(out);
                    }
                    left -= 1;
                    self.next.2 += 1;
                    let value = (family.value)(&row.figures, self.now_ms);
                    if value == Number::None {
                        continue;
                    }
                    if !std::mem::replace(&mut self.begun, true) {
                        begin(&mut out, family);
                    }
                    line(&mut out, [family.name, &row.labels, more], value);
                }
                self.next = (self.next.0, self.next.1 + 1, 0);
            }
            self.next = (self.next.0 + 1, 0, 0);
            self.begun &= FAMILIES
                .get(self.next.0)
                .is_some_and(|next| next.name == family.name);
        }
        (!out.is_empty()).then_some(out)
    }
}

impl HttpBody for Text {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let piece = self.piece();
        if piece.as_ref().is_some_and(Vec::is_empty) {
            // Others on this thread have their turn.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(piece.map(|piece| Ok(Frame::data(piece.into()))))
    }
}

fn begin(out: &mut Vec<u8>, family: &Family) {
    let (name, help) = (family.name, family.help);
    let head = format!("# HELP {name} {help}\n# TYPE {name} gauge\n");
    out.extend_from_slice(head.as_bytes());
}

fn line(out: &mut Vec<u8>, [name, labels, more]: [&str; 3], value: Number) {
    out.extend_from_slice(name.as_bytes());
    out.push(b'{');
    out.extend_from_slice(labels.as_bytes());
    out.extend_from_slice(more.as_bytes());
    out.extend_from_slice(b"} ");
    number(out, value);
    out.push(b'\n');
}

/// A value, in a fraction of the time that the standard library's way takes: there are millions.
fn number(out: &mut Vec<u8>, value: Number) {
    match value {
        Number::None => {}
        Number::Count(count) => digits(out, count, 1),
        Number::Signed(value) => {
            if value < 0 {
                out.push(b'-');
            }
            digits(out, value.unsigned_abs(), 1);
        }
        Number::Rate(rate) => {
            // No rate is negative, and none comes near the largest number.
            let thousandths = (rate * 1000.0).round() as u64;
            digits(out, thousandths / 1000, 1);
            out.push(b'.');
            match thousandths % 1000 {
                0 => out.push(b'0'),
                rest => digits(out, rest, 3),
            }
        }
    }
}

/// A whole number, with zeros in front if it has less than `least` digits.
fn digits(out: &mut Vec<u8>, mut value: u64, least: usize) {
    let start = out.len();
    while value > 0 || out.len() < start + least {
        out.push(b'0' + (value % 10) as u8);
        value /= 10;
    }
    if let Some(written) = out.get_mut(start..) {
        written.reverse();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_as_prometheus_reads_them() {
        let text = |value| {
            let mut out = Vec::new();
            number(&mut out, value);
            String::from_utf8(out).unwrap_or_default()
        };
        for (value, expected) in [
            (Number::Count(0), "0"),
            (Number::Count(u64::MAX), "18446744073709551615"),
            (Number::Signed(-120), "-120"),
            (Number::Rate(0.0), "0.0"),
            (Number::Rate(19.998), "19.998"),
            (Number::Rate(0.0514), "0.051"),
            (Number::Rate(2.9996), "3.0"),
        ] {
            assert_eq!(text(value), expected);
        }
    }
}
