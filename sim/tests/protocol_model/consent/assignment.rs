//! The assignment of two keys, and the commands that change it.

use std::ops::Range;

use crate::agreed_state::{Generation, Session};
use crate::consent::rule::{Rule, Rules};

/// One of the keys 0 and 1.
pub(super) type Key = usize;
pub(super) const KEYS: [Key; 2] = [0, 1];
/// The generation in which the first hand-off begins.
pub(super) const START: Generation = 2;

/// The replicated state in one generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Assignment {
    pub(super) generation: Generation,
    /// A's session, or 0 after its end.
    pub(super) session: Session,
    /// True if each key is a slice of its own.
    pub(super) is_divided: bool,
    pub(super) keys: [AssignedKey; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct AssignedKey {
    pub(super) owner: Option<Task>,
    pub(super) token: Generation,
    /// A hand-off from A to B: the generation in which it began, and its phase.
    pub(super) transit: Option<(Generation, Phase)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Task {
    A,
    B,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    Preparing,
    Finishing,
    Releasing,
}

/// The id of a hand-off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Id {
    pub(super) began: Generation,
    pub(super) first: Key,
}

/// A step of a hand-off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Step {
    AskConsent,
    Divide,
    Release,
    Acknowledged,
    Lapsed,
    Abort,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Command {
    /// A plan moves the slice that begins at this key from A to B.
    Move(Key),
    /// A plan merges the pieces of a hand-off, against the rules.
    Merge,
    HandOff(Id, Step),
    /// A registers again after its lease, and gets its slices back.
    Resume,
    /// The leader ends A's session.
    EndSession,
}

impl Assignment {
    /// Returns one slice that begins its way from A, whose token this is, to B.
    pub(super) const fn new(token: Generation) -> Self {
        let transit = Some((START, Phase::Preparing));
        let key = AssignedKey { owner: Some(Task::A), token, transit };
        Self { generation: START, session: 1, is_divided: false, keys: [key; 2] }
    }

    /// Returns the keys of the slice that has this key.
    pub(super) const fn slice(&self, key: Key) -> Range<Key> {
        if self.is_divided { key..key + 1 } else { 0..2 }
    }

    /// Returns the first key of each slice.
    pub(super) const fn firsts(&self) -> Range<Key> {
        if self.is_divided { 0..2 } else { 0..1 }
    }

    pub(super) fn hand_offs(&self) -> impl Iterator<Item = (Id, Phase)> {
        self.firsts().filter_map(|first| {
            self.keys[first].transit.map(|(began, phase)| (Id { began, first }, phase))
        })
    }

    /// Returns the phase of a hand-off, unless it is over.
    pub(super) fn phase(&self, id: Id) -> Option<Phase> {
        self.hand_offs().find(|(known, _)| *known == id).map(|(_, phase)| phase)
    }

    pub(super) fn is_in(&self, key: Key, phase: Phase) -> bool {
        self.keys[key].transit.is_some_and(|(_, known)| known == phase)
    }

    /// Returns when the hand-off of a key began, if it has asked for the owner's consent.
    pub(super) fn consent_request(&self, key: Key) -> Option<Generation> {
        let (began, phase) = self.keys[key].transit?;
        (phase != Phase::Preparing).then_some(began)
    }

    /// Returns the next generation, or `None` if the command is stale.
    pub(super) fn apply(&self, command: Command, rules: Rules) -> Option<Self> {
        let now = self.generation + 1;
        let mut next = Self { generation: now, ..*self };
        let keys_of_a = next.keys.iter_mut().filter(|key| key.owner == Some(Task::A));
        match command {
            Command::Move(first) => {
                for key in self.slice(first) {
                    next.keys[key].transit = Some((now, Phase::Preparing));
                }
            }
            Command::Merge => next.is_divided = false,
            Command::HandOff(id, Step::Divide) => {
                let fits = self.phase(id)? == Phase::Finishing && !self.is_divided;
                return fits.then_some(Self { is_divided: true, ..next });
            }
            Command::HandOff(id, step) => {
                let phase = self.phase(id)?;
                let after = self.keys[id.first].after(id.began, (phase, step), now, rules)?;
                next.keys[self.slice(id.first)].fill(after);
            }
            Command::Resume => {
                for key in keys_of_a {
                    key.token = now;
                    key.transit.take_if(|_| rules.hold(Rule::ResumeAborts));
                }
                next.session += 1;
            }
            Command::EndSession => {
                for key in keys_of_a {
                    let owner = key.transit.map(|_| Task::B);
                    *key = AssignedKey { owner, token: now, transit: None };
                }
                next.session = 0;
            }
        }
        Some(next)
    }
}

impl AssignedKey {
    /// Returns the key after a step of its hand-off, or `None` if the step does not fit the phase.
    fn after(
        self,
        began: Generation,
        step: (Phase, Step),
        now: Generation,
        rules: Rules,
    ) -> Option<Self> {
        let in_phase = |phase| Self { transit: Some((began, phase)), ..self };
        Some(match step {
            (_, Step::Abort) => Self { transit: None, ..self },
            (Phase::Preparing, Step::AskConsent) => in_phase(Phase::Finishing),
            (Phase::Preparing | Phase::Finishing, Step::Release) => in_phase(Phase::Releasing),
            (Phase::Releasing, Step::Acknowledged | Step::Lapsed) => {
                let grows = self.token < began || !rules.hold(Rule::TokenAboveOwners);
                let token = if grows && rules.hold(Rule::TokenIsBegan) { began } else { now };
                Self { owner: Some(Task::B), token, transit: None }
            }
            _ => return None,
        })
    }
}
