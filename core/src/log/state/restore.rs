//! The state of a cluster that is founded from a backup of another one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::log::command::ClusterId;
use crate::log::feature::Feature;
use crate::log::state::{ClusterState, FIRST_INCARNATION, OperatorChange, no_flags};
use crate::model::generation::Generation;
use crate::model::origin::Operator;
use crate::model::wall_time::WallTime;
use crate::proxies::pause_flags::{Flags, PauseAges};

/// The assumed maximum of sessions minted between a backup and its restore: one a millisecond for
/// seven weeks.
const RESTORE_GAP: u64 = 1 << 32;

impl ClusterState {
    /// Returns the initial state after restoring a backup as cluster `id`.
    ///
    /// Its generations are greater than all earlier ones, as long as `incarnation` is. Tasks of
    /// affinity jobs keep their sessions, so they and their callers go on. Exclusive jobs have no
    /// sessions, and their slices have no owner until all tasks of the old cluster have certainly
    /// stopped serving.
    #[must_use]
    pub fn restored(&self, id: ClusterId, incarnation: u64) -> Self {
        let incarnation = incarnation.max(self.incarnation + 1);
        // The old cluster has minted more sessions since the backup. None may be reused, even if
        // the clock behind `incarnation` went backwards.
        let last_session = (self.last_session + RESTORE_GAP).max(incarnation);
        let flags = Arc::new(no_flags(incarnation));
        let last_pause = self.last_pause + RESTORE_GAP;
        // Proxies may have later documents, and go back to those of the backup.
        let mut documents = (*self.documents).clone();
        documents.version = Generation { incarnation, number: documents.version.number };
        let cluster = Some(id);
        let hold_off = true;
        let mut state = Self {
            cluster,
            incarnation,
            last_session,
            hold_off,
            flags,
            last_pause,
            documents: Arc::new(documents),
            ..self.clone()
        };
        for job in state.jobs.values_mut() {
            let before = Arc::clone(&job.assignment);
            job.restart(Generation { incarnation, number: 1 });
            // A stored backup may be from before this feature.
            if self.has(Feature::CancelledMoves) {
                job.forget_cancelled_moves(&before, before.slices.iter().map(|(slice, _)| slice));
            }
        }
        state
    }

    /// Returns the initial state after restoring a backup from `saved_at` as cluster `id`, with the
    /// pauses that may still run. `nodes` is the highest node id among the first members.
    #[must_use]
    pub fn restored_at(
        &self,
        now: WallTime,
        saved_at: WallTime,
        id: ClusterId,
        nodes: u64,
    ) -> Self {
        // The autosharding protocol has only the seconds of an incarnation.
        let mut state = self.restored(id, now.as_millis().max(self.incarnation + 1_000));
        state.last_node = state.last_node.max(nodes);
        let age = Duration::from_millis(now.as_millis().saturating_sub(saved_at.as_millis()));
        let pauses = self.pauses_after(age).pauses;
        if !pauses.is_empty() {
            let version = Generation { number: 1, ..state.flags.version };
            state.flags = Arc::new(Flags { version, pauses });
        }
        let what = "restore the cluster from a snapshot".into();
        let by = Operator::new("mandoline snapshot restore");
        Arc::make_mut(&mut state.changes).push(OperatorChange { at: now, by, what });
        state
    }

    /// Returns true if this is the cluster with that incarnation, or may be its replacement: one
    /// that an operator has restored from a backup since.
    ///
    /// The backup may be of any cluster. A backup that is restored twice does not know the cluster
    /// in between, so a list of ancestors would refuse that cluster's tasks.
    pub const fn continues(&self, incarnation: u64) -> bool {
        // Only a restore skips so many sessions.
        let is_restored = self.last_session >= RESTORE_GAP;
        incarnation == self.incarnation
            || (is_restored && incarnation < self.incarnation)
            // A job that was created before its cluster had an id names no cluster.
            || incarnation == FIRST_INCARNATION
    }

    /// Returns the pauses that may still run `age` after the backup. It does not know how long they
    /// had lasted then. They keep their ids, so a proxy that knows a pause goes on with its own
    /// clock.
    fn pauses_after(&self, age: Duration) -> Flags {
        let ages: BTreeMap<_, _> = self.flags.pauses.keys().map(|id| (*id, age)).collect();
        PauseAges(ages).apply_to(&self.flags)
    }
}
