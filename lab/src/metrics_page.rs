//! Reads single values from a page of metrics.

/// The metrics of a process at one moment.
#[derive(Debug)]
pub(crate) struct MetricsPage(pub(crate) String);

impl MetricsPage {
    /// Returns the value of a metric's first series.
    pub(crate) fn value(&self, name: &str) -> Option<f64> {
        self.0.lines().find_map(|line| {
            let rest = line.strip_prefix(name)?;
            rest.starts_with([' ', '{']).then(|| rest.rsplit(' ').next()?.parse().ok())?
        })
    }
}
