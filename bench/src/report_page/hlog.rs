//! Reads full latency distributions from HdrHistogram interval logs, which give smoother curves
//! than the few percentiles in a result file.

use std::fs;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use hdrhistogram::Histogram;
use hdrhistogram::serialization::Deserializer;
use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

/// Number of curve points per additional nine on the percentile axis, such as from 99 % to 99.9 %.
const PER_NINE: u32 = 20;

/// Reads an HdrHistogram log of nanosecond latencies and returns its (percentile, milliseconds)
/// points, or `None` if the log is missing or unreadable. Intervals with a tag, such as `warmup`,
/// are outside the measurement and are skipped.
pub(crate) fn curve(path: &Path) -> Option<Vec<(f64, f64)>> {
    points(&fs::read(path).ok()?)
}

fn points(log: &[u8]) -> Option<Vec<(f64, f64)>> {
    let mut sum = Histogram::<u64>::new(3).ok()?;
    for entry in IntervalLogIterator::new(log) {
        if let LogEntry::Interval(interval) = entry.ok()?
            && interval.tag().is_none()
        {
            let bytes = BASE64_STANDARD.decode(interval.encoded_histogram()).ok()?;
            let part: Histogram<u64> = Deserializer::new()
                .deserialize(&mut bytes.as_slice())
                .ok()?;
            sum.add(part).ok()?;
        }
    }
    if sum.is_empty() {
        return None;
    }
    let nines = (sum.len() as f64).log10();
    let steps = (nines * f64::from(PER_NINE)).floor() as u32;
    let mut curve: Vec<_> = (0..=steps)
        .map(|step| 1.0 - 10_f64.powf(-f64::from(step) / f64::from(PER_NINE)))
        .map(|quantile| {
            (
                quantile * 100.0,
                sum.value_at_quantile(quantile) as f64 / 1e6,
            )
        })
        .collect();
    curve.push((
        100.0 - 100.0 / (sum.len() as f64).max(2.0),
        sum.max() as f64 / 1e6,
    ));
    Some(curve)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::{Duration, SystemTime};

    use hdrhistogram::serialization::V2DeflateSerializer;
    use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};

    use super::*;

    #[test]
    fn a_log_becomes_a_curve_of_its_measured_window() {
        let mut log = Vec::new();
        let mut serializer = V2DeflateSerializer::new();
        let mut writer = IntervalLogWriterBuilder::new()
            .with_base_time(SystemTime::UNIX_EPOCH)
            .begin_log_with(&mut log, &mut serializer)
            .unwrap();
        let second = Duration::from_secs(1);
        for (interval, ms, tag) in [(0, 900, Tag::new("warmup")), (1, 1, None), (2, 2, None)] {
            let mut histogram = Histogram::<u64>::new(3).unwrap();
            histogram.record_n(ms * 1_000_000, 500).unwrap();
            writer
                .write_histogram(&histogram, second * interval, second, tag)
                .unwrap();
        }
        drop(writer);
        let curve = points(&log).unwrap();
        let (first, last) = (curve.first().unwrap(), curve.last().unwrap());
        assert!(
            first.0.abs() < 1e-9 && (first.1 - 1.0).abs() < 0.01,
            "{first:?}"
        );
        assert!(
            (last.0 - 99.9).abs() < 1e-9 && (last.1 - 2.0).abs() < 0.01,
            "{last:?}"
        );
        assert!(curve.is_sorted_by(|a, b| a.0 <= b.0 && a.1 <= b.1));
        assert_eq!(points(b"no log"), None);
        assert_eq!(points(b""), None);
    }
}
