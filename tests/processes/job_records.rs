//! An operator asks why a key is where it is, goes back to an earlier spec, and deletes a job.

use std::time::Duration;

use mandoline_tests::command::generation_of;
use mandoline_tests::http::ask;
use mandoline_tests::jobs::demo_task;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::two_tasks::Scene;
use mandoline_tests::wait::until;
use rustix::process::Signal;
use serde_json::{Value, json};

#[test]
fn the_story_of_a_key_agrees_with_the_recorded_moves() {
    let mut scene = Scene::start();
    let third = demo_task("kv-2", &scene.assigner);
    until("the third task to serve", || {
        let tasks = scene.json(&["task", "list"]);
        let serves = |task: &Value| task["name"] == "kv-2" && task["slices"].as_u64() > Some(0);
        tasks.as_array()?.iter().any(serves).then_some(())
    });
    scene.tasks.remove(0).signal(Signal::KILL);
    until("its slices to move", || {
        let tasks = scene.json(&["task", "list"]);
        (tasks.as_array()?.len() == 2).then_some(())
    });
    until("every slice to have a task", || {
        (scene.json(&["job", "get", "kv"])["unserved"] == 0).then_some(())
    });
    // A move is recorded when it begins.
    scene.run_with(&["assignment", "freeze", "kv"], "");
    until("no slice to be on its way", || {
        let shown = scene.json(&["assignment", "show", "kv"]);
        shown["slices"].as_array()?.iter().all(|slice| slice["transit"].is_null()).then_some(())
    });
    let moves = scene.json(&["moves", "kv", "-n", "1000"]);
    let moves = moves.as_array().unwrap();
    let mut lost = 0;
    for number in 0..100 {
        let key = format!("user-{number}");
        let explanation = scene.json(&["explain", "kv", &key]);
        let at = explanation["slice_key"].as_str().unwrap();
        let concerns = |step: &&Value| {
            let (first, last) = step["slice"].as_str().unwrap().split_once("..").unwrap();
            (first..=last).contains(&at)
        };
        let recorded: Vec<&Value> = moves.iter().rev().filter(concerns).collect();
        assert_eq!(&explanation["last_move"], recorded[0], "{key}");
        assert_eq!(
            explanation["earlier_moves"].as_array().unwrap().len(),
            recorded.len() - 1,
            "{key}"
        );
        assert_eq!(
            explanation["owners"][0]["task"], explanation["last_move"]["to"]["task"],
            "{key}"
        );
        assert_eq!(explanation["owners"][0]["since_time"], explanation["last_move"]["at"], "{key}");
        assert!(explanation["balancer"]["text"].is_string(), "{explanation}");
        lost += usize::from(explanation["last_move"]["reason"] == "lost");
        let from = &explanation["last_move"]["from"]["task"];
        assert!(explanation["last_move"]["reason"] != "lost" || from == "kv-0", "{explanation}");
    }
    assert!(lost > 5, "a third of the keys were on the lost task: {lost}");
    scene.refused(&["explain", "nope", "a"], 1, "there is no job nope");
    drop(third);
}

#[test]
fn an_operator_goes_back_to_an_earlier_spec() {
    let scene = Scene::start();
    let first = scene.json(&["job", "get", "kv"])["spec"].clone();
    scene.run_with(&["job", "apply", "-"], "name: kv\nband: 7%\n");
    let history = scene.json(&["job", "history", "kv"]);
    assert_eq!((&history[0]["version"], &history[1]["version"]), (&json!(2), &json!(1)));
    let changes = history[0]["changes"].as_array().unwrap();
    assert!(changes.contains(&json!("band: 2% -> 7%")), "{changes:?}");
    assert!(history[0]["by"].as_str().unwrap().ends_with(" from 127.0.0.1"), "{history}");
    let back = scene.json(&["job", "rollback", "kv"]);
    assert_eq!(back, json!({ "name": "kv", "version": 3, "from": 1 }));
    assert_eq!(scene.json(&["job", "get", "kv"])["spec"], first);
    scene.refused(&["job", "rollback", "kv", "--to", "9"], 2, "version 9 is not stored");
    scene.refused(&["job", "history", "nope"], 1, "there is no job nope");
    let changes = scene.json(&["audit", "-n", "2"]);
    assert_eq!(changes[1]["what"], "set job kv to version 3");
}

#[test]
fn a_job_that_is_made_again_goes_on_for_tasks_and_callers() {
    let scene = Scene::start();
    let ports = free_ports(2);
    let listen = local(ports[0]).to_string();
    let admin = local(ports[1]).to_string();
    let args = ["--job", "kv", "--key", "path:1", "--listen", &listen, "--admin", &admin];
    let _proxy = Process::start(&scene.to(&[&["proxy"], &args[..]].concat()));
    let answers = |status| {
        let response = ask(local(ports[0]), "PUT", "/kv/greeting", "hello");
        response.filter(|response| response.status == status).map(drop)
    };
    until("the proxy to reach a task", || answers(204));
    let newest = |scene: &Scene| generation_of(&scene.json(&["job", "get", "kv"]));
    let before = newest(&scene);
    scene.refused(&["job", "delete", "kv"], 2, "job kv has 2 tasks: stop them first");
    assert_eq!(scene.json(&["job", "delete", "kv", "--force"]), json!({ "name": "kv" }));
    scene.refused(&["job", "delete", "kv"], 1, "there is no job kv");
    scene.run_with(&["job", "apply", "-"], "name: kv\nheartbeat: 500ms\n");
    assert!(newest(&scene) > before, "callers and fences would take it for old");
    until("both tasks to be back", || {
        (scene.json(&["task", "list"]).as_array()?.len() == 2).then_some(())
    });
    until("the proxy to reach a task again", || answers(204));
}

#[test]
fn an_exclusive_job_is_deleted_when_its_leases_are_over() {
    let scene = Scene::start();
    scene.run_with(
        &["job", "apply", "-"],
        "name: ex\nconsistency: exclusive\nlease: 2s\nheartbeat: 500ms\n",
    );
    let args = ["--job", "ex", "--name", "ex-0", "--listen", "127.0.0.1:0"];
    let _task = Process::start(&scene.to(&[&["demo", "task"], &args[..]].concat()));
    until("the task to own the keys", || {
        let job = scene.json(&["job", "get", "ex"]);
        (job["unserved"] == 0 && job["tasks"].as_array()?.len() == 1).then_some(())
    });
    let began = std::time::SystemTime::now();
    scene.json(&["job", "delete", "ex", "--force"]);
    let took = began.elapsed().unwrap();
    assert!(took >= Duration::from_millis(900), "the owner may serve for another {took:?}");
    assert_eq!(scene.json(&["job", "list"]).as_array().unwrap().len(), 1);
}
