//! The possible next actions: the steps of the protocol, and faults.

use stateright::{Model, Property};

use crate::agreed_state::{AgreedState, Command, Generation, LiveSession, Rules};
use crate::model_state::{
    Clocks, FaultBudget, LOG_MAX, ModelLeader, ModelState, PendingCommand, Process, Renewal,
    RenewalStage,
};
use crate::rule::Rule;

/// Units of a correct clock in a tick.
const RIGHT: u8 = 5;
/// Units of a clock in a tick that is a fifth too slow.
pub(crate) const SLOW: u8 = RIGHT - MARGIN;
/// Units of a clock in a tick that is a fifth too fast.
const FAST: u8 = RIGHT + MARGIN;
/// Pairs of clocks: the worst case for safety, and its opposite.
pub(crate) const CLOCKS: [Clocks; 2] =
    [Clocks { processes: SLOW, leaders: FAST }, Clocks { processes: FAST, leaders: SLOW }];
/// The largest error of a clock in a tick, and so the margin for each tick of a lease. With it, a
/// slow clock of a holder and a fast one of a leader end the lease in the same tick. A smaller
/// margin would be too little.
const MARGIN: u8 = 1;

/// A property that must always hold.
pub(crate) const ONE_OWNER: &str = "no two believe that they own the slice";
/// A property that must always hold.
pub(crate) const TOKENS_GROW: &str = "each owner's token is greater than the one before";

/// A property that must always hold.
pub(crate) const MEMORY_IS_GOOD: &str = "who goes on with its memory has what the last owner had";

/// A property that must be reachable.
pub(crate) const ACKNOWLEDGED: &str = "a release is acknowledged";
/// A property that must be reachable.
pub(crate) const LAPSED: &str = "a release lapses";
/// A property that must be reachable.
pub(crate) const ABORTED: &str = "a hand-off is aborted";
/// A property that must be reachable.
pub(crate) const TAKEN_OVER: &str = "the slice of one that fell silent is served by the other";
/// A property that must be reachable.
pub(crate) const RESUMED: &str = "an owner whose lease was over goes on with its memory";
/// A property that must be reachable.
pub(crate) const RETURNED: &str = "the slice comes back to its first owner";

/// The protocol and the possible faults.
#[derive(Clone, Debug)]
pub(crate) struct Protocol {
    pub(crate) rules: Rules,
    pub(crate) left: FaultBudget,
    /// The last generation.
    pub(crate) log: Generation,
    /// The length of a lease, in ticks of a correct clock.
    pub(crate) lease: u8,
    /// The possible pairs of clocks.
    pub(crate) clocks: &'static [Clocks],
    /// True if the first process has not asked for a lease yet. Otherwise both have just got one.
    pub(crate) fresh: bool,
}

/// An action of the model. Processes and leaders have the numbers 0 and 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ModelAction {
    /// Time passes.
    Tick,
    /// A process sends a renewal.
    Send { process: u8 },
    /// The renewal arrives at a leader, by any way. A relay that keeps its rules only delays or
    /// loses it.
    Arrive { process: u8, renewal: u8, leader: u8 },
    /// The leader grants it.
    Grant { process: u8, renewal: u8 },
    /// A relay answers the renewal itself, against the rules.
    RelayAnswers { process: u8, renewal: u8 },
    /// The process sends a renewal, and a relay merges it with one that the leader has, against the
    /// rules.
    RelayMerges { process: u8, renewal: u8 },
    /// The process receives the grant.
    Take { process: u8, renewal: u8 },
    /// A process installs the state of a generation. `guard` says if a guard is out while the slice
    /// is released there.
    Install { process: u8, generation: Generation, guard: bool },
    /// The last guard ends.
    Finish { process: u8 },
    /// A process acknowledges a release.
    Acknowledge { process: u8 },
    /// A process learns of its new session.
    Join { process: u8 },
    /// A process learns that its session has ended.
    Dismiss { process: u8 },
    /// A process crashes and starts again.
    Crash { process: u8 },
    /// A leader decides to end a lapsed session.
    Decide { leader: u8, process: u8 },
    /// The leader writes a command.
    Write(Command),
    /// The written command is committed.
    Commit,
    /// The other leader is elected. The written command is kept or lost.
    Elect { keeps_pending: bool },
    /// A leader learns that it was deposed.
    Notice { leader: u8 },
    /// The cluster is restored from a backup.
    Restore,
}

impl Model for Protocol {
    type State = ModelState;
    type Action = ModelAction;

    fn init_states(&self) -> Vec<ModelState> {
        self.clocks.iter().map(|clocks| self.begin(*clocks)).collect()
    }

    fn actions(&self, world: &ModelState, acts: &mut Vec<ModelAction>) {
        acts.push(ModelAction::Tick);
        for process in 0..2 {
            self.acts_of_process(world, process, acts);
        }
        for leader in 0..2 {
            self.acts_of_leader(world, leader, acts);
        }
        if world.written.is_some() {
            acts.push(ModelAction::Commit);
        } else if world.newest < self.log {
            self.writes(world, acts);
        }
        if world.left.elections > 0 {
            acts.push(ModelAction::Elect { keeps_pending: true });
            if world.written.is_some() {
                acts.push(ModelAction::Elect { keeps_pending: false });
            }
        }
        if world.left.restores > 0 && world.newest < self.log {
            acts.push(ModelAction::Restore);
        }
    }

    fn next_state(&self, world: &ModelState, act: ModelAction) -> Option<ModelState> {
        let mut next = world.clone();
        match act {
            ModelAction::Tick => self.tick(&mut next),
            ModelAction::Send { process } => self.send(&mut next.processes[usize::from(process)]),
            ModelAction::Arrive { process, renewal, leader } => {
                let session = world.processes[usize::from(process)].session;
                let leads = &mut next.leaders[usize::from(leader)];
                if let Some(index) = world.as_of(leads.applied).process(session) {
                    leads.wait[index] = self.wait();
                }
                next.renewal(process, renewal).stage = RenewalStage::Waits { leader };
            }
            ModelAction::Grant { process, renewal } => grant(&mut next, process, renewal),
            ModelAction::RelayAnswers { process, renewal } => {
                next.renewal(process, renewal).stage = RenewalStage::Granted { applied: 0 };
            }
            ModelAction::RelayMerges { process, renewal } => {
                next.renewal(process, renewal).worth = self.hold();
            }
            ModelAction::Take { process, renewal } => self.take(&mut next, process, renewal),
            ModelAction::Install { process, generation, guard } => {
                install(&mut next, process, generation, guard);
                self.recall(&mut next, process);
            }
            ModelAction::Finish { process } => next.processes[usize::from(process)].guard = false,
            ModelAction::Acknowledge { process } => acknowledge(&mut next, process),
            ModelAction::Join { process } => {
                join(&mut next, process);
                self.recall(&mut next, process);
            }
            ModelAction::Dismiss { process } => {
                let process = &mut next.processes[usize::from(process)];
                process.stop();
                process.memory = 0;
                process.stale = false;
            }
            ModelAction::Crash { process } => {
                next.left.crashes -= 1;
                let process = &mut next.processes[usize::from(process)];
                *process = Process { life: process.life + 1, ..Process::default() };
            }
            ModelAction::Decide { leader, process } => {
                let process = usize::from(process);
                let leader = &mut next.leaders[usize::from(leader)];
                leader.ending[process] = world.as_of(leader.applied).live[process].session;
            }
            ModelAction::Write(command) => {
                next.written = Some(PendingCommand { command, inherited: false });
            }
            ModelAction::Commit => self.commit(&mut next),
            ModelAction::Elect { keeps_pending } => self.elect(&mut next, keeps_pending),
            ModelAction::Notice { leader } => next.depose(leader),
            ModelAction::Restore => self.restore(&mut next),
        }
        for process in 0..2 {
            if next.believes(process) && next.processes[1 - process].memory != 0 {
                next.processes[1 - process].stale = true;
            }
        }
        self.forget(&mut next);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_OWNER, |_, world: &ModelState| {
                !(world.believes(0) && world.believes(1))
            }),
            Property::always(TOKENS_GROW, |_, world: &ModelState| !world.token_fell),
            Property::always(MEMORY_IS_GOOD, |_, world: &ModelState| {
                (0..2).all(|process| !(world.believes(process) && world.processes[process].stale))
            }),
            Property::sometimes(RESUMED, |_, world: &ModelState| {
                let Process { session, installed, .. } = world.processes[0];
                world.believes(0) && session != 1 && world.as_of(installed).since == 1
            }),
            Property::sometimes(ACKNOWLEDGED, |_, world: &ModelState| {
                world.writes(|command| matches!(command, Command::Acknowledged { .. }))
            }),
            Property::sometimes(LAPSED, |_, world: &ModelState| {
                world.writes(|command| matches!(command, Command::Lapsed { .. }))
            }),
            Property::sometimes(ABORTED, |_, world: &ModelState| {
                world.writes(|command| matches!(command, Command::Abort { .. }))
            }),
            Property::sometimes(TAKEN_OVER, |_, world: &ModelState| {
                world.believes(1) && world.now().live[0].session == 0
            }),
            Property::sometimes(RETURNED, |_, world: &ModelState| {
                world.believes(0) && world.now().token > 1
            }),
        ]
    }
}

impl Protocol {
    /// Returns how long a holder relies on a grant.
    fn hold(&self) -> u8 {
        let margin = if self.rules.hold(Rule::DriftMargin) { MARGIN } else { 0 };
        (RIGHT - margin) * self.lease
    }

    /// Returns how long a leader waits for a renewal.
    fn wait(&self) -> u8 {
        let margin = if self.rules.hold(Rule::DriftMargin) { MARGIN } else { 0 };
        (RIGHT + margin) * self.lease
    }

    /// Returns the first state: the first process owns the slice. The second has a session, too, or
    /// is the successor of the first. A successor has the same name, and was told that the first
    /// one has stopped.
    fn begin(&self, clocks: Clocks) -> ModelState {
        let lives = |session| LiveSession { session, life: 0 };
        let second = if self.rules.one_name { lives(0) } else { lives(2) };
        let live = [lives(1), second];
        let first = AgreedState { live, owner: 1, token: 1, since: 1, ..AgreedState::default() };
        let mut agreed = [AgreedState::default(); LOG_MAX];
        agreed[1] = first;
        let holder = |session| {
            let lease = if session == 1 && self.fresh { 0 } else { self.hold() };
            Process { session, installed: 1, lease, right: lease, ..Process::default() }
        };
        let successor = Process { stopped: 1, ..Process::default() };
        let mut first = holder(1);
        first.memory = u8::from(self.left.sessions > 0);
        ModelState {
            clocks,
            agreed,
            newest: 1,
            written: None,
            minted: 2,
            leading: 0,
            leaders: [self.begin_to_lead(&agreed[1], 1), ModelLeader::default()],
            processes: [first, if self.rules.one_name { successor } else { holder(2) }],
            acknowledged: [0; LOG_MAX],
            left: self.left,
            token: 1,
            token_fell: false,
        }
    }

    fn acts_of_process(&self, world: &ModelState, process: u8, acts: &mut Vec<ModelAction>) {
        let it = &world.processes[usize::from(process)];
        let living = world.now().live[usize::from(process)];
        let bears = living.session != 0 && living.life == it.life && living.session != it.stopped;
        if bears && (it.session == 0 || it.session == it.stopped) {
            acts.push(ModelAction::Join { process });
        }
        if world.left.crashes > 0 {
            acts.push(ModelAction::Crash { process });
        }
        if it.session == 0 {
            return;
        }
        // A second renewal in the same tick would change nothing.
        if it.lease < self.hold() && it.mail.iter().all(|renewal| renewal.worth < self.hold()) {
            acts.push(ModelAction::Send { process });
        }
        for (renewal, mail) in (0..).zip(&it.mail) {
            acts.extend(self.act_of_bad_relay(*mail, process, renewal));
            match mail.stage {
                RenewalStage::None => {}
                RenewalStage::Sent => acts.extend(
                    (0..2)
                        .filter(|leader| self.hears(world, *leader, process))
                        .map(|leader| ModelAction::Arrive { process, renewal, leader }),
                ),
                RenewalStage::Waits { leader } => {
                    if self.grants(world, leader, process) {
                        acts.push(ModelAction::Grant { process, renewal });
                    }
                }
                RenewalStage::Granted { applied } => {
                    if applied <= it.installed || !self.rules.hold(Rule::InstallFirst) {
                        acts.push(ModelAction::Take { process, renewal });
                    }
                }
            }
        }
        for generation in it.installed + 1..=world.newest {
            acts.push(ModelAction::Install { process, generation, guard: false });
            let closes = world.as_of(generation).releases(it.session).is_some();
            if closes && world.believes(process.into()) && !it.guard {
                acts.push(ModelAction::Install { process, generation, guard: true });
            }
        }
        if it.guard {
            acts.push(ModelAction::Finish { process });
        }
        let done = !it.guard || !self.rules.hold(Rule::GuardsFirst);
        let releases = world.as_of(it.installed).releases(it.session).filter(|_| done);
        if releases.is_some_and(|transit| world.acknowledged[usize::from(transit.id)] == 0) {
            acts.push(ModelAction::Acknowledge { process });
        }
        if world.now().process(it.session).is_none() {
            acts.push(ModelAction::Dismiss { process });
        }
    }

    /// Returns what a relay may do with a renewal if one of its rules is left out.
    fn act_of_bad_relay(&self, mail: Renewal, process: u8, renewal: u8) -> Option<ModelAction> {
        match (self.rules.without?, mail.stage) {
            (Rule::RelayNeverAnswers, RenewalStage::Sent) => {
                Some(ModelAction::RelayAnswers { process, renewal })
            }
            (Rule::RelayNeverMerges, RenewalStage::Granted { .. }) if mail.worth < self.hold() => {
                Some(ModelAction::RelayMerges { process, renewal })
            }
            _ => None,
        }
    }

    /// Returns true if a leader accepts a process's renewal. Only the session matters.
    fn hears(&self, world: &ModelState, leader: u8, process: u8) -> bool {
        let leader = &world.leaders[usize::from(leader)];
        let session = world.processes[usize::from(process)].session;
        let ends = leader.ending.contains(&session) && self.rules.hold(Rule::NoGrantAfterEnd);
        leader.believes && world.as_of(leader.applied).process(session).is_some() && !ends
    }

    /// Returns true if a leader may answer a renewal now.
    fn grants(&self, world: &ModelState, leader: u8, process: u8) -> bool {
        let inherits = world.written.is_some_and(|written| written.inherited);
        let confirms = world.leading == leader && !inherits;
        (confirms || !self.rules.hold(Rule::ConfirmedGrant)) && self.hears(world, leader, process)
    }

    fn acts_of_leader(&self, world: &ModelState, leader: u8, acts: &mut Vec<ModelAction>) {
        let it = &world.leaders[usize::from(leader)];
        if !it.believes {
            return;
        }
        for (process, living) in (0..).zip(&world.as_of(it.applied).live) {
            let index = usize::from(process);
            let silent = living.session != 0 && it.wait[index] == 0;
            // The decisions of a deposed leader end with its belief.
            let matters = if world.leading == leader {
                world.written.is_none() && world.newest < self.log
            } else {
                !self.rules.hold(Rule::EndInItsTerm)
            };
            if silent && matters && it.ending[index] != living.session {
                acts.push(ModelAction::Decide { leader, process });
            }
        }
        if world.leading != leader {
            acts.push(ModelAction::Notice { leader });
        }
    }

    /// Adds the commands that the leader may write: those that would not be refused.
    fn writes(&self, world: &ModelState, acts: &mut Vec<ModelAction>) {
        let now = world.now();
        let leader = &world.leaders[usize::from(world.leading)];
        let mut commands = Vec::new();
        for (number, process) in (0..).zip(&world.processes) {
            if world.left.sessions > 0
                && (process.session == 0 || process.session == process.stopped)
            {
                let Process { life, stopped, .. } = *process;
                commands.push(Command::Register { process: number, life, stopped });
            }
        }
        commands.push(Command::Unassign);
        commands.extend(leader.ending.map(|session| Command::End { session }));
        for LiveSession { session, .. } in now.live {
            commands.push(Command::Assign { to: session });
            commands.push(Command::Prepare { to: session });
        }
        if let Some(transit) = now.transit {
            let id = transit.id;
            commands.extend([Command::Release { id }, Command::Abort { id }]);
            if leader.due == 0 || !self.rules.hold(Rule::LapseWaits) {
                commands.push(Command::Lapsed { id });
            }
        }
        for (id, by) in (0..).zip(world.acknowledged).filter(|(_, by)| *by != 0) {
            commands.push(Command::Acknowledged { id, by });
        }
        if now.holds_off && (leader.due == 0 || !self.rules.hold(Rule::HoldOff)) {
            commands.push(Command::Settle);
        }
        let fits = |command: &Command| self.apply(world, *command).is_some();
        acts.extend(commands.into_iter().filter(fits).map(ModelAction::Write));
    }

    fn apply(&self, world: &ModelState, command: Command) -> Option<AgreedState> {
        world.now().apply(command, world.newest + 1, world.minted + 1, &self.rules)
    }

    fn tick(&self, world: &mut ModelState) {
        for process in world.processes.iter_mut().filter(|process| process.session != 0) {
            for renewal in &mut process.mail {
                renewal.worth = renewal.worth.saturating_sub(world.clocks.processes);
                if renewal.worth == 0 {
                    *renewal = Renewal::default();
                }
            }
            let had = process.lease;
            process.lease = process.lease.saturating_sub(world.clocks.processes);
            process.right = process.right.saturating_sub(world.clocks.processes);
            process.guard &= process.right > 0;
            if had > 0 && process.lease == 0 {
                if self.rules.hold(Rule::LapseForGood) {
                    process.stop();
                } else {
                    process.stopped = process.session;
                }
            }
        }
        for leader in &mut world.leaders {
            let passes = |left: &mut u8| *left = left.saturating_sub(world.clocks.leaders);
            leader.wait.iter_mut().for_each(passes);
            passes(&mut leader.due);
        }
    }

    /// Lets a process continue with its retained state if it may, or begin without state.
    fn recall(&self, world: &mut ModelState, process: u8) {
        let it = world.processes[usize::from(process)];
        let AgreedState { owner, since, .. } = *world.as_of(it.installed);
        let counts = it.memory == since || !self.rules.hold(Rule::SameSince);
        let (memory, stale) = match owner == it.session {
            true if it.memory != 0 && counts => (it.memory, it.stale),
            true => (since, false),
            false => (0, false),
        };
        let it = &mut world.processes[usize::from(process)];
        it.memory = memory;
        it.stale = stale;
    }

    fn send(&self, process: &mut Process) {
        let oldest = process.mail.iter_mut().min_by_key(|renewal| renewal.worth);
        *oldest.expect("there is room for mail") =
            Renewal { worth: self.hold(), stage: RenewalStage::Sent };
    }

    fn take(&self, world: &mut ModelState, process: u8, renewal: u8) {
        let answered = std::mem::take(world.renewal(process, renewal));
        let counts = self.rules.hold(Rule::CountFromSend);
        let worth = if counts { answered.worth } else { self.hold() };
        let installed = *world.as_of(world.processes[usize::from(process)].installed);
        let it = &mut world.processes[usize::from(process)];
        it.lease = it.lease.max(worth);
        if installed.releases(it.session).is_none() {
            it.right = it.lease;
        } else if !self.rules.hold(Rule::GrantGivesNothing) {
            it.right = it.lease;
            it.reopened = true;
        } else if !self.rules.hold(Rule::ReleaseEndsRight) {
            it.right = it.right.max(worth);
        }
    }

    fn commit(&self, world: &mut ModelState) {
        let Some(written) = world.written.take() else { return };
        let Some(next) = self.apply(world, written.command) else { return };
        let before = *world.now();
        if let Command::Register { .. } = written.command {
            world.minted += 1;
            world.left.sessions -= 1;
        }
        if next.owner != before.owner && next.owner != 0 {
            world.token_fell |= next.token <= world.token;
            world.token = next.token;
        }
        world.newest += 1;
        world.agreed[usize::from(world.newest)] = next;
        let leader = &mut world.leaders[usize::from(world.leading)];
        leader.applied = world.newest;
        for process in 0..2 {
            if next.live[process] != before.live[process] {
                leader.wait[process] =
                    if next.live[process].session == 0 { 0 } else { self.wait() };
                leader.ending[process] = 0;
            }
        }
        let releasing =
            |agreed: &AgreedState| agreed.transit.is_some_and(|transit| transit.releasing);
        if releasing(&next) != releasing(&before) {
            leader.due = if releasing(&next) { self.wait() } else { 0 };
        }
    }

    fn begin_to_lead(&self, agreed: &AgreedState, applied: Generation) -> ModelLeader {
        let waits = self.rules.hold(Rule::NewLeaderWaits) || applied == 1;
        let wait = |has: bool| if has && waits { self.wait() } else { 0 };
        let releasing = agreed.transit.is_some_and(|transit| transit.releasing);
        ModelLeader {
            believes: true,
            applied,
            wait: agreed.live.map(|living| wait(living.session != 0)),
            ending: [0; 2],
            due: wait(releasing || agreed.holds_off),
        }
    }

    fn elect(&self, world: &mut ModelState, keeps_pending: bool) {
        world.left.elections -= 1;
        world.leading = 1 - world.leading;
        world.written = world
            .written
            .filter(|_| keeps_pending)
            .map(|PendingCommand { command, .. }| PendingCommand { command, inherited: true });
        let mut begins = self.begin_to_lead(world.now(), world.newest);
        let leader = &mut world.leaders[usize::from(world.leading)];
        if !self.rules.hold(Rule::EndInItsTerm) {
            begins.ending = leader.ending;
        }
        if !self.rules.hold(Rule::EachTermAnew) && leader.believes {
            begins = ModelLeader { applied: world.newest, ..*leader };
        }
        *leader = begins;
    }

    /// The backup knows no session. The former leader is gone, with all renewals that it had
    /// received.
    fn restore(&self, world: &mut ModelState) {
        world.left.restores -= 1;
        world.newest += 1;
        let restored = AgreedState { holds_off: true, ..AgreedState::default() };
        world.agreed[usize::from(world.newest)] = restored;
        world.written = None;
        world.depose(0);
        world.depose(1);
        world.leading = 0;
        world.leaders[0] = self.begin_to_lead(&restored, world.newest);
        world.acknowledged = [0; LOG_MAX];
        if !self.rules.hold(Rule::FreshSessions) {
            world.minted = 0;
        }
    }

    /// Clears values that no longer matter, so states with the same future become equal.
    fn forget(&self, world: &mut ModelState) {
        let harmless = [Rule::ConfirmedGrant, Rule::EachTermAnew, Rule::EndInItsTerm];
        if harmless.iter().all(|rule| self.rules.hold(*rule)) {
            // A deposed leader confirms nothing and grants nothing. If it leads again, it starts
            // anew.
            world.depose(1 - world.leading);
        }
        let live = world.now().live;
        for (it, living) in world.processes.iter_mut().zip(live) {
            // The retained state of a process counts for the session after its own, until the log
            // has ended that.
            let is_over =
                it.session == 0 && living.session == 0 && self.rules.hold(Rule::SameSince);
            if is_over || (world.left.sessions == 0 && it.session != 0 && !it.stale) {
                it.memory = 0;
                it.stale = false;
            }
            let closed = world.agreed[usize::from(it.installed)].releases(it.session).is_some();
            if closed && !it.guard && !it.reopened {
                it.right = 0;
            }
            for renewal in &mut it.mail {
                if let RenewalStage::Granted { applied } = &mut renewal.stage
                    && *applied <= it.installed
                {
                    *applied = 0;
                }
            }
        }
        let processes = world.processes.iter().filter(|process| process.session != 0);
        let leaders = world.leaders.iter().filter(|leader| leader.believes);
        let oldest = processes
            .map(|process| process.installed)
            .chain(leaders.map(|leader| leader.applied))
            .fold(world.newest, Generation::min);
        world.agreed[..usize::from(oldest)].fill(AgreedState::default());
        if self.rules.hold(Rule::AckNamesHandOff) && self.rules.hold(Rule::AckEndsWithAbort) {
            let current = world.now().transit.map_or(0, |transit| usize::from(transit.id));
            let old = world.acknowledged.iter_mut().enumerate().filter(|(id, _)| *id != current);
            old.for_each(|(_, by)| *by = 0);
        }
    }
}

impl ModelState {
    fn writes(&self, which: impl Fn(Command) -> bool) -> bool {
        self.written.is_some_and(|written| which(written.command))
    }

    fn renewal(&mut self, process: u8, renewal: u8) -> &mut Renewal {
        &mut self.processes[usize::from(process)].mail[usize::from(renewal)]
    }

    /// Ends the belief of a leader, and drops the renewals that it had received.
    fn depose(&mut self, leader: u8) {
        self.leaders[usize::from(leader)] = ModelLeader::default();
        for renewal in self.processes.iter_mut().flat_map(|process| &mut process.mail) {
            if renewal.stage == (RenewalStage::Waits { leader }) {
                *renewal = Renewal::default();
            }
        }
    }
}

impl Process {
    /// Stops the session of the process for good.
    fn stop(&mut self) {
        let Self { life, session, memory, stale, .. } = *self;
        *self = Self { life, stopped: session, memory, stale, ..Self::default() };
    }
}

fn grant(world: &mut ModelState, process: u8, renewal: u8) {
    if let RenewalStage::Waits { leader } = world.renewal(process, renewal).stage {
        let applied = world.leaders[usize::from(leader)].applied;
        world.renewal(process, renewal).stage = RenewalStage::Granted { applied };
    }
}

/// A guard survives only assignments that leave the slice in place.
fn install(world: &mut ModelState, process: u8, generation: Generation, guard: bool) {
    let next = *world.as_of(generation);
    let it = &mut world.processes[usize::from(process)];
    let before = &world.agreed[usize::from(it.installed)];
    let same = before.owner == next.owner && before.token == next.token;
    it.guard = (it.guard || guard) && same && next.releases(it.session).is_some();
    it.installed = generation;
    it.reopened = false;
    // The right to a slice ends with the last grant before its release. A second release of the
    // same slice counts anew.
    let goes_on = |id| next.releases(it.session).is_some_and(|transit| transit.id == id);
    if !before.releases(it.session).is_some_and(|transit| goes_on(transit.id)) {
        it.right = it.lease;
    }
}

fn acknowledge(world: &mut ModelState, process: u8) {
    let it = &world.processes[usize::from(process)];
    if let Some(transit) = world.as_of(it.installed).releases(it.session) {
        world.acknowledged[usize::from(transit.id)] = it.session;
    }
}

/// The stream of a new session begins with the committed state.
fn join(world: &mut ModelState, process: u8) {
    let session = world.now().live[usize::from(process)].session;
    let it = &mut world.processes[usize::from(process)];
    let Process { life, memory, stale, .. } = *it;
    let installed = world.newest;
    *it = Process { life, session, installed, memory, stale, ..Process::default() };
}
