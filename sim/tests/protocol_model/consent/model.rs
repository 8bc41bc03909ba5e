//! The states of the consent model, the actions between them, and the properties.

use stateright::{Model, Property};

use crate::agreed_state::Generation;
use crate::consent::assignment::{Assignment, Command, Id, KEYS, Key, Phase, START, Step, Task};
use crate::consent::owner::{Message, Owner, Work};
use crate::consent::rule::{Rule, Rules};

// Properties that must always hold.
pub(super) const ONE_OWNER: &str = "no two tasks believe that they own a key";
pub(super) const TOKENS_GROW: &str = "each owner of a key has a greater token than the one before";
pub(super) const PIECES_CAN_MERGE: &str = "the released pieces of a hand-off have one token";
pub(super) const NOTHING_IS_CUT: &str = "a release finds no work under way and no unstored state";
pub(super) const SEALS_END: &str = "no key is sealed once its owner sees the end of its hand-off";
pub(super) const ALWAYS: [&str; 5] =
    [ONE_OWNER, TOKENS_GROW, PIECES_CAN_MERGE, NOTHING_IS_CUT, SEALS_END];

// Properties that must be reachable.
pub(super) const QUIET_KEY_GOES: &str = "a key moves while its neighbour is busy";
pub(super) const BOTH_ARRIVE: &str = "both pieces arrive with the token of their hand-off";
pub(super) const DECLINED: &str = "the owner declines one piece, and the other moves";
pub(super) const LAPSED: &str = "the release of a piece lapses";
pub(super) const TAKEN_OVER: &str = "the leader ends the owner's session, and B gets a key";
pub(super) const RESUMED: &str = "a resumed session works on a key that the one before had sealed";
pub(super) const MOVED_LATER: &str = "a key moves by a second hand-off";

/// The protocol and its bounds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Consent {
    pub(super) rules: Rules,
    /// A's first token. It is `START` if one plan gave A the slice and began the hand-off.
    pub(super) token: Generation,
    pub(super) left: Budget,
}

/// How often something may still happen. All else may happen any number of times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Budget {
    /// Hand-offs after the first.
    pub(super) moves: u8,
    /// Resumed sessions.
    pub(super) resumes: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct State {
    /// The newest generation. B acts on it at once, which is the worst case for two owners.
    pub(super) now: Assignment,
    /// The generations on their way to A. It may skip any of them.
    unseen: Vec<Assignment>,
    pub(super) owner: Owner,
    /// A's messages, sorted. Each may arrive at any time, any number of times, or never.
    mail: Vec<(Id, Message)>,
    leader: Leader,
    /// A step that is proposed and not committed. Other commands may be committed before it.
    pub(super) proposal: Option<(Id, Step)>,
    left: Budget,
    /// True if a key got a new owner without a greater token.
    token_fell: bool,
    /// True if a release gave B another token than `began`, although A's token was below that.
    token_differs: bool,
}

/// The leader's timers. A new leader starts them anew.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Leader {
    /// True if A's session has been silent for a lease.
    has_lost_owner: bool,
    /// For each key, true if its release has lasted for a lease.
    is_overdue: [bool; 2],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// The work on a key begins, ends or is stored.
    Work(Key, Work),
    /// The application seals a key.
    Seal(Key),
    /// The session learns of the seal.
    ReportSeal(Key),
    /// The application opens a sealed key by a timer, against the rules.
    Open(Key),
    /// A's time for the slice of this key is over.
    Decline(Key),
    /// A acknowledges a release.
    Acknowledge(Id),
    /// A installs this generation.
    Install(Generation),
    /// A's lease expires by its own clock.
    Expire,
    /// A whole lease passes by the leader's clock.
    LeasePasses,
    /// The leader proposes a step.
    Propose(Id, Step, Cause),
    /// A command is committed.
    Commit(Command),
    /// Another node leads. The proposal is kept or lost.
    Elect { keeps_pending: bool },
}

/// The leader's reason for a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Message(Id, Message),
    /// The deadline of `Preparing` or `Finishing`, which may come at any time. B's `Ready` has the
    /// same effect as the first.
    Deadline,
    /// The release has lasted for a lease.
    Overdue,
    /// B drains, or is away.
    NoTaker,
}

impl Model for Consent {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let now = Assignment::new(self.token);
        vec![State {
            now,
            unseen: Vec::new(),
            owner: Owner::new(now),
            mail: Vec::new(),
            leader: Leader::default(),
            proposal: None,
            left: self.left,
            token_fell: false,
            token_differs: false,
        }]
    }

    fn actions(&self, state: &State, out: &mut Vec<Action>) {
        self.application_actions(&state.owner, out);
        state.session_actions(out);
        self.commits(state, out);
        match state.proposal {
            Some(_) => out.push(Action::Elect { keeps_pending: false }),
            None => self.proposals(state, out),
        }
        out.push(Action::Elect { keeps_pending: true });
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let owner = &mut next.owner;
        match action {
            Action::Work(key, work) => owner.keys[key].work = work,
            Action::Seal(key) => {
                owner.keys[key].is_sealed = true;
                owner.keys[key].report = owner.consent_request(key);
            }
            Action::ReportSeal(key) => owner.report_seal(key, self.rules),
            Action::Open(key) => {
                owner.keys[key].is_sealed = false;
                owner.keys[key].counts_as_sealed = false;
            }
            Action::Decline(key) => {
                owner.known?.slice(key).for_each(|key| owner.keys[key].is_declined = true);
            }
            Action::Acknowledge(id) => {
                owner.known?.slice(id.first).for_each(|key| owner.keys[key].is_released = true);
                next.mail.push((id, Message::Acknowledge));
            }
            Action::Install(generation) => {
                let known = state.unseen.iter().find(|it| it.generation == generation)?;
                owner.install(*known, self.rules);
                next.unseen.retain(|it| it.generation > generation);
            }
            Action::Expire => {
                owner.expire(self.rules);
                next.unseen.clear();
            }
            Action::LeasePasses => self.pass_lease(&mut next),
            Action::Propose(id, step, _) => next.proposal = Some((id, step)),
            Action::Commit(command) => self.commit(&mut next, command),
            Action::Elect { keeps_pending } => {
                next.leader = Leader::default();
                next.proposal.take_if(|_| !keeps_pending);
            }
        }
        next.mail.extend(next.owner.answers(self.rules));
        self.forget(&mut next);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_OWNER, |_, state: &State| {
                !KEYS.into_iter().any(|key| state.is_at_b(key) && state.owner.believes_it_owns(key))
            }),
            Property::always(TOKENS_GROW, |_, state: &State| !state.token_fell),
            Property::always(PIECES_CAN_MERGE, |_, state: &State| !state.token_differs),
            Property::always(NOTHING_IS_CUT, |_, state: &State| {
                !KEYS.into_iter().any(|key| state.cuts(key))
            }),
            Property::always(SEALS_END, |_, State { owner, .. }: &State| {
                let is_stuck =
                    |key: Key| owner.keys[key].is_sealed && owner.consent_request(key).is_none();
                owner.known.is_none() || !KEYS.into_iter().any(is_stuck)
            }),
            Property::sometimes(QUIET_KEY_GOES, |_, state: &State| {
                state.is_at_b(0) && state.owner.keys[1].work == Work::UnderWay
            }),
            Property::sometimes(BOTH_ARRIVE, |_, state: &State| {
                let has_arrived = |key| state.is_at_b(key) && state.now.keys[key].token == START;
                state.now.is_divided && KEYS.into_iter().all(has_arrived)
            }),
            Property::sometimes(DECLINED, |_, state: &State| {
                let id = Id { began: START, first: 1 };
                let is_declined = state.mail.contains(&(id, Message::Decline));
                state.is_at_b(0) && is_declined && state.proposal == Some((id, Step::Abort))
            }),
            Property::sometimes(LAPSED, |_, state: &State| {
                state.now.is_divided && matches!(state.proposal, Some((_, Step::Lapsed)))
            }),
            Property::sometimes(TAKEN_OVER, |_, state: &State| {
                state.now.session == 0
                    && state.now.keys[0].token == state.now.generation
                    && state.is_at_b(0)
            }),
            Property::sometimes(RESUMED, |_, State { owner, .. }: &State| {
                let key = owner.keys[0];
                owner.stopped > 0 && key.report == Some(START) && key.work == Work::UnderWay
            }),
            Property::sometimes(MOVED_LATER, |_, state: &State| {
                state
                    .proposal
                    .is_some_and(|(id, step)| id.began > START && step == Step::Acknowledged)
            }),
        ]
    }
}

impl Consent {
    fn application_actions(&self, owner: &Owner, out: &mut Vec<Action>) {
        for (key, it) in owner.keys.iter().enumerate() {
            match it.work {
                Work::Stored if owner.accepts(key) => out.push(Action::Work(key, Work::UnderWay)),
                Work::UnderWay => out.push(Action::Work(key, Work::Unstored)),
                Work::Unstored if owner.believes_it_owns(key) => {
                    out.push(Action::Work(key, Work::Stored));
                }
                _ => {}
            }
            if owner.sees(key, Phase::Finishing) && !it.is_sealed {
                let is_done = it.work == Work::Stored
                    || (it.work == Work::Unstored && !self.rules.hold(Rule::SealWhenStored));
                if is_done && it.report.is_none() {
                    out.push(Action::Seal(key));
                }
                if !is_done && !it.is_declined {
                    out.push(Action::Decline(key));
                }
            }
            if it.report.is_some() {
                out.push(Action::ReportSeal(key));
            } else if it.is_sealed && !self.rules.hold(Rule::SealHolds) {
                out.push(Action::Open(key));
            }
        }
    }

    fn commits(&self, state: &State, out: &mut Vec<Action>) {
        let State { now, left, .. } = state;
        let mut commit = |command| out.push(Action::Commit(command));
        if let Some((id, step)) = state.proposal {
            commit(Command::HandOff(id, step));
        }
        for first in now.firsts() {
            let key = now.keys[first];
            if left.moves > 0 && key.owner == Some(Task::A) && key.transit.is_none() {
                commit(Command::Move(first));
            }
        }
        let are_alike = now.keys[0] == now.keys[1] && now.keys[0].transit.is_some();
        if now.is_divided && are_alike && !self.rules.hold(Rule::SliceOnlyShrinks) {
            commit(Command::Merge);
        }
        if left.resumes > 0 && state.is_silent() {
            commit(Command::Resume);
        }
        if state.leader.has_lost_owner {
            commit(Command::EndSession);
        }
    }

    fn proposals(&self, state: &State, out: &mut Vec<Action>) {
        let unless = |rule, step| if self.rules.hold(rule) { step } else { Step::Release };
        for (id, phase) in state.now.hand_offs() {
            let mut propose = |step, cause| out.push(Action::Propose(id, step, cause));
            match phase {
                Phase::Preparing => {
                    propose(unless(Rule::AskFirst, Step::AskConsent), Cause::Deadline);
                }
                Phase::Finishing => {
                    propose(unless(Rule::DeadlineAborts, Step::Abort), Cause::Deadline);
                }
                Phase::Releasing if state.leader.is_overdue[id.first] => {
                    propose(Step::Lapsed, Cause::Overdue);
                }
                Phase::Releasing => {}
            }
            for &(named, message) in &state.mail {
                let step = match (phase, message) {
                    _ if !self.counts_for(id, named, message) => continue,
                    (Phase::Finishing, Message::Clear) => Step::Release,
                    (Phase::Finishing, Message::Divide) if !state.now.is_divided => Step::Divide,
                    (Phase::Finishing, Message::Decline) => Step::Abort,
                    (Phase::Releasing, Message::Acknowledge) => Step::Acknowledged,
                    _ => continue,
                };
                propose(step, Cause::Message(named, message));
            }
            propose(Step::Abort, Cause::NoTaker);
        }
    }

    /// Returns true if a message about the hand-off `named` counts for the hand-off `id`.
    fn counts_for(&self, id: Id, named: Id, message: Message) -> bool {
        let is_ack = message == Message::Acknowledge;
        let names_piece = if is_ack { Rule::AckNamesPiece } else { Rule::AnswerNamesPiece };
        let ignores_began = !is_ack && !self.rules.hold(Rule::AnswerNamesHandOff);
        (named.began == id.began || ignores_began)
            && (named.first == id.first || !self.rules.hold(names_piece))
    }

    /// Lets a lease pass. No grant extends the right to a key in release, so that right ends.
    fn pass_lease(&self, state: &mut State) {
        state.leader.has_lost_owner = state.is_silent();
        let counts_early = !self.rules.hold(Rule::ReleaseWaitsAnew);
        for key in KEYS {
            state.owner.keys[key].is_released |= state.owner.sees(key, Phase::Releasing);
            state.leader.is_overdue[key] = state.now.is_in(key, Phase::Releasing)
                || (counts_early && state.now.is_in(key, Phase::Finishing));
        }
    }

    fn commit(&self, state: &mut State, command: Command) {
        match command {
            Command::HandOff(..) => state.proposal = None,
            Command::Move(_) => state.left.moves -= 1,
            Command::Resume => state.left.resumes -= 1,
            Command::Merge | Command::EndSession => {}
        }
        let before = state.now;
        let Some(now) = before.apply(command, self.rules) else { return };
        state.now = now;
        if now.session != before.session {
            // The leader takes messages only from the session that a hand-off names.
            state.mail.clear();
            state.leader.has_lost_owner = false;
        }
        if now.session > state.owner.stopped {
            state.unseen.push(now);
        }
        for (key, (old, new)) in before.keys.into_iter().zip(now.keys).enumerate() {
            let is_resumed = command == Command::Resume && new.owner == Some(Task::A);
            state.token_fell |= (new.owner != old.owner || is_resumed) && new.token <= old.token;
            if let (Command::HandOff(id, _), true) = (command, new.owner != old.owner) {
                state.token_differs |= old.token < id.began && new.token != id.began;
            }
            state.leader.is_overdue[key] &= new.transit.is_some();
        }
    }

    /// Drops messages that cannot count again, so that states with the same future are equal.
    fn forget(&self, state: &mut State) {
        // An id is not used twice, and a phase does not come back.
        if self.rules.without.is_empty() {
            let now = state.now;
            state.mail.retain(|(id, message)| match message {
                Message::Clear | Message::Decline => now.phase(*id) == Some(Phase::Finishing),
                Message::Divide => now.phase(*id) == Some(Phase::Finishing) && !now.is_divided,
                Message::Acknowledge => now.phase(*id).is_some(),
            });
        }
        state.mail.sort_unstable();
        state.mail.dedup();
    }
}

impl State {
    fn session_actions(&self, out: &mut Vec<Action>) {
        out.extend(self.unseen.iter().map(|it| Action::Install(it.generation)));
        // A grant counts only after its generation is installed. So within a lease, A either
        // catches up or loses its lease.
        if self.unseen.is_empty() {
            out.push(Action::LeasePasses);
        }
        let Some(known) = &self.owner.known else { return };
        out.push(Action::Expire);
        let releases = known.hand_offs().filter(|(_, phase)| *phase == Phase::Releasing);
        out.extend(releases.map(|(id, _)| Action::Acknowledge(id)));
    }

    /// Returns true if A's session has not ended in the log, but its lease has expired.
    const fn is_silent(&self) -> bool {
        self.now.session != 0 && self.now.session == self.owner.stopped
    }

    fn is_at_b(&self, key: Key) -> bool {
        self.now.keys[key].owner == Some(Task::B)
    }

    /// Returns true if a key is in release while A has a lease, and work on the key.
    fn cuts(&self, key: Key) -> bool {
        let is_releasing =
            self.now.is_in(key, Phase::Releasing) || self.owner.sees(key, Phase::Releasing);
        let is_live = self.owner.known.is_some_and(|known| known.session == self.now.session);
        is_releasing && is_live && self.owner.keys[key].work != Work::Stored
    }
}
