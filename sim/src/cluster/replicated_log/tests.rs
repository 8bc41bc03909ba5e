//! Checks the contract of the simulated log over a bad network.

use std::collections::BTreeMap;

use rand::{RngExt, SeedableRng};

use super::*;

const NODES: usize = 3;

/// Three logs and the messages between them: a small model of the simulator around them.
struct Net {
    prng: SplitMix64,
    now: Time,
    logs: Vec<SimulatedLog<usize>>,
    under_way: Vec<(Time, usize, usize, LogMessage)>,
    /// The node that can reach no other.
    cut: Option<usize>,
    /// The leader of each term, and the start of its lead.
    led: BTreeMap<u64, (usize, Time)>,
    /// The term of each committed entry.
    committed: Vec<u64>,
    /// Each question for leadership: the node, its term, the time, and the number of committed
    /// entries then.
    questions: Vec<(usize, u64, Time, usize)>,
    confirmed: usize,
    /// The flaw `ConfirmsAlone`.
    confirms_alone: bool,
}

impl Net {
    fn new(seed: u64, confirms_alone: bool) -> Self {
        let log = |me| SimulatedLog::new(me, NODES, &[]);
        Self {
            prng: SplitMix64::seed_from_u64(seed),
            now: Time::ZERO,
            logs: (0..NODES).map(log).collect(),
            under_way: Vec::new(),
            cut: None,
            led: BTreeMap::new(),
            committed: Vec::new(),
            questions: Vec::new(),
            confirmed: 0,
            confirms_alone,
        }
    }

    /// Lets ten milliseconds pass. Returns the claim that is broken, if any.
    fn step(&mut self) -> Result<(), String> {
        self.now += Duration::from_millis(10);
        let Self { prng, now, logs, .. } = self;
        for (at, log) in logs.iter_mut().enumerate() {
            log.tick(*now, prng);
            match prng.random_range(0..400_u64) {
                0..=9 => drop(log.propose(*now, Arc::new(Command::MintNode))),
                10..=29 => {
                    if let Some(term) = log.leading_term() {
                        log.confirm_leadership(*now, self.questions.len());
                        self.questions.push((at, term, *now, self.committed.len()));
                    }
                }
                30 => log.restart(*now, 0, prng),
                31..=200 => log.mark_synced(),
                _ => {}
            }
        }
        if prng.random_range(0..300_u64) == 0 {
            self.cut = (prng.random_range(0..2_u64) == 0)
                .then(|| prng.random_range(0..NODES as u64) as usize);
        }
        self.carry();
        self.check_claims()
    }

    fn carry(&mut self) {
        for from in 0..NODES {
            for (to, message) in self.logs[from].take_outgoing() {
                let lost = self.cut.is_some_and(|cut| cut == from || cut == to);
                let copies =
                    u64::from(!lost) * (1 + u64::from(self.prng.random_range(0..20_u64) == 0));
                for _ in 0..copies {
                    // Some messages arrive after their sender was deposed and leads again.
                    let max_millis =
                        if self.prng.random_range(0..50_u64) == 0 { 5_000 } else { 120 };
                    let at =
                        self.now + Duration::from_millis(self.prng.random_range(0..max_millis));
                    self.under_way.push((at, from, to, message.clone()));
                }
            }
        }
        let (due, later) =
            std::mem::take(&mut self.under_way).into_iter().partition(|(at, ..)| *at <= self.now);
        self.under_way = later;
        let due: Vec<_> = due;
        for (_, from, to, message) in due {
            self.logs[to].handle(self.now, from, message, &mut self.prng);
        }
    }

    fn check_claims(&mut self) -> Result<(), String> {
        for (at, log) in self.logs.iter_mut().enumerate() {
            if let Some(term) = log.leading_term() {
                let (node, _) = *self.led.entry(term).or_insert((at, self.now));
                if node != at {
                    return Err(format!("claim 1: {node} and {at} lead in term {term}"));
                }
            }
            let count = log.committed();
            self.committed.extend((self.committed.len()..count).map(|index| log.entry(index).term));
            if (0..count).any(|index| log.entry(index).term != self.committed[index]) {
                return Err(format!("claims 2 and 3: {at} has something else"));
            }
            for question in log.take_confirmed(count, self.confirms_alone) {
                let (node, term, asked_at, committed) = self.questions[question];
                let later = self.led.range(term + 1..).find(|(_, (_, since))| *since < asked_at);
                if let Some((newer, _)) = later {
                    return Err(format!("claim 7: {node} led in {term}, though {newer} had begun"));
                }
                if count < committed {
                    return Err(format!("claim 8: {node} has {count} of {committed}"));
                }
                self.confirmed += 1;
            }
        }
        Ok(())
    }
}

#[test]
fn the_contract_holds_over_a_bad_network() {
    for seed in 0..20 {
        let mut net = Net::new(seed, false);
        for _ in 0..6_000 {
            net.step().unwrap_or_else(|broken| panic!("seed {seed} at {}: {broken}", net.now));
        }
        assert!(net.led.len() > 3 && net.committed.len() > 50 && net.confirmed > 20, "seed {seed}");
    }
}

/// Delivers all messages until no node has more to send.
fn deliver_all(logs: &mut [SimulatedLog<u32>], now: Time, prng: &mut SplitMix64) {
    loop {
        logs.iter_mut().for_each(SimulatedLog::mark_synced);
        let take_outgoing = |(from, log): (usize, &mut SimulatedLog<u32>)| {
            log.take_outgoing()
                .into_iter()
                .map(|(to, message)| (from, to, message))
                .collect::<Vec<_>>()
        };
        let all: Vec<_> = logs.iter_mut().enumerate().flat_map(take_outgoing).collect();
        if all.is_empty() {
            return;
        }
        for (from, to, message) in all {
            logs[to].handle(now, from, message, prng);
        }
    }
}

#[test]
fn what_an_older_term_sent_confirms_nothing_in_a_later_one() {
    let mut prng = SplitMix64::seed_from_u64(1);
    let mut logs: Vec<SimulatedLog<u32>> =
        (0..NODES).map(|me| SimulatedLog::new(me, NODES, &[])).collect();
    logs[0].start_election(Time::ZERO, &mut prng);
    deliver_all(&mut logs, Time::ZERO, &mut prng);
    assert_eq!(logs[0].leading_term(), Some(1));
    for _ in 0..20 {
        logs[0].broadcast(Time::ZERO);
    }
    let (to, late) = logs[0].take_outgoing().pop().expect("it says that it leads");
    for node in [1, 0] {
        logs[node].start_election(Time::ZERO, &mut prng);
        deliver_all(&mut logs, Time::ZERO, &mut prng);
    }
    assert_eq!(logs[0].leading_term(), Some(3));
    logs[0].confirm_leadership(Time::ZERO, 7);
    let _nobody_hears_it = logs[0].take_outgoing();
    logs[to].handle(Time::ZERO, 0, late, &mut prng);
    let (_, answer) = logs[to].take_outgoing().pop().expect("it says that its term is a later one");
    logs[0].handle(Time::ZERO, to, answer, &mut prng);
    let count = logs[0].committed();
    assert!(logs[0].take_confirmed(count, false).is_empty());
    logs[0].broadcast(Time::ZERO);
    deliver_all(&mut logs, Time::ZERO, &mut prng);
    assert_eq!(logs[0].take_confirmed(count, false), [7]);
}

#[test]
fn a_confirmation_without_a_majority_is_noticed() {
    let breaks = |seed| {
        let mut net = Net::new(seed, true);
        (0..6_000).find_map(|_| net.step().err())
    };
    let broken = (0..20).find_map(breaks).expect("some leader was deposed and did not know");
    assert!(broken.starts_with("claim 7") || broken.starts_with("claim 8"), "{broken}");
}
