//! A change that an operator has seen as a plan and applies later. It holds while the spec, the
//! tasks and the operators' instructions are the same. The balancer may have moved slices
//! meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use crate::balance::plan::{self, Edit, Move, Plan};
use crate::balance::quarantine::Quarantine;
use crate::leader::what_if::ChangePreview;
use crate::log::command::Command;
use crate::log::state::{ClusterState, CommandError, Job};
use crate::model::assignment::SliceAssignment;
use crate::model::key_hash::SliceKey;
use crate::model::name::{JobName, TaskName};
use crate::model::slice_map::SliceMap;
use crate::model::spec::Pin;
use crate::model::task::{SessionId, TaskPhase};

/// A plan, with the parts of the job that it depends on.
#[derive(Clone, Debug)]
pub struct SavedPlan {
    job: JobName,
    /// The commands of the change, without the moves.
    change: Vec<Command>,
    moves: Option<Plan>,
    /// `None` if the plan creates the job.
    basis: Option<Basis>,
}

/// The parts of a job that make a plan void if they change.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Basis {
    version: u64,
    tasks: BTreeMap<SessionId, (TaskName, TaskPhase)>,
    frozen: bool,
    pins: Vec<Pin>,
    quarantines: Vec<Quarantine>,
}

/// How to carry out a saved plan on the job as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanExecution {
    /// The command. The state refuses it if the job changes before.
    pub command: Command,
    /// The number of moves in the command.
    pub moves: usize,
    /// Moves that the balancer has made since the plan.
    pub made: Vec<Move>,
    /// Moves that are left out, because other tasks serve their slices since the plan.
    pub left_out: Vec<Move>,
}

/// Why a saved plan cannot be carried out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SavedPlanError {
    /// The state refuses the change.
    #[error(transparent)]
    Refused(#[from] CommandError),
    /// The job is not as the plan expects.
    #[error("job {job} has changed since the plan was made: {changes}. Make the plan again")]
    Outdated {
        /// The job.
        job: JobName,
        /// The differences.
        changes: String,
    },
}

impl SavedPlan {
    /// Saves a preview. `state` is the state that it was made from.
    pub fn new(state: &ClusterState, preview: &ChangePreview) -> Self {
        let job = preview.job.spec.name.clone();
        let plan = preview.round.as_ref().map(|round| &round.plan);
        let is_plan = |command: &&Command| matches!(command, Command::ApplyPlan { .. });
        Self {
            change: preview.commands.iter().filter(|it| !is_plan(it)).cloned().collect(),
            moves: plan.filter(|plan| !plan.edits.is_empty()).cloned(),
            basis: state.jobs.get(&job).map(Basis::from),
            job,
        }
    }

    /// Returns the job.
    pub const fn job(&self) -> &JobName {
        &self.job
    }

    /// Returns how to carry out the plan now. Moves are left out if the balancer has moved their
    /// slices since.
    pub fn execution(&self, state: &ClusterState) -> Result<PlanExecution, SavedPlanError> {
        let outdated = |changes| SavedPlanError::Outdated { job: self.job.clone(), changes };
        let Some(basis) = &self.basis else {
            if state.jobs.contains_key(&self.job) {
                return Err(outdated("it did not exist then".to_owned()));
            }
            let command = self.change.first().expect("a new job has a spec").clone();
            return Ok(PlanExecution { command, moves: 0, made: vec![], left_out: vec![] });
        };
        let job = state.job(&self.job)?;
        let changes = basis.changes_to(&Basis::from(job));
        if !changes.is_empty() {
            return Err(outdated(changes.join(", ")));
        }

        let base = job.assignment.generation;
        let version = job.version;
        let mut next = state.clone();
        for command in &self.change {
            next.apply(command.clone())?;
        }
        let mut commands = self.change.clone();
        let rebased = match &self.moves {
            Some(plan) => RebasedPlan::new(plan, next.job(&self.job)?),
            None => RebasedPlan::default(),
        };
        let RebasedPlan { plan, made, left_out } = rebased;
        let moves = plan.as_ref().map_or(0, |plan| plan.moves().count());
        commands.extend(plan.map(|plan| Command::ApplyPlan { job: self.job.clone(), plan }));
        let command = Command::ApplyTogether { job: self.job.clone(), base, version, commands };
        Ok(PlanExecution { command, moves, made, left_out })
    }
}

impl From<&Job> for Basis {
    fn from(job: &Job) -> Self {
        let tasks = job.assignment.tasks.values();
        Self {
            version: job.version,
            tasks: tasks.map(|it| (it.session, (it.info.name.clone(), it.phase))).collect(),
            frozen: job.frozen,
            pins: job.pins.clone(),
            quarantines: job.quarantines.clone(),
        }
    }
}

impl Basis {
    /// Describes the differences to a later state of the job.
    fn changes_to(&self, later: &Self) -> Vec<String> {
        let mut changes = Vec::new();
        if self.version != later.version {
            changes.push(format!("its spec is at version {}, not {}", later.version, self.version));
        }

        let names = |basis: &Self| -> BTreeSet<TaskName> {
            basis.tasks.values().map(|(name, _)| name.clone()).collect()
        };
        let before = names(self);
        let after = names(later);
        changes.extend(after.difference(&before).map(|name| format!("task {name} has joined")));
        changes.extend(before.difference(&after).map(|name| format!("task {name} has left")));
        for (session, (name, phase)) in &later.tasks {
            match self.tasks.get(session) {
                None if before.contains(name) => changes.push(format!("task {name} has restarted")),
                Some((_, old)) if old != phase => changes.push(match phase {
                    TaskPhase::Draining => format!("task {name} drains"),
                    TaskPhase::Serving => format!("task {name} no longer drains"),
                }),
                _ => {}
            }
        }

        match (self.frozen, later.frozen) {
            (false, true) => changes.push("it is frozen".to_owned()),
            (true, false) => changes.push("it is no longer frozen".to_owned()),
            _ => {}
        }
        if self.pins != later.pins {
            changes.push("it has other pins".to_owned());
        }
        if self.quarantines != later.quarantines {
            changes.push("it has other quarantines".to_owned());
        }
        changes
    }
}

/// The part of a plan that still fits a job.
#[derive(Default)]
struct RebasedPlan {
    /// `None` if nothing is left to do.
    plan: Option<Plan>,
    made: Vec<Move>,
    left_out: Vec<Move>,
}

impl RebasedPlan {
    /// Takes over the moves whose slices are where the plan saw them. The balancer may have split
    /// and merged slices, so a move may concern a part of a slice, or several. Merges only save
    /// memory; the next round makes them.
    fn new(plan: &Plan, job: &Job) -> Self {
        let base = job.assignment.generation;
        if plan.base == base {
            return Self { plan: Some(plan.clone()), ..Self::default() };
        }
        let mut edits = splits(plan, &job.assignment.slices);
        let generation = base.next();
        let split =
            plan::apply(&edits, &job.assignment.slices, generation, &plan::never_hands_over);
        let (mut slices, _) = split.expect("these slices can be split");

        let mut made = Vec::new();
        let mut left_out = Vec::new();
        for slice_move in plan.moves() {
            let parts = slices.touching(slice_move.slice);
            let parts: Vec<(_, bool)> =
                parts.map(|(part, assigned)| (part, is_done(slice_move, assigned))).collect();
            for (part, is_done) in parts {
                let load = slice_move.load.share(part.width(), slice_move.slice.width());
                let part = Move { slice: part, load: load.min(slice_move.load), ..*slice_move };
                // A slice in a hand-off cannot be split, so it may reach beyond the move.
                let is_within = part.slice.overlap(slice_move.slice) == Some(part.slice);
                let edit = Edit::Move(part);
                if is_done {
                    made.push(part);
                } else if is_within
                    && edit.apply(&mut slices, generation, &plan::never_hands_over).is_ok()
                {
                    edits.push(edit);
                } else {
                    left_out.push(part);
                }
            }
        }

        let has_moves = edits.iter().any(|edit| matches!(edit, Edit::Move(_)));
        let plan = has_moves.then(|| Plan { base, edits, ..plan.clone() });
        Self { plan, made, left_out }
    }
}

/// Returns true if the task of a move serves the slice already, or is about to.
fn is_done(slice_move: &Move, assigned: &SliceAssignment) -> bool {
    let settled = assigned.settled();
    let replicas = settled.as_ref().unwrap_or(&assigned.replicas);
    let serves = |session: Option<SessionId>| session.map(|it| replicas.of(it).is_some());
    serves(slice_move.to) != Some(false) && serves(slice_move.from) != Some(true)
}

/// Returns the splits that give each move of a plan slices of its own.
fn splits(plan: &Plan, slices: &SliceMap<SliceAssignment>) -> Vec<Edit> {
    let planned: BTreeMap<SliceKey, _> = plan
        .edits
        .iter()
        .filter_map(|edit| match edit {
            Edit::Split { at, low } => Some((*at, *low)),
            _ => None,
        })
        .collect();
    let borders = plan
        .moves()
        .flat_map(|slice_move| [Some(slice_move.slice.first()), slice_move.slice.last().next()]);
    let borders: BTreeSet<SliceKey> = borders.flatten().collect();
    let mut before = SliceKey::MIN;
    let mut edits = Vec::new();
    for at in borders {
        let (whole, assigned) = slices.get(at);
        if at == whole.first() || assigned.transit.is_some() {
            continue;
        }
        let width = u128::from(at.0 - before.max(whole.first()).0);
        let even = assigned.load.share(width, whole.width());
        edits.push(Edit::Split { at, low: planned.get(&at).copied().unwrap_or(even) });
        before = at;
    }
    edits
}
