//! The state of slices that come from other tasks.
//!
//! The new owner asks for the bulk state while the old owner still serves. That only saves time: it
//! uses only the complete final state, and only for the hand-off that brought the slice.

use std::collections::BTreeMap;
use std::time::Duration;

use mandoline_core::model::hand_off::HandOffId;
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::SessionId;
use mandoline_core::model::time::Time;
use mandoline_core::owner::lease::IncomingSlice;

use crate::cluster::environment::Environment;
use crate::cluster::flaw::Flaw;
use crate::cluster::key_counters::KeyCounters;
use crate::cluster::messages::{Datagram, RESEND_AFTER};

/// How long a new owner waits for the bulk state. After that it reports ready without it.
const BULK_STATE_TIMEOUT: Duration = Duration::from_secs(3);

/// The imports of a task.
#[derive(Debug, Default)]
pub(crate) struct SliceImports {
    running: BTreeMap<HandOffId, SliceImport>,
    /// Complete state, until the slice itself arrives.
    arrived: BTreeMap<HandOffId, KeyCounters>,
    /// State that should be dropped, for the flaw `ImportKept`.
    stale: BTreeMap<SliceKey, (HandOffId, KeyCounters)>,
}

#[derive(Clone, Debug)]
struct SliceImport {
    slice: Slice,
    /// The machine and the session of the old owner; `None` if the slice begins without state.
    from: Option<(usize, SessionId)>,
    requested_at: Time,
    resend_at: Time,
    state: ImportStage,
    final_state: Option<KeyCounters>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ImportStage {
    /// The task asked for the bulk state.
    Requested,
    /// The bulk state arrived.
    Received,
    /// The lease holder knows that the task is ready.
    ReportedReady,
}

impl SliceImports {
    /// Begins an import from the machine `from`, or without state.
    pub(crate) fn begin(&mut self, now: Time, incoming: IncomingSlice, from: Option<usize>) {
        let from = from.zip(incoming.from);
        let slice = incoming.slice;
        let state = ImportStage::Requested;
        let import = SliceImport {
            slice,
            from,
            requested_at: now,
            resend_at: now,
            state,
            final_state: None,
        };
        self.running.insert(incoming.id, import);
    }

    /// Notes that the bulk state came from this session.
    pub(crate) fn receive_bulk_state(&mut self, id: HandOffId, by: SessionId) {
        if let Some(import) = self.running.get_mut(&id)
            && import.is_by(by)
            && import.state == ImportStage::Requested
        {
            import.state = ImportStage::Received;
        }
    }

    /// Keeps the final state from this session. Returns false if nobody waits for it.
    pub(crate) fn receive_final_state(
        &mut self,
        id: HandOffId,
        by: SessionId,
        data: KeyCounters,
    ) -> bool {
        let Some(import) = self.running.get_mut(&id).filter(|import| import.is_by(by)) else {
            return false;
        };
        import.final_state = Some(data);
        true
    }

    /// Ends an import because the slice has arrived.
    pub(crate) fn arrive(&mut self, id: HandOffId) {
        if let Some(final_state) = self.running.remove(&id).and_then(|import| import.final_state) {
            self.arrived.insert(id, final_state);
        }
    }

    /// Ends an import because the slice does not come.
    pub(crate) fn discard(&mut self, id: HandOffId, flaw: Option<Flaw>) {
        let Some(import) = self.running.remove(&id) else { return };
        if let Some(final_state) = import.final_state
            && flaw == Some(Flaw::ImportKept)
        {
            self.stale.insert(import.slice.first(), (id, final_state));
        }
    }

    /// Takes the state of a slice that this hand-off brought.
    pub(crate) fn take(
        &mut self,
        id: HandOffId,
        flaw: Option<Flaw>,
    ) -> Option<(HandOffId, KeyCounters)> {
        let arrived = self.arrived.remove(&id).map(|data| (id, data));
        match flaw {
            Some(Flaw::ImportKept) => arrived.or_else(|| self.stale.remove(&id.first)),
            _ => arrived,
        }
    }

    /// Drops the state of arrived slices that the task did not get.
    pub(crate) fn forget_arrived(&mut self) {
        self.arrived.clear();
    }

    /// Ends all imports because the session has ended.
    pub(crate) fn end(&mut self) {
        self.running.clear();
    }

    /// Asks for the bulk state where that is due. Returns the hand-offs for which the task is
    /// ready.
    pub(crate) fn tick(&mut self, env: &mut Environment) -> Vec<HandOffId> {
        let now = env.clock();
        let mut ready = Vec::new();
        let unreported = |(_, import): &(&HandOffId, &mut SliceImport)| {
            import.state != ImportStage::ReportedReady
        };
        for (id, import) in self.running.iter_mut().filter(unreported) {
            let is_waiting = import.state == ImportStage::Requested
                && now.since(import.requested_at) < BULK_STATE_TIMEOUT;
            if is_waiting && let Some((from, _)) = import.from {
                if import.resend_at <= now {
                    import.resend_at = now + RESEND_AFTER;
                    env.send_datagram(from, Datagram::Pull(*id));
                }
            } else {
                import.state = ImportStage::ReportedReady;
                ready.push(*id);
            }
        }
        ready
    }

    /// Returns the time of the next tick.
    pub(crate) fn deadline(&self) -> Option<Time> {
        let unreported =
            self.running.values().filter(|import| import.state != ImportStage::ReportedReady);
        unreported.map(|import| import.resend_at).min()
    }
}

impl SliceImport {
    fn is_by(&self, by: SessionId) -> bool {
        self.from.is_some_and(|(_, from)| from == by)
    }
}
