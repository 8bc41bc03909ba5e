//! The model's leader and slicelets: who owns each key, and when a task learns of that.

use super::{Assigned, Faults, KEYS, Task, World, slice};
use crate::owner::key_table::tests::full_scan::check_index;
use crate::owner::key_table::{KeyRight, Placement, Pressure};

impl World {
    /// Begins, cancels or completes the moves of a task's keys, or ends its session.
    pub(super) fn lead(&mut self, me: usize) {
        let generation = self.assignment.generation.next();
        self.assignment.generation = generation;
        let is_lost =
            self.faults == Faults::LostSessions && self.may_lose_memory() && self.fails(40);
        for key in 0..KEYS {
            let assigned = self.assignment.keys[key];
            self.assignment.keys[key] = match assigned.moving_since {
                _ if assigned.owner != me => continue,
                _ if is_lost => {
                    self.presume_loss(me, key);
                    Assigned { owner: self.below(2), token: generation, moving_since: None }
                }
                None if self.fails(2) => Assigned { moving_since: Some(generation), ..assigned },
                Some(_) if self.fails(25) => Assigned { moving_since: None, ..assigned },
                Some(began) if self.tasks[me].sealed[key] == Some(began) => {
                    assert!(!self.tasks[me].keeps(key), "{key} is at two owners");
                    self.tasks[me].table.note_released(slice(key));
                    Assigned { owner: 1 - me, token: began, moving_since: None }
                }
                _ => continue,
            };
        }
    }

    /// A task cannot tell whether a key had arrived when its session ended. The leader reports
    /// those, by the task's count. All other losses are left to the table here.
    fn presume_loss(&mut self, me: usize, key: usize) {
        if !self.owns(me, key) && self.tasks[me].table.keys_at_risk() > 0 {
            self.history.reported.extend(self.history.acknowledged[key]);
        }
    }

    pub(super) fn learn(&mut self, me: usize) {
        let task = &mut self.tasks[me];
        task.known = self.assignment;
        for (sealed, assigned) in task.sealed.iter_mut().zip(task.known.keys) {
            sealed.take_if(|began| assigned.moving_since != Some(*began));
        }
    }

    pub(super) fn announce(&mut self, me: usize) {
        for key in 0..KEYS {
            let task = &mut self.tasks[me];
            let token = task.known.token_of(me, key);
            if task.announced[key] != token {
                if std::mem::replace(&mut task.announced[key], token).is_some() {
                    task.table.remove(slice(key), true);
                }
                task.schedule.reread_rows();
                task.schedule.expect_late_saves(task.ages.date);
                self.settle(me, key, true);
            }
        }
    }

    pub(super) fn watch_lease(&mut self, me: usize) {
        let lease = if self.fails(20) { Pressure::Close } else { Pressure::None };
        let task = &mut self.tasks[me];
        task.conditions.lease = lease;
        task.table.relieve(task.conditions);
    }

    pub(super) fn sweep(&mut self, me: usize) {
        for key in 0..KEYS {
            self.settle(me, key, self.right(me, key) == KeyRight::Owned);
        }
        let task = &mut self.tasks[me];
        check_index(&task.table);
        task.table.unload_idle(self.now);
        task.table
            .retain_offers(&task.known.keys.iter().filter_map(|it| it.moving_since).collect());
    }

    fn settle(&mut self, me: usize, key: usize, is_announced: bool) {
        let Task { table, known, .. } = &mut self.tasks[me];
        let placement = Placement {
            generation: known.generation,
            moving_since: known.keys[key].moving_since,
            own_token: known.token_of(me, key),
            is_announced,
        };
        table.settle(self.now, slice(key), |_| Some(placement));
    }
}
