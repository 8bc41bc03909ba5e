//! Consistent hashing: each task has many points on a ring of keys, and a key belongs to the next
//! point clockwise.
//!
//! This is the method of Karger and others (STOC'97), with virtual nodes in proportion to capacity.
//! It ignores loads: a hot key stays on one task, however hot it is. Keys move only when tasks come
//! or go.
//!
//! A point is XXH3-64 of the task's id and the number of the virtual node. Other implementations
//! hash other data, with the same spread.

use mandoline_core::model::key_hash::SliceKey;

use crate::fleet::FleetMember;
use crate::layout::{Holders, Layout};
use crate::policy::{Planner, PolicyRound};

/// The points on the ring, with their tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct HashRing {
    /// The points in order, each with the id of its task.
    // Invariant: strictly sorted by point.
    pub(crate) points: Vec<(u64, u32)>,
    virtual_nodes: u32,
    members: Vec<FleetMember>,
}

impl HashRing {
    pub(crate) fn new(virtual_nodes: u32) -> Self {
        Self { points: Vec::new(), virtual_nodes: virtual_nodes.max(1), members: Vec::new() }
    }

    /// Sets the tasks.
    pub(crate) fn set_members(&mut self, members: &[FleetMember]) {
        if self.members != members {
            self.members = members.to_vec();
            self.points =
                members.iter().flat_map(|member| points(*member, self.virtual_nodes)).collect();
            self.points.sort_unstable();
            self.points.dedup_by_key(|point| point.0);
        }
    }

    /// Returns the index of the first point clockwise from a key.
    pub(crate) fn next(&self, key: SliceKey) -> usize {
        let at = self.points.partition_point(|point| point.0 < key.0);
        if at == self.points.len() { 0 } else { at }
    }

    /// Returns the task of each key. There is at least one task.
    pub(crate) fn layout(&self) -> Layout {
        arcs(&self.points)
    }
}

/// Returns the points of a task: at least one.
fn points(member: FleetMember, virtual_nodes: u32) -> impl Iterator<Item = (u64, u32)> {
    let count = (u64::from(virtual_nodes) * u64::from(member.capacity)).div_ceil(1_000).max(1);
    (0..count).map(move |nth| {
        let mut bytes = [0; 12];
        bytes[..4].copy_from_slice(&member.id.to_le_bytes());
        bytes[4..].copy_from_slice(&nth.to_le_bytes());
        (SliceKey::of(&bytes).0, member.id)
    })
}

/// The planners `ring-100`, `ring-1000` and so on.
#[derive(Clone, Debug)]
pub struct ConsistentHash(HashRing);

impl ConsistentHash {
    /// Makes the planner. `virtual_nodes` are for a task of capacity 1.
    pub fn new(virtual_nodes: u32) -> Self {
        Self(HashRing::new(virtual_nodes))
    }
}

impl Planner for ConsistentHash {
    fn name(&self) -> String {
        format!("ring-{}", self.0.virtual_nodes)
    }

    fn plan(&mut self, round: &PolicyRound<'_>) {
        self.0.set_members(round.members);
    }

    fn layout(&self) -> Layout {
        self.0.layout()
    }
}

/// Cuts the key space behind each point: a key at a point still belongs to it. Behind the last
/// point the ring closes, unless that is the last key.
fn arcs(points: &[(u64, u32)]) -> Layout {
    let starts = points.iter().map_while(|(position, _)| SliceKey(*position).next());
    let next_ids = points.iter().map(|(_, id)| *id).cycle().skip(1);
    let mut runs = vec![(SliceKey::MIN, points.first().expect("there is a member").1)];
    runs.extend(starts.zip(next_ids));
    runs.dedup_by_key(|(_, id)| *id);
    let runs = runs.into_iter().map(|(start, id)| (start, Holders::from(id))).collect();
    Layout::from_runs(runs).expect("points are sorted, and the runs begin at the first key")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::interval::Interval;
    use crate::layout;
    use crate::policy::draft_layout::tests::members;

    fn plan(ring: &mut ConsistentHash, members: &[FleetMember]) -> Layout {
        let next = Interval::default();
        ring.plan(&PolicyRound { members, previous: None, silent: &[], next: &next, interval: 0 });
        ring.layout()
    }

    fn holder(layout: &Layout, key: u64) -> u32 {
        *layout.get(SliceKey(key)).1.first().unwrap()
    }

    #[test]
    fn a_key_belongs_to_the_next_place_clockwise() {
        let arcs = arcs(&[(10, 1), (20, 2), (30, 2), (40, 1), (50, 3)]);
        let of = |key: u64| holder(&arcs, key);
        assert_eq!([0, 10, 11, 20, 30, 31, 40, 41, 50].map(of), [1, 1, 2, 2, 2, 1, 1, 3, 3]);
        assert_eq!([51, u64::MAX].map(of), [1, 1], "the ring closes");
        assert_eq!(arcs.count(), 5, "neighbours of one task are one slice");
    }

    #[test]
    fn places_at_the_ends_of_the_key_space_are_no_exception() {
        let ends = arcs(&[(0, 1), (u64::MAX, 2)]);
        assert_eq!([0, 1, u64::MAX].map(|key| holder(&ends, key)), [1, 2, 2]);
        assert_eq!(arcs(&[(7, 4)]).count(), 1);
    }

    #[test]
    fn a_new_task_takes_and_nothing_else_moves() {
        let mut ring = ConsistentHash::new(100);
        let before = plan(&mut ring, &members(10));
        let after = plan(&mut ring, &members(11));
        for (slice, held) in after.iter().filter(|(_, held)| !held.contains(&10)) {
            assert_eq!(before.get(slice.first()).1, held);
        }
        let churn = layout::churn(&before, &after, &Interval::default());
        assert!((0.06..0.13).contains(&churn.keys), "an eleventh, roughly: {churn:?}");
        assert_eq!(plan(&mut ring, &members(10)), before, "and back");
    }

    #[test]
    fn a_task_has_keys_by_its_capacity() {
        let mut tasks = members(4);
        tasks[2].capacity = 2_000;
        tasks[3].capacity = 500;
        let layout = plan(&mut ConsistentHash::new(1_000), &tasks);
        let mut keys = [0.0; 4];
        for (slice, held) in layout.iter() {
            keys[*held.first().unwrap() as usize] += slice.width() as f64 / 2.0_f64.powi(64);
        }
        for (key, due) in keys.iter().zip([1.0, 1.0, 2.0, 0.5]) {
            assert!((key / (due / 4.5) - 1.0).abs() < 0.1, "{keys:?}");
        }
    }
}
