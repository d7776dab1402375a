//! Formats metric series as Prometheus text, chunk by chunk as the client reads the response.

use super::MetricsScrapePermit;
use super::columns::MetricFamilyColumn;
use super::families::MetricFamily;
use axum::body::HttpBody;
use bytes::Bytes;
use hyper::body::Frame;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// The approximate size of a chunk, in bytes.
const CHUNK: usize = 64 << 10;

/// The body of a scrape's response.
pub(super) struct MetricsResponseBody {
    /// The preformatted text that is sent before the topic metrics.
    head: Option<String>,
    columns: VecDeque<MetricFamilyColumn>,
    /// The family whose HELP and TYPE lines were written last.
    begun: &'static str,
    since: Instant,
    /// The total time since `since` that this thread has yielded to other threads.
    yielded: Duration,
    _scrape: MetricsScrapePermit,
}

impl MetricsResponseBody {
    pub(super) fn new(
        head: String,
        mut columns: Vec<MetricFamilyColumn>,
        mut scrape: MetricsScrapePermit,
    ) -> Self {
        scrape.charge(
            head.len() + 2 * CHUNK + columns.iter().map(MetricFamilyColumn::bytes).sum::<usize>(),
        );
        columns.sort_by_key(|column| column.order);
        Self {
            head: Some(head),
            columns: columns.into(),
            begun: "",
            since: Instant::now(),
            yielded: Duration::ZERO,
            _scrape: scrape,
        }
    }

    /// Returns the next chunk of text, or `None` at the end.
    fn chunk(&mut self) -> Option<Vec<u8>> {
        if let Some(head) = self.head.take() {
            return Some(head.into_bytes());
        }
        let mut out = Vec::with_capacity(CHUNK + 1024);
        while let Some(column) = self.columns.front_mut() {
            if self.begun != column.family.name {
                self.begun = column.family.name;
                begin(&mut out, column.family);
            }
            if !column.write(&mut out, CHUNK) {
                self.give_way();
                break;
            }
            self.columns.pop_front();
        }
        (!out.is_empty()).then_some(out)
    }

    /// Yields the CPU, because an engine thread that wakes on the same CPU may otherwise wait for
    /// the end of a time slice despite its higher priority. Yields for at most half of the elapsed
    /// time, so that a fully loaded broker can still be scraped.
    fn give_way(&mut self) {
        let now = Instant::now();
        if self.yielded <= (now - self.since) / 2 {
            std::thread::yield_now();
            self.yielded += now.elapsed();
        }
    }
}

impl HttpBody for MetricsResponseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.chunk().map(|chunk| Ok(Frame::data(chunk.into()))))
    }
}

fn begin(out: &mut Vec<u8>, family: &MetricFamily) {
    let (name, help) = (family.name, family.help);
    let head = format!("# HELP {name} {help}\n# TYPE {name} gauge\n");
    out.extend_from_slice(head.as_bytes());
}
