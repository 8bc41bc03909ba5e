//! Applies the commands of the log: the model's `ClusterState::apply`, for one slice and two
//! processes.

use crate::rule::Rule;

/// A generation; also a token and the id of a hand-off. Zero is none.
pub(crate) type Generation = u8;
/// A session. Zero is none.
pub(crate) type Session = u8;

/// The committed state at one generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct AgreedState {
    /// The living session of each process, with the life of the process that got it.
    pub(crate) live: [LiveSession; 2],
    /// The owner of the slice.
    pub(crate) owner: Session,
    /// The generation by which its session got the slice.
    pub(crate) token: Generation,
    /// The generation since which its process has had the slice, over all its sessions.
    pub(crate) since: Generation,
    pub(crate) transit: Option<Transit>,
    /// A restored cluster is still holding off: the slice gets no owner.
    pub(crate) holds_off: bool,
}

/// A session that has not ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct LiveSession {
    pub(crate) session: Session,
    /// The life of the process: the number that it drew.
    pub(crate) life: u8,
}

/// The hand-off of the slice to its next owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Transit {
    pub(crate) id: Generation,
    pub(crate) to: Session,
    pub(crate) releasing: bool,
}

/// A command in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Command {
    /// A process asks for a session, and may say that an earlier one of its own has stopped.
    Register {
        process: u8,
        life: u8,
        stopped: Session,
    },
    End {
        session: Session,
    },
    /// The planner assigns the free slice.
    Assign {
        to: Session,
    },
    /// The planner takes the slice from its owner and leaves it free.
    Unassign,
    /// The planner begins a hand-off.
    Prepare {
        to: Session,
    },
    Release {
        id: Generation,
    },
    Acknowledged {
        id: Generation,
        by: Session,
    },
    Lapsed {
        id: Generation,
    },
    Abort {
        id: Generation,
    },
    /// The hold-off of a restored cluster is over.
    Settle,
}

impl AgreedState {
    /// Returns the hand-off if `session` is releasing the slice.
    pub(crate) fn releases(&self, session: Session) -> Option<Transit> {
        self.transit.filter(|transit| transit.releasing && self.owner == session)
    }

    /// Returns the process of a session.
    pub(crate) fn process(&self, session: Session) -> Option<usize> {
        self.live.iter().position(|living| session != 0 && living.session == session)
    }

    /// Applies a command as `generation`, or refuses it. `mint` is the next session.
    pub(crate) fn apply(
        &self,
        command: Command,
        generation: Generation,
        mint: Session,
        rules: &Rules,
    ) -> Option<Self> {
        let mut next = *self;
        match command {
            Command::Register { process, life, stopped } => {
                let index = usize::from(process);
                let same = self.live[index] == LiveSession { session: stopped, life };
                let had = rules.resumes && same && stopped != 0;
                next.end_previous_session(index, life, stopped, generation, rules)?;
                next.live[index] = LiveSession { session: mint, life };
                if had && self.owner == stopped {
                    // No other process has had the slice since.
                    next.give(mint, generation, self.since);
                }
            }
            Command::End { session } => next.end(session, generation)?,
            Command::Assign { to } => {
                let free = self.owner == 0 && !self.holds_off;
                self.process(to).filter(|_| free)?;
                next.give(to, generation, generation);
            }
            Command::Unassign => {
                let may = !rules.hold(Rule::NoOneInstead) && self.transit.is_none();
                (may && self.owner != 0).then_some(())?;
                next.owner = 0;
            }
            Command::Prepare { to } => {
                let moves = self.owner != 0 && self.owner != to && self.transit.is_none();
                self.process(to).filter(|_| moves)?;
                next.transit = Some(Transit { id: generation, to, releasing: false });
            }
            Command::Release { id } => {
                let transit = self.transit.filter(|it| it.id == id && !it.releasing)?;
                next.transit = Some(Transit { releasing: true, ..transit });
            }
            Command::Acknowledged { id, by } => {
                let counts = |it: &Transit| {
                    it.releasing && (it.id == id || !rules.hold(Rule::AckNamesHandOff))
                };
                let (to, since) = match self.transit {
                    Some(transit) => {
                        let transit = Some(transit).filter(counts)?;
                        (transit.to, transit.id)
                    }
                    None if !rules.hold(Rule::AckEndsWithAbort) => (self.other(by)?, id),
                    None => return None,
                };
                (self.owner == by).then(|| next.give(to, generation, since))?;
            }
            Command::Lapsed { id } => {
                let transit = self.transit.filter(|it| it.id == id && it.releasing)?;
                next.give(transit.to, generation, transit.id);
            }
            Command::Abort { id } => {
                self.transit.filter(|it| it.id == id)?;
                next.transit = None;
            }
            Command::Settle => next.holds_off = false,
        }
        if !rules.hold(Rule::TokenGrows) && self.owner != 0 {
            next.token = self.token;
        }
        Some(next)
    }

    /// Ends any other session with the same name.
    fn end_previous_session(
        &mut self,
        process: usize,
        life: u8,
        stopped: Session,
        generation: Generation,
        rules: &Rules,
    ) -> Option<()> {
        for (other, living) in self.live.into_iter().enumerate() {
            let in_the_way = living.session != 0 && (other == process || rules.one_name);
            let same_process = other == process && living.life == life;
            let is_trusted = same_process || !rules.hold(Rule::SameProcess);
            if in_the_way {
                (stopped == living.session && is_trusted).then_some(())?;
                self.end(stopped, generation)?;
            }
        }
        Some(())
    }

    fn end(&mut self, session: Session, generation: Generation) -> Option<()> {
        let process = self.process(session)?;
        self.live[process] = LiveSession::default();
        match self.transit {
            Some(transit) if self.owner == session => {
                self.give(transit.to, generation, transit.id);
            }
            Some(transit) if transit.to == session => self.transit = None,
            _ if self.owner == session => self.owner = 0,
            _ => {}
        }
        Some(())
    }

    fn give(&mut self, to: Session, generation: Generation, since: Generation) {
        *self = Self { owner: to, token: generation, since, transit: None, ..*self };
    }

    fn other(&self, session: Session) -> Option<Session> {
        let process = self.process(session)?;
        Some(self.live[1 - process].session).filter(|other| *other != 0)
    }
}

/// The rules in force.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rules {
    /// The rule that is left out, if any.
    pub(crate) without: Option<Rule>,
    /// All members support the resumption of slices: an owner that registers again gets its slice
    /// back.
    pub(crate) resumes: bool,
    /// Both processes have the same name: the second was started while the first still runs.
    pub(crate) one_name: bool,
}

impl Rules {
    pub(crate) fn hold(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }
}
