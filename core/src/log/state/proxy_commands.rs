//! Applies the commands that concern proxies, and no assignment: pauses and documents.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::log::command::Command;
use crate::log::feature::Feature;
use crate::log::state::{Applied, ClusterState, CommandError, CommandReply};
use crate::model::wall_time::WallTime;
use crate::proxies::document_store::DocumentEdit;
use crate::proxies::pause_flags::{
    PAUSES_MAX, Pause, PauseAges, PauseId, PauseOrder, PausePhase, check_release,
};

impl ClusterState {
    /// Returns how long each pause has lasted at least, by the record of changes. A pause without a
    /// record has no age.
    pub fn pause_ages(&self, now: WallTime) -> PauseAges {
        let age = |pause: &Pause| {
            // A record has no id. The newest record of an equal pause is not older than this pause.
            let what = self.describe(&Command::AddPause { order: pause.order.clone() });
            let change = self.changes.iter().rfind(|change| *change.what == what)?;
            Some((pause.id, now.since(change.at)))
        };
        PauseAges(self.flags.pauses.values().filter_map(age).collect())
    }

    pub(super) fn add_pause(&mut self, order: PauseOrder) -> Applied {
        order.check()?;
        if let Some(job) = &order.scope.job {
            self.job(job)?;
        }
        if self.flags.pauses.len() >= PAUSES_MAX {
            return Err(CommandError::Limit { what: "pauses of a cluster", max: PAUSES_MAX });
        }

        self.last_pause += 1;
        let id = PauseId(self.last_pause);
        debug_assert!(self.flags.pauses.keys().next_back() < Some(&id), "ids of pauses grow");
        let pause = Pause { id, order, phase: PausePhase::Holding };
        self.change_flags(|pauses| {
            pauses.insert(id, pause);
        });
        Ok(CommandReply::Pause(id).into())
    }

    pub(super) fn end_pause(&mut self, id: PauseId, over: Duration) -> Applied {
        check_release(over)?;
        let known = self.flags.pauses.get(&id).ok_or(CommandError::NoSuchPause(id))?;
        let phase = PausePhase::Releasing { over };
        if known.phase != phase {
            self.change_flags(|pauses| {
                pauses.entry(id).and_modify(|pause| pause.phase = phase);
            });
        }
        Ok(CommandReply::Done.into())
    }

    pub(super) fn clear_pause(&mut self, id: PauseId) -> Applied {
        if !self.flags.pauses.contains_key(&id) {
            return Err(CommandError::NoSuchPause(id));
        }
        self.change_flags(|pauses| {
            pauses.remove(&id);
        });
        Ok(CommandReply::Done.into())
    }

    /// Changes the pauses, and mints the next version of the flags.
    fn change_flags(&mut self, change: impl FnOnce(&mut BTreeMap<PauseId, Pause>)) {
        let flags = Arc::make_mut(&mut self.flags);
        flags.version = flags.version.next();
        change(&mut flags.pauses);
    }

    pub(super) fn edit_document(&mut self, edit: DocumentEdit) -> Applied {
        // A stored log may have this command from before the feature, where it was refused.
        if !self.has(Feature::Documents) {
            return Err(CommandError::FeatureOff(Feature::Documents));
        }
        let (store, version) = self.documents.edited(edit)?;
        if store.version != self.documents.version {
            self.documents = Arc::new(store);
        }
        Ok(CommandReply::Version(version).into())
    }
}
