//! Assignments, deltas and hand-offs.

use mandoline_core::model::assignment::Assignment;
use mandoline_core::model::consent::{CUTS_MAX, OwnerAnswer};
use mandoline_core::model::delta::{Delta, TaskChange};
use mandoline_core::model::hand_off::{HandOffId, HandOffPhase, Transit};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::spec::Ratio;
use mandoline_core::model::task::SessionId;
use mandoline_core::session::TaskMessage;

use crate::pb;
use crate::session::task_message;
use crate::tests::fixtures::{NOW, assigned, assignment, member, owned, slice};
use crate::update::{Assembler, PART_MAX_BYTES, Update, encode_delta, encode_full, encode_unknown};

fn delta() -> Delta {
    let tasks = vec![TaskChange::Set(member(3)), TaskChange::Gone(SessionId(1))];
    let slices = vec![(slice(0, 9), assigned(&[3])), (slice(10, 99), assigned(&[]))];
    let spill = Some(Ratio::percent(120));
    Delta { job: "kv".parse().unwrap(), from: NOW, to: NOW.next(), tasks, slices, spill }
}

type Corrupt = fn(&mut pb::Assignment);

#[test]
fn fields_that_make_no_sense_are_named() {
    let good = pb::Assignment::from(&assignment(3));
    let corrupt = |corrupt: Corrupt| {
        let mut message = good.clone();
        corrupt(&mut message);
        Assignment::try_from(message).unwrap_err().to_string()
    };
    let cases: [(Corrupt, &str); 9] = [
        (|m| m.spill_cap = 900_000, "spill_cap: is 90%, but must be above 100%"),
        (|m| m.job = "a/b".into(), "job: the name \"a/b\" has '/'"),
        (|m| m.job = "x".repeat(64), "job: the name is 64 bytes long"),
        (|m| m.generation = None, "generation: is missing"),
        (|m| m.slices.clear(), "slices: the first slice does not begin at"),
        (
            |m| m.slices.swap(1, 2),
            "slices: the slice that begins at 0000010000000000 is out of order",
        ),
        (|m| m.tasks[1].session = 0, "tasks[1].session: is zero"),
        (|m| m.tasks.clear(), "names an unknown task"),
        (
            |m| m.tasks[0].info.as_mut().unwrap().address = "nowhere".into(),
            "tasks[0].info.address: \"nowhere\" is no address",
        ),
    ];
    for (change, message) in cases {
        let error = corrupt(change);
        assert!(error.contains(message), "{error}");
    }
}

#[test]
fn a_full_assignment_travels_in_parts() {
    let large = assignment(40_000);
    let messages = encode_full(&large);
    assert!(
        messages.len() > 1 && messages.iter().all(|message| message.len() <= PART_MAX_BYTES + 16)
    );
    let mut assembler = Assembler::default();
    let (last, first) = messages.split_last().unwrap();
    for message in first {
        assert_eq!(assembler.take_bytes(message), Ok(None));
    }
    assert_eq!(assembler.take_bytes(last), Ok(Some(Update::Full(large))));
    // Deltas can follow.
    assert_eq!(assembler.take_bytes(&encode_delta(&delta())), Ok(Some(Update::Delta(delta()))));
    let job: mandoline_core::model::name::JobName = "kv".parse().unwrap();
    assert_eq!(assembler.take_bytes(&encode_unknown(&job)), Ok(Some(Update::Unknown(job))));
}

#[test]
fn a_delta_between_parts_is_refused() {
    let messages = encode_full(&assignment(40_000));
    let mut assembler = Assembler::default();
    assembler.take_bytes(&messages[0]).unwrap();
    assert_eq!(assembler.take_bytes(&encode_delta(&delta())).unwrap_err().field, "update");
}

#[test]
fn a_second_owner_is_refused() {
    let mut message = pb::Assignment::from(&owned());
    let assigned = message.slices[0].assigned.as_mut().unwrap();
    let second = pb::Replica { session: 2, ..assigned.replicas[0] };
    assigned.replicas.push(second);
    let error = Assignment::try_from(message).unwrap_err().to_string();
    assert_eq!(
        error,
        "slices[0].assigned.replicas: has 2 entries, but the slice can have only one owner"
    );
}

#[test]
fn earlier_versions_see_a_finishing_slice_as_preparing() {
    let id = HandOffId { began: NOW, first: SliceKey(0) };
    let from = Some(SessionId(1));
    let transit = Transit { id, from, to: SessionId(2), step: HandOffPhase::Finishing };
    let message = pb::Transit::from(&transit);
    assert_eq!(message.step(), pb::Step::Preparing);
    assert_eq!(Transit::try_from(message).unwrap(), transit);
}

#[test]
fn an_owners_answer_arrives_unless_it_has_too_many_cuts() {
    let id = HandOffId { began: NOW, first: SliceKey(0) };
    let send = |answer| task_message(SessionId(1), TaskMessage::Answer(id, answer).into());
    let divide = |cuts| OwnerAnswer::Divide(vec![SliceKey(7); cuts]);
    for answer in [OwnerAnswer::Clear, OwnerAnswer::Decline, divide(CUTS_MAX)] {
        assert_eq!(send(answer.clone()).unwrap(), TaskMessage::Answer(id, answer));
    }
    assert!(send(divide(CUTS_MAX + 1)).unwrap_err().to_string().contains("answer.cuts"));
}

#[test]
fn a_hand_off_that_does_not_fit_its_slice_is_refused() {
    let corrupted: [fn(&mut pb::Transit); 4] =
        [|t| t.to = 1, |t| t.to = 9, |t| t.from = 2, |t| t.step = 0];
    for corrupt in corrupted {
        let mut message = pb::Assignment::from(&owned());
        corrupt(message.slices[0].assigned.as_mut().unwrap().transit.as_mut().unwrap());
        Assignment::try_from(message).unwrap_err();
    }
}
