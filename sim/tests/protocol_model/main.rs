//! A model of the lease and hand-off protocol in `docs/internals/protocol.md`. The checker visits
//! every reachable state.
//!
//! There are two leaders in turn, two processes and one slice. Messages may be lost, late or out of
//! order, and doubled where that can matter. Clocks go up to a fifth wrong in either direction,
//! with margins to match. So a lease of 2 or 3 ticks shows the same as a lease of 5 s with 1 %.
//!
//! Times are stored as the rest of a wait, so a run may be of any length. There are limits on the
//! log, elections, crashes, restores and new sessions (`SCENARIOS`). Each process has one renewal
//! on its way at a time, and one command is written but not committed. Without any one of its rules
//! the model must fail (`MUTANTS`), which shows that it can.
//!
//! The code of `core` follows paths of the model. On paths of the full model both must agree at
//! each step. On failing paths the code must refuse a step.
//!
//! The owner's consent has a model of its own, in `consent`.

mod rule;
mod agreed_state;
mod model_state;
mod model;
mod replay;
mod consent;

use std::collections::BTreeMap;

use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use stateright::{Checker, HasDiscoveries, Model, Path};

use crate::agreed_state::{Command, Rules};
use crate::model::{
    ABORTED, ACKNOWLEDGED, CLOCKS, LAPSED, MEMORY_IS_GOOD, ModelAction, ONE_OWNER, Protocol,
    RESUMED, RETURNED, TAKEN_OVER, TOKENS_GROW,
};
use crate::model_state::{FaultBudget, ModelState};
use crate::replay::{Mismatch, RealReplay};
use crate::rule::{RULES, Rule};

/// The possible faults and their numbers.
#[derive(Clone, Copy, Debug)]
struct Scenario {
    name: &'static str,
    /// The last generation; the first is 1.
    log: u8,
    /// The length of a lease in ticks.
    lease: u8,
    left: FaultBudget,
    /// True if the first process has the slice and a session, but has not asked for a lease yet.
    fresh: bool,
    /// True if the second process is the successor of the first.
    one_name: bool,
    /// True if all members support the resumption of slices: an owner that registers again gets its
    /// slice back.
    resumes: bool,
    /// The properties that must be reachable.
    reaches: &'static [&'static str],
}

const NOTHING: FaultBudget = FaultBudget { elections: 0, crashes: 0, restores: 0, sessions: 0 };

const SCENARIOS: [Scenario; 9] = [
    Scenario {
        name: "the slice goes and comes back",
        log: 7,
        lease: 2,
        left: NOTHING,
        fresh: false,
        one_name: false,
        resumes: false,
        reaches: &[ACKNOWLEDGED, LAPSED, ABORTED, TAKEN_OVER, RETURNED],
    },
    Scenario {
        name: "a hand-off under two leaders",
        log: 5,
        lease: 2,
        left: FaultBudget { elections: 1, ..NOTHING },
        fresh: false,
        one_name: false,
        resumes: false,
        reaches: &[ACKNOWLEDGED, LAPSED, ABORTED, TAKEN_OVER],
    },
    Scenario {
        name: "a session that has asked for nothing yet",
        log: 3,
        lease: 2,
        left: FaultBudget { elections: 1, ..NOTHING },
        fresh: true,
        one_name: false,
        resumes: false,
        reaches: &[ABORTED, TAKEN_OVER],
    },
    Scenario {
        name: "three terms of two leaders",
        log: 4,
        lease: 2,
        left: FaultBudget { elections: 2, sessions: 1, ..NOTHING },
        fresh: false,
        one_name: false,
        resumes: false,
        reaches: &[ACKNOWLEDGED, LAPSED, ABORTED, TAKEN_OVER],
    },
    Scenario {
        name: "an owner is back after its lease",
        log: 5,
        lease: 2,
        left: FaultBudget { elections: 1, sessions: 1, ..NOTHING },
        fresh: false,
        one_name: false,
        resumes: true,
        reaches: &[ACKNOWLEDGED, LAPSED, ABORTED, TAKEN_OVER, RESUMED],
    },
    Scenario {
        name: "a longer lease",
        log: 4,
        lease: 3,
        left: FaultBudget { elections: 1, ..NOTHING },
        fresh: false,
        one_name: false,
        resumes: false,
        reaches: &[ACKNOWLEDGED, LAPSED, ABORTED, TAKEN_OVER],
    },
    Scenario {
        name: "a process dies and is back",
        log: 4,
        lease: 2,
        left: FaultBudget { crashes: 1, sessions: 1, ..NOTHING },
        fresh: false,
        one_name: false,
        resumes: false,
        reaches: &[ACKNOWLEDGED, LAPSED, ABORTED, TAKEN_OVER],
    },
    Scenario {
        name: "a successor of the same name",
        log: 5,
        lease: 2,
        left: FaultBudget { elections: 1, sessions: 2, ..NOTHING },
        fresh: false,
        one_name: true,
        resumes: false,
        reaches: &[TAKEN_OVER],
    },
    Scenario {
        name: "a restored cluster",
        log: 5,
        lease: 2,
        left: FaultBudget { restores: 1, sessions: 1, ..NOTHING },
        fresh: false,
        one_name: false,
        resumes: true,
        reaches: &[ACKNOWLEDGED, LAPSED, ABORTED, TAKEN_OVER],
    },
];

/// For each rule: the log and the faults that show its need, and the way in which the real code
/// refuses.
const MUTANTS: [(Rule, u8, FaultBudget, Mismatch); 23] = [
    (Rule::DriftMargin, 3, NOTHING, Mismatch::NotBelieved),
    (Rule::CountFromSend, 3, NOTHING, Mismatch::NotBelieved),
    (Rule::ConfirmedGrant, 3, FaultBudget { elections: 1, ..NOTHING }, Mismatch::NotGranted),
    (Rule::NewLeaderWaits, 3, FaultBudget { elections: 1, ..NOTHING }, Mismatch::NotOver),
    (Rule::EachTermAnew, 3, FaultBudget { elections: 2, ..NOTHING }, Mismatch::NotOver),
    (Rule::NoGrantAfterEnd, 3, NOTHING, Mismatch::NotGranted),
    (Rule::EndInItsTerm, 3, FaultBudget { elections: 2, ..NOTHING }, Mismatch::AnotherTerm),
    (Rule::LapseForGood, 3, FaultBudget { sessions: 1, ..NOTHING }, Mismatch::NothingToAskFor),
    (Rule::SameProcess, 3, FaultBudget { sessions: 1, ..NOTHING }, Mismatch::NotApplied),
    (Rule::InstallFirst, 4, NOTHING, Mismatch::NotBelieved),
    (Rule::ReleaseEndsRight, 4, NOTHING, Mismatch::NotBelieved),
    (Rule::GrantGivesNothing, 4, NOTHING, Mismatch::NotBelieved),
    (Rule::GuardsFirst, 4, NOTHING, Mismatch::NotReleased),
    (Rule::LapseWaits, 4, NOTHING, Mismatch::NotProposed),
    (Rule::NoOneInstead, 3, NOTHING, Mismatch::NotApplied),
    (Rule::AckNamesHandOff, 7, NOTHING, Mismatch::NotProposed),
    (Rule::AckEndsWithAbort, 5, NOTHING, Mismatch::NotProposed),
    (Rule::SameSince, 6, FaultBudget { sessions: 1, ..NOTHING }, Mismatch::NotRemembered),
    (Rule::TokenGrows, 4, NOTHING, Mismatch::NotAgreed),
    (Rule::HoldOff, 5, FaultBudget { restores: 1, sessions: 1, ..NOTHING }, Mismatch::NotProposed),
    (
        Rule::FreshSessions,
        5,
        FaultBudget { restores: 1, crashes: 1, sessions: 1, ..NOTHING },
        Mismatch::NotGranted,
    ),
    (Rule::RelayNeverAnswers, 3, NOTHING, Mismatch::NotGranted),
    (Rule::RelayNeverMerges, 3, NOTHING, Mismatch::NotBelieved),
];

impl Scenario {
    fn protocol(&self) -> Protocol {
        let Self { log, lease, left, fresh, one_name, resumes, .. } = *self;
        let rules = Rules { without: None, resumes, one_name };
        Protocol { rules, left, log, lease, clocks: &CLOCKS, fresh }
    }
}

/// Follows a path with the real code. Returns the refused action and the reason.
fn replay(
    protocol: &Protocol,
    path: Path<ModelState, ModelAction>,
) -> Result<(), (ModelAction, Mismatch)> {
    let steps = path.into_vec();
    let mut replay = RealReplay::new(protocol, &steps[0].0);
    for pair in steps.windows(2) {
        let before = &pair[0].0;
        let after = &pair[1].0;
        let act = pair[0].1.expect("each state but the last has a next");
        replay.step(before, act, after).map_err(|refusal| (act, refusal))?;
    }
    Ok(())
}

/// The number of random paths, through a model too large to visit whole.
const WALKS: u64 = 2_000;
/// The length of each path: by then the log is full.
const WALK_STEPS: usize = 120;

#[test]
fn no_two_own_a_slice_whatever_goes_wrong() {
    for scenario in SCENARIOS {
        let Scenario { name, reaches, lease, .. } = scenario;
        let protocol = scenario.protocol();
        let checker = protocol.clone().checker().threads(2).spawn_bfs().join();
        let states = checker.unique_state_count();
        let steps = checker.max_depth();
        println!("{name}: {states} states, {steps} steps deep");
        for wrong in [ONE_OWNER, TOKENS_GROW, MEMORY_IS_GOOD] {
            if let Some(path) = checker.discovery(wrong) {
                panic!("{name}: not so: {wrong}: {:#?}", path.into_actions());
            }
        }
        for possible in reaches {
            let path = checker.discovery(possible);
            let path = path.unwrap_or_else(|| panic!("{name}: not found: {possible}"));
            if lease == 2 {
                assert_eq!(replay(&protocol, path), Ok(()), "{name}: {possible}");
            }
        }
    }
}

/// Draws the next action. Faults that undo progress are drawn less often, or no hand-off would ever
/// finish.
fn draw(prng: &mut SplitMix64, acts: &[ModelAction]) -> ModelAction {
    let mut act = acts[0];
    for _ in 0..4 {
        act = acts[prng.random_range(0..acts.len() as u64) as usize];
        let sets_back = matches!(
            act,
            ModelAction::Tick
                | ModelAction::Elect { .. }
                | ModelAction::Crash { .. }
                | ModelAction::Restore
                | ModelAction::Write(Command::Abort { .. } | Command::End { .. })
        );
        if !sets_back {
            break;
        }
    }
    act
}

#[test]
fn the_real_machines_see_on_every_path_what_the_model_sees() {
    let left = FaultBudget { elections: 3, crashes: 2, restores: 1, sessions: 5 };
    let mut happened: BTreeMap<String, usize> = BTreeMap::new();
    for seed in 0..WALKS {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let one_name = prng.random_range(0..4_u64) == 0;
        let fresh = prng.random_range(0..2_u64) == 0;
        let rules = Rules { without: None, resumes: seed % 2 == 0, one_name };
        let protocol = Protocol { rules, left, log: 9, lease: 2, clocks: &CLOCKS, fresh };
        let mut begins = protocol.init_states();
        let mut world = begins.swap_remove(prng.random_range(0..begins.len() as u64) as usize);
        let mut replay = RealReplay::new(&protocol, &world);
        let mut path = Vec::new();
        for _ in 0..WALK_STEPS {
            let mut acts = Vec::new();
            protocol.actions(&world, &mut acts);
            let act = draw(&mut prng, &acts);
            let next = protocol.next_state(&world, act).expect("it is possible");
            path.push(act);
            if let Err(refusal) = replay.step(&world, act, &next) {
                panic!("seed {seed}: {refusal:?} at the last of {path:#?}");
            }
            world = next;
            let name = format!("{act:?}");
            let name = name.split([' ', '{']).next().unwrap_or_default();
            *happened.entry(name.to_owned()).or_default() += 1;
        }
    }
    println!("{happened:?}");
    let all = [
        "Tick",
        "Send",
        "Arrive",
        "Grant",
        "Take",
        "Install",
        "Finish",
        "Acknowledge",
        "Join",
        "Dismiss",
        "Crash",
        "Decide",
        "Write(Register",
        "Write(End",
        "Write(Assign",
        "Write(Prepare",
        "Write(Release",
        "Write(Acknowledged",
        "Write(Lapsed",
        "Write(Abort",
        "Write(Settle)",
        "Commit",
        "Elect",
        "Restore",
    ];
    for act in all {
        assert!(happened.get(act).is_some_and(|times| *times >= 20), "{act} hardly ever happens");
    }
}

#[test]
fn without_any_one_of_its_rules_the_protocol_fails_and_the_real_machines_refuse() {
    assert_eq!(MUTANTS.map(|(rule, ..)| rule), RULES);
    for (rule, log, left, refusal) in MUTANTS {
        let resumes = rule == Rule::SameSince;
        let one_name = rule == Rule::SameProcess;
        let rules = Rules { without: Some(rule), resumes, one_name };
        // A session with a lease has lapsed for good when its end is decided. One without a lease
        // can still get one.
        let fresh =
            matches!(rule, Rule::NoGrantAfterEnd | Rule::CountFromSend | Rule::RelayNeverMerges);
        let protocol = Protocol { rules, left, log, lease: 2, clocks: &CLOCKS[..1], fresh };
        let any = HasDiscoveries::AnyFailures;
        let checker = protocol.clone().checker().finish_when(any).spawn_bfs().join();
        let wrong = match rule {
            Rule::TokenGrows => TOKENS_GROW,
            Rule::SameSince => MEMORY_IS_GOOD,
            _ => ONE_OWNER,
        };
        let path = checker.discovery(wrong);
        let path = path.unwrap_or_else(|| panic!("without {rule:?} nothing goes wrong"));
        let refused = replay(&protocol, path);
        println!("without {rule:?}: {} states, {refused:?}", checker.unique_state_count());
        assert_eq!(refused.map_err(|(_, why)| why), Err(refusal), "without {rule:?}");
    }
}
