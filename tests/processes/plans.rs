//! An operator asks what a change would move, and then has just that done.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use mandoline_tests::command::{run, text};
use mandoline_tests::http::ask;
use mandoline_tests::ports::{free_ports, local};
use mandoline_tests::process::Process;
use mandoline_tests::two_tasks::Scene;
use mandoline_tests::wait::until;
use rand::{RngExt, SeedableRng};
use rand_xoshiro::SplitMix64;
use serde_json::{Value, json};

/// Sends requests to a proxy until the flag is set. Some keys are hot, and others later, so slices
/// move.
fn make_load(proxy: u16, done: Arc<AtomicBool>) -> std::thread::JoinHandle<()> {
    std::thread::spawn(move || {
        let mut prng = SplitMix64::seed_from_u64(3);
        for round in 0_u64.. {
            if done.load(Relaxed) {
                return;
            }
            let hot = round / 300;
            let key = match prng.random_range(0..3_u64) {
                0 => hot,
                _ => prng.random_range(0..1_000_u64),
            };
            drop(ask(local(proxy), "PUT", &format!("/kv/user-{key}"), "x"));
        }
    })
}

/// The parts of a move that a plan fixes, even if the balancer has cut the slice since.
fn core(step: &Value) -> Value {
    json!([step["from"]["task"], step["to"]["task"], step["reason"]])
}

#[test]
#[ignore = "keeps two cores busy for minutes"]
fn a_hundred_plans_on_a_live_cluster_are_applied_or_refused_with_the_change() {
    let mut scene = Scene::start();
    for name in ["kv-2", "kv-3"] {
        let args = ["demo", "task", "--name", name, "--listen", "127.0.0.1:0", "--label", "zone=c"];
        let task = Process::start(&scene.to(&args));
        scene.tasks.push(task);
    }
    until("four tasks to serve", || {
        let tasks = scene.json(&["task", "list"]);
        let serving = tasks.as_array()?.iter().filter(|task| task["slices"].as_u64() > Some(0));
        (serving.count() == 4).then_some(())
    });
    let ports = free_ports(2);
    let listen = local(ports[0]).to_string();
    let admin = local(ports[1]).to_string();
    let args = ["proxy", "--job", "kv", "--key", "path:1", "--listen", &listen, "--admin", &admin];
    let mut proxy = Process::start(&scene.to(&args));
    proxy.line("proxy: requests for ");
    let done = Arc::new(AtomicBool::new(false));
    let load = make_load(ports[0], Arc::clone(&done));

    let mut prng = SplitMix64::seed_from_u64(1);
    let mut applied = 0;
    let mut refused = 0;
    let mut moved = 0;
    for round in 0..100 {
        let task = format!("kv-{}", prng.random_range(0..4_u64));
        let drain = ["what-if", "kv", "--drain", &task];
        let replicas = ["what-if", "kv", "--replicas", if round % 2 == 0 { "1" } else { "2" }];
        let drains = prng.random_range(0..3_u64) > 0;
        let plan = scene.json(if drains { &drain } else { &replicas });
        let Some(id) = plan["plan"].as_str() else { continue };
        if prng.random_range(0..8_u64) == 0 {
            scene.run_with(
                &["assignment", if round % 2 == 0 { "freeze" } else { "unfreeze" }, "kv"],
                "",
            );
        }
        let before = scene.json(&["job", "get", "kv"]);
        let output = run(&scene.to(&["job", "apply", "--plan", id, "-o", "json"]));
        if output.status.success() {
            applied += 1;
            let reply: Value = serde_json::from_slice(&output.stdout).unwrap();
            let count = |field: &str| reply[field].as_u64().unwrap() as usize;
            let planned: Vec<Value> = plan["moves"].as_array().unwrap().iter().map(core).collect();
            let known = count("moves") + count("made_before") + count("left_out");
            assert!(known >= planned.len(), "plan {id}: {reply}");
            let all = scene.json(&["moves", "kv", "-n", "1000"]);
            let by_operator = all.as_array().unwrap().iter().filter(|step| !step["by"].is_null());
            let done: Vec<Value> = by_operator.map(core).collect();
            let newest = &done[done.len() - count("moves")..];
            assert!(newest.iter().all(|step| planned.contains(step)), "plan {id}: {newest:?}");
            moved += newest.len();
        } else {
            refused += 1;
            assert!(text(&output.stderr).contains("has changed since the plan was made"));
            let after = scene.json(&["job", "get", "kv"]);
            assert_eq!(after["version"], before["version"], "a refused plan changes nothing");
        }
        if drains {
            scene.run_with(&["task", "undrain", &task, "--job", "kv"], "");
        }
    }
    done.store(true, Relaxed);
    load.join().unwrap();
    println!("{applied} plans applied with {moved} moves, {refused} refused");
    assert!(applied > 30 && refused > 0 && moved > 100, "{applied}, {refused}, {moved}");
}

#[test]
fn a_plan_that_cannot_be_says_why() {
    let scene = Scene::start();
    let of = |change: &[&str]| [&["what-if", "kv"], change].concat().join(" ");
    let refused = |change: &[&str], expected| {
        let command = of(change);
        scene.refused(&command.split(' ').collect::<Vec<_>>(), 2, expected);
    };
    refused(&["--drain", "kv-0,kv-1"], "no task of job kv would be left");
    refused(&["--drain", "zone=q"], "no task with the label zone=q");
    refused(&["--drain", "kv-9"], "has no task kv-9");
    refused(&["--tasks", "-2"], "name them with --drain");
    refused(&["--tasks", "+1", "--replicas", "2"], "cannot be used with");
    scene.refused(&["what-if", "no", "--tasks", "+1"], 1, "there is no job no");
    scene.refused(&["job", "apply", "--plan", "zz"], 2, "there is no plan zz");
    let more = scene.json(&["what-if", "kv", "--tasks", "+2"]);
    assert_eq!((&more["plan"], more["tasks"].as_array().unwrap().len()), (&Value::Null, 4));
    let spec = "name: kv\nmax_load_hint: 0.001\nheartbeat: 500ms\n";
    assert!(scene.run_with(&["job", "plan", "-"], spec).contains("job apply --plan"));
    assert_eq!(scene.json(&["job", "get", "kv"])["version"], 1, "a plan changes nothing");
}

#[test]
fn a_plan_shows_the_changed_fields_and_creates_a_new_job() {
    let scene = Scene::start();
    let plan = scene.run_with(&["job", "plan", "-"], "name: kv\nband: 5%\n");
    for change in ["band: 2% -> 5%", "heartbeat: 500ms -> 1s", "balance_every: 1s -> 10s"] {
        assert!(plan.contains(change), "{plan}");
    }
    let plan = scene.run_with(&["job", "plan", "-"], "name: new\n");
    assert!(plan.starts_with("Job new would be created."), "{plan}");
    let id = plan.trim_end().rsplit(' ').next().unwrap();
    let applied = scene.run_with(&["job", "apply", "--plan", id], "");
    assert!(applied.starts_with("job new is at version 1;"), "{applied}");
    assert!(applied.contains("The plan was made "), "{applied}");
    scene.refused(&["job", "apply", "--plan", id], 2, "since the plan was made: it did not exist");
}
