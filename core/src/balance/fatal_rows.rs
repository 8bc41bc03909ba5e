//! Finds a key whose saved state crashes each server that loads it.
//!
//! The slices of crashed tasks narrow the cause down only to some ranges. But a gate knows which
//! rows its server was loading when it ended, so one key can be quarantined alone. Other keys may
//! be loading at the same moment, so a key has to be among them in several crashes.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::Duration;

use crate::balance::quarantine::{CRASHES_MAX, Crash, QuarantineProposal, REMEMBERED};
use crate::model::key_hash::SliceKey;
use crate::model::name::TaskName;
use crate::model::slice::Slice;
use crate::model::task::SessionId;
use crate::model::time::Time;

/// The recent crashes during loads, oldest first. Soft state: a new leader starts without it.
#[derive(Clone, Debug, Default)]
pub(crate) struct FatalRows(VecDeque<CrashInLoad>);

/// A crash of a server that had not answered some loads.
#[derive(Clone, Debug)]
pub(crate) struct CrashInLoad {
    pub(crate) at: Time,
    pub(crate) session: SessionId,
    pub(crate) task: TaskName,
    /// The keys of those loads, the earliest first.
    pub(crate) keys: Vec<SliceKey>,
}

/// What a crash says about the rows that were loading.
pub(crate) enum RowVerdict {
    /// None of them was in another crash.
    NoSuspect,
    /// One of them was, but not in enough.
    Suspect,
    /// One key should be quarantined.
    Fatal(QuarantineProposal),
}

impl FatalRows {
    /// Records a crash, and judges its keys. A `min_crashes` of zero turns quarantines off.
    pub(crate) fn note_crash(&mut self, crash: CrashInLoad, min_crashes: u32) -> RowVerdict {
        if min_crashes == 0 || crash.keys.is_empty() {
            return RowVerdict::NoSuspect;
        }
        let (now, keys) = (crash.at, crash.keys.clone());
        self.0.retain(|it| now.since(it.at) < REMEMBERED && it.session != crash.session);
        self.0.push_back(crash);
        self.0.drain(..self.0.len().saturating_sub(CRASHES_MAX));

        // A server answers the loads before the fatal one, so the earliest is the likeliest cause.
        let rank = |key: &SliceKey| {
            let places = self.0.iter().filter_map(|it| it.keys.iter().position(|it| it == key));
            (places.clone().count(), Reverse(places.sum::<usize>()))
        };
        let key = keys.into_iter().max_by_key(rank).expect("the crash has keys");
        let evidence = self.0.iter().filter(|it| it.keys.contains(&key)).map(|it| Crash {
            session: it.session,
            task: it.task.clone(),
            before: now.since(it.at),
            held: Duration::ZERO,
        });
        let crashes: Vec<Crash> = evidence.collect();
        match crashes.len() {
            1 => RowVerdict::NoSuspect,
            count if count < min_crashes as usize => RowVerdict::Suspect,
            _ => {
                // These crashes are explained, so they say nothing against their other keys.
                self.0.retain(|it| !it.keys.contains(&key));
                let slice = Slice::new(key, key).expect("a key is a slice");
                RowVerdict::Fatal(QuarantineProposal { slices: vec![slice], crashes })
            }
        }
    }
}
