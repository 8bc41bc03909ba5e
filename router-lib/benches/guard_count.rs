//! Measures the parts of a guard, in nanoseconds: `cargo bench -p mandoline --bench guard_count`.
//!
//! Enters and leaves a counter with one thread, with two threads at the same counter, and with two
//! threads at two counters. Also measures a refused entry, and both checks of "do I still own
//! this": the flag and the clock of leases. For comparison, it measures the clock that stops in
//! suspend.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use criterion::{Criterion, criterion_group, criterion_main};
use rustix::time::{ClockId, clock_gettime};

// The module under test is private in the library.
#[allow(dead_code, unused_imports, unreachable_pub)]
#[path = "../src/guard_count.rs"]
mod guard_count;
#[allow(dead_code, unused_imports, unreachable_pub)]
#[path = "../src/boot_clock.rs"]
mod boot_clock;
mod sync {
    pub(crate) use std::sync::atomic::{AtomicU64, Ordering};
}

use guard_count::GuardCount;

fn visit(counter: &GuardCount) {
    counter.enter().expect("it is open");
    black_box(counter.leave());
}

/// Runs `visit` this often on two threads, and returns the time of the slower one.
fn by_two(times: u64, counters: [&GuardCount; 2]) -> Duration {
    let run = |counter: &GuardCount| {
        let began = boot_clock::now();
        (0..times).for_each(|_| visit(counter));
        boot_clock::now().since(began)
    };
    std::thread::scope(|scope| {
        let threads = counters.map(|counter| scope.spawn(move || run(counter)));
        let [one, other] = threads.map(|thread| thread.join().expect("no panic"));
        one.max(other)
    })
}

fn counters(c: &mut Criterion) {
    let mut group = c.benchmark_group("guard_count");
    let one = Arc::new(GuardCount::open());
    let other = Arc::new(GuardCount::open());
    group.bench_function("in and out", |b| b.iter(|| visit(black_box(&one))));
    group.bench_function("in and out, two threads at one counter", |b| {
        b.iter_custom(|times| by_two(times, [&one, &one]));
    });
    group.bench_function("in and out, two threads at two counters", |b| {
        b.iter_custom(|times| by_two(times, [&one, &other]));
    });
    group.bench_function("not revoked", |b| b.iter(|| black_box(&one).is_revoked()));
    let closed = GuardCount::open();
    assert!(closed.close());
    group.bench_function("refused", |b| b.iter(|| black_box(&closed).enter().is_err()));
    group.finish();
    let mut group = c.benchmark_group("clock");
    group.bench_function("boot", |b| b.iter(boot_clock::now));
    group.bench_function("monotonic", |b| b.iter(|| clock_gettime(ClockId::Monotonic)));
    group.finish();
}

criterion_group!(benches, counters);
criterion_main!(benches);
