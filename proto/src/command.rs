//! The commands of the log.

use mandoline_core::balance::plan::{Edit, Move, Plan, Reason};
use mandoline_core::balance::quarantine::Crash;
use mandoline_core::log::command::{ClusterId, Command, EndReason, LogEntry};
use mandoline_core::model::hand_off::{HandOffId, HandOffStep};
use mandoline_core::model::key_hash::SliceKey;

use crate::error::{WireError, need};
use crate::field::{Field, message, nested, numbered, read, unknown};
use crate::pb;
use crate::pb::command::Command as Kind;
use crate::pb::edit::Edit as EditKind;

impl From<&LogEntry> for pb::Command {
    fn from(entry: &LogEntry) -> Self {
        Self { origin: entry.origin.to_wire(), ..Self::from(&entry.command) }
    }
}

impl TryFrom<pb::Command> for LogEntry {
    type Error = WireError;

    fn try_from(mut entry: pb::Command) -> Result<Self, WireError> {
        let origin = read(entry.origin.take(), "origin")?;
        Ok(Self { command: entry.try_into()?, origin })
    }
}

/// Converts each command to its message and back, field by field. The messages of `values` have no
/// fields: they are the value. After a semicolon is a field with another name in the message.
macro_rules! commands {
    (
        messages { $($command:ident { $($same:ident),* $(; $field:ident = $name:ident)? } = $kind:ident($wire:ident),)* }
        values { $($of_value:ident { $value:ident } = $value_kind:ident,)* }
    ) => {
        impl Field<Kind> for Command {
            #[allow(clippy::needless_update)] // Some messages have fields that only other commands need.
            fn to_wire(&self) -> Kind {
                match self {
                    Self::MintNode => Kind::MintNode(pb::MintNode {}),
                    $(Self::$command { $($same,)* $($field)? } => Kind::$kind(pb::$wire {
                        $($same: $same.to_wire(),)*
                        $($name: $field.to_wire(),)?
                        ..Default::default()
                    }),)*
                    $(Self::$of_value { $value } => Kind::$value_kind($value.to_wire()),)*
                }
            }

            fn from_wire(message: Kind) -> Result<Self, WireError> {
                Ok(match message {
                    Kind::MintNode(pb::MintNode {}) => Self::MintNode,
                    $(Kind::$kind(message) => Self::$command {
                        $($same: read(message.$same, stringify!($same))?,)*
                        $($field: read(message.$name, stringify!($name))?,)?
                    },)*
                    $(Kind::$value_kind(value) => {
                        Self::$of_value { $value: read(value, stringify!($value))? }
                    })*
                })
            }
        }
    };
}

commands! {
    messages {
        FoundCluster { id, nodes, incarnation } = FoundCluster(FoundCluster),
        ApplyJob { spec, if_version } = ApplyJob(ApplyJob),
        DeleteJob { job, force } = DeleteJob(DeleteJob),
        RemoveJob { job } = RemoveJob(JobOf),
        Register { job, info, stopped } = Register(RegisterTask),
        Drain { job, session } = Drain(SessionOf),
        Undrain { job, session } = Undrain(SessionOf),
        ReleaseReserved { job, task, session } = Forget(Forget),
        EndSession { job, session, reason } = End(EndSession),
        DeclareLost { job, sessions } = BelieveLost(BelieveLost),
        ApplyPlan { job, plan } = Change(Change),
        ApplyTogether { job, base, version, commands } = ApplyTogether(ApplyTogether),
        HandOff { job, steps } = HandOff(HandOff),
        StoreLoads { job, base, loads } = StoreLoads(StoreLoads),
        SetStore { job, id, database } = SetStore(SetStore),
        RecordDatabase { job, database } = RecordDatabase(RecordDatabase),
        Freeze { job } = Freeze(JobOf),
        Unfreeze { job } = Unfreeze(JobOf),
        Pin { job, slice, task } = Pin(PinSlice),
        Unpin { job, slice } = Unpin(PinSlice),
        Quarantine { job, slices, task, crashes } = Confine(Confine),
        EndQuarantine { job, slice } = Unconfine(PinSlice),
        NoteLastReport { job, report } = NoteLastReport(NoteLastReport),
        EndPause { id; over = over_ms } = EndPause(EndPause),
    }
    values {
        EndHoldOff { incarnation } = Settle,
        AddPause { order } = AddPause,
        ClearPause { id } = ClearPause,
        EditDocument { edit } = EditDocument,
        NoteChange { what } = NoteChange,
        EnableFeature { feature } = Enable,
    }
}

impl Field<pb::Command> for Command {
    fn to_wire(&self) -> pb::Command {
        pb::Command { command: Some(self.to_wire()), origin: None }
    }

    fn from_wire(message: pb::Command) -> Result<Self, WireError> {
        let message = need(message.command, "command")?;
        let is_nested = |inner: &pb::Command| matches!(inner.command, Some(Kind::ApplyTogether(_)));
        if let Kind::ApplyTogether(together) = &message
            && together.commands.iter().any(is_nested)
        {
            return Err(WireError::new("commands", "contain others"));
        }
        Self::from_wire(message)
    }
}

impl Field<pb::HandOffStep> for (HandOffId, HandOffStep) {
    fn to_wire(&self) -> pb::HandOffStep {
        let step =
            |act: pb::Act| pb::HandOffStep { id: self.0.to_wire(), act: act.into(), by: 0, at: 0 };
        match self.1 {
            HandOffStep::AskConsent => step(pb::Act::AskConsent),
            HandOffStep::Divide { at } => pb::HandOffStep { at: at.0, ..step(pb::Act::Divide) },
            HandOffStep::Release => step(pb::Act::Release),
            HandOffStep::Acknowledged { by } => {
                pb::HandOffStep { by: by.0, ..step(pb::Act::Acknowledged) }
            }
            HandOffStep::Lapsed => step(pb::Act::Lapsed),
            HandOffStep::Switch => step(pb::Act::Switch),
            HandOffStep::Abort => step(pb::Act::Abort),
        }
    }

    fn from_wire(step: pb::HandOffStep) -> Result<Self, WireError> {
        let act = match step.act() {
            pb::Act::AskConsent => HandOffStep::AskConsent,
            pb::Act::Divide => HandOffStep::Divide { at: read(step.at, "at")? },
            pb::Act::Release => HandOffStep::Release,
            pb::Act::Acknowledged => HandOffStep::Acknowledged { by: read(step.by, "by")? },
            pb::Act::Lapsed => HandOffStep::Lapsed,
            pb::Act::Switch => HandOffStep::Switch,
            pb::Act::Abort => HandOffStep::Abort,
            pb::Act::Unspecified => return Err(unknown().within("act")),
        };
        Ok((read(step.id, "id")?, act))
    }
}

/// Writes the id of a cluster as 16 bytes.
pub fn cluster_bytes(id: ClusterId) -> bytes::Bytes {
    id.to_wire()
}

/// Reads the id of a cluster from 16 bytes.
pub fn cluster_id(bytes: &bytes::Bytes) -> Result<ClusterId, WireError> {
    read(bytes.clone(), "cluster")
}

message!(Crash = Crash { session, task; before = before_ms, held = held_ms });
message!(Move = Move { slice, from, to, reason, load, before, after });
nested!(Command = Command, Edit = Edit, Plan = Plan);
numbered!(EndReason = EndReason { Left, Lost, Replaced });
numbered!(
    Reason = Reason {
        First,
        Lost,
        Drain,
        Load,
        Displace,
        Pin,
        Home,
        Confine,
        Fill,
        Replicate,
        Dereplicate,
        Merge,
        Reload,
    }
);

impl Field<pb::Edit> for Edit {
    fn to_wire(&self) -> pb::Edit {
        let edit = match self {
            Self::Split { at, low } => EditKind::Split(pb::Split { at: at.0, low: low.milli() }),
            Self::Merge(slice) => EditKind::Merge((*slice).into()),
            Self::Move(step) => EditKind::Move(step.into()),
        };
        pb::Edit { edit: Some(edit) }
    }

    fn from_wire(edit: pb::Edit) -> Result<Self, WireError> {
        Ok(match need(edit.edit, "edit")? {
            EditKind::Split(split) => {
                Self::Split { at: SliceKey(split.at), low: read(split.low, "low")? }
            }
            EditKind::Merge(slice) => Self::Merge(read(slice, "merge")?),
            EditKind::Move(step) => Self::Move(read(step, "move")?),
        })
    }
}

impl Field<pb::Plan> for Plan {
    fn to_wire(&self) -> pb::Plan {
        pb::Plan {
            base: self.base.to_wire(),
            edits: self.edits.to_wire(),
            imbalance_before: self.imbalance.0.to_wire(),
            imbalance_after: self.imbalance.1.to_wire(),
            total: self.total.to_wire(),
        }
    }

    fn from_wire(plan: pb::Plan) -> Result<Self, WireError> {
        let before = read(plan.imbalance_before, "imbalance_before")?;
        Ok(Self {
            base: read(plan.base, "base")?,
            edits: read(plan.edits, "edits")?,
            imbalance: (before, read(plan.imbalance_after, "imbalance_after")?),
            total: read(plan.total, "total")?,
            patience: 0,
        })
    }
}
