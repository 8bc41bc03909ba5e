//! In a job with `local_disks`, keys wait for their task.

use mandoline_tests::nodes::SingleNode;
use mandoline_tests::wait::until;
use rustix::process::Signal;

use crate::gate::scene::{Caller, Scene};
use crate::gate::server::HookMode;
use crate::gate::{CLOSE, recent_events};

#[test]
fn keys_wait_through_a_restart_and_leave_an_absent_task_only_by_a_drain() {
    let scene = Scene::start("consistency: exclusive\nlocal_disks: 2\n");
    let (mut a, b) = scene.two_gates();
    scene.run("assignment unpin rooms key:ann");
    let (_proxy, front) = scene.proxy();
    a.agent.signal(Signal::TERM);
    assert_eq!(a.agent.ended(), Some(0));
    assert_eq!(recent_events(&a), ["moved ann"]);

    let mut caller = Caller::send(front, "/ann", CLOSE);
    let mut a = scene.start_gate("a", HookMode::Works, &[]);
    assert_eq!(caller.status(), 200);
    assert_eq!(a.server.events(), ["request ann"]);

    a.agent.signal(Signal::TERM);
    assert_eq!(a.agent.ended(), Some(0));
    until("the alarm", || scene.run("check").contains("start a again").then_some(()));
    assert!(scene.run("task drain a --job rooms").contains("give --without-data"));
    assert_ne!(b.get("/ann").status, 200);
    scene.run("task drain a --job rooms --without-data");
    b.until_served();
}

#[test]
fn only_its_own_command_removes_the_field() {
    let node = SingleNode::with_job("name: kv");
    let apply = ["job", "apply", "-"];
    let disks = || node.json(&["job", "get", "kv"])["spec"]["local_disks"].as_u64();
    node.check_with(&apply, "{name: kv, local_disks: 3}", 0, "version 2");

    let without = "{name: kv, band: 5%}";
    node.check_with(&apply, without, 2, "add `local_disks: 3` to the spec");
    node.check_with(&["job", "plan", "-"], without, 2, "mandoline job remove-local-disks kv");
    node.check(&["job", "rollback", "kv"], 2, "mandoline job remove-local-disks kv");
    node.check_with(&apply, "{name: kv, band: 5%, local_disks: 3}", 0, "version 3");
    assert_eq!(disks(), Some(3));

    for _ in 0..2 {
        node.check(&["job", "remove-local-disks", "kv"], 0, "is at version 4");
    }
    assert_eq!(disks(), None);
    node.check_with(&apply, without, 0, "version 4");
}
