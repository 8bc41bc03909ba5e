//! What Raft has applied, on its way to the leader's loop and to watchers.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use mandoline_core::model::delta::Delta;
use mandoline_core::model::hand_off::Transit;
use mandoline_core::model::name::JobName;
use mandoline_distributor::hub::Hub;
use mandoline_distributor::spans::move_span;
use mandoline_plumbing::lock::lock;
use tokio::sync::Notify;

use crate::raft::state_machine::{ApplyEvent, ApplyListener};

/// The changes that the loop has not handled yet: jobs, and whether the flags changed. Raft's
/// callback notes them and never waits. The loop handles a job once, however often it was noted.
/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct UnseenChanges(Arc<UnseenChangesInner>);

#[derive(Debug, Default)]
struct UnseenChangesInner {
    pending: Mutex<ChangeSet>,
    notify: Notify,
}

/// Changed jobs, and whether the flags changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct ChangeSet {
    pub(super) jobs: BTreeSet<JobName>,
    pub(super) flags: bool,
}

impl UnseenChanges {
    /// Notes that a job has changed.
    pub fn note_job(&self, job: JobName) {
        self.update(|pending| {
            pending.jobs.insert(job);
        });
    }

    /// Notes that the flags have changed.
    pub fn note_flags(&self) {
        self.update(|pending| pending.flags = true);
    }

    fn update(&self, change: impl FnOnce(&mut ChangeSet)) {
        change(&mut lock(&self.0.pending));
        self.0.notify.notify_one();
    }

    /// Waits for a change. Safe to cancel.
    pub(super) async fn next(&self) -> ChangeSet {
        loop {
            let pending = std::mem::take(&mut *lock(&self.0.pending));
            if pending != ChangeSet::default() {
                return pending;
            }
            self.0.notify.notified().await;
        }
    }
}

/// Returns the callback for each command that Raft applies. It informs watchers through the hub,
/// and the loop through `changes`.
pub fn apply_listener(hub: Hub, changes: UnseenChanges) -> ApplyListener {
    Box::new(move |event| match event {
        ApplyEvent::JobChanged { delta, assignment, .. } => {
            changes.note_job(assignment.job.clone());
            hub.publish(assignment, delta.as_ref().inspect(|delta| log_moves(delta)));
        }
        ApplyEvent::JobDeleted { job } => {
            hub.forget(&job);
            changes.note_job(job);
        }
        ApplyEvent::FlagsChanged { flags } => {
            changes.note_flags();
            hub.publish_flags(flags);
        }
        ApplyEvent::DocumentsChanged { documents } => {
            hub.publish_documents(Arc::new(documents.documents()));
        }
        ApplyEvent::SnapshotInstalled { state } => {
            changes.note_flags();
            hub.publish_flags(Arc::clone(&state.flags));
            hub.publish_documents(Arc::new(state.documents.documents()));
            for job in hub.jobs().iter().filter(|job| !state.jobs.contains_key(job)) {
                hub.forget(job);
            }
            for (name, job) in &state.jobs {
                changes.note_job(name.clone());
                hub.publish(Arc::clone(&job.assignment), None);
            }
        }
    })
}

fn log_moves(delta: &Delta) {
    for (slice, assigned) in &delta.slices {
        if let Some(&Transit { id, from, to, step: phase }) = assigned.transit.as_deref() {
            let _span = move_span(&delta.job, id).entered();
            tracing::debug!(%slice, from = from.map(tracing::field::display), %to, %phase, "Phase committed");
        }
    }
}
