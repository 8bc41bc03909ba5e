//! Hand-offs that wait for the owner's consent.

use rand::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::exclusive_job::{Stage, spec};
use super::*;
use crate::leader::caller_reports::{CallerId, CallerReport};
use crate::log::feature::Feature;
use crate::model::abilities::{Abilities, PeerTransport, Stickiness, TaskState};
use crate::model::answers::{Answer, AnswerKind, CallerAnswers};
use crate::model::consent::OwnerAnswer;

const A: SessionId = SessionId(1);
const B: SessionId = SessionId(2);
const MINUTE: u64 = 60_000;

fn job(tasks: &[Abilities]) -> Stage {
    let mut state = ClusterState::default();
    state.apply(Command::EnableFeature { feature: Feature::Consent }).unwrap();
    state.apply(Command::ApplyJob { spec: spec(), if_version: None }).unwrap();
    let mut stage = Stage::of(state);
    for (task, abilities) in (1..).zip(tasks) {
        stage.register_with(task, abilities.clone());
    }
    stage.hand_over_all();
    stage
}

fn consenting(tasks: usize) -> Stage {
    job(&vec![finishing(TaskState::Unmanaged); tasks])
}

fn finishing(state: TaskState) -> Abilities {
    Abilities { finish_within: Some(Duration::from_secs(300)), state, ..Abilities::default() }
}

/// Lets the next owners prepare for all slices on their way.
fn prepare_all(stage: &mut Stage) {
    let preparing = stage.transits().into_iter().filter(|it| it.step == HandOffPhase::Preparing);
    preparing.for_each(|transit| stage.answer(transit));
}

fn phases(stage: &Stage) -> BTreeSet<HandOffPhase> {
    stage.transits().iter().map(|transit| transit.step).collect()
}

fn answer(stage: &mut Stage, session: SessionId, id: HandOffId, answer: OwnerAnswer) {
    stage.happen(LeaderEvent::Answered { job: kv(), session, id, answer });
}

/// Cuts a key out of its hand-off, and returns the hand-off of the key.
fn cut_out(stage: &mut Stage, key: SliceKey) -> Transit {
    let transit = |stage: &Stage| *stage.assignment().get(key).1.transit.as_deref().unwrap();
    let Transit { id, from, .. } = transit(stage);
    answer(stage, from.unwrap(), id, OwnerAnswer::Divide(vec![key, key.next().unwrap()]));
    transit(stage)
}

/// Completes all hand-offs but that of one key.
fn hand_over_all_but(stage: &mut Stage, busy: Transit) {
    while let Some(other) = stage.transits().into_iter().find(|transit| transit.id != busy.id) {
        stage.answer(other);
    }
}

fn owner(stage: &Stage, key: SliceKey) -> SessionId {
    stage.assignment().get(key).1.replicas.as_slice()[0].session
}

/// Returns a key in the middle of a slice on its way.
fn moving_key(stage: &Stage) -> SliceKey {
    stage.assignment().get(stage.transits()[0].id.first).0.middle().unwrap()
}

/// Lets the task `A` decline to give up a key that is on its way to `B`, and returns that key. A
/// pin makes the leader ask for the move again as soon as it may.
fn decline_and_pin_a_key(stage: &mut Stage) -> SliceKey {
    prepare_all(stage);
    let key = moving_key(stage);
    let busy = cut_out(stage, key);
    hand_over_all_but(stage, busy);
    answer(stage, A, busy.id, OwnerAnswer::Decline);
    let slice = Slice::new(key, key).unwrap();
    stage.agree(Command::Pin { job: kv(), slice, task: "t2".parse().unwrap() });
    key
}

/// Lets a caller report for 40 s that all requests to the task `A` fail, which ejects it.
fn eject_a(stage: &mut Stage) {
    let window = Duration::from_secs(5);
    for _ in 0..8 {
        let response = |number: u64| {
            let key = SliceKey::of(&number.to_le_bytes());
            let task = owner(stage, key);
            let kind = if task == A { AnswerKind::Failed } else { AnswerKind::Timed };
            Answer { key, task, took: Duration::from_millis(50), kind }
        };
        let answers = CallerAnswers::new((0..200).map(response), 200);
        let report = CallerReport { answers, ..CallerReport::empty(CallerId(1), window) };
        stage.leader.receive_caller_report(stage.now, &kv(), report.try_into().unwrap());
        stage.pass(5_000, &[]);
    }
}

#[test]
fn consent_needs_the_label_of_both_tasks() {
    use HandOffPhase::{Finishing, Releasing};
    let abilities =
        |finishes| if finishes { finishing(TaskState::Unmanaged) } else { Abilities::default() };
    for (finishes, expected) in
        [([true, true], Finishing), ([true, false], Releasing), ([false, true], Releasing)]
    {
        let mut stage = job(&finishes.map(abilities));
        stage.drain(A);
        prepare_all(&mut stage);
        assert_eq!(phases(&stage), [expected].into(), "{finishes:?}");
    }
}

#[test]
fn a_busy_key_follows_its_neighbours_with_the_same_token() {
    let mut stage = consenting(2);
    stage.drain(A);
    prepare_all(&mut stage);
    let key = moving_key(&stage);
    let busy = cut_out(&mut stage, key);
    hand_over_all_but(&mut stage, busy);
    stage.pass(4 * MINUTE, &[]);
    assert_eq!((owner(&stage, key), owner(&stage, key.next().unwrap())), (A, B));
    assert_eq!((stage.slices_of(A), stage.drained.len()), (1, 0));

    stage.hand_over_all();
    assert_eq!(stage.drained, [A]);
    let assignment = stage.assignment();
    for key in [key.previous().unwrap(), key, key.next().unwrap()] {
        assert_eq!(assignment.get(key).1.token, busy.id.began);
    }
}

#[test]
fn only_the_owner_answers_and_only_while_it_is_asked() {
    let mut stage = consenting(2);
    stage.drain(A);
    let id = stage.transits()[0].id;
    answer(&mut stage, A, id, OwnerAnswer::Clear);
    assert_eq!(phases(&stage), [HandOffPhase::Preparing].into());

    prepare_all(&mut stage);
    let before = stage.assignment();
    let outside = before.get(id.first).0.last().next().unwrap();
    answer(&mut stage, B, id, OwnerAnswer::Clear);
    answer(&mut stage, A, id, OwnerAnswer::Divide(vec![id.first, outside]));
    answer(&mut stage, A, id, OwnerAnswer::Divide(Vec::new()));
    assert_eq!(stage.assignment(), before);
}

#[test]
fn an_owner_that_lives_and_does_not_answer_keeps_its_slice() {
    let mut stage = consenting(1);
    stage.register_with(2, finishing(TaskState::Unmanaged));
    prepare_all(&mut stage);
    let key = moving_key(&stage);
    stage.pass(3 * MINUTE, &[]);
    let busy = cut_out(&mut stage, key);
    stage.pass(4 * MINUTE - 1, &[]);
    assert!(stage.transits().contains(&busy));
    stage.pass(1, &[]);
    assert!(!stage.transits().contains(&busy), "a division does not extend the time");
    assert_eq!(owner(&stage, key), A);
}

#[test]
fn a_silent_owner_loses_its_slices_after_one_lease() {
    let mut stage = consenting(2);
    stage.drain(A);
    prepare_all(&mut stage);
    stage.pass(5_100, &[A]);
    assert_eq!((stage.slices_of(A), stage.transits().len()), (0, 0));
}

#[test]
fn a_declined_key_stays_for_ten_minutes_unless_its_owner_drains() {
    for drains in [false, true] {
        let mut stage = consenting(1);
        stage.register_with(2, finishing(TaskState::Unmanaged));
        let key = decline_and_pin_a_key(&mut stage);
        let is_moving = |stage: &Stage| stage.assignment().get(key).1.transit.is_some();
        stage.pass(9 * MINUTE, &[]);
        assert!(!is_moving(&stage) && owner(&stage, key) == A);
        if drains {
            stage.drain(A);
        } else {
            stage.pass(2 * MINUTE, &[]);
        }
        assert!(is_moving(&stage), "drains: {drains}");
    }
}

#[test]
fn an_ejected_owner_has_no_say_over_its_keys_if_they_are_only_sticky() {
    for is_sticky in [false, true] {
        let sticky = TaskState::Sticky(Stickiness::Sessions);
        let abilities = finishing(if is_sticky { sticky } else { TaskState::Unmanaged });
        let mut stage = job(&[]);
        stage.register_with(1, abilities.clone());
        stage.hand_over_all();
        stage.register_with(2, abilities.clone());
        let key = decline_and_pin_a_key(&mut stage);

        eject_a(&mut stage);
        prepare_all(&mut stage);
        stage.pass(10_000, &[]);
        assert_eq!(owner(&stage, key), if is_sticky { B } else { A }, "sticky: {is_sticky}");
    }
}

#[test]
fn a_drain_asks_again_for_a_declined_slice_but_not_at_once() {
    let mut stage = consenting(2);
    stage.drain(A);
    prepare_all(&mut stage);
    let declined = stage.transits()[0];
    hand_over_all_but(&mut stage, declined);
    answer(&mut stage, A, declined.id, OwnerAnswer::Decline);
    stage.pass(4_000, &[]);
    assert_eq!(stage.transits(), []);
    stage.pass(MINUTE, &[]);
    assert!(stage.transits().iter().any(|transit| transit.from == Some(A)));
}

#[test]
fn memory_that_has_to_be_carried_goes_only_to_a_task_that_takes_it() {
    let transport = PeerTransport::Plain;
    let carrier = &finishing(TaskState::Carried(transport));
    let [stored, stored_elsewhere] =
        ["1", "2"].map(|id| finishing(TaskState::Stored { transport, store: id.to_owned() }));
    for (owner, next, moves) in [
        (carrier, carrier, true),
        (carrier, &finishing(TaskState::Unmanaged), false),
        (carrier, &Abilities::default(), false),
        (carrier, &stored, true),
        (&stored, &stored, true),
        (&stored, carrier, false),
        (&stored, &stored_elsewhere, false),
    ] {
        let mut stage = job(&[]);
        stage.register_with(1, owner.clone());
        stage.register_with(2, next.clone());
        stage.hand_over_all();
        stage.drain(A);
        stage.hand_over_all();
        assert_eq!(stage.assignment().has_nothing_for(A), moves, "{next:?}");
        let stayed = stage.assignment().of(B).next().is_none();
        assert_eq!(stayed, !moves, "{next:?}");
    }
}

#[test]
fn rollouts_with_busy_keys_leave_no_debris() {
    let mut prng = SplitMix64::seed_from_u64(1);
    let mut stage = consenting(3);
    // No balancing round falls between the restarts of a rollout.
    for rollout in 0..20 {
        for task in 1..=3 {
            let session = *stage.assignment().tasks.keys().next().unwrap();
            stage.drain(session);
            prepare_all(&mut stage);
            for _ in 0..300 {
                let key = SliceKey(prng.next_u64());
                if owner(&stage, key) == session {
                    cut_out(&mut stage, key);
                }
            }
            // Steps gather while a command is in progress, which saves thousands of generations.
            stage.smooth = false;
            stage.hand_over_all();
            stage.smooth = true;
            stage.agree(Command::EndSession { job: kv(), session, reason: EndReason::Left });
            stage.register_with(task, finishing(TaskState::Unmanaged));
            stage.hand_over_all();
        }
        stage.pass(MINUTE, &[]);
        stage.hand_over_all();
        let count = stage.assignment().slices.count();
        assert!(count < 3 * 100, "{count} slices after rollout {rollout}");
    }
}
