//! The report of a run: a line every second, and a summary at the end.

use std::collections::VecDeque;
use std::sync::Arc;

use mandoline_core::log::state::Churn;
use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::task::TaskPhase;
use serde_json::{Value, json};

use crate::dev::cluster::DevCluster;
use crate::drive::Driver;
use crate::drive::run_stats::{RunTotals, RunWindow};
use crate::quantile::nearest_rank;

/// Length of the windows over which imbalance is measured, in seconds.
const WINDOW_SECONDS: usize = 5;
/// The first seconds do not count for balance, because the assigner knows no load yet.
const SETTLE_SECONDS: usize = 20;

/// The figures of a run.
#[derive(Debug)]
pub(crate) struct RunReport {
    seconds: usize,
    churn_before: Churn,
    totals: RunTotals,
    /// All requests until a second ago, and those that succeeded at the first attempt.
    right_before: (u64, u64),
    /// The latest seconds, for the line.
    recent: VecDeque<ServedLoad>,
    /// The seconds of the current window, for the summary.
    current_window: Vec<ServedLoad>,
    /// The imbalance of each full window.
    imbalances: Vec<f64>,
    /// The imbalance that a good plan would have had in each full window.
    best: Vec<f64>,
}

/// The load of one or more seconds, and the number of tasks that served it.
#[derive(Debug)]
struct ServedLoad {
    window: RunWindow,
    tasks: usize,
}

impl RunReport {
    /// Starts counting.
    pub(crate) fn new(cluster: &DevCluster) -> Self {
        Self {
            seconds: 0,
            churn_before: cluster.churn(),
            totals: RunTotals::default(),
            right_before: (0, 0),
            recent: VecDeque::new(),
            current_window: vec![],
            imbalances: vec![],
            best: vec![],
        }
    }

    /// Adds the last second, and returns a line about it.
    pub(crate) fn add_second(&mut self, cluster: &DevCluster, driver: &Driver) -> String {
        self.seconds += 1;
        let newest = cluster.newest();
        let tasks = newest.as_deref().map_or(0, serving);
        let totals = driver.totals();
        let window = driver.take_window();
        self.gather(&window, tasks);
        self.recent.push_back(ServedLoad { window, tasks });
        if self.recent.len() > WINDOW_SECONDS {
            self.recent.pop_front();
        }
        let ServedLoad { window: recent, tasks } = merge(&self.recent);
        let (all, right) = cluster.first_attempts();
        let (all_before, right_before) = std::mem::replace(&mut self.right_before, (all, right));
        let churn = since(cluster.churn(), self.churn_before);
        let line = format!(
            "{:>4}s  {:>6} req/s  first try {:>7}  max/mean {:>5.2}  slices {:>4}  moves {:>4}  moved load {:>6.1}% keys {:>6.1}%  generation {}{}",
            self.seconds,
            totals.requests - self.totals.requests,
            percent(right - right_before, all - all_before),
            recent.imbalance(tasks),
            newest.as_ref().map_or(0, |newest| newest.slices.count()),
            churn.moves,
            churn.load as f64 / 1e4,
            churn.keys as f64 / 1e4,
            newest.as_ref().map_or_else(String::new, |newest| newest.generation.to_string()),
            if totals.failed > 0 { format!("  failed {}", totals.failed) } else { String::new() },
        );
        self.totals = totals;
        line
    }

    /// Adds a second to the current window, and closes the window when it is full.
    fn gather(&mut self, second: &RunWindow, tasks: usize) {
        if self.seconds <= SETTLE_SECONDS {
            return;
        }
        self.current_window.push(ServedLoad { window: second.clone(), tasks });
        if self.current_window.len() < WINDOW_SECONDS {
            return;
        }
        let ServedLoad { window, tasks } = merge(&self.current_window);
        self.current_window.clear();
        self.imbalances.push(window.imbalance(tasks));
        self.best.push(window.best_imbalance(tasks));
    }

    /// Takes the final totals once the load has ended.
    pub(crate) fn end(&mut self, driver: &Driver) {
        self.totals = driver.totals();
    }

    /// Returns the summary.
    pub(crate) fn finish(mut self, cluster: &DevCluster) -> Value {
        for error in &self.totals.errors {
            eprintln!("failed: {error}");
        }
        let churn = since(cluster.churn(), self.churn_before);
        let (all, right) = cluster.first_attempts();
        json!({
            "requests": self.totals.requests,
            "failed": self.totals.failed,
            "first_try_share": (all > 0).then(|| right as f64 / all as f64),
            "imbalance_p50": quantile(&mut self.imbalances, 0.50),
            "imbalance_p99": quantile(&mut self.imbalances, 0.99),
            "best_imbalance_p50": quantile(&mut self.best, 0.50),
            "moves": churn.moves,
            "key_churn": churn.keys as f64 / 1e6,
            "load_churn": churn.load as f64 / 1e6,
            "generation": cluster.newest().map(|newest: Arc<Assignment>| newest.generation.to_string()),
        })
    }
}

/// Merges several seconds into one window. If a task came or went meanwhile, the greater number of
/// tasks counts. That can make imbalance look greater, never smaller.
fn merge<'a>(seconds: impl IntoIterator<Item = &'a ServedLoad>) -> ServedLoad {
    let mut window = RunWindow::default();
    let mut tasks = 1;
    for second in seconds {
        window.add(&second.window);
        tasks = tasks.max(second.tasks);
    }
    ServedLoad { window, tasks }
}

fn serving(assignment: &Assignment) -> usize {
    assignment.tasks.values().filter(|task| task.phase == TaskPhase::Serving).count()
}

const fn since(current: Churn, before: Churn) -> Churn {
    Churn {
        moves: current.moves - before.moves,
        keys: current.keys - before.keys,
        load: current.load - before.load,
    }
}

fn percent(part: u64, whole: u64) -> String {
    if whole == 0 { "-".to_owned() } else { format!("{:.2}%", part as f64 * 100.0 / whole as f64) }
}

/// Returns the nearest-rank quantile.
fn quantile(values: &mut [f64], share: f64) -> Option<f64> {
    values.sort_unstable_by(f64::total_cmp);
    nearest_rank(values, share)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quantile_is_a_value_that_was_measured() {
        let mut values = vec![3.0, 1.0, 2.0];
        assert_eq!(quantile(&mut values, 0.5), Some(2.0));
        assert_eq!(quantile(&mut values, 0.99), Some(3.0));
        assert_eq!(quantile(&mut [], 0.5), None);
    }
}
