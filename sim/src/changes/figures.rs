//! The figures of a run, each over its own time after the change.

use crate::cache_service::service::RequestTally;
use crate::changes::case::{CaseEvent, ChangeCase};
use crate::percentile::Percentiles;

/// A minute that moves more of the key space than this is not settled.
const SETTLED_BELOW: f64 = 0.03;

/// What happened in one minute after the change.
#[derive(Debug, Default)]
pub(super) struct MinuteRecord {
    pub(super) tally: RequestTally,
    /// The share of the key space that has moved.
    pub(super) moved: f64,
    /// The key space of each task at the end, over its even share.
    pub(super) key_space: Vec<f64>,
}

/// What a change costs with one balancer.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize)]
pub struct ChangeFigures {
    /// The name of the balancer.
    pub policy: &'static str,
    /// The load of the busiest task over the mean, in minutes 2 to 10; in a rollout 4 to 12.
    pub busiest: f64,
    /// The load of the idlest task over the mean, in the minutes of `busiest`.
    pub idlest: f64,
    /// The share of the requests that were hits, in the first 10 minutes.
    pub hit_rate: f64,
    /// The least key space of a task over the even share, after 5 minutes.
    pub keys_least: f64,
    /// The largest key space of a task over the even share, after 5 minutes.
    pub keys_most: f64,
    /// The share of the key space that moved in the first 5 minutes.
    pub moved: f64,
    /// The share of the key space that moved in each later minute.
    pub moved_per_minute: f64,
    /// The last minute that moved over 3 % of the key space, or 0.
    pub settled_minutes: f64,
}

impl ChangeFigures {
    /// Reads the minutes of one run.
    pub(super) fn of(policy: &'static str, case: &ChangeCase, minutes: &[MinuteRecord]) -> Self {
        let tally = |span: &[MinuteRecord]| RequestTally::sum(span.iter().map(|it| &it.tally));
        let moved = |span: &[MinuteRecord]| span.iter().map(|it| it.moved).sum::<f64>();
        let from = if matches!(case.event, Some(CaseEvent::Rollout(_))) { 3 } else { 1 };
        let load = tally(&minutes[from..from + 9]);
        let (early, late) = minutes.split_at(5);
        let key_space = || early[4].key_space.iter().copied();
        let unsettled = minutes.iter().rposition(|minute| minute.moved > SETTLED_BELOW);
        Self {
            policy,
            busiest: load.busiest(case.tasks.1),
            idlest: load.idlest(case.tasks.1),
            hit_rate: tally(&minutes[..10]).hit_rate(),
            keys_least: key_space().fold(f64::MAX, f64::min),
            keys_most: key_space().fold(0.0, f64::max),
            moved: moved(early),
            moved_per_minute: moved(late) / late.len() as f64,
            settled_minutes: unsettled.map_or(0.0, |minute| minute as f64 + 1.0),
        }
    }

    /// Combines the runs of one balancer, at least one: means, and the median of `settled_minutes`.
    pub(super) fn combine(runs: &[Self]) -> Self {
        let mean = |of: fn(&Self) -> f64| runs.iter().map(of).sum::<f64>() / runs.len() as f64;
        let settled = Percentiles::of(runs.iter().map(|run| run.settled_minutes).collect());
        Self {
            policy: runs[0].policy,
            busiest: mean(|run| run.busiest),
            idlest: mean(|run| run.idlest),
            hit_rate: mean(|run| run.hit_rate),
            keys_least: mean(|run| run.keys_least),
            keys_most: mean(|run| run.keys_most),
            moved: mean(|run| run.moved),
            moved_per_minute: mean(|run| run.moved_per_minute),
            settled_minutes: settled.unwrap_or_default().p50,
        }
    }
}
