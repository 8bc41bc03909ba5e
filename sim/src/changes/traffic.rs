//! The requests of a case, second by second. They arrive at random, as those of many users do.

use mandoline_core::model::key_hash::SliceKey;
use rand::{Rng, RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;

use crate::changes::case::{CHANGE_AT, CaseEvent, ChangeCase, KeyPopularity, SECONDS};
use crate::workload::Workload;

/// Returns the keys of each second's requests. The seed also decides how keys are hashed.
pub(super) fn requests(case: &ChangeCase, rate: f64, seed: u64) -> Vec<Vec<SliceKey>> {
    let mut prng = SplitMix64::seed_from_u64(seed);
    let salt = prng.next_u64();
    let mut next_key = key_source(&case.keys, salt, &mut prng);
    // A hot key begins at any time within a round.
    let delay = prng.random_range(0..10);
    let requests_in = |second: u32| {
        let (usual, hot) = load_at(case, second, delay);
        let count = arrivals(rate * (usual + hot), &mut prng);
        let request = |_| {
            let is_hot = prng.random_bool(hot / (usual + hot));
            if !is_hot {
                next_key(&mut prng)
            } else if matches!(case.event, Some(CaseEvent::Tenant(_))) {
                let member: u64 = prng.random_range(0..1_000);
                SliceKey::grouped(&salt.to_le_bytes(), &member.to_le_bytes())
            } else {
                hash(salt, u64::MAX)
            }
        };
        (0..count).map(request).collect()
    };
    (0..SECONDS).map(requests_in).collect()
}

type KeySource<'a> = Box<dyn FnMut(&mut SplitMix64) -> SliceKey + 'a>;

fn key_source<'a>(keys: &'a KeyPopularity, salt: u64, prng: &mut SplitMix64) -> KeySource<'a> {
    match *keys {
        KeyPopularity::Uniform(keys) => {
            Box::new(move |prng| hash(salt, prng.random_range(0..keys)))
        }
        KeyPopularity::Zipf { alpha, keys } => {
            let ranks = Workload::zipf(alpha, keys).sampler();
            Box::new(move |prng| hash(salt, ranks.draw(prng)))
        }
        KeyPopularity::Recorded(ref keys) => {
            let mut index = prng.random_range(0..keys.len());
            Box::new(move |_| {
                index = (index + 1) % keys.len();
                hash(salt, keys[index].0)
            })
        }
    }
}

/// Returns the load of the usual keys and of the hot key or group, as multiples of the usual rate.
fn load_at(case: &ChangeCase, second: u32, delay: u32) -> (f64, f64) {
    match case.event {
        Some(CaseEvent::Night) if (CHANGE_AT - 90..CHANGE_AT + 30).contains(&second) => (0.0, 0.0),
        Some(CaseEvent::HotKey { size, from, seconds, every })
            if second.checked_sub(from + delay).is_some_and(|since| since % every < seconds) =>
        {
            (1.0, size / f64::from(case.tasks.1))
        }
        Some(CaseEvent::Tenant(share)) if second >= CHANGE_AT + delay => (1.0 - share, share),
        _ => (1.0, 0.0),
    }
}

/// Draws the number of requests in a second. The gaps between them are exponential.
fn arrivals(rate: f64, prng: &mut SplitMix64) -> usize {
    let mut time = 0.0;
    let times = std::iter::repeat_with(|| {
        time -= (1.0 - prng.random::<f64>()).ln();
        time
    });
    times.take_while(|time| *time < rate).count()
}

fn hash(salt: u64, key: u64) -> SliceKey {
    SliceKey::of(&(u128::from(salt) << 64 | u128::from(key)).to_le_bytes())
}
