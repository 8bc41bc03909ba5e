//! Assigners that stand still for moments, as on a crowded machine.

use std::thread::sleep;
use std::time::Duration;

use mandoline_tests::process::Process;
use rand::{RngExt as _, SeedableRng as _};
use rand_xoshiro::SplitMix64;
use rustix::process::Signal;
use tokio::time::Instant;

/// Stops each process again and again for up to 0.8 s, and lets it run for up to 0.2 s in between.
pub(crate) fn stall<'a>(processes: impl Iterator<Item = &'a Process>, lasts: Duration) {
    let end = Instant::now() + lasts;
    let mut prng = SplitMix64::seed_from_u64(lasts.subsec_millis().into());
    let mut next: Vec<_> = processes.map(|it| (Instant::now(), Signal::STOP, it)).collect();
    while let Some((at, signal, process)) = next.iter_mut().min_by_key(|(at, ..)| *at)
        && *at < end
    {
        sleep(*at - Instant::now());
        process.signal(*signal);
        let (max_ms, then) =
            if *signal == Signal::STOP { (800, Signal::CONT) } else { (200, Signal::STOP) };
        *at = Instant::now() + Duration::from_millis(prng.random_range(0..max_ms));
        *signal = then;
    }
    next.iter().for_each(|(.., process)| process.signal(Signal::CONT));
}
