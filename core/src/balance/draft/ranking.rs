//! Holders in order of an amount, such as their pressure.

/// Pairs of an amount and a holder, sorted.
///
/// Each move changes the place of a holder or two, and a `BTreeSet` spends most of that time on wrongly guessed branches.
/// So the pairs lie in short sorted runs.
#[derive(Debug)]
pub(crate) struct Ranking {
    /// There is at least one run, and only a single run can be empty.
    runs: Vec<Vec<Rank>>,
    /// The lower bound of each run after the first.
    bounds: Vec<Rank>,
}

/// An amount and a holder as one number, with all bits inverted. Most moves go to the holder with the lowest amount. It
/// comes last this way, where a removal shifts nothing.
type Rank = u128;

impl Ranking {
    /// Iterates over the pairs, the lowest amount first.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, u32)> {
        self.runs.iter().flatten().rev().map(|rank| ((!rank >> 32) as u64, !*rank as u32))
    }

    /// Adds a holder that is not in the ranking.
    pub(super) fn insert(&mut self, amount: u64, holder: u32) {
        let new = rank((amount, holder));
        let index = count_up_to(&self.bounds, new);
        let run = &mut self.runs[index];
        run.insert(count_up_to(run, new), new);
        if run.len() == 2 * RUN {
            let upper = run.split_off(RUN);
            self.bounds.insert(index, upper[0]);
            self.runs.insert(index + 1, upper);
        }
    }

    /// Removes a holder. Returns false if it is not in the ranking with this amount.
    pub(super) fn remove(&mut self, amount: u64, holder: u32) -> bool {
        let old = rank((amount, holder));
        let index = match self.bounds.last() {
            Some(last) if old < *last => count_up_to(&self.bounds, old),
            _ => self.bounds.len(),
        };
        let run = &mut self.runs[index];
        let Some(place) = run.iter().rposition(|rank| *rank == old) else { return false };
        run.remove(place);
        if run.is_empty() && !self.bounds.is_empty() {
            self.runs.remove(index);
            self.bounds.remove(index.saturating_sub(1));
        }
        true
    }
}

impl FromIterator<(u64, u32)> for Ranking {
    fn from_iter<I: IntoIterator<Item = (u64, u32)>>(pairs: I) -> Self {
        let mut ranks: Vec<Rank> = pairs.into_iter().map(rank).collect();
        ranks.sort_unstable();
        let mut runs: Vec<Vec<Rank>> = ranks.chunks(RUN).map(<[Rank]>::to_vec).collect();
        let bounds = runs.iter().skip(1).map(|run| run[0]).collect();
        runs.resize(runs.len().max(1), Vec::new());
        Self { runs, bounds }
    }
}

fn rank((amount, holder): (u64, u32)) -> Rank {
    !((Rank::from(amount) << 32) | Rank::from(holder))
}

/// Counts the sorted ranks up to a limit. Each step compares seven of them without a branch, and keeps an eighth.
fn count_up_to(mut ranks: &[Rank], limit: Rank) -> usize {
    let mut count = 0;
    while ranks.len() >= 8 {
        let step = ranks.len() / 8;
        let eighths = (1..8).filter(|eighth| ranks[eighth * step] <= limit).count();
        count += eighths * step;
        ranks = &ranks[eighths * step..(eighths + 1) * step + ranks.len() % 8];
        if step == 1 {
            break;
        }
    }
    count + ranks.iter().filter(|rank| **rank <= limit).count()
}

/// The length of a new run. Longer runs have more to shift for each change, and shorter ones are split more often.
const RUN: usize = 32;

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{RngExt, SeedableRng};
    use rand_xoshiro::SplitMix64;

    use super::*;

    #[test]
    fn it_keeps_the_order_of_a_sorted_set() {
        let mut prng = SplitMix64::seed_from_u64(1);
        for holders in [0, 1, 33, 500] {
            let mut set: BTreeSet<(u64, u32)> =
                (0..holders).map(|holder| (prng.random_range(0..50), holder)).collect();
            let mut ranking: Ranking = set.iter().copied().collect();
            // Holders move up, so that runs are emptied and split. In the end all leave.
            for step in 0..20 * u64::from(holders) {
                let place = prng.random_range(0..set.len()) * prng.random_range(0..2_usize);
                let (amount, holder) = set.iter().copied().nth(place).unwrap();
                assert!(set.remove(&(amount, holder)) && ranking.remove(amount, holder));
                assert!(!ranking.remove(amount, holder));
                if step < 19 * u64::from(holders) {
                    let amount = amount + prng.random_range(0..100);
                    set.insert((amount, holder));
                    ranking.insert(amount, holder);
                }
                assert!(ranking.iter().eq(set.iter().copied()), "step {step}");
            }
            ranking.insert(u64::MAX, 7);
            assert!(ranking.iter().eq([(u64::MAX, 7)]));
        }
    }
}
