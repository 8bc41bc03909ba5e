//! The load of each task over the mean, as the web page and the commands show it.

use std::collections::BTreeMap;

use crate::model::load::Load;

/// The load of one session.
#[derive(Clone, Copy, Debug)]
pub struct SessionLoad<'a> {
    /// The name of its task.
    pub task: &'a str,
    /// Its load.
    pub load: Load,
    /// Its capacity, in any unit.
    pub capacity: u32,
    /// Whether it gives all its slices away.
    pub is_draining: bool,
}

/// Returns the load of each task divided by the mean, both relative to capacity. The result is
/// empty while there is no load.
///
/// A task that reloads has several sessions, and counts once. A draining task is left out of the
/// mean, because the others would otherwise look overloaded however even they are.
pub fn loads_over_mean<'a>(
    sessions: impl IntoIterator<Item = SessionLoad<'a>>,
) -> BTreeMap<&'a str, f64> {
    let mut tasks: BTreeMap<&str, SessionLoad<'_>> = BTreeMap::new();
    for session in sessions {
        let task = tasks.entry(session.task).or_insert(SessionLoad { load: Load::ZERO, ..session });
        task.load += session.load;
        task.is_draining &= session.is_draining;
    }

    let staying = || tasks.values().filter(|task| !task.is_draining);
    let load: Load = staying().map(|task| task.load).sum();
    if load == Load::ZERO {
        return BTreeMap::new();
    }
    let capacity = |task: &SessionLoad<'_>| f64::from(task.capacity.max(1));
    let mean = load.milli() as f64 / staying().map(capacity).sum::<f64>();
    let ratio = |task: &SessionLoad<'_>| task.load.milli() as f64 / capacity(task) / mean;
    tasks.iter().map(|(name, task)| (*name, ratio(task))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the name, the load and the capacity of each session. A capital letter drains.
    fn ratios(sessions: &[(&str, u64, u32)]) -> Vec<f64> {
        let names: Vec<String> = sessions.iter().map(|(name, ..)| name.to_lowercase()).collect();
        let sessions = sessions.iter().zip(&names).map(|((name, load, capacity), task)| {
            let load = Load::from_milli(*load);
            SessionLoad { task, load, capacity: *capacity, is_draining: name != task }
        });
        loads_over_mean(sessions).into_values().collect()
    }

    #[test]
    fn even_tasks_stay_even_through_a_drain_and_a_reload() {
        assert_eq!(ratios(&[("a", 30, 1), ("b", 10, 1)]), [1.5, 0.5]);
        assert_eq!(ratios(&[("a", 30, 3), ("b", 10, 1)]), [1.0, 1.0]);
        assert_eq!(ratios(&[("a", 10, 1), ("b", 10, 1), ("C", 10, 1)]), [1.0, 1.0, 1.0]);
        assert_eq!(ratios(&[("a", 15, 1), ("b", 15, 1), ("C", 0, 1)]), [1.0, 1.0, 0.0]);
        assert_eq!(ratios(&[("A", 8, 1), ("a", 2, 1), ("b", 10, 1)]), [1.0, 1.0]);
        assert!(ratios(&[("a", 0, 1), ("B", 10, 1)]).is_empty());
    }
}
