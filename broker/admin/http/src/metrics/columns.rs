//! Columnar storage of a scrape's values. The engine reports values topic by topic, but the
//! Prometheus text lists them by metric family. In columns, each value takes only a few bytes, and
//! writing the text reads memory sequentially.

use super::families::{FAMILIES, MetricAggregationLevel, MetricFamily, MetricNumber};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use vela_base::invariant::broken;
use vela_engine::admin::MetricValues;

/// The preformatted Prometheus labels of each row (one topic, subscription or client).
#[derive(Default)]
struct MetricRowLabels {
    text: Vec<u8>,
    rows: Vec<Range<usize>>,
}

impl MetricRowLabels {
    fn of(&self, row: u32) -> Option<&[u8]> {
        self.text.get(self.rows.get(row as usize)?.clone())
    }
}

/// The metric values of one kind of entity: a row per topic, subscription or client, and a column
/// per metric family.
pub(super) struct MetricValueTable {
    labels: MetricRowLabels,
    columns: Vec<MetricFamilyColumn>,
    /// Wall-clock time of the scrape, in milliseconds.
    now_ms: u64,
}

/// All series of one metric family for one kind of entity, such as topics or subscriptions.
pub(super) struct MetricFamilyColumn {
    pub(super) family: &'static MetricFamily,
    /// The family's index in [`FAMILIES`].
    pub(super) order: usize,
    /// The Prometheus labels of each row (one topic, subscription or client), shared between
    /// columns. Empty until all rows have been added.
    labels: Arc<MetricRowLabels>,
    /// Extra labels that are appended to every series in this column.
    more: &'static str,
    /// Run-length encoding of the series still to be written: ranges of consecutive rows (topics,
    /// subscriptions or clients) with the same value. Topics without traffic produce long ranges.
    ranges: VecDeque<Range<u32>>,
    /// The value of the last row.
    last: MetricNumber,
    /// The formatted metric value of each range of rows with equal values, one per line. `written`
    /// is the number of these bytes already written to the response.
    values: Vec<u8>,
    written: usize,
}

impl MetricValueTable {
    pub(super) fn new(level: MetricAggregationLevel, now_ms: u64) -> Self {
        let columns = FAMILIES.iter().enumerate().filter_map(|(order, family)| {
            let (_, more) = family.series.iter().find(|(of, _)| *of == level)?;
            Some(MetricFamilyColumn {
                family,
                order,
                labels: Arc::default(),
                more,
                ranges: VecDeque::new(),
                last: MetricNumber::None,
                values: Vec::new(),
                written: 0,
            })
        });
        Self {
            labels: MetricRowLabels::default(),
            columns: columns.collect(),
            now_ms,
        }
    }

    pub(super) fn push(&mut self, labels: &str, values: &MetricValues) {
        let MetricRowLabels { text, rows } = &mut self.labels;
        let row = rows.len() as u32;
        rows.push(text.len()..text.len() + labels.len());
        text.extend_from_slice(labels.as_bytes());
        for column in &mut self.columns {
            let value = (column.family.value)(values, self.now_ms);
            let same = std::mem::replace(&mut column.last, value) == value;
            if value == MetricNumber::None {
                continue;
            }
            match column.ranges.back_mut() {
                Some(range) if same => range.end += 1,
                _ => {
                    column.ranges.push_back(row..row + 1);
                    number(&mut column.values, value);
                    column.values.push(b'\n');
                }
            }
        }
    }

    /// Returns the columns that contain at least one series.
    pub(super) fn into_columns(mut self) -> Vec<MetricFamilyColumn> {
        let labels = Arc::new(self.labels);
        self.columns.retain(|column| !column.ranges.is_empty());
        for column in &mut self.columns {
            column.labels = Arc::clone(&labels);
        }
        self.columns
    }
}

impl MetricFamilyColumn {
    /// Returns the column's memory size in bytes, including its share of the labels common to all
    /// columns.
    pub(super) fn bytes(&self) -> usize {
        let labels = self.labels.text.len() + size_of_val(&*self.labels.rows);
        labels / Arc::strong_count(&self.labels)
            + self.ranges.len() * size_of::<Range<u32>>()
            + self.values.len()
    }

    /// Writes the next series until `out` has `bytes` bytes. Returns whether the column is
    /// finished.
    pub(super) fn write(&mut self, out: &mut Vec<u8>, bytes: usize) -> bool {
        let name = self.family.name;
        // The text between the labels of two series with the same value: the end of one line and
        // the start of the next.
        let mut between = Vec::new();
        let start = [name.as_bytes(), b"{"].concat();
        out.extend_from_slice(&start);
        while let Some(range) = self.ranges.front_mut() {
            let rest = self.values.get(self.written..);
            let value = rest.and_then(|rest| rest.split_inclusive(|byte| *byte == b'\n').next());
            between.clear();
            for part in [
                self.more.as_bytes(),
                b"} ",
                value.unwrap_or_default(),
                &start,
            ] {
                between.extend_from_slice(part);
            }
            for row in range {
                let Some(labels) = value.and(self.labels.of(row)) else {
                    broken!("{name} has no row {row}");
                    break;
                };
                out.extend_from_slice(labels);
                out.extend_from_slice(&between);
                if out.len() >= bytes {
                    out.truncate(out.len() - start.len());
                    return false;
                }
            }
            self.written += value.map_or(0, <[u8]>::len);
            self.ranges.pop_front();
        }
        out.truncate(out.len() - start.len());
        true
    }
}

/// Formats a value much faster than the standard library does, because a scrape can have millions
/// of values.
fn number(out: &mut Vec<u8>, value: MetricNumber) {
    match value {
        MetricNumber::None => {}
        MetricNumber::Count(count @ 0..10) => out.push(b'0' + count as u8),
        MetricNumber::Rate(0.0) => out.extend_from_slice(b"0.0"),
        MetricNumber::Count(count) => digits(out, count, 1),
        MetricNumber::Signed(value) => {
            if value < 0 {
                out.push(b'-');
            }
            digits(out, value.unsigned_abs(), 1);
        }
        MetricNumber::Rate(rate) => {
            // Rates are never negative, and far below `u64::MAX`.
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

/// Formats an integer, padded with zeros to `least` digits.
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
    use vela_engine::admin::EntryWriteStats;

    #[test]
    fn values_keep_their_labels_over_gaps_and_pieces() {
        const NAME: &str = "pulsar_entry_size_sum";
        let mut sheet = MetricValueTable::new(MetricAggregationLevel::Topic, 0);
        for (row, bytes) in [0, 7, 120, 120, 0, 120, 0].into_iter().enumerate() {
            let writes = (bytes > 0).then(|| {
                Box::new(EntryWriteStats {
                    bytes,
                    ..EntryWriteStats::default()
                })
            });
            let values = MetricValues {
                writes,
                ..MetricValues::default()
            };
            sheet.push(&"x".repeat(row), &values);
        }
        let mut out = Vec::new();
        for mut column in sheet.into_columns() {
            while column.family.name == NAME && !column.write(&mut out, 1) {}
        }
        let expected =
            format!("{NAME}{{x}} 7\n{NAME}{{xx}} 120\n{NAME}{{xxx}} 120\n{NAME}{{xxxxx}} 120\n");
        assert_eq!(String::from_utf8_lossy(&out), expected);
    }

    #[test]
    fn numbers_are_as_prometheus_reads_them() {
        let text = |value| {
            let mut out = Vec::new();
            number(&mut out, value);
            String::from_utf8(out).unwrap_or_default()
        };
        for (value, expected) in [
            (MetricNumber::Count(0), "0"),
            (MetricNumber::Count(u64::MAX), "18446744073709551615"),
            (MetricNumber::Signed(-120), "-120"),
            (MetricNumber::Rate(0.0), "0.0"),
            (MetricNumber::Rate(19.998), "19.998"),
            (MetricNumber::Rate(0.0514), "0.051"),
            (MetricNumber::Rate(2.9996), "3.0"),
        ] {
            assert_eq!(text(value), expected);
        }
    }
}
