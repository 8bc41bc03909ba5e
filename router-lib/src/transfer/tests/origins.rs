//! What an assignment says about transfers.

use std::sync::Arc;

use mandoline_core::model::assignment::{Assignment, SliceAssignment};
use mandoline_core::model::generation::Generation;
use mandoline_core::model::hand_off::{HandOffId, HandOffPhase, Transit};
use mandoline_core::model::key_hash::SliceKey;
use mandoline_core::model::slice::Slice;
use mandoline_core::model::task::{PullKey, SessionId, Task, TaskInfo};

use crate::transfer::pull::Origin;
use crate::transfer::serve::{PendingExport, PendingExports};
use crate::transfer::tests::kit::{NEW, OLD, hand_off};
use crate::transfer::{Party, Pass};

const KEY: PullKey = PullKey([7; 32]);

#[test]
fn an_origin_is_a_task_that_serves_peers() {
    let mut info = TaskInfo::new("t".parse().unwrap(), 0xA, "h:1".parse().unwrap());
    let task = |info: &TaskInfo| Task::new(SessionId(1), info.clone());
    assert_eq!(Origin::of(&task(&info)), None);
    info.watch = Some("h:2".parse().unwrap());
    let origin = Origin { address: "h:2".parse().unwrap(), party: OLD };
    assert_eq!(Origin::of(&task(&info)), Some(origin));
}

#[test]
fn what_is_about_to_leave_is_read_from_the_assignment() {
    let task = |party: Party| {
        let name = format!("t{}", party.session.0).parse().unwrap();
        let address = format!("h:{}", party.session.0).parse().unwrap();
        let mut info = TaskInfo::new(name, party.incarnation, address);
        info.pull_key = (party == NEW).then_some(KEY);
        (party.session, Arc::new(Task::new(party.session, info)))
    };
    let known = Generation { incarnation: 1, number: 9 };
    let mut assignment = Assignment::exclusive("kv".parse().unwrap(), known);
    assignment.tasks = [OLD, NEW].map(task).into();
    let transit = |first: u64, from: Party, to: Party, step| {
        let id = HandOffId { first: SliceKey(first), ..hand_off(7).id };
        Arc::new(Transit { id, from: Some(from.session), to: to.session, step })
    };
    let transits = [
        transit(0, OLD, NEW, HandOffPhase::Preparing),
        transit(10, OLD, NEW, HandOffPhase::Releasing),
        transit(20, OLD, NEW, HandOffPhase::Releasing),
        transit(30, NEW, OLD, HandOffPhase::Releasing),
    ];
    for transit in &transits {
        let first = transit.id.first;
        let slice = Slice::new(first, SliceKey(first.0 + 9)).unwrap();
        let assigned =
            SliceAssignment { transit: Some(Arc::clone(transit)), ..SliceAssignment::unowned() };
        assignment.slices.set(slice, assigned);
    }
    let outgoing = PendingExports::of(&assignment, OLD, |id| id.first != SliceKey(20));
    assert_eq!((outgoing.me, outgoing.known), (Some(OLD), known));
    let due: Vec<_> =
        outgoing.hand_offs.values().map(|leaving| (leaving.slice.first().0, leaving.due)).collect();
    assert_eq!(due, [(0, Pass::Bulk), (10, Pass::Last), (20, Pass::Bulk)]);
    let is_to_new = |leaving: &PendingExport| (leaving.to, leaving.key) == (NEW, Some(KEY));
    assert!(outgoing.hand_offs.values().all(is_to_new));
    assert_eq!(outgoing.hand_offs[&transits[0].id].slice.last(), SliceKey(9));
}
