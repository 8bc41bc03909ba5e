//! Tables of metrics. A row has a metric's name, its help, and how to read its value.

use std::borrow::Borrow;

use metrics::{
    LabelSet, Recorder, Unit, counter, describe_counter, describe_gauge, gauge, with_local_recorder,
};

/// A metric whose value is read from a `T`.
pub struct MetricRow<T> {
    name: &'static str,
    help: &'static str,
    value: ValueReader<T>,
}

enum ValueReader<T> {
    Counter(fn(&T) -> u64),
    Gauge(fn(&T) -> i64),
    FloatGauge(fn(&T) -> f64),
}

impl<T> MetricRow<T> {
    /// A number that only grows.
    pub const fn counter(name: &'static str, help: &'static str, value: fn(&T) -> u64) -> Self {
        Self { name, help, value: ValueReader::Counter(value) }
    }

    /// A whole number that grows and shrinks.
    pub const fn gauge(name: &'static str, help: &'static str, value: fn(&T) -> i64) -> Self {
        Self { name, help, value: ValueReader::Gauge(value) }
    }

    /// A number with a fraction.
    pub const fn float_gauge(name: &'static str, help: &'static str, value: fn(&T) -> f64) -> Self {
        Self { name, help, value: ValueReader::FloatGauge(value) }
    }

    fn record(&self, items: &[(LabelSet, impl Borrow<T>)]) {
        let Self { name, help, .. } = *self;
        match self.value {
            ValueReader::Counter(_) => describe_counter!(name, help),
            ValueReader::Gauge(_) => describe_gauge!(name, Unit::Count, help),
            ValueReader::FloatGauge(_) => describe_gauge!(name, help),
        }
        for (labels, item) in items {
            let item = item.borrow();
            match self.value {
                ValueReader::Counter(read) => counter!(name, labels).absolute(read(item)),
                ValueReader::Gauge(read) => gauge!(name, labels).set(read(item) as f64),
                ValueReader::FloatGauge(read) => gauge!(name, labels).set(read(item)),
            }
        }
    }
}

/// Reads each metric of a table from each item. The labels of an item name its series.
pub fn record<T>(
    recorder: &dyn Recorder,
    table: &[MetricRow<T>],
    items: &[(LabelSet, impl Borrow<T>)],
) {
    with_local_recorder(recorder, || table.iter().for_each(|row| row.record(items)));
}
