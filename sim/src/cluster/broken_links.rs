//! Draws partial partitions: some links are broken, and the machines at their ends still reach
//! others.

use rand::{Rng, RngExt};
use rand_xoshiro::SplitMix64;

use crate::cluster::environment::Environment;
use crate::cluster::fault_scenario::ClusterSetup;

/// Two sets of machines that do not reach each other, each a bit mask.
pub(crate) type BrokenLink = (u32, u32);

/// Draws the broken links. `leader` is the node that leads at the moment.
pub(crate) fn draw(setup: &ClusterSetup, leader: usize, env: &mut Environment) -> Vec<BrokenLink> {
    let machines = env.store();
    let prng = &mut env.prng;
    let nodes = (1_u32 << setup.assigners) - 1;
    let tasks = ((1 << (setup.tasks + setup.twins)) - 1) << setup.assigners;
    let leader = 1 << leader;
    let node = one_of(setup.assigners, prng);
    match prng.random_range(0..7_u64) {
        0 => vec![(leader, tasks)],
        1 => vec![(leader | node, tasks & prng.next_u64() as u32)],
        2 => vec![(node, nodes)],
        3 => vec![(nodes, tasks)],
        // Two regions, and a third site with one node that both reach.
        4 => {
            let sites = ((1 << machines) - 1) & !node;
            let region = sites & prng.next_u64() as u32;
            vec![(region, sites & !region)]
        }
        5 => any_pairs(setup.assigners, 0.5, prng),
        _ => any_pairs(machines, 0.2, prng),
    }
}

fn one_of(machines: usize, prng: &mut SplitMix64) -> u32 {
    1 << prng.random_range(0..machines as u64)
}

/// Breaks each link among the first machines by this chance.
fn any_pairs(machines: usize, chance: f64, prng: &mut SplitMix64) -> Vec<BrokenLink> {
    let pairs = (0..machines).flat_map(|one| (0..one).map(move |other| (1 << one, 1 << other)));
    pairs.filter(|_| prng.random_bool(chance)).collect()
}
