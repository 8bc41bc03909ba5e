//! Works out the next balancing round ahead of time, for explanations and dry runs.

use crate::leader::machine::job_leader::JobLeader;
use crate::leader::machine::next_round::{BalanceHold, NextRound};
use crate::log::state::Job;
use crate::model::time::Time;

impl JobLeader {
    /// Returns the next round, as far as it is known now: with all reports since the last round.
    pub(crate) fn next_round(&self, now: Time, job: &Job) -> NextRound {
        // Looking ahead must not affect the real round, so we work on a copy.
        let mut ahead = self.clone();
        let due = self.rounds.next_round.since(now);

        // If only some tasks have reported since the last round or the last moves, their load is
        // newer than that of the others, and the comparison would suggest pointless moves. In that
        // case we keep the forecast of the last round.
        let is_complete = self.loads.has_reports_of(self.served.reporting_tasks())
            && self.served.recent_moves(job).is_empty();
        if due.is_zero() || is_complete {
            ahead.loads.update_forecast(now, &job.assignment);
        }

        ahead.rounds.count_round(ahead.are_all_connected(&job.assignment));
        let mut round = ahead.round(now, job);
        if !due.is_zero() && job.spec.balance_every >= job.spec.report_every * 2 {
            // By the time of the round, all tasks will have reported since the last moves, so those
            // moves will not count as recent.
            round.iter_mut().for_each(|round| round.ongoing.recent_moves.clear());
        }

        let hold = if job.deleting {
            Some(BalanceHold::Deleting)
        } else if self.hold_off {
            Some(BalanceHold::Restored)
        } else if job.missing_disks() > 0 {
            Some(BalanceHold::DisksMissing)
        } else if round.is_none() {
            Some(BalanceHold::NoTasks)
        } else if job.is_on_disks() {
            Some(BalanceHold::LocalDisks)
        } else if job.frozen {
            Some(BalanceHold::Frozen)
        } else {
            ahead.balance_hold(now, job)
        };

        let round = round.map(|round| match hold {
            Some(_) if !round.fresh => round.emergencies_only(),
            _ => round,
        });
        let limits = self.performance.limits().collect();
        NextRound { round, hold, due, limits, surge: self.loads.recent_surge(now) }
    }
}
