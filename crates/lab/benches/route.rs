//! Measures the time to find the task for a key of 16 bytes, in nanoseconds:
//! `cargo bench -p mandoline-lab --bench route`.
//!
//! Slices begin at random keys and belong to 50 tasks. Keys are drawn evenly from a set larger
//! than the first-level cache. For comparison, it measures the hash alone, a binary search instead
//! of the table, and a simple solution: a `BTreeMap` behind an `RwLock`, with the standard
//! library's hash.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::hint::black_box;
use std::sync::{Arc, RwLock};

use criterion::measurement::WallTime;
use criterion::{BenchmarkGroup, BenchmarkId, Criterion, criterion_group, criterion_main};
use mandoline::{Assignment, Clerk, SessionId, SliceKey, Utilisation};
use mandoline_core::spec::Ratio;
use mandoline_lab::bench::route::sample::{LookupKey, assignment, keys};

/// The slices of the comparisons that measure one size only.
const SLICES: usize = 10_000;

/// The keys of all requests, one after the other and again from the start.
struct Keys {
    keys: Vec<LookupKey>,
    at: usize,
}

impl Keys {
    fn new() -> Self {
        Self { keys: keys(), at: 0 }
    }

    fn next(&mut self) -> &LookupKey {
        self.at = (self.at + 1) % self.keys.len();
        &self.keys[self.at]
    }
}

type Group<'a> = BenchmarkGroup<'a, WallTime>;

fn route(c: &mut Criterion) {
    let mut keys = Keys::new();
    let mut group = c.benchmark_group("route");
    group.bench_function("hash alone", |b| b.iter(|| black_box(SliceKey::of(keys.next()))));
    for slices in [1_000, 10_000, 100_000] {
        let known = assignment(slices, 1);
        let clerk = Clerk::frozen(Arc::clone(&known));
        measure_router(&mut group, BenchmarkId::new("router", slices), &clerk, &mut keys);
        measure_clerk(&mut group, BenchmarkId::new("clerk", slices), &clerk, &mut keys);
        measure_binary_search(&mut group, slices, &known, &mut keys);
    }
    measure_simple_solution(&mut group, &mut keys);
    let replicated = Clerk::frozen(assignment(SLICES, 3));
    let id = BenchmarkId::new("router, 3 replicas", SLICES);
    measure_router(&mut group, id, &replicated, &mut keys);
    measure_spill(&mut group, &mut keys);
    group.finish();
}

fn measure_router(group: &mut Group<'_>, id: BenchmarkId, clerk: &Clerk, keys: &mut Keys) {
    let mut router = clerk.router();
    group.bench_function(id, |b| {
        b.iter(|| {
            let target = router.route(keys.next()).expect("a task");
            black_box(target.session())
        });
    });
}

fn measure_clerk(group: &mut Group<'_>, id: BenchmarkId, clerk: &Clerk, keys: &mut Keys) {
    group.bench_function(id, |b| {
        b.iter(|| {
            let target = clerk.route(keys.next()).expect("a task");
            black_box(target.session())
        });
    });
}

fn measure_binary_search(
    group: &mut Group<'_>,
    slices: usize,
    known: &Assignment,
    keys: &mut Keys,
) {
    group.bench_function(BenchmarkId::new("binary search", slices), |b| {
        b.iter(|| {
            let (_, assigned) = known.get(SliceKey::of(keys.next()));
            black_box(assigned.replicas.as_slice()[0].session)
        });
    });
}

fn measure_simple_solution(group: &mut Group<'_>, keys: &mut Keys) {
    let known = assignment(SLICES, 1);
    let slices = known
        .slices
        .iter()
        .map(|(slice, assigned)| (slice.first().0, assigned.replicas.as_slice()[0].session));
    let map: RwLock<BTreeMap<u64, SessionId>> = RwLock::new(slices.collect());
    let hasher = RandomState::new();
    group.bench_function(BenchmarkId::new("BTreeMap behind an RwLock", SLICES), |b| {
        b.iter(|| {
            let hash = hasher.hash_one(keys.next());
            let map = map.read().expect("nobody panics");
            black_box(map.range(..=hash).next_back().map(|(_, session)| *session))
        });
    });
}

/// Measures with spill enabled, but below the cap, as in most cases. Every answer is reported.
fn measure_spill(group: &mut Group<'_>, keys: &mut Keys) {
    let mut spilling = Arc::unwrap_or_clone(assignment(SLICES, 1));
    spilling.spill = Some(Ratio::percent(115));
    let clerk = Clerk::frozen(Arc::new(spilling));
    measure_router(group, BenchmarkId::new("router, spill", SLICES), &clerk, keys);
    measure_clerk(group, BenchmarkId::new("clerk, spill", SLICES), &clerk, keys);
    let mut router = clerk.router();
    let mut served = 0;
    let id = BenchmarkId::new("router, spill, and what the answer tells", SLICES);
    group.bench_function(id, |b| {
        b.iter(|| {
            let target = router.route(keys.next()).expect("a task");
            let sent = target.sent().expect("there is spill");
            served += 1;
            router.record_utilisation(
                sent,
                Utilisation { requests: served, thousandths: served * 1_000 },
            );
        });
    });
}

criterion_group!(benches, route);
criterion_main!(benches);
