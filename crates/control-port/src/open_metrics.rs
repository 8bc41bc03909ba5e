//! The metrics of a node, as its page `/metrics` shows them.
//!
//! Code counts through the crate `metrics`. One process may run several nodes, so there is no
//! global recorder: each node has a recorder of its own. ADR 0018 says why prometheus-client writes
//! the text.

use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};

use indexmap::IndexMap;
use mandoline_plumbing::lock::lock;
use metrics::atomics::AtomicU64;
use metrics::{
    Counter, Gauge, Histogram, Key, KeyName, LabelSet, Metadata, Recorder, SharedString, Unit,
};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

/// The content type of the text.
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The recorder of one node. Clones share their metrics.
///
/// The text has the metrics in the order of their descriptions, even those without a series. A name
/// that belongs to another kind of metric counts nothing.
#[derive(Clone, Debug, Default)]
pub struct OpenMetricsRecorder {
    families: Arc<Mutex<Families>>,
}

type Families = IndexMap<KeyName, Family>;

/// All series of a metric.
#[derive(Clone, Debug)]
struct Family {
    help: SharedString,
    kind: MetricType,
    /// Whether the values are whole numbers.
    is_whole: bool,
    series: IndexMap<Key, Series>,
}

#[derive(Clone, Debug)]
enum Series {
    Counter(Arc<AtomicU64>),
    /// The bits of a float.
    Gauge(Arc<AtomicU64>),
    Histogram(CountedHistogram),
}

/// A histogram that was counted elsewhere.
#[derive(Clone, Debug)]
pub struct CountedHistogram {
    /// The sum of all values.
    pub sum: f64,
    /// The upper bound of each bucket, and the number of values in it. The last bound is infinite.
    pub buckets: Vec<(f64, u64)>,
}

impl OpenMetricsRecorder {
    /// Sets all series of a histogram. The crate `metrics` has no way to hand over values that are
    /// already in buckets.
    pub fn set_histograms(
        &self,
        name: &'static str,
        help: &'static str,
        series: impl IntoIterator<Item = (LabelSet, CountedHistogram)>,
    ) {
        let series = series
            .into_iter()
            .map(|(labels, value)| (Key::from_parts(name, labels), Series::Histogram(value)));
        let family = Family::new(MetricType::Histogram, help.into());
        self.lock().insert(name.into(), Family { series: series.collect(), ..family });
    }

    /// Returns a recorder that shares the existing series of this one. Series that come later
    /// belong only to the recorder that gets them.
    pub fn fork(&self) -> Self {
        Self { families: Arc::new(Mutex::new(self.lock().clone())) }
    }

    /// Returns all metrics as OpenMetrics text.
    pub fn text(&self) -> String {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(self.clone()));
        let mut text = String::new();
        encode(&mut text, &registry).expect("writing to a string cannot fail");
        text
    }

    /// Adds a metric without series, unless it exists.
    fn describe(&self, name: KeyName, family: Family) {
        self.lock().entry(name).or_insert(family);
    }

    /// Returns the series of a key. If it does not exist yet, creates it.
    fn series(&self, key: &Key, kind: MetricType, new: fn(Arc<AtomicU64>) -> Series) -> Series {
        let mut families = self.lock();
        let undescribed = || Family::new(kind, SharedString::const_str(""));
        let family = families.entry(key.name_shared()).or_insert_with(undescribed);
        let series = family.series.entry(key.to_retained());
        series.or_insert_with(|| new(Arc::default())).clone()
    }

    fn lock(&self) -> MutexGuard<'_, Families> {
        lock(&self.families)
    }
}

impl Recorder for OpenMetricsRecorder {
    fn describe_counter(&self, name: KeyName, _unit: Option<Unit>, help: SharedString) {
        self.describe(name, Family::new(MetricType::Counter, help));
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        // Counts are written without a fraction.
        let is_whole = unit == Some(Unit::Count);
        self.describe(name, Family { is_whole, ..Family::new(MetricType::Gauge, help) });
    }

    fn describe_histogram(&self, name: KeyName, _unit: Option<Unit>, help: SharedString) {
        self.describe(name, Family::new(MetricType::Histogram, help));
    }

    fn register_counter(&self, key: &Key, _metadata: &Metadata<'_>) -> Counter {
        match self.series(key, MetricType::Counter, Series::Counter) {
            Series::Counter(count) => Counter::from_arc(count),
            _ => Counter::noop(),
        }
    }

    fn register_gauge(&self, key: &Key, _metadata: &Metadata<'_>) -> Gauge {
        match self.series(key, MetricType::Gauge, Series::Gauge) {
            Series::Gauge(bits) => Gauge::from_arc(bits),
            _ => Gauge::noop(),
        }
    }

    /// Records nothing, because the trait does not tell the bounds of the buckets: see
    /// `set_histograms`.
    fn register_histogram(&self, _key: &Key, _metadata: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

impl Family {
    fn new(kind: MetricType, help: SharedString) -> Self {
        Self { help, kind, is_whole: false, series: IndexMap::new() }
    }
}

impl Collector for OpenMetricsRecorder {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        for (name, Family { help, kind, is_whole, series }) in &*self.lock() {
            let mut metric = encoder.encode_descriptor(name.as_str(), help, None, *kind)?;
            for (key, series) in series {
                let labels: Vec<_> =
                    key.labels().map(|label| (label.key(), label.value())).collect();
                if labels.is_empty() {
                    series.encode(&mut metric, *is_whole)?;
                } else {
                    series.encode(&mut metric.encode_family(&labels)?, *is_whole)?;
                }
            }
        }
        Ok(())
    }
}

impl Series {
    fn encode(&self, encoder: &mut MetricEncoder<'_>, is_whole: bool) -> fmt::Result {
        match self {
            Self::Counter(count) => {
                encoder.encode_counter::<NoLabelSet, _, u64>(&count.load(Relaxed), None)
            }
            Self::Gauge(bits) => {
                let value = f64::from_bits(bits.load(Relaxed));
                if is_whole {
                    encoder.encode_gauge(&(value as i64))
                } else {
                    encoder.encode_gauge(&value)
                }
            }
            Self::Histogram(CountedHistogram { sum, buckets }) => {
                let count = buckets.iter().map(|(_, count)| count).sum();
                encoder.encode_histogram::<NoLabelSet>(*sum, count, buckets, None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use metrics::{counter, describe_counter, describe_gauge, gauge, labels, with_local_recorder};

    use super::*;

    #[test]
    fn two_recorders_share_nothing_but_the_series_before_a_fork() {
        let nodes = [OpenMetricsRecorder::default(), OpenMetricsRecorder::default()];
        let count = |recorder: &OpenMetricsRecorder, call: &'static str| {
            with_local_recorder(recorder, || counter!("calls", "call" => call).increment(1));
        };
        count(&nodes[0], "a");
        let page = nodes[0].fork();
        count(&page, "b");
        count(&nodes[0], "a");
        let series = |recorder: &OpenMetricsRecorder| {
            let text = recorder.text();
            let lines = text.lines().filter(|line| !line.starts_with('#'));
            lines.map(str::to_owned).collect::<Vec<_>>()
        };
        assert_eq!(series(&nodes[0]), ["calls_total{call=\"a\"} 2"]);
        assert_eq!(series(&page), ["calls_total{call=\"a\"} 2", "calls_total{call=\"b\"} 1"]);
        assert!(series(&nodes[1]).is_empty());
    }

    #[test]
    fn metrics_are_written_as_they_were_described() {
        let recorder = OpenMetricsRecorder::default();
        with_local_recorder(&recorder, || {
            describe_counter!("nothing", "Not counted yet");
            describe_gauge!("tasks", Unit::Count, "Tasks");
            describe_gauge!("ratio", "A ratio");
            gauge!("ratio").set(2);
            gauge!("tasks", "file" => r#"C:\"a""#, "job" => "kv").set(2);
            counter!("ratio").increment(7);
        });
        let buckets = vec![(0.5, 1), (f64::INFINITY, 2)];
        let took = CountedHistogram { sum: 4.25, buckets };
        recorder.set_histograms("took", "Durations", [(labels!("route" => "r"), took)]);
        let text = "\
# HELP nothing Not counted yet
# TYPE nothing counter
# HELP tasks Tasks
# TYPE tasks gauge
tasks{file=\"C:\\\\\\\"a\\\"\",job=\"kv\"} 2
# HELP ratio A ratio
# TYPE ratio gauge
ratio 2.0
# HELP took Durations
# TYPE took histogram
took_sum{route=\"r\"} 4.25
took_count{route=\"r\"} 3
took_bucket{le=\"0.5\",route=\"r\"} 1
took_bucket{le=\"+Inf\",route=\"r\"} 3
# EOF
";
        assert_eq!(recorder.text(), text);
    }
}
