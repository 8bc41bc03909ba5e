//! Top keys: hot keys whose load tasks report one by one. Dicer assumes that the rest of a slice's
//! load is spread evenly, and so finds the key at which to cut the slice in half.

use std::collections::HashMap;

use crate::layout::{KEYS, Layout, share_of};
use crate::policy::PolicyRound;

/// Returns the keys that tasks report one by one.
pub(super) fn top_keys(layout: &Layout, round: &PolicyRound<'_>) -> Vec<(u64, f64)> {
    let Some(previous) = round.previous else { return Vec::new() };
    let measured_load = previous.by_slice(layout);
    let mut tasks: HashMap<u32, f64> = HashMap::new();
    for (load, (_, holders)) in measured_load.iter().zip(layout.iter()) {
        for id in holders.iter() {
            *tasks.entry(*id).or_default() += *load as f64 / holders.len() as f64;
        }
    }
    let mut tops = Vec::new();
    for (key, load) in previous.loads() {
        let at = layout.index_of(*key);
        let holders = layout.value_at(at);
        let load = *load as f64;
        // A replica sees its share of the key and of the slice, and all of its own load.
        let reports = |id: &u32| {
            round.silent.binary_search(id).is_err()
                && load / holders.len() as f64 >= TOP_KEY_OF_TASK * tasks[id]
        };
        if load >= TOP_KEY_OF_SLICE * measured_load[at] as f64 && holders.iter().any(reports) {
            tops.push((key.0, load));
        }
    }
    tops
}

/// Returns the top keys between two keys.
pub(super) fn within(tops: &[(u64, f64)], first: u64, last: u64) -> &[(u64, f64)] {
    let from = tops.partition_point(|top| top.0 < first);
    let to = tops.partition_point(|top| top.0 <= last);
    &tops[from..to]
}

/// Finds the cut into halves of equal load. Returns the first key of the right half and the load of
/// the left, or `None` for a single key.
pub(super) fn find_even_cut(
    first: u64,
    last: u64,
    density: f64,
    tops: &[(u64, f64)],
) -> Option<(u64, f64)> {
    if first == last {
        return None;
    }
    let uniform = |at: u64| density * share_of(first, at - 1);
    let half = (density * share_of(first, last) + tops.iter().map(|top| top.1).sum::<f64>()) / 2.0;
    let mut best: Option<(u64, f64)> = None;
    let mut offer = |at: u64, top_load: f64| {
        if first < at && at <= last {
            let left = uniform(at) + top_load;
            if best.is_none_or(|best| (left - half).abs() < (best.1 - half).abs()) {
                best = Some((at, left));
            }
        }
    };
    // Between two top keys the load grows evenly, so the half lies at a computed key. At a top
    // key, both sides of it are tried.
    let mut top_load = 0.0;
    let mut from = first;
    for (key, load) in tops.iter().copied().chain([(last, 0.0)]) {
        let ahead = (half - top_load) / density * KEYS;
        if density > 0.0 && (0.0..KEYS).contains(&ahead) {
            offer(first.saturating_add(ahead as u64).clamp(from, key), top_load);
        }
        offer(key, top_load);
        top_load += load;
        let Some(after) = key.checked_add(1).filter(|after| *after <= last) else { break };
        offer(after, top_load);
        from = after;
    }
    best
}

/// A task reports a key by itself only if the key has at least this share of its slice's load.
const TOP_KEY_OF_SLICE: f64 = 0.05;
/// A top key also needs at least this share of the task's load.
const TOP_KEY_OF_TASK: f64 = 0.01;
