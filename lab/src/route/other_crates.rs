//! The other crates, each as shipped and with the XXH3 hash of the key.

use std::hash::{BuildHasherDefault, Hash, Hasher};

use anchorhash::AnchorHash;
use hashring::HashRing;
use hrw_hash::{HrwNode, HrwNodes};
use jumphash::{CustomJumpHasher, JumpHasher};
use maglev::{ConsistentHasher, Maglev};
use mandoline_core::model::key_hash::SliceKey;

use super::{LookupContender, LookupContenderKind};

/// Points of each task on a ring. Rings commonly have so many, which spreads keys evenly to within
/// about 10 %.
const POINTS: u64 = 100;

/// Returns all contenders, for this number of tasks.
pub(super) fn all(tasks: u64) -> Vec<LookupContender> {
    let mut all = Vec::new();
    shipped(tasks, &mut all);
    hashed(tasks, &mut all);
    all
}

fn shipped(tasks: u64, all: &mut Vec<LookupContender>) {
    let kind = LookupContenderKind::PeerShipped;
    let mut ring = HashRing::new();
    ring.batch_add(points(tasks));
    all.push(LookupContender::new("hashring, as shipped", kind, move |key| {
        ring.get(key).expect("a task").task
    }));
    let maglev = Maglev::new(0..tasks);
    all.push(LookupContender::new("maglev, as shipped", kind, move |key| {
        *maglev.get(key).expect("a task")
    }));
    let anchor: AnchorHash<[u8; 16], u64, _> = (0..tasks).collect();
    all.push(LookupContender::new("anchorhash, as shipped", kind, move |key| {
        *anchor.get_resource(*key).expect("a task")
    }));
    let jump = JumpHasher::new_with_keys(0, 0);
    all.push(LookupContender::new("jumphash, as shipped", kind, move |key| {
        u64::from(jump.slot(key, tasks as u32))
    }));
    let rendezvous = HrwNodes::new((0..tasks).map(RendezvousNode));
    all.push(LookupContender::new("hrw-hash (rendezvous), as shipped", kind, move |key| {
        rendezvous.sorted(key).next().expect("a task").0
    }));
}

fn hashed(tasks: u64, all: &mut Vec<LookupContender>) {
    let kind = LookupContenderKind::PeerXxh3;
    let key_hash = |key: &[u8; 16]| SliceKey::of(key).0;
    let mut ring = HashRing::with_hasher(BuildIdentityHasher::default());
    ring.batch_add(points(tasks));
    all.push(LookupContender::new("hashring, given XXH3", kind, move |key| {
        ring.get(&key_hash(key)).expect("a task").task
    }));
    // This crate hashes the tasks to build its table, so they need a real hash.
    let nodes = (0..tasks).map(|task| RingPoint { task, point: 0 });
    let maglev = Maglev::with_hasher(nodes, BuildIdentityHasher::default());
    all.push(LookupContender::new("maglev, given XXH3", kind, move |key| {
        maglev.get(&key_hash(key)).expect("a task").task
    }));
    let anchor: AnchorHash<u64, u64, _> =
        anchorhash::Builder::with_hasher(BuildIdentityHasher::default())
            .with_resources(0..tasks)
            .build(64);
    all.push(LookupContender::new("anchorhash, given XXH3", kind, move |key| {
        *anchor.get_resource(key_hash(key)).expect("a task")
    }));
    let jump = CustomJumpHasher::new(IdentityHasher::default());
    all.push(LookupContender::new("jumphash, given XXH3", kind, move |key| {
        u64::from(jump.slot(&key_hash(key), tasks as u32))
    }));
    let nodes = (0..tasks).map(|task| RingPoint { task, point: 0 });
    let rendezvous = HrwNodes::with_build_hasher(BuildIdentityHasher::default(), nodes);
    all.push(LookupContender::new("hrw-hash (rendezvous), given XXH3", kind, move |key| {
        rendezvous.sorted(&key_hash(key)).next().expect("a task").task
    }));
}

fn points(tasks: u64) -> Vec<RingPoint> {
    let of = |task| (0..POINTS).map(move |point| RingPoint { task, point });
    (0..tasks).flat_map(of).collect()
}

/// A point of a task on a ring. It hashes itself, since the hasher passes numbers through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RingPoint {
    task: u64,
    point: u64,
}

impl Hash for RingPoint {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.task.to_le_bytes());
        bytes[8..].copy_from_slice(&self.point.to_le_bytes());
        hasher.write_u64(SliceKey::of(&bytes).0);
    }
}

impl HrwNode for RingPoint {}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct RendezvousNode(u64);

impl HrwNode for RendezvousNode {}

/// A hasher for numbers that are hashes already.
#[derive(Clone, Copy, Debug, Default)]
struct IdentityHasher(u64);

type BuildIdentityHasher = BuildHasherDefault<IdentityHasher>;

impl Hasher for IdentityHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = SliceKey::of(bytes).0;
    }

    fn write_u32(&mut self, number: u32) {
        // Some crates add a seed to the hash.
        self.0 ^= u64::from(number);
    }

    fn write_u64(&mut self, number: u64) {
        self.0 ^= number;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use std::hash::BuildHasher;

    use super::*;

    #[test]
    fn everybody_spreads_keys_over_the_tasks() {
        let key = |n: u64| -> [u8; 16] {
            let mut key = [0; 16];
            key[..8].copy_from_slice(&n.to_le_bytes());
            key
        };
        assert_ne!(
            BuildIdentityHasher::default().hash_one(1_u64),
            BuildIdentityHasher::default().hash_one(2_u64)
        );
        for mut contender in all(50) {
            let mut found: Vec<u64> = (0..5_000).map(|n| (contender.batch)(&[key(n)])).collect();
            found.sort_unstable();
            found.dedup();
            assert!(found.len() > 40, "{}: {} tasks", contender.name, found.len());
        }
    }
}
