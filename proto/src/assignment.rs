//! Assignments, deltas and their parts.

use std::sync::Arc;

use mandoline_core::model::assignment::{Assignment, Replica, Replicas, SliceAssignment};
use mandoline_core::model::delta::{Delta, TaskChange};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::{HandOffId, HandOffPhase, Transit};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::{JobName, TaskName};
use mandoline_core::model::slice::Slice;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::{SessionId, Task};

use crate::error::{WireError, need};
use crate::field::{Field, invalid, message, nested, pair, read, required, unknown, values};
use crate::pb;
use crate::pb::task_change::Change;

impl From<Generation> for pb::Generation {
    fn from(generation: Generation) -> Self {
        Self { incarnation: generation.incarnation, number: generation.number }
    }
}

impl From<pb::Generation> for Generation {
    fn from(generation: pb::Generation) -> Self {
        Self { incarnation: generation.incarnation, number: generation.number }
    }
}

impl From<Slice> for pb::Slice {
    fn from(slice: Slice) -> Self {
        Self { first: slice.first().0, last: slice.last().0 }
    }
}

impl TryFrom<pb::Slice> for Slice {
    type Error = WireError;

    fn try_from(slice: pb::Slice) -> Result<Self, WireError> {
        read(slice, "slice")
    }
}

values! {
    Generation as pb::Generation: it => (*it).into(), it => Ok(it.into());
    Slice as pb::Slice: it => (*it).into(), it => slice(SliceKey(it.first), SliceKey(it.last));
    Option<Ratio> as u32: cap => cap.map_or(0, Ratio::millionths), cap => spill(cap);
}
required!(Generation = Generation, Slice = Slice);

fn slice(first: SliceKey, last: SliceKey) -> Result<Slice, WireError> {
    Slice::new(first, last).ok_or_else(|| {
        invalid(format!("the first key {first} is greater than the last key {last}"))
    })
}

/// Reads a spill cap. With a cap at the mean or below, callers would pass over most tasks.
fn spill(cap: u32) -> Result<Option<Ratio>, WireError> {
    match (cap, Ratio::from_millionths(cap)) {
        (0, _) => Ok(None),
        (1..=1_000_000, cap) => Err(invalid(format!("is {cap}, but must be above 100%"))),
        (_, cap) => Ok(Some(cap)),
    }
}

/// Reads the name of a job.
pub fn job_name(name: &str) -> Result<JobName, WireError> {
    JobName::new(name).map_err(|error| WireError::new("job", error))
}

/// Reads the name of a task.
pub fn task_name(name: &str) -> Result<TaskName, WireError> {
    TaskName::new(name).map_err(|error| WireError::new("task", error))
}

/// Reads a session id. It is never zero.
pub fn session(id: u64, field: &str) -> Result<SessionId, WireError> {
    read(id, field)
}

impl From<HandOffId> for pb::HandOffId {
    fn from(id: HandOffId) -> Self {
        (&id).into()
    }
}

message!(HandOffId = HandOffId { began, first });
message!(Replica = Replica { session, since });

/// `Finishing` is written as `Preparing` with a flag, because stored data has that form, and 0.1.1
/// reads no other. To a caller, both phases mean the same.
impl Field<pb::Transit> for Transit {
    fn to_wire(&self) -> pb::Transit {
        let step = match self.step {
            HandOffPhase::Preparing | HandOffPhase::Finishing => pb::Step::Preparing,
            HandOffPhase::Releasing => pb::Step::Releasing,
        };
        pb::Transit {
            id: self.id.to_wire(),
            from: self.from.to_wire(),
            to: self.to.to_wire(),
            step: step.into(),
            is_finishing: self.step == HandOffPhase::Finishing,
        }
    }

    fn from_wire(transit: pb::Transit) -> Result<Self, WireError> {
        let id = read(transit.id, "id")?;
        let from = read(transit.from, "from")?;
        let to = read(transit.to, "to")?;
        let step = match transit.step() {
            pb::Step::Preparing if transit.is_finishing => HandOffPhase::Finishing,
            pb::Step::Preparing => HandOffPhase::Preparing,
            pb::Step::Releasing => HandOffPhase::Releasing,
            pb::Step::Unspecified => return Err(unknown().within("step")),
        };
        Ok(Self { id, from, to, step })
    }
}

impl Field<pb::Assigned> for SliceAssignment {
    fn to_wire(&self) -> pb::Assigned {
        pb::Assigned {
            replicas: self.replicas.as_slice().iter().map(pb::Replica::from).collect(),
            load: self.load.milli(),
            token: Some(self.token.into()),
            exclusive: self.replicas.is_exclusive(),
            transit: self.transit.to_wire(),
        }
    }

    fn from_wire(assigned: pb::Assigned) -> Result<Self, WireError> {
        let replicas: Vec<Replica> = read(assigned.replicas, "replicas")?;
        let replicas = match (assigned.exclusive, replicas.as_slice()) {
            (false, _) => replicas.into_iter().collect::<Replicas>(),
            (true, []) => Replicas::Owner(None),
            (true, [owner]) => Replicas::Owner(Some(*owner)),
            (true, _) => {
                let many = format!(
                    "has {} entries, but the slice can have only one owner",
                    replicas.len()
                );
                return Err(WireError::new("replicas", many));
            }
        };
        Ok(Self {
            replicas,
            load: read(assigned.load, "load")?,
            token: read(assigned.token, "token")?,
            transit: read(assigned.transit, "transit")?,
        })
    }
}

nested!(
    Transit = Transit,
    SliceAssignment = Assigned,
    Assignment = Assignment,
    TaskChange = TaskChange
);
pair!((SliceKey, SliceAssignment) = Run { first, assigned });
pair!((Slice, SliceAssignment) = Patch { slice, assigned });

impl Field<pb::Assignment> for Assignment {
    fn to_wire(&self) -> pb::Assignment {
        let run = |(slice, assigned): (Slice, _)| (&slice.first(), assigned).into();
        pb::Assignment {
            job: self.job.to_string(),
            generation: Some(self.generation.into()),
            tasks: self.tasks.values().map(Field::to_wire).collect(),
            slices: self.slices.iter().map(run).collect(),
            spill_cap: self.spill.to_wire(),
        }
    }

    fn from_wire(assignment: pb::Assignment) -> Result<Self, WireError> {
        let runs = read(assignment.slices, "slices")?;
        let tasks: Vec<Task> = read(assignment.tasks, "tasks")?;
        let assignment = Self {
            job: read(assignment.job, "job")?,
            generation: read(assignment.generation, "generation")?,
            tasks: tasks.into_iter().map(|task| (task.session, Arc::new(task))).collect(),
            slices: SliceMap::from_runs(runs).map_err(|error| WireError::new("slices", error))?,
            spill: read(assignment.spill_cap, "spill_cap")?,
        };
        match assignment.broken_slice() {
            Some(slice) => Err(WireError::new(
                "slices",
                format!(
                    "{slice} names an unknown task, names a task twice, or has an invalid hand-off"
                ),
            )),
            None => Ok(assignment),
        }
    }
}

message!(Delta = Delta { job, from, to, tasks, slices; spill = spill_cap });

impl Field<pb::TaskChange> for TaskChange {
    fn to_wire(&self) -> pb::TaskChange {
        let change = match self {
            Self::Set(task) => Change::Set(task.to_wire()),
            Self::Gone(session) => Change::Gone(session.0),
        };
        pb::TaskChange { change: Some(change) }
    }

    fn from_wire(change: pb::TaskChange) -> Result<Self, WireError> {
        Ok(match need(change.change, "change")? {
            Change::Set(task) => Self::Set(read(task, "set")?),
            Change::Gone(gone) => Self::Gone(read(gone, "gone")?),
        })
    }
}
