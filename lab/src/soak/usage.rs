//! Samples of each process's memory, files, threads and disk, and their trends.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use mandoline_cli_support::text_table::TextTable;
use serde::Serialize;

use crate::metrics_page::MetricsPage;

/// The samples of a run.
#[derive(Debug, Default)]
pub(super) struct UsageLog {
    series: Vec<Series>,
    processes: BTreeMap<String, ProcessRecord>,
}

/// The evidence that the samples of a process are complete.
#[derive(Debug, Default)]
struct ProcessRecord {
    pages: u64,
    pages_without_memory: u64,
    cpu_seconds: f64,
    has_restarted: bool,
}

#[derive(Clone, Debug, Serialize)]
struct Series {
    process: String,
    resource: &'static str,
    #[serde(skip)]
    slack: f64,
    /// The second of the run, and the value. Never empty.
    samples: Vec<(u64, f64)>,
}

/// One resource of one process in the middle of a run, and at its end.
#[derive(Debug, Serialize)]
pub(super) struct Trend {
    middle: f64,
    end: f64,
    pub(super) grows: bool,
    #[serde(flatten)]
    series: Series,
}

impl UsageLog {
    /// Adds the figures of a page. A silent process's page has none.
    pub(super) fn add(&mut self, at: Duration, process: &str, page: &MetricsPage) {
        let record = self.processes.entry(process.to_owned()).or_default();
        record.pages += 1;
        record.pages_without_memory += u64::from(page.value(RESOURCES[0].metric).is_none());
        if let Some(seconds) = page.value("process_cpu_seconds_total") {
            record.has_restarted |= seconds < record.cpu_seconds;
            record.cpu_seconds = seconds;
        }
        for &Resource { name: resource, metric, unit, slack } in RESOURCES {
            let Some(value) = page.value(metric) else { continue };
            let is_same = |it: &Series| it.process == process && it.resource == resource;
            let index = self.series.iter().position(is_same).unwrap_or_else(|| {
                let process = process.to_owned();
                self.series.push(Series { process, resource, slack, samples: Vec::new() });
                self.series.len() - 1
            });
            self.series[index].samples.push((at.as_secs(), value / unit));
        }
    }

    /// Returns the reason if growth could be hidden.
    pub(super) fn doubt(&self) -> Option<String> {
        self.processes.iter().find_map(|(process, record)| {
            if record.has_restarted {
                return Some(format!("{process} has restarted"));
            }
            let is_silent = record.pages_without_memory * 10 > record.pages;
            is_silent.then(|| {
                format!("{process} showed no memory; it must run, on Linux, in this version")
            })
        })
    }

    /// Lists the newest memory of each process.
    pub(super) fn memory_line(&self) -> String {
        let memory = self.series.iter().filter(|series| series.resource == RESOURCES[0].name);
        let newest = |it: &Series| Some(format!("{} {:.0}", it.process, it.samples.last()?.1));
        memory.filter_map(newest).collect::<Vec<_>>().join(", ")
    }

    /// Compares the sixth of the run before its end with the sixth before its middle.
    pub(super) fn trends(&self) -> Vec<Trend> {
        let trend = |series: &Series| {
            let samples = &series.samples;
            let count = series.samples.len();
            let middle = level(&samples[count / 3..=count / 2]);
            let end = level(&samples[count * 5 / 6..]);
            let grows = end - middle > series.slack.max(middle * GROWTH_MAX_PERCENT / 100.0);
            Trend { middle, end, grows, series: series.clone() }
        };
        self.series.iter().map(trend).collect()
    }
}

/// Returns the value that nine samples in ten do not exceed. Memory and disk of an assigner rise
/// and fall with each snapshot, and this is near their top. A burst of connections raises too few
/// samples to count.
fn level(samples: &[(u64, f64)]) -> f64 {
    let mut values: Vec<f64> = samples.iter().map(|(_, value)| *value).collect();
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) * 9 / 10]
}

impl fmt::Display for Trend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.series.resource, self.series.process)
    }
}

/// Returns a row for each trend.
pub(super) fn table(trends: &[Trend]) -> TextTable {
    let mut table = TextTable::new(&["PROCESS", "RESOURCE", "MIDDLE", "END", "CHANGE%", "PEAK"]);
    for Trend { middle, end, series, .. } in trends {
        let peak = series.samples.iter().map(|(_, value)| *value).fold(0.0, f64::max);
        let figures = [*middle, *end, (end / middle - 1.0) * 100.0, peak];
        let names = [series.process.clone(), series.resource.to_owned()];
        table.row(names.into_iter().chain(figures.map(|figure| format!("{figure:.1}"))));
    }
    table
}

struct Resource {
    name: &'static str,
    metric: &'static str,
    unit: f64,
    /// Growth that never counts. One more connection in use is over 5 % of a dozen files.
    slack: f64,
}

const RESOURCES: &[Resource] = &[
    Resource { name: "memory_mib", metric: "process_resident_memory_bytes", unit: MIB, slack: 0.0 },
    Resource { name: "files", metric: "process_open_fds", unit: 1.0, slack: 2.0 },
    Resource { name: "threads", metric: "process_threads", unit: 1.0, slack: 2.0 },
    Resource { name: "disk_mib", metric: "mandoline_assigner_disk_bytes", unit: MIB, slack: 0.0 },
];
const MIB: f64 = (1 << 20) as f64;
/// The allocator alone moves memory by a few percent.
pub(super) const GROWTH_MAX_PERCENT: f64 = 5.0;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns true if the files of an hour grow. `files` gets the minute.
    fn grows(files: fn(u64) -> u64) -> bool {
        let mut log = UsageLog::default();
        for minute in 0..60 {
            let page = MetricsPage(format!("process_open_fds {}\n", files(minute)));
            log.add(Duration::from_secs(minute * 60), "proxy", &page);
        }
        let trends = log.trends();
        assert_eq!(trends.len(), 1, "{trends:?}");
        trends[0].grows
    }

    #[test]
    fn a_restart_or_a_silent_process_leaves_doubt() {
        let doubt = |pages: &[&str]| {
            let mut log = UsageLog::default();
            for page in pages {
                log.add(Duration::ZERO, "assigner-1", &MetricsPage((*page).to_owned()));
            }
            log.doubt().unwrap_or_default()
        };
        let early = "process_resident_memory_bytes 9\nprocess_cpu_seconds_total 1.5";
        let late = "process_resident_memory_bytes 9\nprocess_cpu_seconds_total 60.0";
        assert_eq!(doubt(&[early, late]), "");
        assert_eq!(doubt(&[late, early]), "assigner-1 has restarted");
        assert!(doubt(&[early, "", late]).starts_with("assigner-1 showed no memory"));
    }

    #[test]
    fn only_growth_without_an_end_counts() {
        assert!(grows(|minute| 400 + minute), "a leak");
        assert!(grows(|minute| 10 + minute / 5), "a small leak of a small process");
        assert!(!grows(|minute| 400 + 10 * minute.min(20)), "a table that is full after a while");
        assert!(!grows(|minute| 400 + 20 * (minute % 4)), "a log that is cut now and then");
        assert!(!grows(|minute| if minute == 58 { 900 } else { 400 }), "a burst");
        assert!(!grows(|minute| 10 + minute / 40), "one more connection");
    }
}
