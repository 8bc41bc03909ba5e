//! The task A: its lease, its work on each key, its seals, and its answers.

use crate::agreed_state::{Generation, Session};
use crate::consent::assignment::{Assignment, Id, KEYS, Key, Phase, Task};
use crate::consent::rule::{Rule, Rules};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Owner {
    /// The newest assignment from its session, or `None` if its lease has expired.
    pub(super) known: Option<Assignment>,
    /// Its last session whose lease has expired, or 0.
    pub(super) stopped: Session,
    pub(super) keys: [OwnedKey; 2],
}

/// A key as the application and the session see it. They differ while a report is on its way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct OwnedKey {
    pub(super) work: Work,
    /// True if the application begins no work on the key.
    pub(super) is_sealed: bool,
    /// A seal on its way from the application to the session: the generation of its hand-off.
    pub(super) report: Option<Generation>,
    /// True if the session counts the key as sealed.
    pub(super) counts_as_sealed: bool,
    pub(super) is_declined: bool,
    /// True if A has acknowledged the release of the key, or its right to the key has ended.
    pub(super) is_released: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Work {
    /// No work is under way, and all state is stored.
    #[default]
    Stored,
    UnderWay,
    /// The work has ended, but its result is only in memory.
    Unstored,
}

/// A message of A to the leader about a hand-off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Message {
    Clear,
    Divide,
    Decline,
    Acknowledge,
}

impl Owner {
    pub(super) fn new(known: Assignment) -> Self {
        Self { known: Some(known), stopped: 0, keys: [OwnedKey::default(); 2] }
    }

    pub(super) fn believes_it_owns(&self, key: Key) -> bool {
        let is_named = self.known.is_some_and(|known| known.keys[key].owner == Some(Task::A));
        is_named && !self.keys[key].is_released
    }

    /// Returns true if its newest assignment shows the key in this phase.
    pub(super) fn sees(&self, key: Key, phase: Phase) -> bool {
        self.known.is_some_and(|known| known.is_in(key, phase))
    }

    /// Returns when the hand-off of a key began, if A knows that it is asked for its consent.
    pub(super) fn consent_request(&self, key: Key) -> Option<Generation> {
        self.known?.consent_request(key)
    }

    /// Returns true if A may begin work on a key.
    pub(super) fn accepts(&self, key: Key) -> bool {
        self.believes_it_owns(key) && !self.keys[key].is_sealed && !self.sees(key, Phase::Releasing)
    }

    /// Installs an assignment. The first one of a new session comes with a lease.
    pub(super) fn install(&mut self, next: Assignment, rules: Rules) {
        for key in KEYS {
            if self
                .consent_request(key)
                .is_some_and(|began| Some(began) != next.consent_request(key))
            {
                let it = &mut self.keys[key];
                it.is_sealed &= !rules.hold(Rule::EndOpensKeys);
                it.counts_as_sealed &= !rules.hold(Rule::SealEndsWithHandOff);
                it.is_declined = false;
                it.is_released = false;
            }
        }
        self.known = Some(next);
    }

    /// Ends the lease. That cuts the work under way, but the memory stays.
    pub(super) fn expire(&mut self, rules: Rules) {
        self.stopped = self.known.take().expect("it has a lease").session;
        for key in &mut self.keys {
            *key = OwnedKey {
                work: if key.work == Work::Stored { Work::Stored } else { Work::Unstored },
                is_sealed: key.is_sealed && !rules.hold(Rule::LapseOpensKeys),
                report: key.report,
                ..OwnedKey::default()
            };
        }
    }

    /// Passes the application's report of a seal to the session.
    pub(super) fn report_seal(&mut self, key: Key, rules: Rules) {
        let began = self.keys[key].report.take();
        let consent_request = self.consent_request(key);
        self.keys[key].counts_as_sealed |= consent_request == began
            || (consent_request.is_some() && !rules.hold(Rule::SealNamesHandOff));
    }

    /// Returns its answer to each hand-off that waits for one.
    pub(super) fn answers(&self, rules: Rules) -> impl Iterator<Item = (Id, Message)> {
        self.known.iter().flat_map(move |known| {
            let waiting = known.hand_offs().filter(|(_, phase)| *phase == Phase::Finishing);
            waiting.filter_map(move |(id, _)| {
                let keys = &self.keys[known.slice(id.first)];
                let answer = match keys.iter().filter(|key| key.counts_as_sealed).count() {
                    0 => keys[0].is_declined.then_some(Message::Decline)?,
                    part if part < keys.len() && rules.hold(Rule::ClearWhole) => Message::Divide,
                    _ => Message::Clear,
                };
                Some((id, answer))
            })
        })
    }
}
