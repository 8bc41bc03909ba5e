//! The whole state, for snapshots, with the records of past changes.

use std::sync::Arc;

use mandoline_core::balance::quarantine::Quarantine;
use mandoline_core::log::reserved_slices::ReservedSlices;
use mandoline_core::log::state::{
    Churn, ClusterState, Job, JobStore, MoveHistory, OperatorChange, PastMove, SpecVersion,
    no_documents, no_flags,
};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::name::TaskName;
use mandoline_core::model::origin::EntryOrigin;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::slice_map::SliceMap;
use mandoline_core::model::spec::Pin;
use mandoline_core::model::task::SessionId;
use mandoline_core::model::wall_time::WallTime;
use mandoline_core::proxies::pause_flags::Flags;

use crate::command::{cluster_bytes, cluster_id};
use crate::error::{WireError, need};
use crate::field::{Field, message, nested, pair, read};
use crate::pb;

message!(Churn = Churn { moves, keys, load });
message!(Pin = Pin { slice, task });
message!(Quarantine = Confined { slice, task, crashes });
message!(EntryOrigin = Origin { by; at = at_ms });
message!(SpecVersion = SpecVersion { version, spec, origin });
message!(OperatorChange = OperatorChange { by, what; at = at_ms });
message!(PastMove = PastMove { generation, origin; step = r#move, from = from_task, to = to_task });
pair!((SliceKey, Option<Arc<PastMove>>) = LastMove { first, past });
pair!((SessionId, WallTime) = SessionStart { session, at_ms });
nested!(Job = Job, ClusterState = State);

/// Writes the last move of each slice, or nothing if none is known.
fn last_moves(history: &MoveHistory) -> Vec<pb::LastMove> {
    let last = history.last();
    if last.iter().all(|(_, past)| past.is_none()) {
        return Vec::new();
    }
    last.iter().map(|(slice, past)| (&slice.first(), past).into()).collect()
}

/// Reads the moves of a job.
fn move_history(
    newest: Vec<pb::PastMove>,
    last: Vec<pb::LastMove>,
) -> Result<MoveHistory, WireError> {
    let newest: Vec<PastMove> = read(newest, "history")?;
    let last = if last.is_empty() {
        SliceMap::uniform(None)
    } else {
        SliceMap::from_runs(read(last, "last_moves")?)
            .map_err(|error| WireError::new("last_moves", error))?
    };
    Ok(MoveHistory::from_parts(newest, last))
}

impl From<(&TaskName, &ReservedSlices)> for pb::Kept {
    fn from((task, kept): (&TaskName, &ReservedSlices)) -> Self {
        let session = kept.session.to_wire();
        let slices = kept.slices.to_wire();
        Self { task: task.to_string(), session, slices }
    }
}

impl Field<pb::Kept> for (TaskName, ReservedSlices) {
    fn to_wire(&self) -> pb::Kept {
        (&self.0, &self.1).into()
    }

    fn from_wire(kept: pb::Kept) -> Result<Self, WireError> {
        let slices: Vec<Slice> = read(kept.slices, "slices")?;
        if slices.windows(2).any(|pair| pair[0].last() >= pair[1].first()) {
            return Err(WireError::new("slices", "are out of order or overlap"));
        }
        let reserved = ReservedSlices::new(read(kept.session, "session")?, slices);
        Ok((read(kept.task, "task")?, need(reserved, "slices")?))
    }
}

/// Reads items that each have a slice. The slices must be in order.
fn in_order<T: Field<W>, W>(
    items: Vec<W>,
    name: &str,
    slice: fn(&T) -> Slice,
) -> Result<Vec<T>, WireError> {
    let items: Vec<T> = read(items, name)?;
    match items.windows(2).find(|pair| slice(&pair[0]).last() >= slice(&pair[1]).first()) {
        Some(pair) => {
            let text = format!("{} is out of order or overlaps", slice(&pair[1]));
            Err(WireError::new(name, text))
        }
        None => Ok(items),
    }
}

impl Field<pb::Job> for Job {
    fn to_wire(&self) -> pb::Job {
        pb::Job {
            spec: self.spec.to_wire(),
            version: self.version,
            assignment: self.assignment.to_wire(),
            churn: self.churn.to_wire(),
            history: self.history.iter().map(pb::PastMove::from).collect(),
            frozen: self.frozen,
            pins: self.pins.to_wire(),
            kept: self.reserved.to_wire(),
            confined: self.quarantines.to_wire(),
            believed: self.declared_lost.iter().map(Field::to_wire).collect(),
            gone: self.departed.iter().map(Field::to_wire).collect(),
            last_moves: last_moves(&self.history),
            specs: self.specs.iter().map(pb::SpecVersion::from).collect(),
            began: self.began.to_wire(),
            deleting: self.deleting,
            store_id: self.store.id().unwrap_or_default().to_owned(),
            never_had_store: self.store == JobStore::New,
            database: self.database.to_wire(),
        }
    }

    fn from_wire(job: pb::Job) -> Result<Self, WireError> {
        let specs: Vec<SpecVersion> = read(job.specs, "specs")?;
        Ok(Self {
            spec: read(job.spec, "spec")?,
            version: job.version,
            assignment: read(job.assignment, "assignment")?,
            churn: read(job.churn, "churn")?,
            history: Arc::new(move_history(job.history, job.last_moves)?),
            frozen: job.frozen,
            pins: in_order(job.pins, "pins", |pin: &Pin| pin.slice)?,
            reserved: read(job.kept, "kept")?,
            quarantines: in_order(job.confined, "confined", |one: &Quarantine| one.slice)?,
            declared_lost: read::<Vec<_>, _>(job.believed, "believed")?.into_iter().collect(),
            departed: read::<Vec<_>, _>(job.gone, "gone")?.into(),
            specs: Arc::new(specs.into_iter().collect()),
            began: read(job.began, "began")?,
            deleting: job.deleting,
            database: read(job.database, "database")?,
            store: match job.store_id {
                id if !id.is_empty() => JobStore::Id(id),
                _ if job.never_had_store => JobStore::New,
                _ => JobStore::None,
            },
        })
    }
}

impl Field<pb::State> for ClusterState {
    fn to_wire(&self) -> pb::State {
        pb::State {
            cluster: self.cluster.map_or_else(bytes::Bytes::new, cluster_bytes),
            incarnation: self.incarnation,
            last_session: self.last_session,
            last_node: self.last_node,
            hold_off: self.hold_off,
            jobs: self.jobs.values().map(pb::Job::from).collect(),
            // The initial flags of a cluster follow from its incarnation, so they are not written.
            flags: (*self.flags != no_flags(self.incarnation)).then(|| (&*self.flags).into()),
            last_pause: self.last_pause,
            documents: (*self.documents != no_documents(self.incarnation))
                .then(|| (&*self.documents).into()),
            features: self.features.iter().map(|feature| feature.number()).collect(),
            last_deleted: self.last_deleted,
            changes: self.changes.iter().map(pb::OperatorChange::from).collect(),
        }
    }

    fn from_wire(state: pb::State) -> Result<Self, WireError> {
        let jobs: Vec<Job> = read(state.jobs, "jobs")?;
        let flags: Option<Flags> = read(state.flags, "flags")?;
        let documents: Option<_> = read(state.documents, "documents")?;
        let changes: Vec<OperatorChange> = read(state.changes, "changes")?;
        Ok(Self {
            cluster: (!state.cluster.is_empty()).then(|| cluster_id(&state.cluster)).transpose()?,
            incarnation: state.incarnation,
            last_session: state.last_session,
            last_node: state.last_node,
            hold_off: state.hold_off,
            jobs: jobs.into_iter().map(|job| (job.spec.name.clone(), job)).collect(),
            flags: Arc::new(flags.unwrap_or_else(|| no_flags(state.incarnation))),
            last_pause: state.last_pause,
            documents: Arc::new(documents.unwrap_or_else(|| no_documents(state.incarnation))),
            features: read::<Vec<_>, _>(state.features, "features")?.into_iter().collect(),
            last_deleted: state.last_deleted,
            changes: Arc::new(changes.into_iter().collect()),
        })
    }
}
