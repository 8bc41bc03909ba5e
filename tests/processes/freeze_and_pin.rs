//! An operator freezes, pins and inspects slices by the command line, with a real node and real
//! tasks.

use mandoline_tests::two_tasks::Scene;
use mandoline_tests::wait::until;
use serde_json::Value;

const LOW: &str = "0000000000000000..00000000000000ff";

#[test]
fn an_operator_freezes_pins_and_looks() {
    let scene = Scene::start();
    shows_every_slice(&scene);
    shows_one_key_or_task(&scene);
    freezes_and_unfreezes(&scene);
    pins_and_refuses_bad_pins(&scene);
    follows_pins(&scene);
    gives_reasons_for_moves(&scene);
    applies_an_edited_spec(&scene);
}

fn slice_of(slice: &Value) -> &str {
    slice["slice"].as_str().unwrap()
}

fn task_of(slice: &Value) -> &str {
    slice["replicas"][0]["task"].as_str().unwrap()
}

/// The list of slices covers every key.
fn shows_every_slice(scene: &Scene) {
    let page = scene.json(&["assignment", "show", "kv"]);
    let slices = page["slices"].as_array().unwrap();
    assert!(slice_of(&slices[0]).starts_with("0000000000000000.."), "{page}");
    assert!(slice_of(slices.last().unwrap()).ends_with("..ffffffffffffffff"), "{page}");
    assert!(slices.iter().all(|slice| task_of(slice).starts_with("kv-")), "{page}");
    assert!(slices.iter().all(|slice| slice["replicas"][0]["since"].is_string()), "{page}");
}

/// The key "abc" lies at 78af5f94892f3950.
fn shows_one_key_or_task(scene: &Scene) {
    let one = scene.json(&["assignment", "show", "kv", "--key", "abc"]);
    assert_eq!(one["slice_key"], "78af5f94892f3950");
    let [slice] = &one["slices"].as_array().unwrap()[..] else { panic!("one slice: {one}") };
    let (first, last) = slice_of(slice).split_once("..").unwrap();
    assert!(first <= "78af5f94892f3950" && "78af5f94892f3950" <= last, "{one}");
    let of_one = scene.json(&["assignment", "show", "kv", "--task", "kv-1"]);
    assert!(of_one["slices"].as_array().unwrap().iter().all(|slice| task_of(slice) == "kv-1"));
}

fn freezes_and_unfreezes(scene: &Scene) {
    scene.run_with(&["assignment", "freeze", "kv"], "");
    assert_eq!(scene.json(&["assignment", "show", "kv"])["frozen"], true);
    assert!(scene.run_with(&["assignment", "show", "kv"], "").contains("frozen"));
    assert_eq!(scene.json(&["job", "get", "kv"])["frozen"], true);
    assert!(scene.run_with(&["job", "get", "kv"], "").contains("frozen by an operator"));
    scene.run_with(&["assignment", "unfreeze", "kv"], "");
    assert_eq!(scene.json(&["assignment", "show", "kv"])["frozen"], false);
}

/// Pins a slice, a key and a group. Invalid pins are refused with the cause.
fn pins_and_refuses_bad_pins(scene: &Scene) {
    for (keys, task) in [(LOW, "kv-1"), ("key:abc", "kv-0"), ("group:tenant-7", "kv-0")] {
        scene.run_with(&["assignment", "pin", "kv", keys, task], "");
    }
    for (command, code, expected) in [
        ("assignment pin kv 80..1ff kv-0", 2, "is pinned to kv-1: unpin that first"),
        ("assignment pin kv 200..2ff kv-9", 2, "job kv has no task kv-9"),
        ("assignment pin kv 2ff..200 kv-0", 2, "is no slice: give FIRST..LAST"),
        ("assignment pin nope 0..ff kv-0", 2, "there is no job nope"),
        ("assignment unpin kv 0..fe", 2, "has no pin of 0000000000000000.."),
        ("assignment freeze nope", 2, "there is no job nope"),
        ("assignment show nope", 1, "no job nope"),
        ("assignment show kv --task kv-9", 1, "no task kv-9"),
        ("moves nope", 1, "no job nope"),
    ] {
        scene.refused(&command.split(' ').collect::<Vec<_>>(), code, expected);
    }
}

/// Pinned slices go to their task, and the reason is shown.
fn follows_pins(scene: &Scene) {
    for (keys, task) in [(LOW, "kv-1"), ("78af5f94892f3950..78af5f94892f3950", "kv-0")] {
        until("a pinned slice to be where it was put", || {
            let page = scene.json(&["assignment", "show", "kv", "--task", task]);
            page["slices"].as_array()?.iter().any(|slice| slice["slice"] == keys).then_some(())
        });
    }
    let reasons = scene.json(&["moves", "kv"]);
    assert!(reasons.as_array().unwrap().iter().any(|step| step["reason"] == "pin"));
    let pins = scene.json(&["assignment", "show", "kv"])["pins"].clone();
    assert_eq!(pins.as_array().unwrap().len(), 3, "{pins}");
    assert_eq!((&pins[0]["slice"], &pins[0]["task"]), (&LOW.into(), &"kv-1".into()));
    scene.run_with(&["assignment", "unpin", "kv", "group:tenant-7"], "");
    assert_eq!(scene.json(&["job", "get", "kv"])["pins"], 2);
}

fn gives_reasons_for_moves(scene: &Scene) {
    let moves = scene.json(&["moves", "kv"]);
    let moves = moves.as_array().unwrap();
    assert_eq!(moves[0]["reason"], "first", "{moves:?}");
    assert!(moves.iter().all(|step| step["to"]["task"].as_str().is_some()), "{moves:?}");
    let newest = scene.json(&["moves", "kv", "--newest", "1"]);
    assert_eq!(newest.as_array().unwrap()[..], moves[moves.len() - 1..]);
    let table = scene.run_with(&["moves", "kv"], "");
    assert!(table.contains("GENERATION") && table.contains("first"), "{table}");
}

/// The output of `job get` can be edited and applied. Here it gives a group a home region.
fn applies_an_edited_spec(scene: &Scene) {
    let mut spec = scene.json(&["job", "get", "kv"])["spec"].clone();
    spec["spill"] = serde_json::json!({ "cap": 1.15 });
    spec["homes"] = serde_json::json!([{ "group": "tenant-7", "region": "eu" }]);
    scene.run_with(&["job", "apply", "-", "--if-version", "1"], &spec.to_string());
    let again = scene.json(&["job", "get", "kv"]);
    assert_eq!(again["spec"]["spill"]["cap"], "115%");
    assert_eq!(again["spec"]["homes"][0]["region"], "eu");
    assert_eq!(again["pins"], 2, "a spec leaves pins alone");
    assert_eq!(scene.json(&["assignment", "show", "kv"])["spill"], "115%", "callers are told");
    let (first, last) = slice_of(&again["spec"]["homes"][0]).split_once("..").unwrap();
    until("the group to be at home", || {
        let page = scene.json(&["assignment", "show", "kv"]);
        let is_in_group = |slice: &&Value| {
            slice_of(slice).split_once("..").is_some_and(|(a, b)| a <= last && first <= b)
        };
        let mut of_group = page["slices"].as_array()?.iter().filter(is_in_group);
        of_group.all(|slice| task_of(slice) == "kv-1").then_some(())
    });
}
