//! What the picker counts, and its page `/metrics`.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard};

use mandoline_control_port::metric_table::{MetricRow, record};
use mandoline_control_port::open_metrics::OpenMetricsRecorder;
use mandoline_plumbing::lock::lock;
use metrics::{LabelSet, labels};

use crate::refusal::Refusal;

/// The counters of a picker.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) routed: AtomicU64,
    pub(crate) spilled: AtomicU64,
    pub(crate) bad_load_reports: AtomicU64,
    refused: Mutex<BTreeMap<&'static str, u64>>,
}

/// The state of a picker at one moment.
pub(crate) struct Gauges {
    pub(crate) streams: usize,
    pub(crate) held_bytes: u64,
    pub(crate) generation: u64,
}

impl Counters {
    pub(crate) fn count_refusal(&self, refusal: Refusal) {
        *self.refused().entry(refusal.code()).or_default() += 1;
    }

    /// Returns all metrics as OpenMetrics text.
    pub(crate) fn page(&self, gauges: Gauges) -> String {
        let recorder = OpenMetricsRecorder::default();
        let series =
            |(reason, count): (&&'static str, &u64)| (labels!("reason" => *reason), *count);
        let refused: Vec<_> = self.refused().iter().map(series).collect();
        record(&recorder, &COUNTERS, &[(LabelSet::default(), self)]);
        record(&recorder, &REFUSED, &refused);
        record(&recorder, &GAUGES, &[(LabelSet::default(), gauges)]);
        recorder.text()
    }

    fn refused(&self) -> MutexGuard<'_, BTreeMap<&'static str, u64>> {
        lock(&self.refused)
    }
}

const COUNTERS: [MetricRow<Counters>; 3] = [
    MetricRow::counter("mandoline_picker_routed", "Requests that got an endpoint.", |counters| {
        counters.routed.load(Relaxed)
    }),
    MetricRow::counter(
        "mandoline_picker_spilled",
        "Requests whose endpoint does not own their session.",
        |counters| counters.spilled.load(Relaxed),
    ),
    MetricRow::counter(
        "mandoline_picker_bad_load_reports",
        "Metrics pages and load headers of model servers that were missing or absurd.",
        |counters| counters.bad_load_reports.load(Relaxed),
    ),
];

const REFUSED: [MetricRow<u64>; 1] =
    [MetricRow::counter("mandoline_picker_refused", "Refused requests, by reason.", |count| {
        *count
    })];

const GAUGES: [MetricRow<Gauges>; 3] = [
    MetricRow::gauge("mandoline_picker_streams", "Requests in progress.", |gauges| {
        gauges.streams as i64
    }),
    MetricRow::gauge(
        "mandoline_picker_held_bytes",
        "Bytes of the bodies that count against --body-memory.",
        |gauges| gauges.held_bytes as i64,
    ),
    MetricRow::gauge(
        "mandoline_picker_job_generation",
        "Number of the latest generation.",
        |gauges| gauges.generation as i64,
    ),
];
