//! Puts assignments into force in the background, since the application's callbacks may take long.

use std::sync::Arc;

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::task::SessionId;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::owned_slices::{OwnedSlices, TransferStep};
use crate::runtime_thread::start_callback;
use crate::session::transfer_driver::TransferDriver;

/// The installer: puts one assignment at a time into force. Only the newest one waits; older ones
/// are skipped.
pub(crate) struct Installer {
    running: Option<JoinHandle<Result<(), JoinError>>>,
    newest: Option<InstallTask>,
    transfers: Option<TransferDriver>,
    /// Ends the wait for tasks that fetch the last changes of lost slices, because there is a newer
    /// assignment.
    hurry: CancellationToken,
    /// The start of the first wait since the last one that was not cut short.
    waits_since: Option<Instant>,
}

/// Work that calls the application's callbacks.
pub(crate) enum InstallTask {
    /// Puts an assignment of an affinity job into force for a session, after the callbacks.
    Install(Option<SessionId>, Arc<Assignment>),
    /// Announces new and lost slices of an exclusive job. Slices held so far stay in force
    /// meanwhile.
    Announce,
}

impl Installer {
    /// Makes an idle installer.
    pub(crate) fn new(transfers: Option<TransferDriver>) -> Self {
        let running = None;
        let newest = None;
        let waits_since = None;
        Self { running, newest, transfers, hurry: CancellationToken::new(), waits_since }
    }

    /// Returns true if the newest assignment is installed.
    pub(crate) fn is_idle(&self) -> bool {
        self.running.is_none()
    }

    /// Takes the newest assignment, and starts with it unless another one is being installed.
    pub(crate) fn begin(&mut self, owned: &Arc<OwnedSlices>, work: InstallTask) {
        self.newest = Some(work);
        if self.is_idle() {
            self.next(owned);
        } else if let Some(transfers) = &self.transfers
            && self.waits_since.is_some_and(|since| since.elapsed() < transfers.switch_timeout())
        {
            self.hurry.cancel();
        }
    }

    /// Announces the changes of an exclusive job. Most assignments change nothing for this task,
    /// and need no thread.
    pub(crate) fn announce(&mut self, owned: &Arc<OwnedSlices>) {
        // Work that still runs may leave changes behind.
        if !self.is_idle() || owned.has_changes() {
            self.begin(owned, InstallTask::Announce);
        }
    }

    /// Starts with the newest assignment, if it is still waiting.
    pub(crate) fn next(&mut self, owned: &Arc<OwnedSlices>) {
        let Some(work) = self.newest.take() else {
            self.waits_since = None;
            return;
        };
        if !self.hurry.is_cancelled() {
            self.waits_since = None;
        }
        self.waits_since.get_or_insert_with(Instant::now);
        self.hurry = CancellationToken::new();
        let owned = Arc::clone(owned);
        let transfers = self.transfers.clone();
        let hurry = self.hurry.clone();
        self.running = Some(tokio::spawn(start_callback(move || {
            run(&owned, work, transfers.as_ref(), &hurry);
        })));
    }

    /// Waits until the current work is done. Returns `None` if there is none. Cancel safe.
    pub(crate) async fn done(&mut self) -> Option<()> {
        if let Err(error) = self.running.as_mut()?.await.flatten() {
            tracing::error!(%error, "Installing an assignment failed");
        }
        self.running = None;
        Some(())
    }
}

/// Does the work. The application keeps lost slices until their new owners have the last changes.
/// If a newer assignment comes meanwhile, that is put into force first: others may be waiting for
/// slices that it takes away.
fn run(
    owned: &OwnedSlices,
    work: InstallTask,
    transfers: Option<&TransferDriver>,
    hurry: &CancellationToken,
) {
    let step = |step: TransferStep<'_>| {
        if let Some(transfers) = transfers {
            transfers.step(owned, step);
        }
    };
    match work {
        InstallTask::Install(session, assignment) => {
            owned.switch(session, assignment, step);
            if transfers.is_none_or(|transfers| transfers.finish_switched(hurry)) {
                owned.release_lost();
            }
        }
        InstallTask::Announce => {
            // The job may have been an affinity job before.
            owned.release_lost();
            owned.announce_changes(step);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::owned_slices::tests::{assignment, owned};

    #[tokio::test]
    async fn an_announcement_takes_a_thread_only_if_it_may_have_work() {
        let (owned, callbacks) = owned();
        let me = Some(SessionId(1));
        let mut installer = Installer::new(None);
        installer.announce(&owned);
        assert!(installer.is_idle());

        // It waits behind other work, which may end with a lost slice.
        installer.begin(&owned, InstallTask::Install(me, assignment(1, &[(0, 1, 1)])));
        installer.announce(&owned);
        installer.done().await.unwrap();
        owned.switch(me, assignment(2, &[(0, 2, 2)]), |_| ());
        installer.next(&owned);
        installer.done().await.expect("the announcement has waited");
        assert!(callbacks.lock().unwrap().last().unwrap().starts_with("removed"));
    }
}
