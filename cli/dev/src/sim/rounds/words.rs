//! Puts the events and moves of a round into words, for the terminal and the report alike.

use std::collections::HashMap;

use mandoline_core::balance::plan::Reason;
use mandoline_core::model::key_hash::{SliceKey, TEXT_MAX};
use mandoline_sim::rebalancing::{Event, MoveGroup, RoundRecord};

/// The names of keys, which the planner knows only by their hashes.
#[derive(Debug, Default)]
pub(crate) struct KeyNames(HashMap<SliceKey, Box<str>>);

impl KeyNames {
    /// Remembers a key of a recorded load. A long one is shortened, as a real task would do.
    pub(crate) fn learn(&mut self, key: &str) {
        let hash = SliceKey::of(key.as_bytes());
        self.0.entry(hash).or_insert_with(|| key[..key.floor_char_boundary(TEXT_MAX)].into());
    }

    /// Names the keys that a round mentions. A generated load has only hashes, so its keys are
    /// numbered in the order in which they come up.
    pub(super) fn name_keys_of(&mut self, round: &RoundRecord) {
        let hot = round.events.iter().filter_map(|event| match event {
            Event::KeyBecameHot { key, .. } => Some(key),
            _ => None,
        });
        for key in hot.chain(round.moves.iter().flat_map(|group| &group.keys)) {
            let number = self.0.len() + 1;
            self.0.entry(*key).or_insert_with(|| format!("key-{number}").into());
        }
    }

    /// Returns the name of a key that `name_keys_of` has seen.
    pub(super) fn of(&self, key: SliceKey) -> &str {
        &self.0[&key]
    }
}

pub(super) fn task_name(id: u32) -> String {
    format!("task-{}", id + 1)
}

pub(super) fn event(event: &Event, names: &KeyNames) -> String {
    let tasks = |ids: &[u32]| short_list(ids.iter().map(|id| task_name(*id)));
    match event {
        Event::Stopped(ids) => format!("{} stopped", tasks(ids)),
        Event::Joined(ids) => format!("{} joined", tasks(ids)),
        Event::ReportsMissing(ids) => format!("no load report arrived from {}", tasks(ids)),
        Event::KeyBecameHot { key, share } => {
            format!("the key \"{}\" is hot, with {} of all load", names.of(*key), percent(*share))
        }
    }
}

/// Says what has moved: how many slices, with how much load and which hot keys.
pub(super) fn moved(group: &MoveGroup, names: &KeyNames) -> String {
    let keys = short_list(group.keys.iter().map(|key| format!("\"{}\"", names.of(*key))));
    let what = match (group.slices, group.keys.len()) {
        (1, 1) => format!("the key {keys}"),
        (1, _) => "1 slice".to_owned(),
        (slices, 0) => format!("{slices} slices"),
        (slices, _) => format!("{slices} slices, including {keys},"),
    };
    if group.share > 0.0 {
        format!("{what} with {} of the load", percent(group.share))
    } else {
        what.trim_end_matches(',').to_owned()
    }
}

/// Says why the planner has moved it.
pub(super) fn reason(group: &MoveGroup) -> String {
    let from = group.from.map_or_else(|| "its task".to_owned(), task_name);
    let to = group.to.map_or_else(|| "a task".to_owned(), task_name);
    match group.reason {
        Reason::First => "the keys had no task yet".to_owned(),
        Reason::Lost => format!("{from} has stopped"),
        Reason::Load | Reason::Fill if group.share == 0.0 => {
            "the keys were spread unevenly".to_owned()
        }
        Reason::Load => format!("{from} had too much load"),
        Reason::Fill => format!("{to} had less than its share"),
        Reason::Displace => "a large slice needed room".to_owned(),
        Reason::Replicate => "a hot key needed more tasks".to_owned(),
        Reason::Dereplicate => "fewer tasks can carry the load".to_owned(),
        Reason::Merge => "neighbouring slices can then merge".to_owned(),
        // These need operators, regions or gates, which this simulation does not have.
        Reason::Drain | Reason::Pin | Reason::Confine | Reason::Home | Reason::Reload => {
            group.reason.to_string()
        }
    }
}

/// Says between which tasks it has moved.
pub(super) fn route(group: &MoveGroup) -> String {
    match (group.from.map(task_name), group.to.map(task_name)) {
        (Some(from), Some(to)) => format!("{from} -> {to}"),
        (None, Some(to)) if group.reason == Reason::Replicate => format!("new replica on {to}"),
        (None, Some(to)) => format!("to {to}"),
        (Some(from), None) => format!("replica leaves {from}"),
        (None, None) => unreachable!("a move has at least one task"),
    }
}

pub(super) fn percent(share: f64) -> String {
    match share * 100.0 {
        percent if percent > 0.0 && percent < 0.05 => "under 0.1 %".to_owned(),
        percent => format!("{percent:.1} %"),
    }
}

/// Lists the first few items, and counts the others.
fn short_list(items: impl ExactSizeIterator<Item = String>) -> String {
    let others = items.len().saturating_sub(LISTED_MAX);
    let listed = items.take(LISTED_MAX).collect::<Vec<_>>().join(", ");
    if others == 0 { listed } else { format!("{listed} and {others} more") }
}

/// So many names leave room for the rest of a line.
const LISTED_MAX: usize = 3;
