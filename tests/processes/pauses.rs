//! Pauses by the command line. They go from the log to all followers of the flags, survive
//! restarts, and work through a real proxy.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mandoline::flags::Follower;
use mandoline_core::proxies::pause_flags::{Flags, PauseCounts, PauseId, PausePhase, PauseReport};
use mandoline_tests::command::{assert_success, run, text};
use mandoline_tests::http::{ask, metrics_page};
use mandoline_tests::nodes::{Nodes, SingleNode};
use mandoline_tests::ports::{free_address, free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::wait::until;
use serde_json::Value;
use tokio::time::Instant;

const SPEC: &str = "name: kv\n";

/// Adds a pause of the job, and returns its id.
fn add_pause(node: &SingleNode, lasts: &str, more: &[&str]) -> String {
    let added = node.json(&[&["pause", "add", "--job", "kv", "--for", lasts], more].concat());
    added["pause"].as_str().unwrap().to_owned()
}

fn list_pauses(node: &SingleNode) -> Vec<Value> {
    node.json(&["pause", "list"]).as_array().unwrap().clone()
}

fn follow(source: &str, cache: Option<&Path>) -> Follower {
    let builder = Follower::builder().sources([source]).named("test");
    let builder = match cache {
        Some(path) => builder.cache(path),
        None => builder,
    };
    builder.start().unwrap()
}

/// Formats the pauses that a follower knows, as `1 holding, 2 releasing`.
fn shown(follower: &Follower) -> String {
    let flags: Arc<Flags> = follower.flags().borrow().clone();
    let pause = |pause: &mandoline_core::proxies::pause_flags::Pause| {
        let phase = match pause.phase {
            PausePhase::Holding => "holding",
            PausePhase::Releasing { .. } => "releasing",
        };
        format!("{} {phase}", pause.id)
    };
    flags.pauses.values().map(pause).collect::<Vec<_>>().join(", ")
}

fn reaches(follower: &Follower, wanted: &str) {
    until(&format!("the flags {wanted:?}"), || (shown(follower) == wanted).then_some(()));
}

#[test]
fn a_pause_is_added_followed_ended_and_gone_and_nonsense_is_refused() {
    let node = SingleNode::with_job(SPEC);
    let early = follow(&node.assigner, None);
    assert_eq!(list_pauses(&node), [] as [Value; 0]);
    node.check(&["pause", "add", "--job", "kv"], 2, "--for");
    node.check(&["pause", "add", "--job", "kv", "--for", "0s"], 2, "give 1s to 3600s");
    node.check(&["pause", "add", "--job", "kv", "--for", "2h"], 2, "give 1s to 3600s");
    node.check(&["pause", "add", "--for", "30s"], 2, "does not say which requests to hold");
    node.check(&["pause", "add", "--job", "no", "--for", "30s"], 2, "there is no job no");
    node.check(&["pause", "add", "--slice", "f..0", "--for", "30s"], 2, "is no slice");
    node.check(&["pause", "add", "--path", "carts", "--for", "30s"], 2, "is no path");
    node.check(&["pause", "end", "p9"], 2, "there is no pause p9");
    node.check(&["pause", "wait", "p9"], 1, "there is no pause p9");
    node.check(&["pause", "end", "--all"], 0, "there are no pauses");

    let first =
        add_pause(&node, "50s", &["--why", "disk swap", "--path", "/kv", "--method", "PUT,POST"]);
    assert_eq!(first, "p1");
    let listed = list_pauses(&node);
    assert_eq!((&listed[0]["pause"], &listed[0]["state"]), (&"p1".into(), &"holding".into()));
    assert_eq!(listed[0]["scope"]["methods"], serde_json::json!(["PUT", "POST"]));
    assert_eq!((&listed[0]["why"], &listed[0]["for"]), (&"disk swap".into(), &"50s".into()));
    assert_eq!(listed[0]["then"], "fail");
    node.check(&["pause", "list"], 0, "job kv, path /kv, method PUT or POST  disk swap");
    node.check(&["status"], 0, "requests are paused: p1");
    reaches(&early, "p1 holding");
    let late = follow(&node.assigner, None);
    reaches(&late, "p1 holding");

    // Long enough to be seen on a slow machine.
    assert_eq!(add_pause(&node, "10s", &["--then", "fail"]), "p2");
    reaches(&late, "p1 holding, p2 holding");
    node.check(&["pause", "end", "p1", "--over", "1h"], 2, "at most 600s");
    node.check(&["pause", "end", "p1", "--over", "1s"], 0, "ended: p1");
    node.check(&["pause", "wait", "p1"], 1, "was ended");
    // One is removed some time after its release, the other at its own end.
    reaches(&late, "");
    reaches(&early, "");
    assert_eq!(list_pauses(&node), [] as [Value; 0]);
    assert_eq!(add_pause(&node, "30s", &[]), "p3", "an id is given once");
    node.check(&["pause", "end", "--all", "--over", "0s"], 0, "ended: p3");
}

#[test]
fn waiting_ends_when_every_proxy_holds_and_nothing_is_in_flight() {
    let node = SingleNode::with_job(SPEC);
    let proxy = follow(&node.assigner, None);
    let standing = proxy.standing();
    let pause = add_pause(&node, "10m", &[]);
    reaches(&proxy, "p1 holding");
    let progress = || list_pauses(&node)[0]["progress"].clone();
    // The proxy is known, but has not reported that it holds requests.
    until("the proxy to be known", || (progress()["proxies"] == 1).then_some(()));
    assert_eq!((&progress()["heard"], &progress()["quiet"]), (&0.into(), &false.into()));
    let waits = |within: &str| {
        let output = node.run(&["pause", "wait", &pause, "--within", within]);
        (output.status.code(), text(&output.stdout) + &text(&output.stderr))
    };
    assert!(waits("100ms").1.contains("in force in 0 of 1 proxies"));
    let version = proxy.flags().borrow().version;
    let stand = |in_flight| {
        let counts = [(PauseId(1), PauseCounts { in_flight, held: 7 })].into();
        standing.send_replace(PauseReport { version, counts });
    };
    stand(2);
    until("the proxy's report", || (progress()["in_flight"] == 2).then_some(()));
    let (code, printed) = waits("100ms");
    assert_eq!(code, Some(1));
    assert!(
        printed.contains("in force in 1 of 1 proxies; requests in flight there: 2"),
        "{printed}"
    );
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| waits("2m"));
        stand(0);
        let (code, printed) = waiting.join().unwrap();
        assert_eq!(code, Some(0), "{printed}");
        assert!(printed.contains("requests held: 7 (proxies: 1)"), "{printed}");
    });
    // A proxy that comes back must report again. One that has left need not.
    stand(1);
    until("the proxy's report", || (progress()["in_flight"] == 1).then_some(()));
    proxy.leave();
    until("the proxy to be forgotten", || (progress()["proxies"] == 0).then_some(()));
    assert!(waits("2m").1.contains("no proxy is connected"));
}

#[test]
fn a_pause_outlives_the_assigner_and_comes_back_with_its_disk_and_not_once_it_was_ended() {
    let mut node = SingleNode::with_job(SPEC);
    let folder = tempfile::tempdir().unwrap();
    let cache = folder.path().join("flags");
    let follower = follow(&node.assigner, Some(&cache));
    add_pause(&node, "10m", &[]);
    reaches(&follower, "p1 holding");
    node.kill();
    assert_eq!(shown(&follower), "p1 holding", "who knew it still does");
    // A restarted proxy without an assigner knows the pause, too, and ends it at the same time.
    until("the flags on disk", || cache.exists().then_some(()));
    let restarted = follow(&node.assigner, Some(&cache));
    let lasts = restarted.flags().borrow().pauses[&PauseId(1)].order.lasts;
    assert!(lasts < Duration::from_secs(600), "{lasts:?}");
    node.start_again();
    assert_eq!(list_pauses(&node)[0]["state"], "holding");
    add_pause(&node, "10m", &[]);
    for known in [&follower, &restarted] {
        reaches(known, "p1 holding, p2 holding");
    }
    assert_success(&node.run(&["pause", "end", "--all", "--over", "0s"]));
    reaches(&follower, "");
    node.restart();
    assert_eq!(list_pauses(&node), [] as [Value; 0], "what was ended stays so");
    assert_eq!(add_pause(&node, "10m", &[]), "p3");
    for known in [&follower, &restarted] {
        reaches(known, "p3 holding");
    }
}

#[test]
fn a_leader_that_dies_takes_no_pause_with_it() {
    let mut cluster = Nodes::start(3, &[]);
    let client = |node: usize| local(cluster.ports[node]).to_string();
    let to = |args: &[&str]| {
        let output = cluster.run(args);
        assert!(output.status.success(), "{args:?}: {}", text(&output.stderr));
        text(&output.stdout)
    };
    to(&["pause", "add", "--path", "/kv", "--for", "10m"]);
    let followers: Vec<Follower> = (0..3).map(|node| follow(&client(node), None)).collect();
    followers.iter().for_each(|follower| reaches(follower, "p1 holding"));
    let status: Value = serde_json::from_str(&to(&["status", "-o", "json"])).unwrap();
    let leads = status["nodes"].as_array().unwrap().iter().find(|node| node["leader"] == true);
    let leads = leads.unwrap()["client_address"].as_str().unwrap().to_owned();
    let leader = (0..3).find(|node| client(*node) == leads).unwrap();
    drop(cluster.nodes.remove(leader));
    // The next leader has the pause, measures its time from the start again, and ends it on
    // command.
    let others: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    let ended = until("another leader", || {
        let first = client(others[0]);
        let second = client(others[1]);
        let args = ["pause", "end", "p1", "--over", "0s", "--assigners"];
        let output = run(&[&args[..], &[&format!("{first},{second}")]].concat());
        output.status.success().then(|| text(&output.stdout))
    });
    assert_eq!(ended, "ended: p1\n");
    others.iter().for_each(|node| reaches(&followers[*node], ""));
    assert_eq!(shown(&followers[leader]), "p1 holding", "it has nobody to ask");
}

#[test]
fn a_distributor_passes_pauses_on() {
    let node = SingleNode::with_job(SPEC);
    let listen = free_address().to_string();
    let start = ["distributor", "--job", "kv", "--upstream", &node.assigner, "--listen", &listen];
    let _distributor = Process::start(&start);
    add_pause(&node, "10m", &[]);
    let follower = follow(&listen, None);
    reaches(&follower, "p1 holding");
    node.check(&["pause", "end", "p1", "--over", "0s"], 0, "ended: p1");
    reaches(&follower, "");
}

#[test]
fn a_proxy_holds_while_it_is_paused_and_lets_go_by_its_own_clock_with_the_assigner_dead() {
    let mut node = SingleNode::with_job(SPEC);
    let ports = free_ports(3);
    let task = local(ports[0]).to_string();
    let listen = local(ports[1]).to_string();
    let admin = local(ports[2]).to_string();
    let _task = Process::start(&node.to(&["demo", "task", "--name", "kv-0", "--listen", &task]));
    let proxy = ["proxy", "--job", "kv", "--listen", &listen, "--admin", &admin];
    let _proxy = Process::start(&node.to(&proxy));
    let put = |key: &str| {
        let began = Instant::now();
        let response = ask(local(ports[1]), "PUT", &format!("/kv/{key}"), "x");
        response.map(|response| (response.status, began.elapsed()))
    };
    until("the job to be served", || put("a").filter(|(status, _)| *status < 300));

    // Ended by the log.
    let pause = add_pause(&node, "10m", &["--release-over", "0s"]);
    let progress = || list_pauses(&node)[0]["progress"].clone();
    until("the proxy to hold", || (progress()["heard"] == 1).then_some(()));
    std::thread::scope(|scope| {
        let held = scope.spawn(|| put("b"));
        until("the request to be held", || (progress()["held"] == 1).then_some(()));
        node.check(&["pause", "wait", &pause, "--within", "2m"], 0, "requests held: 1");
        assert!(!held.is_finished());
        node.check(&["pause", "end", &pause], 0, "ended");
        let (status, _) = held.join().unwrap().unwrap();
        assert!(status < 300, "{status}");
    });

    // Ended by the proxy's clock. The request must arrive before that, even on a slow machine.
    add_pause(&node, "10s", &["--release-over", "0s", "--then", "go-on"]);
    let holds = || {
        let page = metrics_page(local(ports[2]));
        page.contains("pause=\"p2\"")
    };
    until("the proxy to hear", || holds().then_some(()));
    node.kill();
    let (status, took) = put("c").unwrap();
    assert!(status < 300 && took > Duration::from_millis(500), "{status} {took:?}");
}
