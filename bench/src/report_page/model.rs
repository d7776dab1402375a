//! The data model of the HTML report, independent of the format of the result files.

use serde_json::Value;

/// The complete content of an HTML report.
#[derive(Debug, Clone, Default)]
pub(crate) struct HtmlReportData {
    pub(crate) title: String,
    /// Labelled facts about the runs, such as their date, machine and program version.
    pub(crate) facts: Vec<(String, String)>,
    pub(crate) runs: Vec<HtmlReportBenchRun>,
    /// The name of each benchmark run that the report leaves out, and the reason.
    pub(crate) excluded: Vec<(String, String)>,
    /// Notes that the reader needs to interpret the figures.
    pub(crate) notes: Vec<String>,
    pub(crate) manifest: Value,
}

/// One valid benchmark run.
#[derive(Debug, Clone, Default)]
pub(crate) struct HtmlReportBenchRun {
    pub(crate) variant: String,
    /// The offered rate in messages per second. `None` means as fast as the limit on outstanding
    /// sends allows.
    pub(crate) rate: Option<f64>,
    /// The run's summary figures, such as throughput, by their keys in [`FIGURES`].
    pub(crate) figures: Vec<(&'static str, f64)>,
    /// The publish latency curve as ascending (percentile from 0 to 100, milliseconds) points.
    pub(crate) publish: Vec<(f64, f64)>,
    pub(crate) delivery: Vec<(f64, f64)>,
    pub(crate) samples: Vec<TimeSeriesSample>,
    /// Seconds of load before the measurement window.
    pub(crate) warmup: Option<f64>,
    /// Names what was saturated and so limited the throughput, such as the broker. Empty if nothing
    /// was.
    pub(crate) saturated: String,
}

impl HtmlReportBenchRun {
    pub(crate) fn figure(&self, name: &str) -> Option<f64> {
        self.figures
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| *value)
    }
}

/// The measurements for one second of a benchmark run.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct TimeSeriesSample {
    /// Seconds since the first sample.
    pub(crate) time: f64,
    pub(crate) published: Option<f64>,
    pub(crate) delivered: Option<f64>,
    /// The broker's CPU usage in cores.
    pub(crate) broker_cpu: Option<f64>,
    pub(crate) load_cpu: Option<f64>,
    /// The broker's resident memory in bytes.
    pub(crate) rss: Option<f64>,
    pub(crate) retained: Option<f64>,
    /// 1 while the broker has paused reading because of its publish buffer memory limit, else 0.
    pub(crate) throttled: Option<f64>,
}

/// The rows of the results table, as (key, title, unit, divisor, decimal places).
pub(crate) const FIGURES: [(&str, &str, &str, f64, usize); 10] = [
    ("achieved", "Throughput", "msg/s", 1.0, 0),
    ("broker_cpu", "Broker CPU", "s per million", 1.0, 2),
    ("publish_p50", "Publish p50", "ms", 1.0, 2),
    ("publish_p99", "Publish p99", "ms", 1.0, 2),
    ("publish_p999", "Publish p99.9", "ms", 1.0, 2),
    ("delivery_p50", "Delivery p50", "ms", 1.0, 2),
    ("delivery_p99", "Delivery p99", "ms", 1.0, 2),
    ("rss", "Memory (RSS)", "MiB", 1_048_576.0, 0),
    ("load_cpu", "Load's own CPU", "s per million", 1.0, 2),
    ("throttled_samples", "Throttled samples", "", 1.0, 0),
];

/// The median, minimum and maximum of a set of values.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct MedianMinMaxStats {
    pub(crate) median: f64,
    pub(crate) low: f64,
    pub(crate) high: f64,
}

impl MedianMinMaxStats {
    /// Computes the median, minimum and maximum. Returns `None` if there are no values.
    pub(crate) fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        let mut sorted: Vec<_> = values.collect();
        sorted.sort_by(f64::total_cmp);
        let upper = *sorted.get(sorted.len() / 2)?;
        let lower = *sorted.get((sorted.len() - 1) / 2)?;
        Some(Self {
            median: f64::midpoint(lower, upper),
            low: *sorted.first()?,
            high: *sorted.last()?,
        })
    }
}

impl HtmlReportData {
    /// Returns the names of the compared brokers or configurations, in the order of their first
    /// benchmark run.
    pub(crate) fn variants(&self) -> Vec<&str> {
        let mut names: Vec<&str> = Vec::new();
        for run in &self.runs {
            if !names.contains(&run.variant.as_str()) {
                names.push(&run.variant);
            }
        }
        names
    }

    /// Returns the benchmarked publish rates in ascending order, with the unlimited rate (`None`)
    /// last.
    pub(crate) fn rates(&self) -> Vec<Option<f64>> {
        let mut rates: Vec<_> = self.runs.iter().map(|run| run.rate).collect();
        rates.sort_by(|a, b| a.unwrap_or(f64::MAX).total_cmp(&b.unwrap_or(f64::MAX)));
        rates.dedup();
        rates
    }

    pub(crate) fn of(
        &self,
        variant: &str,
        rate: Option<f64>,
    ) -> impl Iterator<Item = &HtmlReportBenchRun> {
        self.runs
            .iter()
            .filter(move |run| run.variant == variant && run.rate == rate)
    }
}

/// Returns the latency at a percentile, interpolated between the curve's points on the logarithmic
/// percentile axis.
pub(crate) fn latency_at(curve: &[(f64, f64)], percentile: f64) -> Option<f64> {
    let after = curve.iter().position(|(at, _)| *at >= percentile)?;
    let (right, high) = *curve.get(after)?;
    let Some((left, low)) = after.checked_sub(1).and_then(|i| curve.get(i)).copied() else {
        return Some(high);
    };
    let nines = |p: f64| -(1.0 - p / 100.0).max(1e-9).log10();
    let part = (nines(percentile) - nines(left)) / (nines(right) - nines(left)).max(1e-12);
    Some(low + (high - low) * part.clamp(0.0, 1.0))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn medians_of_odd_and_even_counts() {
        let spread = |values: &[f64]| MedianMinMaxStats::of(values.iter().copied());
        assert_eq!(spread(&[3.0, 1.0, 2.0]).unwrap().median, 2.0);
        let even = spread(&[4.0, 1.0, 2.0, 3.0]).unwrap();
        assert_eq!((even.median, even.low, even.high), (2.5, 1.0, 4.0));
        assert_eq!(spread(&[]), None);
    }

    #[test]
    fn between_points_a_curve_is_straight_on_the_axis_of_nines() {
        let curve = [(0.0, 1.0), (90.0, 2.0), (99.0, 4.0)];
        assert_eq!(latency_at(&curve, 90.0), Some(2.0));
        let between = latency_at(&curve, 96.837_722_34).unwrap();
        assert!((between - 3.0).abs() < 1e-6, "{between}");
        assert_eq!(latency_at(&curve, 99.9), None);
    }

    #[test]
    fn rates_ascend_with_the_unbounded_one_last() {
        let run = |rate| HtmlReportBenchRun {
            rate,
            ..HtmlReportBenchRun::default()
        };
        let report = HtmlReportData {
            runs: vec![run(None), run(Some(2.0)), run(Some(1.0)), run(Some(2.0))],
            ..HtmlReportData::default()
        };
        assert_eq!(report.rates(), [Some(1.0), Some(2.0), None]);
    }
}
