//! A model of the owner's consent: two keys of one slice on their way from task A to task B.
//!
//! The model of leases checks clocks, renewals and deposed leaders. This one relies on its result:
//! when a lease has passed by the leader's clock, the owner has caught up or its lease has expired.
//! That leaves room for a second key, for the work on each key, and for the phase `Finishing`.

mod rule;
mod assignment;
mod owner;
mod model;
mod replay;

use std::collections::BTreeSet;

use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use stateright::{Checker, HasDiscoveries, Model, Path};

use crate::consent::assignment::{START, Step};
use crate::consent::model::{
    ALWAYS, Action, BOTH_ARRIVE, Budget, Consent, DECLINED, LAPSED, MOVED_LATER, NOTHING_IS_CUT,
    ONE_OWNER, PIECES_CAN_MERGE, QUIET_KEY_GOES, RESUMED, SEALS_END, State, TAKEN_OVER,
    TOKENS_GROW,
};
use crate::consent::replay::{Mismatch, RealReplay};
use crate::consent::rule::{Rule, Rules};

const ONE_MOVE: Consent = Consent {
    rules: Rules { without: &[] },
    token: START - 1,
    left: Budget { moves: 0, resumes: 0 },
};
const SAME_PLAN: Consent = Consent { token: START, ..ONE_MOVE };
const TWO_MOVES: Consent = Consent { left: Budget { moves: 1, resumes: 0 }, ..ONE_MOVE };
const RESUME: Consent = Consent { left: Budget { moves: 0, resumes: 1 }, ..ONE_MOVE };
const EVERYTHING: Consent = Consent { left: Budget { moves: 1, resumes: 1 }, ..ONE_MOVE };

/// Each scenario, and the properties that must be reachable in it.
const SCENARIOS: [(&str, Consent, &[&str]); 2] = [
    ("one plan gives A the slice and moves it", SAME_PLAN, &[QUIET_KEY_GOES, LAPSED, TAKEN_OVER]),
    (
        "two hand-offs and a resumed session",
        EVERYTHING,
        &[QUIET_KEY_GOES, BOTH_ARRIVE, DECLINED, LAPSED, TAKEN_OVER, RESUMED, MOVED_LATER],
    ),
];

/// The rules that are left out, a scenario, the property that fails, and the real code's refusal.
const MUTANTS: [(&[Rule], Consent, &str, Option<Mismatch>); 18] = [
    (&[Rule::AskFirst], ONE_MOVE, NOTHING_IS_CUT, Some(Mismatch::Proposal)),
    // This rule is the application's, so `core` cannot refuse.
    (&[Rule::SealWhenStored], ONE_MOVE, NOTHING_IS_CUT, None),
    (&[Rule::SealHolds], ONE_MOVE, NOTHING_IS_CUT, Some(Mismatch::Seals)),
    (&[Rule::EndOpensKeys], ONE_MOVE, SEALS_END, Some(Mismatch::Seals)),
    (&[Rule::LapseOpensKeys], RESUME, SEALS_END, Some(Mismatch::Seals)),
    (&[Rule::SealEndsWithHandOff], TWO_MOVES, NOTHING_IS_CUT, Some(Mismatch::Messages)),
    (&[Rule::SealNamesHandOff], TWO_MOVES, NOTHING_IS_CUT, Some(Mismatch::Messages)),
    (&[Rule::ClearWhole], ONE_MOVE, NOTHING_IS_CUT, Some(Mismatch::Messages)),
    (&[Rule::AnswerNamesHandOff], TWO_MOVES, NOTHING_IS_CUT, Some(Mismatch::Proposal)),
    (&[Rule::AnswerNamesPiece], ONE_MOVE, NOTHING_IS_CUT, Some(Mismatch::Proposal)),
    (&[Rule::AckNamesPiece], ONE_MOVE, ONE_OWNER, Some(Mismatch::Proposal)),
    (&[Rule::SliceOnlyShrinks], ONE_MOVE, NOTHING_IS_CUT, Some(Mismatch::Assignment)),
    (&[Rule::DeadlineAborts], ONE_MOVE, NOTHING_IS_CUT, Some(Mismatch::Proposal)),
    (&[Rule::ReleaseWaitsAnew], ONE_MOVE, ONE_OWNER, Some(Mismatch::Proposal)),
    (&[Rule::ResumeAborts], RESUME, NOTHING_IS_CUT, Some(Mismatch::Assignment)),
    (&[Rule::TokenIsBegan], ONE_MOVE, PIECES_CAN_MERGE, Some(Mismatch::Assignment)),
    (&[Rule::TokenAboveOwners], SAME_PLAN, TOKENS_GROW, Some(Mismatch::Assignment)),
    // After a resumed session, either of these rules makes the token grow.
    (
        &[Rule::ResumeAborts, Rule::TokenAboveOwners],
        RESUME,
        TOKENS_GROW,
        Some(Mismatch::Assignment),
    ),
];

/// The number of random paths, through a model too large to visit whole.
const WALKS: u64 = 500;
/// The length of each path: by then most paths have used up their hand-offs.
const WALK_STEPS: usize = 150;

#[test]
fn a_move_with_consent_cuts_nothing_whatever_goes_wrong() {
    for (name, consent, reaches) in SCENARIOS {
        let checker = consent.checker().threads(2).spawn_bfs().join();
        println!("{name}: {} states", checker.unique_state_count());
        for property in ALWAYS {
            if let Some(path) = checker.discovery(property) {
                panic!("{name}: not so: {property}: {:#?}", path.into_actions());
            }
        }
        for possible in reaches {
            let path = checker.discovery(possible);
            let path = path.unwrap_or_else(|| panic!("{name}: not found: {possible}"));
            assert_eq!(replay(consent, path), Ok(()), "{name}: {possible}");
        }
    }
}

#[test]
fn without_any_one_rule_of_consent_the_model_fails_and_the_real_machines_refuse() {
    for (without, scenario, property, refusal) in MUTANTS {
        let consent = Consent { rules: Rules { without }, ..scenario };
        let fails = HasDiscoveries::AnyOf(BTreeSet::from([property]));
        let checker = consent.checker().finish_when(fails).spawn_bfs().join();
        let path = checker.discovery(property);
        let path = path.unwrap_or_else(|| panic!("without {without:?} still: {property}"));
        let refused = replay(consent, path);
        println!("without {without:?}: {} states, {refused:?}", checker.unique_state_count());
        assert_eq!(refused.err().map(|(_, why)| why), refusal, "without {without:?}");
    }
}

#[test]
fn the_real_machines_agree_with_the_consent_model_on_random_paths() {
    let mut proposed = Vec::new();
    for seed in 0..WALKS {
        let mut prng = SplitMix64::seed_from_u64(seed);
        let scenario = if seed % 4 == 0 { SAME_PLAN } else { ONE_MOVE };
        let consent = Consent { left: Budget { moves: 5, resumes: 3 }, ..scenario };
        let mut state = consent.init_states().remove(0);
        let mut real = RealReplay::new(consent);
        let mut path = Vec::new();
        for _ in 0..WALK_STEPS {
            let action = draw(&mut prng, consent, &state);
            let next = consent.next_state(&state, action).expect("it is possible");
            path.push(action);
            if let Err(refusal) = real.step(&state, action, &next) {
                panic!("seed {seed}: {refusal:?} at the last of {path:#?}");
            }
            proposed.extend(next.proposal.filter(|_| state.proposal.is_none()));
            state = next;
        }
    }
    for step in [
        Step::AskConsent,
        Step::Divide,
        Step::Release,
        Step::Acknowledged,
        Step::Lapsed,
        Step::Abort,
    ] {
        let times = proposed.iter().filter(|(_, it)| *it == step).count();
        println!("{step:?}: {times} times");
        assert!(times >= 20, "{step:?} hardly ever happens");
    }
}

/// Follows a path with the real code. Returns the refused action and the reason.
fn replay(consent: Consent, path: Path<State, Action>) -> Result<(), (Action, Mismatch)> {
    let mut real = RealReplay::new(consent);
    for pair in path.into_vec().windows(2) {
        let action = pair[0].1.expect("each state but the last has a next");
        real.step(&pair[0].0, action, &pair[1].0).map_err(|refusal| (action, refusal))?;
    }
    Ok(())
}

/// Draws the next action. Faults are drawn less often, or no hand-off would ever finish.
fn draw(prng: &mut SplitMix64, consent: Consent, state: &State) -> Action {
    let mut actions = Vec::new();
    consent.actions(state, &mut actions);
    loop {
        let action = actions[prng.random_range(0..actions.len())];
        let sets_back = matches!(
            action,
            Action::Expire | Action::Elect { .. } | Action::Propose(_, Step::Abort, _)
        );
        if !sets_back || prng.random_range(0..10) == 0 {
            return action;
        }
    }
}
