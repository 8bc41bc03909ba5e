//! The model's versions. A gate's server names the version of most responses, and some of those
//! bring their state along. The gate reads responses in any order, and keeps the offer that it has
//! read last, so only the table protects a row from an older state.

use super::store::StoreWork;
use super::{Application, Version, World, named};
use crate::model::generation::Generation;
use crate::owner::key_table::{CopyVoid, StateVersion, Ticket};

impl World {
    /// Ends a handler of a gate's server, whose response shows the write `seen`.
    pub(super) fn respond_to_gate(
        &mut self,
        me: usize,
        key: usize,
        token: Generation,
        seen: Version,
    ) -> StoreWork {
        // A stream has no version, and the gate believes none without the mark.
        let has_version = self.below(5) > 0 && !self.tasks[me].application.lacks_mark[key];
        let version = has_version.then(|| self.tasks[me].application.version(key));
        StoreWork::Unread { key, token, seen, version }
    }

    /// Lets the gate read such a response, and returns its ticket.
    pub(super) fn read_response(
        &mut self,
        me: usize,
        key: usize,
        seen: Version,
        version: Option<StateVersion>,
    ) -> Result<Option<Ticket>, CopyVoid> {
        let has_state = self.below(4) > 0;
        let task = &mut self.tasks[me];
        let Some(version) = version else { return task.table.note_change(&named(key)).map(Some) };
        let ticket = task.table.note_version(&named(key), version)?;
        if has_state {
            task.application.offers[key] = Some((version, seen));
        }
        self.history.unheld += u64::from(ticket.is_none());
        Ok(ticket)
    }

    /// Returns the offer that stands for a key's running export, if the table allows one.
    pub(super) fn take_offer(&mut self, me: usize, key: usize) -> Option<(StateVersion, Version)> {
        let task = &mut self.tasks[me];
        let wanted = task.table.version_for_round(&named(key))?;
        let offer = task.application.offers[key].take_if(|(version, _)| *version == wanted)?;
        self.history.taken_offers += 1;
        Some(offer)
    }
}

impl Application {
    /// Takes an import. The new copy has a new mark, and counts its versions from the start.
    pub(super) fn begin_copy(&mut self, key: usize, state: Version) {
        self.put(key, state);
        self.lacks_mark[key] = false;
        self.changes[key] = 0;
        self.offers[key] = None;
    }

    pub(super) const fn version(&self, key: usize) -> StateVersion {
        StateVersion(self.changes[key])
    }
}
