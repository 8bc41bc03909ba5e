//! Tracks pauses on the leader: when each is over, and whether matching requests are still in
//! flight.
//!
//! All of this is soft state. A new leader learns the age of each pause from the log. Until every
//! proxy has had time to report, it does not declare any pause quiet.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::leader::caller_reports::{CALLERS_MAX, CallerId};
use crate::log::command::Command;
use crate::model::generation::Generation;
use crate::model::time::Time;
use crate::proxies::pause_flags::{
    AtEnd, Flags, PAUSES_MAX, PauseAges, PauseCounts, PauseId, PausePhase, PauseReport,
};

/// How often a proxy reports without a change.
pub const PAUSE_REPORT_EVERY: Duration = Duration::from_secs(2);
/// How long a proxy may be silent before it counts as gone, and how long a new leader waits for the
/// first reports. Four reports may be lost.
pub const PROXY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a released pause stays in the log after its release, for proxies that heard of it late.
const CLEAR_AFTER: Duration = Duration::from_secs(1);
/// When to repeat a proposal that has failed.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// When to repeat a proposal without a result, because it may be lost.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How far a new leader's date may be ahead of the previous leader's without ending a pause early.
/// This is ten times the difference that raises an alarm.
pub const DATE_TOLERANCE: Duration = Duration::from_secs(10);

/// The leader's view of all pauses.
#[derive(Clone, Debug)]
pub struct PauseTracker {
    began: Time,
    known: BTreeMap<PauseId, TrackedPause>,
    proxies: BTreeMap<CallerId, KnownProxy>,
}

#[derive(Clone, Debug)]
struct TrackedPause {
    phase: PausePhase,
    /// A version of the flags that already had the pause.
    version: Generation,
    /// When the pause or its release is over.
    until: Time,
    /// When to propose the next command: at `until`, or later if one was proposed already.
    due: Time,
}

#[derive(Clone, Debug)]
struct KnownProxy {
    /// When the proxy counts as gone, unless it reports again.
    until: Time,
    report: PauseReport,
}

/// Why a proxy's report was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PauseReportError {
    /// The report has more pauses than there can be.
    #[error("the proxy reports {0} pauses: there can be at most {PAUSES_MAX}")]
    Many(usize),
    /// Too many proxies report.
    #[error(
        "{CALLERS_MAX} proxies already report to the leader: it ignores any more, and pauses do not wait for them"
    )]
    Proxies,
}

/// The progress of a pause, according to the proxies' reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PauseProgress {
    /// The remaining duration of the pause or its release.
    pub left: Duration,
    /// The number of proxies.
    pub proxies: usize,
    /// The number of proxies in which the pause is in force.
    pub heard: usize,
    /// The matching requests in those proxies.
    pub count: PauseCounts,
    /// Whether every proxy has had time to report since this leader began.
    pub is_sure: bool,
}

impl PauseProgress {
    /// Returns true if no matching request is in flight anywhere, and none will be until the pause
    /// ends.
    pub fn is_quiet(&self) -> bool {
        self.is_sure && self.heard == self.proxies && self.count.in_flight == 0
    }
}

impl PauseTracker {
    /// Starts to lead: each pause counts from now.
    pub fn new(now: Time, flags: &Flags) -> Self {
        let known = BTreeMap::new();
        let proxies = BTreeMap::new();
        let mut pauses = Self { began: now, known, proxies };
        pauses.sync(now, flags);
        pauses
    }

    /// Shortens each pause by the age that it had when this leader began. Otherwise a pause that is
    /// long over would stay in the log for its whole duration again, and every proxy that starts in
    /// that time would hold requests.
    pub fn subtract_ages(&mut self, ages: &PauseAges) {
        for (id, age) in &ages.0 {
            if let Some(known) = self.known.get_mut(id)
                && known.phase == PausePhase::Holding
            {
                let age = age.saturating_sub(DATE_TOLERANCE);
                known.until = self.began + known.until.since(self.began).saturating_sub(age);
                known.due = known.until;
            }
        }
    }

    /// Updates the pauses after a change of the flags.
    pub fn sync(&mut self, now: Time, flags: &Flags) {
        self.known.retain(|id, _| flags.pauses.contains_key(id));
        for pause in flags.pauses.values() {
            let before = self.known.get(&pause.id);
            if before.is_some_and(|before| before.phase == pause.phase) {
                continue;
            }
            let (lasts, clears_after) = match pause.phase {
                PausePhase::Holding => (pause.order.lasts, Duration::ZERO),
                PausePhase::Releasing { over } => (over, CLEAR_AFTER),
            };
            let until = now + lasts;
            let due = now + lasts + clears_after;
            let version = before.map_or(flags.version, |before| before.version);
            self.known.insert(pause.id, TrackedPause { phase: pause.phase, version, until, due });
        }
    }

    /// Returns the commands to propose for pauses that are over.
    pub fn due_commands(&mut self, now: Time, flags: &Flags) -> Vec<Command> {
        let due = self.known.iter_mut().filter(|(_, known)| known.due <= now);
        due.filter_map(|(id, known)| {
            known.due = now + PROPOSAL_TIMEOUT;
            let order = &flags.pauses.get(id)?.order;
            Some(match (known.phase, order.at_end) {
                (PausePhase::Holding, AtEnd::GoOn) => {
                    Command::EndPause { id: *id, over: order.release_over }
                }
                _ => Command::ClearPause { id: *id },
            })
        })
        .collect()
    }

    /// Records that a proposal about a pause has failed.
    pub fn note_failed(&mut self, now: Time, id: PauseId) {
        if let Some(known) = self.known.get_mut(&id) {
            known.due = known.due.min(now + RETRY_AFTER);
        }
    }

    /// Returns when to call `due_commands` next.
    pub fn deadline(&self) -> Option<Time> {
        self.known.values().map(|known| known.due).min()
    }

    /// Replaces the previous report of a proxy. `None` means that the proxy stops, with no request
    /// in flight.
    pub fn receive(
        &mut self,
        now: Time,
        proxy: CallerId,
        report: Option<PauseReport>,
    ) -> Result<(), PauseReportError> {
        let Some(report) = report else {
            self.proxies.remove(&proxy);
            return Ok(());
        };
        if report.counts.len() > PAUSES_MAX {
            return Err(PauseReportError::Many(report.counts.len()));
        }
        self.forget_silent_proxies(now);
        if self.proxies.len() >= CALLERS_MAX && !self.proxies.contains_key(&proxy) {
            return Err(PauseReportError::Proxies);
        }
        self.proxies.insert(proxy, KnownProxy { until: now + PROXY_TIMEOUT, report });
        Ok(())
    }

    /// Returns the progress of a pause.
    pub fn progress(&mut self, now: Time, id: PauseId) -> Option<PauseProgress> {
        self.forget_silent_proxies(now);
        let known = self.known.get(&id)?;
        let in_force = |proxy: &KnownProxy| {
            let count = proxy.report.counts.get(&id).copied();
            if proxy.report.version >= known.version { count } else { None }
        };
        let counts: Vec<PauseCounts> = self.proxies.values().filter_map(in_force).collect();
        let add = |sum: PauseCounts, count: &PauseCounts| PauseCounts {
            in_flight: sum.in_flight.saturating_add(count.in_flight),
            held: sum.held.saturating_add(count.held),
        };
        Some(PauseProgress {
            left: known.until.since(now),
            proxies: self.proxies.len(),
            heard: counts.len(),
            count: counts.iter().fold(PauseCounts::default(), add),
            is_sure: now >= self.began + PROXY_TIMEOUT,
        })
    }

    fn forget_silent_proxies(&mut self, now: Time) {
        self.proxies.retain(|_, proxy| now < proxy.until);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxies::pause_flags::{Pause, PauseOrder, PauseScope};

    const SECOND: Duration = Duration::from_secs(1);

    fn at(seconds: u64) -> Time {
        Time::from_millis(seconds * 1_000)
    }

    fn version(number: u64) -> Generation {
        Generation { incarnation: 1, number }
    }

    /// Flags with one pause of 30 s and a release over 5 s.
    fn flags(at_end: AtEnd, phase: PausePhase, number: u64) -> Flags {
        let scope = PauseScope { path: Some("/".into()), ..PauseScope::default() };
        let lasts = SECOND * 30;
        let release_over = SECOND * 5;
        let order = PauseOrder { scope, why: "".into(), lasts, at_end, release_over };
        let id = PauseId(7);
        let pauses = [(id, Pause { id, order, phase })].into();
        Flags { version: version(number), pauses }
    }

    fn standing(number: u64, count: Option<(u64, u64)>) -> PauseReport {
        let count = count.map(|(in_flight, held)| (PauseId(7), PauseCounts { in_flight, held }));
        PauseReport { version: version(number), counts: count.into_iter().collect() }
    }

    #[test]
    fn a_pause_that_has_lasted_is_ended_and_once_released_it_is_taken_away() {
        let holding = flags(AtEnd::GoOn, PausePhase::Holding, 1);
        let mut pauses = PauseTracker::new(at(100), &holding);
        assert_eq!(pauses.deadline(), Some(at(130)));
        assert_eq!(pauses.due_commands(at(129), &holding), []);
        let id = PauseId(7);
        let over = SECOND * 5;
        let end = Command::EndPause { id, over };
        let end = [end];
        assert_eq!(pauses.due_commands(at(130), &holding), end);
        assert_eq!(pauses.due_commands(at(131), &holding), [], "it is under way");
        pauses.note_failed(at(131), id);
        assert_eq!(pauses.due_commands(at(132), &holding), end);
        let releasing = flags(AtEnd::GoOn, PausePhase::Releasing { over }, 2);
        pauses.sync(at(133), &releasing);
        assert_eq!(pauses.due_commands(at(138), &releasing), [], "who heard late is not done");
        assert_eq!(pauses.due_commands(at(139), &releasing), [Command::ClearPause { id }]);
        pauses.sync(at(139), &Flags { version: version(3), ..Flags::default() });
        assert_eq!((pauses.deadline(), pauses.progress(at(139), id)), (None, None));
    }

    #[test]
    fn a_pause_at_whose_end_requests_fail_is_taken_away_at_once() {
        let holding = flags(AtEnd::Fail, PausePhase::Holding, 1);
        let mut pauses = PauseTracker::new(at(0), &holding);
        assert_eq!(pauses.due_commands(at(30), &holding), [Command::ClearPause { id: PauseId(7) }]);
    }

    #[test]
    fn other_changes_do_not_make_a_pause_longer() {
        let holding = flags(AtEnd::GoOn, PausePhase::Holding, 1);
        let mut pauses = PauseTracker::new(at(0), &holding);
        pauses.sync(at(20), &flags(AtEnd::GoOn, PausePhase::Holding, 5));
        assert_eq!(pauses.deadline(), Some(at(30)));
    }

    #[test]
    fn it_is_quiet_once_every_proxy_holds_and_has_nothing_in_flight() {
        let holding = flags(AtEnd::GoOn, PausePhase::Holding, 4);
        let mut pauses = PauseTracker::new(at(0), &holding);
        let mut now = 0;
        // The reports of two proxies, and the expected progress: proxies, proxies in force,
        // requests in flight, requests held, quiet.
        let mut check = |reports: [PauseReport; 2], expected: (usize, usize, u64, u64, bool)| {
            now += 9;
            for (caller, standing) in (1..).zip(reports) {
                pauses.receive(at(now), CallerId(caller), Some(standing)).unwrap();
            }
            let p = pauses.progress(at(now), PauseId(7)).unwrap();
            let found = (p.proxies, p.heard, p.count.in_flight, p.count.held, p.is_quiet());
            assert_eq!(found, expected, "at {now}");
        };
        let quiet = || standing(4, Some((0, 1)));
        check([quiet(), quiet()], (2, 2, 0, 2, false)); // a third proxy may not have reported yet
        check([quiet(), quiet()], (2, 2, 0, 2, true));
        check([quiet(), standing(4, Some((3, 0)))], (2, 2, 3, 1, false));
        check([quiet(), standing(9, Some((0, 0)))], (2, 2, 0, 1, true));
        check([quiet(), standing(3, None)], (2, 1, 0, 1, false)); // does not know the pause yet
        check([quiet(), standing(3, Some((0, 0)))], (2, 1, 0, 1, false)); // contradicts itself: version 3 lacks the pause
        check([quiet(), standing(4, None)], (2, 1, 0, 1, false)); // has ended the pause by its own clock
    }

    #[test]
    fn proxies_that_leave_or_fall_silent_are_not_waited_for() {
        let holding = flags(AtEnd::GoOn, PausePhase::Holding, 1);
        let mut pauses = PauseTracker::new(at(0), &holding);
        for caller in 1..=3 {
            pauses.receive(at(caller), CallerId(caller), Some(standing(1, Some((1, 0))))).unwrap();
        }
        let mut in_flight =
            |now| pauses.progress(at(now), PauseId(7)).map(|p| (p.proxies, p.count.in_flight));
        assert_eq!(in_flight(10), Some((3, 3)));
        assert_eq!(in_flight(11), Some((2, 2)));
        pauses.receive(at(11), CallerId(3), None).unwrap();
        let progress = pauses.progress(at(11), PauseId(7)).unwrap();
        assert_eq!((progress.proxies, progress.left), (1, SECOND * 19));
    }

    #[test]
    fn what_proxies_say_has_a_bound() {
        let mut pauses = PauseTracker::new(at(0), &Flags::default());
        let counts =
            (0..=PAUSES_MAX as u64).map(|id| (PauseId(id), PauseCounts::default())).collect();
        let many = PauseReport { version: version(1), counts };
        let refused = pauses.receive(at(0), CallerId(1), Some(many));
        assert_eq!(refused, Err(PauseReportError::Many(PAUSES_MAX + 1)));
        for caller in 0..CALLERS_MAX as u64 {
            pauses.proxies.insert(
                CallerId(caller),
                KnownProxy { until: at(9), report: PauseReport::default() },
            );
        }
        let one_more = |pauses: &mut PauseTracker, now| {
            pauses.receive(at(now), CallerId(u64::MAX), Some(PauseReport::default()))
        };
        assert_eq!(one_more(&mut pauses, 1), Err(PauseReportError::Proxies));
        assert_eq!(one_more(&mut pauses, 9), Ok(()), "the others have fallen silent");
    }
}
