//! Whether the keys of a task that carries state can leave when it stops.
//!
//! A stop loses each key that no other task has room for, and each key that is still there at the
//! end of the grace period. Both can be foreseen from the tasks' reports, so operators hear of them
//! before they stop a task.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use crate::model::name::TaskName;
use crate::model::task::{Task, TaskPhase};
use crate::model::text::counted;
use crate::model::work_report::CarryReport;
use crate::owner::finishing::CLOSED_SLICES_MAX;

/// The share of its limit from which a task is nearly full. If one of three such tasks stops, the
/// other two reach nine tenths.
const NEARLY_FULL_PERCENT: u64 = 60;
/// The weight of the assumed speed, in keys. A few small batches, whose time is mostly overhead,
/// then change the estimate little.
const ASSUMED_KEYS: u32 = 100;

/// The keys of a task that carries state, from its last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyUsage {
    /// The keys that it has.
    pub keys: u64,
    /// Its limit, and its speed.
    pub carry: CarryReport,
}

/// A task has too little room for its share of the keys that would leave.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{task} would get about {share} of the keys, but has room for only {room}: add a task, or raise `max_keys`"
)]
pub struct RoomShortage {
    task: TaskName,
    share: u64,
    room: u64,
}

/// A stop that will probably take longer than the task's grace period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlowStop(KeyUsage);

/// Estimates how fast a task's keys move, from its batches so far.
#[derive(Clone, Copy, Debug)]
pub struct MoveSpeed {
    keys: u64,
    time: Duration,
}

impl KeyUsage {
    /// Returns true if the task needs a higher limit or more tasks beside it.
    pub const fn is_nearly_full(&self) -> bool {
        self.keys > 0
            && self.keys.saturating_mul(100)
                >= self.carry.max_keys.saturating_mul(NEARLY_FULL_PERCENT)
    }
}

/// Checks that the task `name` can stop without a loss. `tasks` are all tasks of its job, each with
/// its usage if it reports one.
pub fn check_stop<'a>(
    name: &TaskName,
    tasks: impl Iterator<Item = (&'a Task, Option<KeyUsage>)>,
) -> Result<Option<SlowStop>, RoomShortage> {
    let mut own = None;
    let mut leaving_keys = 0_u64;
    // By name, because a task has two sessions during a reload, and only one of them stays.
    let mut rooms = BTreeMap::<&TaskName, u64>::new();
    for (task, usage) in tasks {
        let is_own = task.info.name == *name;
        if is_own || task.phase == TaskPhase::Draining {
            leaving_keys = leaving_keys.saturating_add(usage.map_or(0, |it| it.keys));
        } else {
            // A task that has not reported its limit yet is no reason to refuse.
            let room = usage.map_or(u64::MAX, |it| it.carry.max_keys.saturating_sub(it.keys));
            let least = rooms.entry(&task.info.name).or_insert(room);
            *least = room.min(*least);
        }
        if is_own && usage.is_some_and(|it| it.keys > 0) {
            own = usage;
        }
    }

    // If no other task stays, the restart check has a clearer reason to refuse.
    let fullest = rooms.iter().min_by_key(|(_, room)| **room);
    let (Some(own), Some((&task, &room))) = (own, fullest) else { return Ok(None) };
    // The planner places slices by load and not by room, so each task has to take its share.
    let share = leaving_keys.div_ceil(rooms.len() as u64);
    if share > room {
        return Err(RoomShortage { task: task.clone(), share, room });
    }
    Ok((own.carry.stop_time > own.carry.grace).then_some(SlowStop(own)))
}

impl fmt::Display for SlowStop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KeyUsage { keys, carry: CarryReport { stop_time, grace, .. } } = self.0;
        write!(
            f,
            "moving {} takes about {:.1} s, but a stop allows only {:.1} s: run `mandoline task drain --wait` first, or raise its `grace`",
            counted(keys, "key"),
            stop_time.as_secs_f64(),
            grace.as_secs_f64()
        )
    }
}

impl MoveSpeed {
    /// Starts with the time that each key is assumed to add to a drain.
    pub fn assuming(time_per_key: Duration) -> Self {
        Self { keys: ASSUMED_KEYS.into(), time: time_per_key * ASSUMED_KEYS }
    }

    /// Records a batch. A drain runs one for each closed slice at once, so they share their time.
    pub fn note_batch(&mut self, keys: usize, took: Duration) {
        if keys > 0 {
            self.keys += keys as u64;
            self.time += took / CLOSED_SLICES_MAX as u32;
        }
    }

    /// Returns how long a drain of this many keys may take.
    pub fn time_for(&self, keys: usize) -> Duration {
        self.time.mul_f64(keys as f64 / self.keys as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::task::{SessionId, TaskInfo};

    /// Checks the stop of `a`. A task is a name, a phase and its keys, of which it may have 100.
    /// Each key needs a second, and the grace is a minute.
    fn check(tasks: &[(&str, TaskPhase, Option<u64>)]) -> String {
        let task = |&(name, phase, keys): &(&str, TaskPhase, Option<u64>)| {
            let info = TaskInfo::new(name.parse().unwrap(), 1, "host:1".parse().unwrap());
            let usage = keys.map(|keys| {
                let carry = CarryReport {
                    max_keys: 100,
                    stop_time: Duration::from_secs(keys),
                    grace: Duration::from_secs(60),
                    ..CarryReport::default()
                };
                KeyUsage { keys, carry }
            });
            (Task { session: SessionId(1), info, phase, lease: None }, usage)
        };
        let tasks: Vec<_> = tasks.iter().map(task).collect();
        match check_stop(&"a".parse().unwrap(), tasks.iter().map(|(task, usage)| (task, *usage))) {
            Ok(None) => "yes".to_owned(),
            Ok(Some(warning)) => warning.to_string(),
            Err(refusal) => refusal.to_string(),
        }
    }

    #[test]
    fn a_task_may_stop_if_the_tasks_that_stay_have_room_for_their_shares() {
        use TaskPhase::{Draining, Serving};
        let a = ("a", Serving, Some(60));
        for (tasks, expected) in [
            (&[a, ("b", Serving, Some(70)), ("c", Serving, Some(70))][..], "yes"),
            (&[a, ("b", Serving, Some(0)), ("c", Serving, Some(71))], "c would get about 30"),
            (&[a, ("b", Serving, Some(30)), ("c", Draining, Some(11))], "about 71 of the keys"),
            (&[a, ("b", Serving, Some(50)), ("b", Serving, Some(0))], "room for only 50"),
            (&[a, ("b", Serving, None)], "yes"),
            (&[("a", Serving, Some(0)), ("b", Serving, Some(200))], "yes"),
            (&[("a", Serving, Some(61)), ("b", Serving, Some(0))], "61 keys takes about 61.0 s"),
        ] {
            let verdict = check(tasks);
            assert!(verdict.contains(expected), "{tasks:?}: {verdict}");
        }
    }

    #[test]
    fn slow_batches_outweigh_the_assumed_speed_but_a_few_small_ones_do_not() {
        let after = |batches, keys, millis| {
            let mut speed = MoveSpeed::assuming(Duration::from_millis(1));
            (0..batches).for_each(|_| speed.note_batch(keys, Duration::from_millis(millis)));
            speed.time_for(10_000).as_secs_f64().round()
        };
        assert_eq!([after(9, 0, 50), after(9, 2, 50), after(100, 1, 1_000)], [10.0, 13.0, 630.0]);
    }
}
