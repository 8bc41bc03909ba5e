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
    agreed: Vec<u64>,
    /// Each question for leadership: the node, its term, the time, and the number of committed
    /// entries then.
    asked: Vec<(usize, u64, Time, usize)>,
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
            agreed: Vec::new(),
            asked: Vec::new(),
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
                        log.confirm_leadership(*now, self.asked.len());
                        self.asked.push((at, term, *now, self.agreed.len()));
                    }
                }
                30 => log.restart(*now, 0, prng),
                31..=200 => log.synced(),
                _ => {}
            }
        }
        if prng.random_range(0..300_u64) == 0 {
            self.cut = (prng.random_range(0..2_u64) == 0)
                .then(|| prng.random_range(0..NODES as u64) as usize);
        }
        self.carry();
        self.look()
    }

    fn carry(&mut self) {
        for from in 0..NODES {
            for (to, packet) in self.logs[from].outgoing() {
                let lost = self.cut.is_some_and(|cut| cut == from || cut == to);
                let copies =
                    u64::from(!lost) * (1 + u64::from(self.prng.random_range(0..20_u64) == 0));
                for _ in 0..copies {
                    // Some messages arrive after their sender was deposed and leads again.
                    let most = if self.prng.random_range(0..50_u64) == 0 { 5_000 } else { 120 };
                    let at = self.now + Duration::from_millis(self.prng.random_range(0..most));
                    self.under_way.push((at, from, to, packet.clone()));
                }
            }
        }
        let (due, later) =
            std::mem::take(&mut self.under_way).into_iter().partition(|(at, ..)| *at <= self.now);
        self.under_way = later;
        let due: Vec<_> = due;
        for (_, from, to, packet) in due {
            self.logs[to].handle(self.now, from, packet, &mut self.prng);
        }
    }

    fn look(&mut self) -> Result<(), String> {
        for (at, log) in self.logs.iter_mut().enumerate() {
            if let Some(term) = log.leading_term() {
                let (who, _) = *self.led.entry(term).or_insert((at, self.now));
                if who != at {
                    return Err(format!("claim 1: {who} and {at} lead in term {term}"));
                }
            }
            let count = log.agreed();
            self.agreed.extend((self.agreed.len()..count).map(|place| log.entry(place).term));
            if (0..count).any(|place| log.entry(place).term != self.agreed[place]) {
                return Err(format!("claims 2 and 3: {at} has something else"));
            }
            for question in log.take_confirmed(count, self.confirms_alone) {
                let (who, term, asked, agreed) = self.asked[question];
                let later = self.led.range(term + 1..).find(|(_, (_, since))| *since < asked);
                if let Some((newer, _)) = later {
                    return Err(format!("claim 7: {who} led in {term}, though {newer} had begun"));
                }
                if count < agreed {
                    return Err(format!("claim 8: {who} has {count} of {agreed}"));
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
        assert!(net.led.len() > 3 && net.agreed.len() > 50 && net.confirmed > 20, "seed {seed}");
    }
}

/// Delivers all messages until no node has more to send.
fn talk(logs: &mut [SimulatedLog<u32>], now: Time, prng: &mut SplitMix64) {
    loop {
        logs.iter_mut().for_each(SimulatedLog::synced);
        let said = |(from, log): (usize, &mut SimulatedLog<u32>)| {
            log.outgoing().into_iter().map(|(to, packet)| (from, to, packet)).collect::<Vec<_>>()
        };
        let all: Vec<_> = logs.iter_mut().enumerate().flat_map(said).collect();
        if all.is_empty() {
            return;
        }
        for (from, to, packet) in all {
            logs[to].handle(now, from, packet, prng);
        }
    }
}

#[test]
fn what_an_older_term_sent_confirms_nothing_in_a_later_one() {
    let mut prng = SplitMix64::seed_from_u64(1);
    let mut logs: Vec<SimulatedLog<u32>> =
        (0..NODES).map(|me| SimulatedLog::new(me, NODES, &[])).collect();
    logs[0].start_election(Time::ZERO, &mut prng);
    talk(&mut logs, Time::ZERO, &mut prng);
    assert_eq!(logs[0].leading_term(), Some(1));
    for _ in 0..20 {
        logs[0].broadcast(Time::ZERO);
    }
    let (to, late) = logs[0].outgoing().pop().expect("it says that it leads");
    for who in [1, 0] {
        logs[who].start_election(Time::ZERO, &mut prng);
        talk(&mut logs, Time::ZERO, &mut prng);
    }
    assert_eq!(logs[0].leading_term(), Some(3));
    logs[0].confirm_leadership(Time::ZERO, 7);
    let _nobody_hears_it = logs[0].outgoing();
    logs[to].handle(Time::ZERO, 0, late, &mut prng);
    let (_, answer) = logs[to].outgoing().pop().expect("it says that its term is a later one");
    logs[0].handle(Time::ZERO, to, answer, &mut prng);
    let count = logs[0].agreed();
    assert!(logs[0].take_confirmed(count, false).is_empty());
    logs[0].broadcast(Time::ZERO);
    talk(&mut logs, Time::ZERO, &mut prng);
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
